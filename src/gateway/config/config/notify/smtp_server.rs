//! The URL of the SMTP server that email notifications are submitted to.

use std::{fmt, net::IpAddr, str::FromStr};

use warren_core::net::destination::bracket_ipv6;

use super::ReceiverConfigError;

/// An SMTP server: `smtps://[USER@]HOST[:PORT]` for implicit TLS, or `smtp://` for STARTTLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SmtpServer {
    /// A hostname or IP address. IPv6 addresses have no brackets.
    pub host: String,
    pub port: u16,
    pub user: Option<String>,
    pub tls: SmtpTlsMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SmtpTlsMode {
    /// Implicit TLS (RFC 8314, section 3.3).
    Implicit,
    /// Mandatory STARTTLS (RFC 3207). Delivery fails if the server does not offer it.
    StartTls,
    Off,
}

impl SmtpServer {
    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self
                .host
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback())
    }
}

impl FromStr for SmtpServer {
    type Err = ReceiverConfigError;

    fn from_str(text: &str) -> Result<Self, ReceiverConfigError> {
        let (tls, rest, default_port) =
            match (text.strip_prefix("smtps://"), text.strip_prefix("smtp://")) {
                (Some(rest), _) => (SmtpTlsMode::Implicit, rest, 465),
                (None, Some(rest)) => (SmtpTlsMode::StartTls, rest, 587),
                (None, None) => return Err(ReceiverConfigError::Server),
            };
        // Split at the last `@`, because the username is often an email address.
        let (user, authority) = match rest.rsplit_once('@') {
            Some((user, authority)) => (Some(user.replace("%40", "@")), authority),
            None => (None, rest),
        };
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let authority: hyper::http::uri::Authority =
            authority.parse().map_err(|_| ReceiverConfigError::Server)?;
        let host = authority
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let has_password = user
            .as_ref()
            .is_some_and(|user| user.is_empty() || user.contains(':'));
        if host.is_empty() || has_password {
            return Err(ReceiverConfigError::Server);
        }
        let port = warren_core::net::destination::url_port(authority.as_str(), default_port);
        Ok(Self {
            host,
            port: port.ok_or(ReceiverConfigError::Server)?,
            user,
            tls,
        })
    }
}

impl fmt::Display for SmtpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls == SmtpTlsMode::Implicit {
            "smtps"
        } else {
            "smtp"
        };
        let user = self
            .user
            .iter()
            .map(|user| format!("{user}@"))
            .collect::<String>();
        let host = bracket_ipv6(&self.host);
        write!(f, "{scheme}://{user}{host}:{}", self.port)
    }
}
