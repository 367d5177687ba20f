//! A handshake whose bytes another protocol carries in its own packets.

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

/// Makes a [`TlsStream`] without a socket of its own: the caller moves the bytes.
#[derive(Debug)]
pub struct Handshake {
    records: Records,
    incoming: BytesMut,
    plain: Plain,
    outgoing: Outgoing,
}

impl Handshake {
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Self> {
        UnbufferedClientConnection::new(config, name)
            .map(Box::new)
            .map(Records::Client)
            .map(Self::new)
            .map_err(broken)
    }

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

    /// Takes what the peer sent, which is nothing for a client that begins. Says whether the handshake is done. There may be something
    /// [to send](Self::told) in each case, also after an error.
    pub fn hear(&mut self, bytes: &[u8]) -> io::Result<bool> {
        self.incoming.extend_from_slice(bytes);
        match self.records.decipher(&mut self.incoming, None, &mut self.plain, &mut self.outgoing)? {
            Step::NeedsMore => Ok(false),
            Step::Open => Ok(true),
            Step::Ended => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// What the peer must get next.
    pub fn told(&mut self) -> Vec<u8> {
        let told = self.outgoing.bytes().to_vec();
        self.outgoing.sent(told.len());
        told
    }

    /// The rest of the connection goes over `socket`, without packets around it.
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
