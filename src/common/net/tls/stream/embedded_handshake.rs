//! A TLS handshake that is carried inside another protocol's packets, as in TDS 7.

use std::{io, sync::Arc};

use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{ReadAhead, TlsStream};

/// A sans-I/O TLS handshake that ends in a [`TlsStream`]. The caller transfers the bytes.
#[derive(Debug)]
pub struct EmbeddedHandshake {
    connection: Box<Connection>,
    config: SideConfig,
}

#[derive(Debug)]
enum SideConfig {
    Client(Arc<ClientConfig>, ServerName<'static>),
    Server(Arc<ServerConfig>),
}

impl EmbeddedHandshake {
    /// Starts a client handshake.
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> io::Result<Self> {
        let connection =
            ClientConnection::new(config.clone(), name.clone()).map_err(to_io_error)?;
        Ok(Self {
            connection: Box::new(connection.into()),
            config: SideConfig::Client(config, name),
        })
    }

    /// Starts a server handshake.
    pub fn server(config: Arc<ServerConfig>) -> io::Result<Self> {
        let connection = ServerConnection::new(config.clone()).map_err(to_io_error)?;
        Ok(Self {
            connection: Box::new(connection.into()),
            config: SideConfig::Server(config),
        })
    }

    /// Processes bytes from the peer, and returns whether the handshake is complete. A client
    /// starts with an empty slice. Send [`Self::take_output`] after every call, even a failed one.
    ///
    /// # Errors
    ///
    /// Fails on a TLS error, or if the peer closes the session.
    pub fn process_input(&mut self, mut bytes: &[u8]) -> io::Result<bool> {
        while !bytes.is_empty() {
            self.connection.read_tls(&mut bytes)?;
            let state = self.connection.process_new_packets().map_err(to_io_error)?;
            if state.peer_has_closed() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(!self.connection.is_handshaking())
    }

    /// Removes and returns the bytes to send to the peer.
    pub fn take_output(&mut self) -> Vec<u8> {
        let mut output = Vec::new();
        while let Ok(1..) = self.connection.write_tls(&mut output) {}
        output
    }

    /// Continues a completed handshake as plain TLS records on `socket`.
    pub async fn into_stream(self, socket: TcpStream) -> io::Result<TlsStream> {
        // tokio-rustls cannot wrap an existing connection, but it lets us replace the one that it
        // creates.
        let socket = ReadAhead::new(socket);
        match (self.config, *self.connection) {
            (SideConfig::Client(config, name), Connection::Client(established)) => {
                let ready =
                    TlsConnector::from(config).connect_with(name, socket, |new| *new = established);
                ready.await.map(TlsStream::new)
            }
            (SideConfig::Server(config), Connection::Server(established)) => {
                let ready = TlsAcceptor::from(config).accept_with(socket, |new| *new = established);
                ready.await.map(TlsStream::new)
            }
            _ => unreachable!("the constructors pair each connection with its own config"),
        }
    }
}

fn to_io_error(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
