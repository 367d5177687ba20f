//! An HTTP application as a target. Groups know of it since level 6.

use super::{
    login::{SecretRef, Text},
    oauth::OAuth,
};
use crate::{destination::Target, id::Name};

/// Ports at which applications speak TLS unless a resource says otherwise.
const TLS_PORTS: [u16; 2] = [443, 8443];
/// These headers belong to the connection or to the request's own form.
const HEADERS_TAKEN: [&str; 8] =
    ["connection", "content-length", "cookie", "host", "te", "trailer", "transfer-encoding", "upgrade"];

/// How agents speak with an HTTP application.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Http {
    /// `None` for TLS at ports 443 and 8443, and none at others.
    pub tls: Option<HttpTls>,
    pub host: Host,
    /// The site's certificate and its key, which agents show in TLS. Groups know of it since level 10.
    pub certificate: Option<SecretRef>,
    /// What agents add to each request.
    pub credentials: Option<Credentials>,
}

/// How agents speak TLS with an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HttpTls {
    Off,
    /// The certificate must have the application's name, and be signed by a root that the agent's machine trusts.
    On,
    /// The same with the roots in this secret.
    Ca(Name),
    /// Only the server with this certificate, by its SHA-256.
    Pin([u8; 32]),
}

/// The host name that the application gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Host {
    /// The target's own, as the resource has it.
    #[default]
    Own,
    /// The one that the caller used.
    Keep,
    /// Another one. Several applications may share a server.
    Named(String),
}

/// The site's account at an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Credentials {
    Basic {
        user: Text,
        password: SecretRef,
    },
    Bearer(SecretRef),
    /// Proves that it knows the password, without showing it. Groups know of it since level 9.
    Ntlm {
        user: Text,
        password: SecretRef,
    },
    /// A header of the application's own, in small letters.
    Header {
        name: String,
        value: SecretRef,
    },
    /// A token that the site's login server gives. Groups know of it since level 7.
    OAuth(Box<OAuth>),
}

impl Http {
    /// How agents speak TLS with `target`.
    pub fn tls_at(&self, target: &Target) -> HttpTls {
        let usual = if TLS_PORTS.contains(&target.port()) { HttpTls::On } else { HttpTls::Off };
        self.tls.clone().unwrap_or(usual)
    }

    /// The secrets by which the site proves who it is.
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

    /// Host and port that the application goes by, for `host: keep` those of the target.
    pub fn authority_at(&self, target: &Target) -> String {
        let is_usual = match self.tls_at(target) {
            HttpTls::Off => target.port() == 80,
            _ => target.port() == 443,
        };
        match &self.host {
            Host::Named(name) => name.clone(),
            // Programs leave the usual port out, and some servers do not know themselves with it.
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

/// Validates and lowercases a host name with an optional port.
pub(super) fn host_name(text: &str) -> Result<String, String> {
    let as_target = if text.contains(':') { text.to_owned() } else { format!("{text}:80") };
    match as_target.parse::<Target>() {
        Ok(_) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err(format!("invalid host `{text}`, expected a name such as shop.corp.internal")),
    }
}

/// Validates and lowercases the name of a custom authentication header.
pub(crate) fn header_name(name: &str) -> Result<String, String> {
    let lower = name.to_ascii_lowercase();
    let is_good = (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !HEADERS_TAKEN.contains(&lower.as_str());
    if is_good { Ok(lower) } else { Err(format!("header name `{name}` is invalid or reserved")) }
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
