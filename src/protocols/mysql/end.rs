//! The agent's side: the server's greeting, TLS, and the login with the site's account.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use warren_core::secret_policy::AuthMethod;
use warren_net::tls::{self, Judgement};

use super::{CLEAR, ED25519, Greeting, NATIVE, PACKET_MAX, Response, SHA2, flag, packet, proof};
use crate::{
    account::{Account, Fault, LoginError, ServerError},
    parts::Parts,
    target::TargetStream,
};

/// How long a server may take to close after a goodbye.
const CLOSES_WITHIN: Duration = Duration::from_millis(250);

/// Reads the server's greeting.
pub async fn greeted(socket: &mut TcpStream) -> Result<Greeting, LoginError> {
    let (_, payload) = packet::read(socket, PACKET_MAX).await?;
    if payload.first() == Some(&0xff) {
        return Err(LoginError::Server(read_error(&payload)));
    }
    Greeting::parse(&payload).ok_or(LoginError::Protocol)
}

/// Logs in with what the caller asked for, but for the account. Gives the server's last word, without the packet around it; all that
/// follows is between the two.
///
/// `judgement` is `None` where there shall be no TLS; `required` fails where the server has none.
pub async fn log_in(
    mut socket: TcpStream,
    greeting: &Greeting,
    mut response: Response,
    account: Account<'_>,
    (host, judgement, required): (&str, Option<&Judgement>, bool),
) -> Result<(TargetStream, Bytes), LoginError> {
    response.adopt(account.user, account.database, account.caller);
    response.flags &= !flag::TLS;
    let mut number = 1;
    let mut stream = match judgement {
        Some(judgement) if greeting.flags & flag::TLS != 0 => {
            response.flags |= flag::TLS;
            socket.write_all(&packet::write(number, &response.to_tls_request())).await?;
            number += 1;
            TargetStream::Tls(Box::new(tls::connect(socket, host, judgement, None).await?))
        }
        _ if required => return Err(LoginError::NoTls),
        _ => TargetStream::Plain(socket),
    };
    // A server that wants another way asks for it.
    let plugin = if greeting.plugin == SHA2 { SHA2 } else { NATIVE };
    response.plugin = plugin.to_owned();
    let peer = stream.peer();
    let password = account.password.release(AuthMethod::ChallengeResponse, peer.as_ref())?;
    let in_clear = || -> Result<Vec<u8>, LoginError> {
        Ok([account.password.release(AuthMethod::Cleartext, peer.as_ref())?, &[0]].concat())
    };
    let mut sent_cleartext = false;
    response.proof = prove(plugin, password, &greeting.nonce)?;
    say(&mut stream, number, &response.to_payload()).await?;
    loop {
        let (last, payload) = packet::read(&mut stream, PACKET_MAX).await?;
        number = last.wrapping_add(1);
        match payload.split_first() {
            Some((0, _)) => return Ok((stream, payload)),
            Some((0xff, _)) => {
                let error = read_error(&payload);
                let may_quote = sent_cleartext && error.fault == Fault::Password;
                return Err(LoginError::Server(if may_quote { error.without_message() } else { error }));
            }
            _ if sent_cleartext => return Err(LoginError::Protocol),
            // Another way, with a nonce of its own.
            Some((0xfe, asked)) => {
                let mut parts = Parts(asked);
                let plugin = String::from_utf8_lossy(parts.text()).into_owned();
                sent_cleartext = plugin == CLEAR;
                let answer = if sent_cleartext { in_clear()? } else { prove(&plugin, password, parts.0)? };
                say(&mut stream, number, &answer).await?;
            }
            // The server knows the password's digest, and is content.
            Some((1, [3])) => {}
            // It does not, and wants the password itself.
            Some((1, [4])) => {
                let answer = in_clear()?;
                sent_cleartext = true;
                say(&mut stream, number, &answer).await?;
            }
            _ => return Err(LoginError::Protocol),
        }
    }
}

/// Ends a session before its first statement.
pub async fn leave(mut stream: TargetStream) {
    // The server closes, whether it has read this or not.
    let _ = say(&mut stream, 0, &[1]).await;
    let _ = stream.shutdown().await;
    // The place at the server is free only when the server has closed.
    let _ = timeout(CLOSES_WITHIN, stream.read(&mut [0])).await;
}

async fn say(stream: &mut TargetStream, number: u8, payload: &[u8]) -> std::io::Result<()> {
    stream.write_all(&packet::write(number, payload)).await?;
    stream.flush().await
}

pub(super) fn prove(plugin: &str, password: &[u8], nonce: &[u8]) -> Result<Vec<u8>, LoginError> {
    // Servers end theirs with a zero.
    // A response to a short nonce would be easier to replay or to look up.
    let first = |length: usize| nonce.get(..length).ok_or(LoginError::Protocol);
    match plugin {
        NATIVE => Ok(proof::native(password, first(20)?)),
        SHA2 => Ok(proof::sha2(password, first(20)?)),
        ED25519 => Ok(proof::ed25519(password, first(32)?)),
        other => Err(LoginError::Unknown(other.to_owned())),
    }
}

fn read_error(payload: &Bytes) -> ServerError {
    let mut parts = Parts(payload.get(1..).unwrap_or_default());
    let number = parts.array().map(u16::from_le_bytes).unwrap_or_default();
    if parts.0.first() == Some(&b'#') {
        parts.take(6);
    }
    let fault = match number {
        // Access denied.
        1045 | 1698 => Fault::Password,
        // The host is blocked or not allowed; the password has expired; the account is locked.
        1129 | 1130 | 1820 | 1862 | 3118 | 4151 => Fault::Account,
        _ => Fault::Other,
    };
    let message = String::from_utf8_lossy(parts.0).into_owned();
    ServerError { fault, code: number.to_string(), message, raw: payload.clone() }
}
