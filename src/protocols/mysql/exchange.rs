//! The server's side of the packet exchange with a client (MySQL protocol documentation, "Connection Phase").

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{CLEAR, Greeting, NATIVE, PACKET_MAX, Response, SHA2, flag, packet};

/// Tracks the nonce and the sequence ID during one client's login.
#[derive(Debug)]
pub struct Front {
    nonce: [u8; 20],
    /// The sequence ID of the next packet to the client.
    number: u8,
}

impl Front {
    /// Sends `greeting` with a new nonce. If `has_tls` is set, the greeting offers TLS.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub async fn greet(
        stream: &mut (impl AsyncWrite + Unpin),
        greeting: &Greeting,
        has_tls: bool,
    ) -> io::Result<Self> {
        let nonce = super::nonce();
        let mut front = Self { nonce, number: 0 };
        front.say(stream, &greeting.with(nonce, has_tls).to_payload()).await?;
        Ok(front)
    }

    /// Reads the handshake response. Returns `None` for an `SSLRequest`, after which the TLS handshake
    /// starts.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the response is malformed or too large.
    pub async fn response(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Response>> {
        let payload = self.hear(stream).await?;
        let flags = payload.first_chunk().map(|flags| u32::from_le_bytes(*flags));
        if payload.len() == 32 && flags.is_some_and(|flags| flags & flag::TLS != 0) {
            return Ok(None);
        }
        Response::parse(&payload).map(Some).ok_or_else(malformed_response)
    }

    /// Requests the password in cleartext, so the stream must use TLS. The result is empty if the client has
    /// none.
    ///
    /// This uses the full authentication of `caching_sha2_password`, which clients support by default.
    /// Connector/J disables it for MariaDB servers, so it is asked for `mysql_clear_password` instead.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an oversized packet.
    pub async fn ask_token(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        response: &Response,
    ) -> io::Result<String> {
        let said = if is_connector_j(response) {
            self.switch(stream, CLEAR).await?
        } else {
            let proof = self.sha2_proof(stream, response).await?;
            if matches!(*proof, [] | [0]) {
                return Ok(String::new());
            }
            self.say(stream, &[1, 4]).await?;
            self.hear(stream).await?
        };
        Ok(String::from_utf8_lossy(said.strip_suffix(&[0]).unwrap_or(&said)).into_owned())
    }

    /// Completes the client's authentication exchange without checking the password.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or an oversized packet.
    pub async fn take_any(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        response: &Response,
    ) -> io::Result<()> {
        if response.plugin == NATIVE {
            return Ok(());
        }
        if is_connector_j(response) {
            self.switch(stream, NATIVE).await?;
            return Ok(());
        }
        if !matches!(*self.sha2_proof(stream, response).await?, [] | [0]) {
            self.say(stream, &[1, 3]).await?;
        }
        Ok(())
    }

    async fn sha2_proof(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        response: &Response,
    ) -> io::Result<Bytes> {
        if response.plugin == SHA2 {
            Ok(response.proof.clone().into())
        } else {
            self.switch(stream, SHA2).await
        }
    }

    /// Sends an `AuthSwitchRequest` and returns the client's response.
    async fn switch(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        plugin: &str,
    ) -> io::Result<Bytes> {
        self.say(stream, &[&[0xfe][..], plugin.as_bytes(), &[0], &self.nonce, &[0]].concat()).await?;
        self.hear(stream).await
    }

    /// Sends one packet with the next sequence ID.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub async fn say(&mut self, stream: &mut (impl AsyncWrite + Unpin), payload: &[u8]) -> io::Result<()> {
        stream.write_all(&packet::write(self.number, payload)).await?;
        self.number = self.number.wrapping_add(1);
        stream.flush().await
    }

    async fn hear(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
        let (number, payload) = packet::read(stream, PACKET_MAX).await?;
        self.number = number.wrapping_add(1);
        Ok(payload)
    }
}

pub(super) fn malformed_response() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "expected a handshake response from the client")
}

fn is_connector_j(response: &Response) -> bool {
    response.attribute("_client_name") == Some(b"MySQL Connector/J")
}
