//! The server's side of the packet exchange with a client (MySQL protocol documentation,
//! "Connection Phase").

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{
    CACHING_SHA2_PLUGIN, CLEAR_PASSWORD_PLUGIN, Greeting, HandshakeResponse, MAX_PAYLOAD_LEN,
    NATIVE_PASSWORD_PLUGIN, capability, packet,
};
use crate::stream::ByteStream;

/// Tracks the nonce and the sequence ID during one client's login.
#[derive(Debug)]
pub struct ClientExchange {
    nonce: [u8; 20],
    /// The sequence ID of the next packet to the client.
    sequence_id: u8,
}

impl ClientExchange {
    /// Sends `greeting` with a new nonce. If `has_tls` is set, the greeting offers TLS.
    pub async fn send_greeting(
        stream: &mut (impl AsyncWrite + Unpin),
        greeting: &Greeting,
        has_tls: bool,
    ) -> io::Result<Self> {
        let nonce = super::nonce();
        let mut exchange = Self {
            nonce,
            sequence_id: 0,
        };
        exchange
            .send_packet(stream, &greeting.for_client(nonce, has_tls).to_payload())
            .await?;
        Ok(exchange)
    }

    /// Reads the handshake response. Returns `None` for an `SSLRequest`, after which the TLS
    /// handshake starts.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the response is malformed or too large.
    pub async fn read_response(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Option<HandshakeResponse>> {
        let payload = self.read_packet(stream).await?;
        let flags = payload
            .first_chunk()
            .map(|flags| u32::from_le_bytes(*flags));
        if payload.len() == 32 && flags.is_some_and(|flags| flags & capability::SSL != 0) {
            return Ok(None);
        }
        HandshakeResponse::parse(&payload)
            .map(Some)
            .ok_or_else(malformed_response)
    }

    /// Requests the password in cleartext, so the stream must use TLS. The result is empty if the
    /// client has none.
    ///
    /// This uses the full authentication of `caching_sha2_password`, which clients support by
    /// default. Connector/J disables it for MariaDB servers, so it is asked for
    /// `mysql_clear_password` instead.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an oversized packet.
    pub async fn request_password(
        &mut self,
        stream: &mut impl ByteStream,
        response: &HandshakeResponse,
    ) -> io::Result<String> {
        let password = if is_connector_j(response) {
            self.switch_plugin(stream, CLEAR_PASSWORD_PLUGIN).await?
        } else {
            let scramble = self.read_sha2_scramble(stream, response).await?;
            if matches!(*scramble, [] | [0]) {
                return Ok(String::new());
            }
            self.send_packet(stream, &[1, 4]).await?;
            self.read_packet(stream).await?
        };
        Ok(String::from_utf8_lossy(password.strip_suffix(&[0]).unwrap_or(&password)).into_owned())
    }

    /// Completes the client's authentication exchange without checking the password.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an oversized packet.
    pub async fn accept_any_password(
        &mut self,
        stream: &mut impl ByteStream,
        response: &HandshakeResponse,
    ) -> io::Result<()> {
        if response.plugin == NATIVE_PASSWORD_PLUGIN {
            return Ok(());
        }
        if is_connector_j(response) {
            self.switch_plugin(stream, NATIVE_PASSWORD_PLUGIN).await?;
            return Ok(());
        }
        if !matches!(*self.read_sha2_scramble(stream, response).await?, [] | [0]) {
            self.send_packet(stream, &[1, 3]).await?;
        }
        Ok(())
    }

    async fn read_sha2_scramble(
        &mut self,
        stream: &mut impl ByteStream,
        response: &HandshakeResponse,
    ) -> io::Result<Bytes> {
        if response.plugin == CACHING_SHA2_PLUGIN {
            Ok(response.auth_response.clone().into())
        } else {
            self.switch_plugin(stream, CACHING_SHA2_PLUGIN).await
        }
    }

    /// Sends an `AuthSwitchRequest` and returns the client's response.
    async fn switch_plugin(
        &mut self,
        stream: &mut impl ByteStream,
        plugin: &str,
    ) -> io::Result<Bytes> {
        self.send_packet(
            stream,
            &[&[0xfe][..], plugin.as_bytes(), &[0], &self.nonce, &[0]].concat(),
        )
        .await?;
        self.read_packet(stream).await
    }

    /// Sends one packet with the next sequence ID.
    pub async fn send_packet(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        payload: &[u8],
    ) -> io::Result<()> {
        stream
            .write_all(&packet::encode(self.sequence_id, payload))
            .await?;
        self.sequence_id = self.sequence_id.wrapping_add(1);
        stream.flush().await
    }

    async fn read_packet(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
        let (sequence_id, payload) = packet::read(stream, MAX_PAYLOAD_LEN).await?;
        self.sequence_id = sequence_id.wrapping_add(1);
        Ok(payload)
    }
}

pub(super) fn malformed_response() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "expected a handshake response from the client",
    )
}

fn is_connector_j(response: &HandshakeResponse) -> bool {
    response.attribute("_client_name") == Some(b"MySQL Connector/J")
}
