//! A TLS handshake that is carried inside another protocol's packets, as in TDS 7.

use std::{io, sync::Arc};

use bytes::BytesMut;
use rustls::{
    ClientConfig, ServerConfig, client::UnbufferedClientConnection, server::UnbufferedServerConnection,
};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::{
    Keys, Outgoing, Plain, READ_MIN, TlsStream, broken,
    records::{Records, Step},
};

/// A sans-I/O TLS handshake that ends in a [`TlsStream`]. The caller transfers the bytes.
#[derive(Debug)]
pub struct Handshake {
    records: Records,
    incoming: BytesMut,
    plain: Plain,
    outgoing: Outgoing,
}

impl Handshake {
    /// Starts a client handshake.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the configuration.
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Self> {
        UnbufferedClientConnection::new(config, name)
            .map(Box::new)
            .map(Records::Client)
            .map(Self::new)
            .map_err(broken)
    }

    /// Starts a server handshake.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the configuration.
    pub fn server(config: Arc<ServerConfig>) -> io::Result<Self> {
        UnbufferedServerConnection::new(config)
            .map(Box::new)
            .map(Records::Server)
            .map(Self::new)
            .map_err(broken)
    }

    fn new(records: Records) -> Self {
        let (incoming, plain) = (BytesMut::new(), Plain::default());
        Self { records, incoming, plain, outgoing: Outgoing::default() }
    }

    /// Processes bytes from the peer, and returns whether the handshake is complete. A client starts with an
    /// empty slice. Send [`Self::take_output`] after every call, even a failed one.
    ///
    /// # Errors
    ///
    /// Fails on a TLS error, or if the peer closes the session.
    pub fn hear(&mut self, bytes: &[u8]) -> io::Result<bool> {
        self.incoming.extend_from_slice(bytes);
        match self.records.decipher(&mut self.incoming, None, &mut self.plain, &mut self.outgoing)? {
            Step::NeedsMore => Ok(false),
            Step::Open => Ok(true),
            Step::Ended => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Removes and returns the bytes to send to the peer.
    pub fn told(&mut self) -> Vec<u8> {
        let told = self.outgoing.bytes().to_vec();
        self.outgoing.sent(told.len());
        told
    }

    /// Continues the connection as plain TLS records on `socket`.
    pub fn over(self, socket: TcpStream) -> TlsStream {
        let Self { records, incoming, plain, outgoing } = self;
        TlsStream {
            lent: super::Lent::default(),
            socket,
            records,
            keys: Keys::Fixed,
            incoming,
            plain,
            outgoing,
            room: READ_MIN,
            ended: false,
            said_close: false,
            shown: None,
        }
    }
}
