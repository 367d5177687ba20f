//! The validated settings of an HTTP resource.

use thiserror::Error;

use super::{
    login::{SecretRef, Text},
    oauth::OAuth,
};
use crate::{destination::Target, id::Name};

/// Target ports on which TLS is enabled by default.
const TLS_PORTS: [u16; 2] = [443, 8443];
/// Headers that control routing, framing or the connection, and so cannot carry credentials.
const HEADERS_TAKEN: [&str; 8] =
    ["connection", "content-length", "cookie", "host", "te", "trailer", "transfer-encoding", "upgrade"];

/// How agents connect and authenticate to an HTTP application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Http {
    /// `None` enables TLS only on ports 443 and 8443.
    pub tls: Option<HttpTls>,
    pub host: Host,
    /// The secret that holds the client certificate and private key for mTLS.
    pub certificate: Option<SecretRef>,
    /// The credentials that agents add to each request.
    pub credentials: Option<Credentials>,
}

/// Whether agents use TLS to an application, and how they verify its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HttpTls {
    Off,
    /// Verifies the certificate and host name against the agent's system CA certificates.
    On,
    /// Verifies the certificate and host name against the CA certificates in this secret.
    Ca(Name),
    /// Accepts only the certificate with this SHA-256 fingerprint.
    Pin([u8; 32]),
}

/// The `Host` header that agents send to the application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Host {
    /// The target's host.
    #[default]
    Own,
    /// The host that the caller sent.
    Keep,
    /// A fixed name, for a server with several virtual hosts.
    Named(String),
}

/// How agents authenticate to an HTTP application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Credentials {
    Basic {
        user: Text,
        password: SecretRef,
    },
    Bearer(SecretRef),
    /// NTLMv2 challenge-response authentication.
    Ntlm {
        user: Text,
        password: SecretRef,
    },
    /// A custom header, such as an API key. The name is lowercase.
    Header {
        name: String,
        value: SecretRef,
    },
    /// An access token from the site's OAuth 2.0 token endpoint.
    OAuth(Box<OAuth>),
}

impl Http {
    /// Returns the TLS mode for `target`, applying the default for its port.
    pub fn tls_at(&self, target: &Target) -> HttpTls {
        let usual = if TLS_PORTS.contains(&target.port()) { HttpTls::On } else { HttpTls::Off };
        self.tls.clone().unwrap_or(usual)
    }

    /// Returns the secrets with which agents authenticate.
    pub fn secrets(&self) -> impl Iterator<Item = &Name> {
        let certificate = self.certificate.iter().map(|certificate| &certificate.secret);
        certificate.chain(self.credentials.iter().map(Credentials::secret))
    }

    pub fn has_oauth(&self) -> bool {
        matches!(self.credentials, Some(Credentials::OAuth(_)))
    }

    pub fn has_ntlm(&self) -> bool {
        matches!(self.credentials, Some(Credentials::Ntlm { .. }))
    }

    /// Returns the authority (`HOST[:PORT]`) to send. With `preserve_host`, this is the target's.
    pub fn authority_at(&self, target: &Target) -> String {
        let is_usual = match self.tls_at(target) {
            HttpTls::Off => target.port() == 80,
            _ => target.port() == 443,
        };
        match &self.host {
            Host::Named(name) => name.clone(),
            // Clients omit the default port, and some servers do not match their virtual host if it is
            // present.
            Host::Own | Host::Keep if is_usual => {
                target.to_string().rsplit_once(':').map_or_else(String::new, |(host, _)| host.to_owned())
            }
            Host::Own | Host::Keep => target.to_string(),
        }
    }
}

impl Credentials {
    pub fn secret(&self) -> &Name {
        match self {
            Self::Basic { password: secret, .. }
            | Self::Ntlm { password: secret, .. }
            | Self::Bearer(secret)
            | Self::Header { value: secret, .. } => &secret.secret,
            Self::OAuth(account) => &account.secret.secret,
        }
    }
}

/// Why a name in the HTTP settings is invalid.
#[derive(Debug, Error)]
pub(crate) enum HttpNameError {
    #[error("invalid host `{0}`, expected a name such as shop.corp.internal")]
    Host(String),
    #[error("header name `{0}` is invalid or reserved")]
    Header(String),
}

/// Validates and lowercases a host name with an optional port.
pub(super) fn host_name(text: &str) -> Result<String, HttpNameError> {
    let as_target = if text.contains(':') { text.to_owned() } else { format!("{text}:80") };
    match as_target.parse::<Target>() {
        Ok(_) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err(HttpNameError::Host(text.to_owned())),
    }
}

/// Validates and lowercases the name of a custom authentication header.
pub(crate) fn header_name(name: &str) -> Result<String, HttpNameError> {
    let lower = name.to_ascii_lowercase();
    let is_good = (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !HEADERS_TAKEN.contains(&lower.as_str());
    if is_good { Ok(lower) } else { Err(HttpNameError::Header(name.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_application_goes_by_its_own_name() {
        let of = |text: &str, target: &str| {
            let (http, target): (Http, Target) = (text.parse().unwrap(), target.parse().unwrap());
            (http.tls_at(&target), http.authority_at(&target))
        };
        assert_eq!(of("on", "erp.corp:443"), (HttpTls::On, "erp.corp".to_owned()));
        assert_eq!(of("on", "erp.corp:8443"), (HttpTls::On, "erp.corp:8443".to_owned()));
        assert_eq!(of("on", "10.0.0.5:80"), (HttpTls::Off, "10.0.0.5".to_owned()));
        assert_eq!(of("tls=off", "[fd00::1]:443"), (HttpTls::Off, "[fd00::1]:443".to_owned()));
        assert_eq!(of("host=shop.corp:81", "10.0.0.5:80").1, "shop.corp:81");
    }
}
