//! The URL of the SMTP server that email notifications are submitted to.

use std::{fmt, net::IpAddr, str::FromStr};

use warren_core::net::{destination::bracket_ipv6, server_url::ServerUrl};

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
        let url = ServerUrl::parse(text, &[("smtps", 465), ("smtp", 587)])
            .filter(|url| url.path == "/")
            .ok_or(ReceiverConfigError::Server)?;
        let tls = match url.scheme {
            "smtps" => SmtpTlsMode::Implicit,
            _ => SmtpTlsMode::StartTls,
        };

        Ok(Self {
            host: url.target.host().to_owned(),
            port: url.target.port(),
            user: url.user,
            tls,
        })
    }
}

impl fmt::Display for SmtpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tls {
            SmtpTlsMode::Implicit => f.write_str("smtps://")?,
            SmtpTlsMode::StartTls | SmtpTlsMode::Off => f.write_str("smtp://")?,
        }
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        write!(f, "{}:{}", bracket_ipv6(&self.host), self.port)
    }
}
