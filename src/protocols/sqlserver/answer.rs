//! A server's answer to a login: a row of tokens.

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
/// What the environment tells of another server.
const ELSEWHERE: [u8; 2] = [20, 21];

/// What the tokens say.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    /// Where the protocol's version stands, if the client is in.
    pub(super) version_at: Option<usize>,
    /// The first error: the ones that follow only say that the login failed.
    pub(super) error: Option<(u32, String)>,
    pub(super) elsewhere: Option<Elsewhere>,
}

/// Another server, to which the client shall go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elsewhere {
    /// May have an instance behind a backslash.
    pub server: String,
    pub port: u16,
    pub database: Option<String>,
}

impl Answer {
    /// `is_long`: the login was of version 7.2 or later.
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
                // Behind a byte for the kind of SQL.
                WELCOME if length >= 5 => answer.version_at = Some(at + 1),
                ERROR if answer.error.is_none() => {
                    let number = u32::from_le_bytes(inside.array()?);
                    inside.take(2)?;
                    let length = inside.short()?;
                    answer.error = Some((number, narrow(inside.take(length * 2)?)));
                }
                ENVIRONMENT if inside.byte().is_some_and(|kind| ELSEWHERE.contains(&kind)) => {
                    answer.elsewhere = Some(Elsewhere::parse(inside)?);
                }
                ENVIRONMENT | ERROR | INFO => {}
                // Such as the next word of a login by ticket, for which nobody has asked.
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
        // The only way is TCP.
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

pub(super) fn server_error((number, text): (u32, String), message: Message) -> ServerError {
    let fault = match number {
        18_456 => Fault::Password,
        // Only Windows accounts may come; the account is disabled or locked out; the password has expired or must be changed;
        // a rule of the server's owner; this address is not let in.
        18_452 | 18_470 | 18_486 | 18_487 | 18_488 | 17_892 | 40_615 | 40_914 => Fault::Account,
        _ => Fault::Other,
    };
    ServerError { fault, code: number.to_string(), message: text, raw: message.into_packets() }
}
