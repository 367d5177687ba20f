//! A TLS handshake that is carried inside another protocol's packets, as in TDS 7.

use std::{io, sync::Arc};

use bytes::BytesMut;
use rustls::{
    ClientConfig, ServerConfig, client::UnbufferedClientConnection, server::UnbufferedServerConnection,
};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use super::{
    CiphertextBuffer, KeyExtraction, MIN_READ_SIZE, PlaintextQueue, TlsStream,
    record_codec::{RecordCodec, TlsProgress},
    to_io_error,
};

/// A sans-I/O TLS handshake that ends in a [`TlsStream`]. The caller transfers the bytes.
#[derive(Debug)]
pub struct EmbeddedHandshake {
    records: RecordCodec,
    incoming: BytesMut,
    plaintext: PlaintextQueue,
    outgoing: CiphertextBuffer,
}

impl EmbeddedHandshake {
    /// Starts a client handshake.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the configuration.
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Self> {
        let connection = UnbufferedClientConnection::new(config, name).map_err(to_io_error)?;
        Ok(Self::new(RecordCodec::Client(Box::new(connection))))
    }

    /// Starts a server handshake.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the configuration.
    pub fn server(config: Arc<ServerConfig>) -> io::Result<Self> {
        let connection = UnbufferedServerConnection::new(config).map_err(to_io_error)?;
        Ok(Self::new(RecordCodec::Server(Box::new(connection))))
    }

    fn new(records: RecordCodec) -> Self {
        let (incoming, plaintext) = (BytesMut::new(), PlaintextQueue::default());
        Self { records, incoming, plaintext, outgoing: CiphertextBuffer::default() }
    }

    /// Processes bytes from the peer, and returns whether the handshake is complete. A client starts with an
    /// empty slice. Send [`Self::take_output`] after every call, even a failed one.
    ///
    /// # Errors
    ///
    /// Fails on a TLS error, or if the peer closes the session.
    pub fn process_input(&mut self, bytes: &[u8]) -> io::Result<bool> {
        self.incoming.extend_from_slice(bytes);
        match self.records.decrypt(&mut self.incoming, None, &mut self.plaintext, &mut self.outgoing)? {
            TlsProgress::Handshaking => Ok(false),
            TlsProgress::Open => Ok(true),
            TlsProgress::Closed => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Removes and returns the bytes to send to the peer.
    pub fn take_output(&mut self) -> Vec<u8> {
        let output = self.outgoing.bytes().to_vec();
        self.outgoing.mark_sent(output.len());
        output
    }

    /// Continues the connection as plain TLS records on `socket`.
    pub fn into_stream(self, socket: TcpStream) -> TlsStream {
        let Self { records, incoming, plaintext, outgoing } = self;
        TlsStream {
            shared_buffers: super::SharedBuffers::default(),
            socket: socket.into(),
            records,
            key_extraction: KeyExtraction::Disabled,
            incoming,
            plaintext,
            outgoing,
            read_size: MIN_READ_SIZE,
            received_close_notify: false,
            sent_close_notify: false,
            local_certificate: None,
        }
    }
}
