//! Parses the token stream with which a server responds to a login (MS-TDS, sections 2.2.2.2 and
//! 2.2.7).

use super::packet::TdsMessage;
use crate::{
    reader::ByteReader,
    site_account::{ErrorCause, ServerError},
};

const ENVCHANGE: u8 = 0xe3;
pub(super) const ERROR: u8 = 0xaa;
const INFO: u8 = 0xab;
const LOGINACK: u8 = 0xad;
const FEATUREEXTACK: u8 = 0xae;
const SESSIONSTATE: u8 = 0xe4;
pub(super) const DONE: u8 = 0xfd;
/// The `ENVCHANGE` types for routing and enhanced routing.
const ROUTING_TYPES: [u8; 2] = [20, 21];
// The length of a `DONE` token after its type, in TDS 7.1 and in later versions.
const DONE_LEN_71: usize = 8;
const DONE_LEN_72: usize = 12;

/// The error number for a wrong user or password.
pub(super) const LOGIN_FAILED: u32 = 18_456;
/// The error numbers for a login that fails for a reason other than the password.
const ACCOUNT_ERRORS: [u32; 8] = [
    18_452, // Only Windows authentication is allowed.
    18_470, // The account is disabled.
    18_486, // The account is locked.
    18_487, // The password has expired.
    18_488, // The password must be changed.
    17_892, // A logon trigger failed.
    40_615, // A firewall rule denies this address.
    40_914, // A virtual network rule denies this address.
];

/// The relevant contents of a login response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LoginResponse {
    /// The offset of the TDS version in `LOGINACK`. Set only if the login succeeded.
    pub(super) version_offset: Option<usize>,
    /// The first error. Later ones only say that the login failed.
    pub(super) error: Option<ErrorToken>,
    pub(super) redirect: Option<Redirect>,
}

/// The relevant fields of an `ERROR` token.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ErrorToken {
    pub(super) number: u32,
    pub(super) message: String,
}

/// A server to which the client is redirected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// A host, optionally followed by a backslash and an instance name.
    pub server: String,
    pub port: u16,
    pub database: Option<String>,
}

impl LoginResponse {
    /// Parses a message body. `is_tds72` is whether the login used TDS 7.2 or later.
    pub(super) fn parse(body: &[u8], is_tds72: bool) -> Option<Self> {
        let mut reader = ByteReader(body);
        let mut response = Self::default();
        while let Some(token) = reader.read_u8() {
            match token {
                DONE => {
                    reader.read_bytes(if is_tds72 { DONE_LEN_72 } else { DONE_LEN_71 })?;
                    continue;
                }
                SESSIONSTATE => {
                    let length = reader.read_u32_le()?;
                    reader.read_bytes(length)?;
                    continue;
                }
                FEATUREEXTACK => {
                    reader.read_feature_ids()?;
                    continue;
                }
                _ => {}
            }

            let length = reader.read_u16_le()?;
            let offset = body.len() - reader.0.len();
            let mut token_reader = ByteReader(reader.read_bytes(length)?);
            match token {
                // The version follows the one-byte `Interface` field.
                LOGINACK if length >= 5 => response.version_offset = Some(offset + 1),
                ERROR if response.error.is_none() => {
                    let number = u32::from_le_bytes(token_reader.read_array()?);
                    token_reader.read_bytes(2)?;
                    let message = token_reader.read_utf16_string()?;
                    response.error = Some(ErrorToken { number, message });
                }
                ENVCHANGE => {
                    let kind = token_reader.read_u8();
                    if kind.is_some_and(|kind| ROUTING_TYPES.contains(&kind)) {
                        response.redirect = Some(Redirect::parse(token_reader)?);
                    }
                }
                ERROR | INFO => {}
                // For example an SSPI token, which a password login never causes.
                _ => return None,
            }
        }

        Some(response)
    }
}

impl Redirect {
    fn parse(mut reader: ByteReader<'_>) -> Option<Self> {
        let length = reader.read_u16_le()?;
        let mut reader = ByteReader(reader.read_bytes(length)?);
        // The only defined transport is TCP.
        if reader.read_u8()? != 0 {
            return None;
        }
        let port = u16::from_le_bytes(reader.read_array()?);
        let server = reader.read_utf16_string()?;
        Some(Self {
            server,
            port,
            database: reader
                .read_utf16_string()
                .filter(|database| !database.is_empty()),
        })
    }
}

pub(super) fn to_server_error(token: ErrorToken, message: TdsMessage) -> ServerError {
    let cause = match token.number {
        LOGIN_FAILED => ErrorCause::Password,
        number if ACCOUNT_ERRORS.contains(&number) => ErrorCause::Account,
        _ => ErrorCause::Other,
    };
    let code = token.number.to_string();
    ServerError {
        cause,
        code,
        message: token.message,
        encoded: message.into_packets(),
    }
}
