//! The validated settings of an HTTP resource.

use thiserror::Error;

use super::{AllowedOrigin, login::AccountName, oauth::OAuthConfig};
use crate::{id::Name, net::destination::Target, secret_policy::SecretUse};

/// Target ports on which TLS is enabled by default.
const TLS_PORTS: [u16; 2] = [443, 8443];
/// Headers that control routing, framing or the connection, and so cannot carry credentials.
const RESERVED_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "cookie",
    "host",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// How agents connect and authenticate to an HTTP application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct HttpConfig {
    /// The TLS mode. If `None`, TLS is used only on ports 443 and 8443.
    pub tls: Option<HttpTls>,
    pub host: HostHeader,
    /// The secret that holds the client certificate and private key for mTLS.
    pub client_certificate: Option<Name>,
    /// The credentials that agents add to each request.
    pub credentials: Option<HttpCredentials>,
    /// The exceptions to the gateway's refusal of cross-origin requests.
    pub allowed_origins: Vec<AllowedOrigin>,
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
pub enum HostHeader {
    /// The target's host.
    #[default]
    Target,
    /// The host that the caller sent.
    Preserve,
    /// A fixed name, for a server with several virtual hosts.
    Named(String),
}

/// How agents authenticate to an HTTP application. Each [`Name`] is that of a secret.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HttpCredentials {
    Basic {
        user: AccountName,
        password: Name,
    },
    Bearer(Name),
    /// NTLMv2 challenge-response authentication.
    Ntlm {
        user: AccountName,
        password: Name,
    },
    /// A custom header, such as an API key. The name is lowercase.
    Header {
        name: String,
        value: Name,
    },
    /// An access token from the site's OAuth 2.0 token endpoint.
    OAuth(Box<OAuthConfig>),
}

impl HttpConfig {
    /// Returns the TLS mode for `target`, applying the default for its port.
    pub fn tls_for(&self, target: &Target) -> HttpTls {
        let default = if TLS_PORTS.contains(&target.port()) {
            HttpTls::On
        } else {
            HttpTls::Off
        };
        self.tls.clone().unwrap_or(default)
    }

    /// Returns the secrets with which agents authenticate.
    pub fn secret_names(&self) -> impl Iterator<Item = &Name> {
        let certificate = self.client_certificate.iter();
        certificate.chain(self.credentials.iter().map(HttpCredentials::secret))
    }

    pub fn has_oauth(&self) -> bool {
        matches!(self.credentials, Some(HttpCredentials::OAuth(_)))
    }

    pub fn has_ntlm(&self) -> bool {
        matches!(self.credentials, Some(HttpCredentials::Ntlm { .. }))
    }

    /// Returns the `HOST[:PORT]` for the `Host` header: the configured name if there is one, and
    /// otherwise the target's.
    pub fn authority_for(&self, target: &Target) -> String {
        let is_default_port = match self.tls_for(target) {
            HttpTls::Off => target.port() == 80,
            _ => target.port() == 443,
        };

        // Many servers do not match their virtual host if the name has a final dot or the default
        // port.
        let host = target.server_name();
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_owned()
        };

        match &self.host {
            HostHeader::Named(name) => name.clone(),
            HostHeader::Target | HostHeader::Preserve if is_default_port => host,
            HostHeader::Target | HostHeader::Preserve => format!("{host}:{}", target.port()),
        }
    }
}

impl HttpCredentials {
    pub fn secret(&self) -> &Name {
        match self {
            Self::Basic {
                password: secret, ..
            }
            | Self::Ntlm {
                password: secret, ..
            }
            | Self::Bearer(secret)
            | Self::Header { value: secret, .. } => secret,
            Self::OAuth(account) => &account.client_secret,
        }
    }

    /// Returns the use that the policy of [`Self::secret`] must allow.
    pub fn secret_use(&self) -> SecretUse {
        match self {
            Self::Basic { .. } | Self::Bearer(_) | Self::Ntlm { .. } => SecretUse::Authorization,
            Self::Header { name, .. } => SecretUse::Header(name.clone()),
            Self::OAuth(_) => SecretUse::OAuthClient,
        }
    }
}

/// Why a name in the HTTP settings is invalid.
#[derive(Debug, Error)]
pub(crate) enum HttpNameError {
    #[error("invalid host `{0}`, expected a name such as shop.corp.internal")]
    HostHeader(String),
    #[error("header name `{0}` is invalid or reserved")]
    Header(String),
}

/// Validates and lowercases a host name with an optional port.
pub(super) fn parse_host_name(text: &str) -> Result<String, HttpNameError> {
    let as_target = if text.contains(':') {
        text.to_owned()
    } else {
        format!("{text}:80")
    };
    match as_target.parse::<Target>() {
        Ok(_) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err(HttpNameError::HostHeader(text.to_owned())),
    }
}

/// Validates and lowercases the name of a custom authentication header.
pub(crate) fn parse_header_name(name: &str) -> Result<String, HttpNameError> {
    let lower = name.to_ascii_lowercase();
    let is_valid = (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !RESERVED_HEADERS.contains(&lower.as_str());
    if is_valid {
        Ok(lower)
    } else {
        Err(HttpNameError::Header(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_and_authority_default_from_the_target() {
        let of = |text: &str, target: &str| {
            let http: HttpConfig = text.parse().unwrap();
            let target: Target = target.parse().unwrap();
            (http.tls_for(&target), http.authority_for(&target))
        };
        assert_eq!(
            of("on", "erp.corp:443"),
            (HttpTls::On, "erp.corp".to_owned())
        );
        assert_eq!(
            of("on", "erp.corp:8443"),
            (HttpTls::On, "erp.corp:8443".to_owned())
        );
        assert_eq!(
            of("on", "10.0.0.5:80"),
            (HttpTls::Off, "10.0.0.5".to_owned())
        );
        assert_eq!(
            of("tls=off", "[fd00::1]:443"),
            (HttpTls::Off, "[fd00::1]:443".to_owned())
        );
        assert_eq!(of("host=shop.corp:81", "10.0.0.5:80").1, "shop.corp:81");
    }
}
