//! The SOCKS5 client (RFC 1928) with username and password authentication (RFC 1929), on
//! `tokio-socks`.

use std::io::ErrorKind;

use tokio_socks::{Error, tcp::Socks5Stream};
use tokio_util::io::InspectWriter;

use super::{ProxyCredentials, ProxyFailure, error::AttemptError, format_authority};
use crate::transport::Transport;

pub(super) const INVALID_PASSWORD_LENGTH: &str = "SOCKS5 requires a password of 1 to 255 bytes";

/// The first byte of an authentication request (RFC 1929, section 2). Other requests start with 5.
const AUTH_VERSION: u8 = 1;

/// Whether a username or password has a length that SOCKS5 can encode.
pub(super) fn is_valid_field_length(text: &str) -> bool {
    (1..=255).contains(&text.len())
}

/// Asks the proxy to resolve `host` and connect to it. Bytes that follow the reply stay in the
/// socket.
pub(super) async fn handshake(
    socket: &mut Transport,
    host: &str,
    port: u16,
    credentials: Option<&ProxyCredentials>,
) -> Result<(), AttemptError> {
    // Some proxies reject a password by closing the connection, or with the wrong version byte. The
    // library's error does not say in which step that happened, and retrying a wrong password could
    // lock the account.
    let mut is_authenticating = false;
    let socket = InspectWriter::new(socket, |sent: &[u8]| {
        is_authenticating = sent.first() == Some(&AUTH_VERSION)
    });

    let connected = match credentials {
        Some(ProxyCredentials { user, password }) => {
            Socks5Stream::connect_with_password_and_socket(socket, (host, port), user, password)
                .await
                .map(drop)
        }
        None => Socks5Stream::connect_with_socket(socket, (host, port))
            .await
            .map(drop),
    };
    let Err(error) = connected else { return Ok(()) };

    let failure = match error {
        Error::Io(error) if is_authenticating && error.kind() == ErrorKind::UnexpectedEof => {
            ProxyFailure::BadCredentials {
                detail: "SOCKS5 connection closed during authentication".into(),
            }
        }
        Error::Io(error) => return Err(error.into()),
        _ if is_authenticating => ProxyFailure::BadCredentials {
            detail: "SOCKS5".into(),
        },
        Error::NoAcceptableAuthMethods if credentials.is_some() => ProxyFailure::BadCredentials {
            detail: "SOCKS5".into(),
        },
        Error::NoAcceptableAuthMethods | Error::AuthorizationRequired => {
            ProxyFailure::NoCredentials {
                detail: "SOCKS5".into(),
            }
        }
        Error::InvalidTargetAddress(_) if !is_valid_field_length(host) => {
            ProxyFailure::InvalidHost {
                destination: format_authority(host, port),
            }
        }
        Error::ConnectionNotAllowedByRuleset => ProxyFailure::Forbidden {
            destination: format_authority(host, port),
            detail: "not allowed by ruleset".to_owned(),
        },
        Error::GeneralSocksServerFailure => upstream_unreachable(host, port, "general failure"),
        Error::NetworkUnreachable => upstream_unreachable(host, port, "network unreachable"),
        Error::HostUnreachable => upstream_unreachable(host, port, "host unreachable"),
        Error::ConnectionRefused => upstream_unreachable(host, port, "connection refused"),
        Error::TtlExpired => upstream_unreachable(host, port, "TTL expired"),
        Error::CommandNotSupported => unexpected_reply("command not supported"),
        Error::AddressTypeNotSupported => unexpected_reply("address type not supported"),
        // The library also reports an unassigned reply code this way.
        Error::UnknownAuthMethod => unexpected_reply("reply not recognized"),
        _ => ProxyFailure::NotAProxy { expected: "SOCKS5" },
    };
    Err(failure.into())
}

fn upstream_unreachable(host: &str, port: u16, detail: &str) -> ProxyFailure {
    ProxyFailure::UpstreamUnreachable {
        destination: format_authority(host, port),
        detail: detail.into(),
    }
}

fn unexpected_reply(detail: &str) -> ProxyFailure {
    ProxyFailure::UnexpectedResponse {
        detail: format!("SOCKS5 {detail}"),
    }
}
