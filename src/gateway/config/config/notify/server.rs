//! The URL of the SMTP server that email notifications are submitted to.

use std::{fmt, net::IpAddr, str::FromStr};

use super::NotifyError;

/// An SMTP server: `smtps://[USER@]HOST[:PORT]` for implicit TLS, or `smtp://` for STARTTLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MailServer {
    /// A hostname or IP address. IPv6 addresses have no brackets.
    pub host: String,
    pub port: u16,
    pub user: Option<String>,
    pub tls: MailTls,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MailTls {
    /// Implicit TLS (RFC 8314, section 3.3).
    On,
    /// Mandatory STARTTLS (RFC 3207). Delivery fails if the server does not offer it.
    StartTls,
    Off,
}

impl MailServer {
    pub(super) fn without_tls(self) -> Self {
        Self { tls: MailTls::Off, ..self }
    }

    pub(super) fn is_on_this_machine(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl FromStr for MailServer {
    type Err = NotifyError;

    fn from_str(text: &str) -> Result<Self, NotifyError> {
        let (tls, rest, usual) = match (text.strip_prefix("smtps://"), text.strip_prefix("smtp://")) {
            (Some(rest), _) => (MailTls::On, rest, 465),
            (None, Some(rest)) => (MailTls::StartTls, rest, 587),
            (None, None) => return Err(NotifyError::Server),
        };
        // Split at the last `@`, because the username is often an email address.
        let (user, place) = match rest.rsplit_once('@') {
            Some((user, place)) => (Some(user.replace("%40", "@")), place),
            None => (None, rest),
        };
        let place = place.strip_suffix('/').unwrap_or(place);
        let place: hyper::http::uri::Authority = place.parse().map_err(|_| NotifyError::Server)?;
        let host = place.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let has_password = user.as_ref().is_some_and(|user| user.is_empty() || user.contains(':'));
        if host.is_empty() || has_password {
            return Err(NotifyError::Server);
        }
        Ok(Self { host, port: place.port_u16().unwrap_or(usual), user, tls })
    }
}

impl fmt::Display for MailServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls == MailTls::On { "smtps" } else { "smtp" };
        let user = self.user.iter().map(|user| format!("{user}@")).collect::<String>();
        let (open, close) = if self.host.contains(':') { ("[", "]") } else { ("", "") };
        write!(f, "{scheme}://{user}{open}{}{close}:{}", self.host, self.port)
    }
}
