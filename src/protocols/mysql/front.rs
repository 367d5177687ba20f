//! The gateway's side: the server's greeting for a caller, and the caller's token.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{CLEAR, Greeting, NATIVE, PACKET_MAX, Response, SHA2, flag, packet};
use crate::postgres::{FrontError, Refusal};

/// The longest message of an error that clients read, bytes.
const MESSAGE_MAX: usize = 500;

/// The exchange of one login. It counts the packets, as both sides must.
#[derive(Debug)]
pub struct Front {
    nonce: [u8; 20],
    /// Of the next packet to the caller.
    number: u8,
}

impl Front {
    /// Shows the caller a server's greeting. `has_tls`: the caller shall ask for TLS.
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

    /// Reads the caller's answer to the greeting. `None` if it asks for TLS, which begins with the next byte.
    pub async fn response(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<Option<Response>, FrontError> {
        let payload = self.hear(stream).await?;
        let flags = payload.first_chunk().map(|flags| u32::from_le_bytes(*flags));
        if payload.len() == 32 && flags.is_some_and(|flags| flags & flag::TLS != 0) {
            return Ok(None);
        }
        Response::parse(&payload).map(Some).ok_or(FrontError::NoPassword)
    }

    /// Asks for the password in clear text, which only belongs into TLS. Empty if the caller has none.
    ///
    /// Programs say a password in clear text by `caching_sha2_password` without a setting. Only Connector/J does not, with MariaDB's
    /// versions.
    pub async fn ask_token(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        response: &Response,
    ) -> Result<String, FrontError> {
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

    /// Lets the caller say its password as it does, and takes any: it is known already.
    pub async fn take_any(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        response: &Response,
    ) -> Result<(), FrontError> {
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
    ) -> Result<Bytes, FrontError> {
        if response.plugin == SHA2 {
            Ok(response.proof.clone().into())
        } else {
            self.switch(stream, SHA2).await
        }
    }

    /// Has the caller prove itself another way. Gives the proof.
    async fn switch(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        plugin: &str,
    ) -> Result<Bytes, FrontError> {
        self.say(stream, &[&[0xfe][..], plugin.as_bytes(), &[0], &self.nonce, &[0]].concat()).await?;
        self.hear(stream).await
    }

    /// Passes on what the server said in the end.
    pub async fn say(&mut self, stream: &mut (impl AsyncWrite + Unpin), payload: &[u8]) -> io::Result<()> {
        stream.write_all(&packet::write(self.number, payload)).await?;
        self.number = self.number.wrapping_add(1);
        stream.flush().await
    }

    /// Tells the caller why it gets nothing.
    pub async fn refuse(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        refusal: &Refusal,
    ) -> io::Result<()> {
        self.say(stream, &error(refusal)).await
    }

    async fn hear(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> Result<Bytes, FrontError> {
        let (number, payload) = packet::read(stream, PACKET_MAX).await?;
        self.number = number.wrapping_add(1);
        Ok(payload)
    }
}

/// What a server says instead of its greeting, for the caller to read.
pub fn no_greeting(payload: &[u8]) -> Option<Refusal> {
    let ([0xff, a, b], message) = payload.split_first_chunk()? else { return None };
    let code = if u16::from_le_bytes([*a, *b]) == 1_040 { "53300" } else { "57P03" };
    Some(Refusal::new(code, String::from_utf8_lossy(message)))
}

/// Says instead of a greeting why there is none.
pub async fn refuse_at_once(stream: &mut (impl AsyncWrite + Unpin), refusal: &Refusal) -> io::Result<()> {
    stream.write_all(&packet::write(0, &error_with(refusal, false))).await?;
    stream.flush().await
}

/// The payload of an error.
pub fn error(refusal: &Refusal) -> Vec<u8> {
    error_with(refusal, true)
}

/// Errors before the greeting have no SQLSTATE.
pub(super) fn error_with(refusal: &Refusal, has_state: bool) -> Vec<u8> {
    // Numbers and states by which clients decide whether to try again.
    let (number, state) = match refusal.code {
        "28P01" | "28000" => (1_045_u16, "#28000"),
        "53300" => (1_040, "#08004"),
        "08P01" => (1_043, "#08S01"),
        _ => (1_053, "#08S01"),
    };
    let mut text = refusal.message.clone();
    if !refusal.detail.is_empty() {
        text = format!("{text} ({})", refusal.detail);
    }
    text.truncate(text.floor_char_boundary(MESSAGE_MAX));
    let state = if has_state { state } else { "" };
    [&[0xff][..], &number.to_le_bytes(), state.as_bytes(), text.as_bytes()].concat()
}

fn is_connector_j(response: &Response) -> bool {
    response.attribute("_client_name") == Some(b"MySQL Connector/J")
}
