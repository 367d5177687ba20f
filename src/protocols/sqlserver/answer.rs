//! Parses the token stream with which a server responds to a login (MS-TDS, sections 2.2.2.2 and 2.2.7).

use super::packet::{Message, narrow};
use crate::{
    account::{Fault, ServerError},
    parts::Parts,
};

const ENVIRONMENT: u8 = 0xe3;
const ERROR: u8 = 0xaa;
const INFO: u8 = 0xab;
const WELCOME: u8 = 0xad;
const FEATURES: u8 = 0xae;
const STATE: u8 = 0xe4;
const DONE: u8 = 0xfd;
/// The `ENVCHANGE` types for routing and enhanced routing.
const ELSEWHERE: [u8; 2] = [20, 21];

/// The relevant contents of a login response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    /// The offset of the TDS version in `LOGINACK`. Set only if the login succeeded.
    pub(super) version_at: Option<usize>,
    /// The first error. Later ones only say that the login failed.
    pub(super) error: Option<ErrorToken>,
    pub(super) elsewhere: Option<Elsewhere>,
}

/// The relevant fields of an `ERROR` token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ErrorToken {
    pub(super) number: u32,
    pub(super) message: String,
}

/// A server to which the client is redirected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elsewhere {
    /// A host, optionally followed by a backslash and an instance name.
    pub server: String,
    pub port: u16,
    pub database: Option<String>,
}

impl Answer {
    /// Parses a message body. `is_tds72` is whether the login used TDS 7.2 or later.
    pub(super) fn parse(body: &[u8], is_long: bool) -> Option<Self> {
        let (mut parts, mut answer) = (Parts(body), Self::default());
        while let Some(token) = parts.byte() {
            match token {
                DONE => {
                    parts.take(if is_long { 12 } else { 8 })?;
                    continue;
                }
                STATE => {
                    let length = parts.long()?;
                    parts.take(length)?;
                    continue;
                }
                FEATURES => {
                    while parts.byte()? != 0xff {
                        let length = parts.long()?;
                        parts.take(length)?;
                    }
                    continue;
                }
                _ => {}
            }
            let length = parts.short()?;
            let at = body.len() - parts.0.len();
            let mut inside = Parts(parts.take(length)?);
            match token {
                // The version follows the one-byte `Interface` field.
                WELCOME if length >= 5 => answer.version_at = Some(at + 1),
                ERROR if answer.error.is_none() => {
                    let number = u32::from_le_bytes(inside.array()?);
                    inside.take(2)?;
                    let length = inside.short()?;
                    answer.error = Some(ErrorToken { number, message: narrow(inside.take(length * 2)?) });
                }
                ENVIRONMENT if inside.byte().is_some_and(|kind| ELSEWHERE.contains(&kind)) => {
                    answer.elsewhere = Some(Elsewhere::parse(inside)?);
                }
                ENVIRONMENT | ERROR | INFO => {}
                // For example an SSPI token, which a password login never causes.
                _ => return None,
            }
        }
        Some(answer)
    }
}

impl Elsewhere {
    fn parse(mut parts: Parts<'_>) -> Option<Self> {
        let length = parts.short()?;
        let mut parts = Parts(parts.take(length)?);
        // The only defined transport is TCP.
        if parts.byte()? != 0 {
            return None;
        }
        let port = u16::from_le_bytes(parts.array()?);
        let mut text = || {
            let length = parts.short()?;
            Some(narrow(parts.take(length * 2)?))
        };
        Some(Self { server: text()?, port, database: text().filter(|database| !database.is_empty()) })
    }
}

pub(super) fn server_error(token: ErrorToken, message: Message) -> ServerError {
    let fault = match token.number {
        18_456 => Fault::Password,
        // Only Windows authentication is allowed, the account is disabled or locked, the password has expired
        // or must be changed, a logon trigger failed, or a firewall rule denies this address.
        18_452 | 18_470 | 18_486 | 18_487 | 18_488 | 17_892 | 40_615 | 40_914 => Fault::Account,
        _ => Fault::Other,
    };
    ServerError { fault, code: token.number.to_string(), message: token.message, raw: message.into_packets() }
}
