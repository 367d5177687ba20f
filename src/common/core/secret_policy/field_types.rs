//! The values that make up a secret policy, and their text forms.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
    str::FromStr,
};

use super::PolicyError;
use crate::{
    config::{TokenUrl, parse_header_name, parse_sha256_hex},
    net::destination::Target,
};

/// What a secret is used as.
#[derive(Debug, Clone, PartialEq, Eq, Hash, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum SecretUse {
    /// The password of a login protocol, such as PostgreSQL or LDAP.
    Database,
    /// HTTP Basic, Bearer or NTLM credentials.
    Authorization,
    /// The value of one HTTP request header. The name is lowercase.
    #[strum(to_string = "header:{0}")]
    Header(String),
    /// An OAuth client secret, and the access tokens obtained with it.
    #[strum(to_string = "oauth-client")]
    OAuthClient,
    /// A TLS client certificate with its private key.
    ClientCertificate,
    /// CA certificates for verifying a target. They never leave the agent.
    CaBundle,
}

/// Minimum transport security, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum MinTls {
    /// Plain TCP is enough.
    None,
    /// Any TLS, even with an unverified certificate.
    Require,
    /// TLS with a certificate that was verified against the policy's trust anchors.
    Verify,
}

/// The SHA-256 digest of a server's certificate (DER), written as `sha256:HEX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ServerPin(pub [u8; 32]);

/// A lowercase host name or an IP address, without a port or brackets.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct VirtualHost(String);

/// What a secret's value looks like.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueKind {
    /// Contains a PEM private key, even a damaged one.
    PrivateKey,
    /// Contains PEM certificates and no other PEM section.
    Certificates,
    /// Anything else, such as a password or a token.
    Opaque,
}

impl ValueKind {
    /// Classifies a value by its PEM labels (RFC 7468), without parsing it.
    pub fn classify(value: &[u8]) -> Self {
        let certificates = Self::count_label(value, b"-----BEGIN CERTIFICATE-----");
        if Self::count_label(value, b"PRIVATE KEY-----") > 0 {
            Self::PrivateKey
        } else if certificates > 0 && certificates == Self::count_label(value, b"-----BEGIN ") {
            Self::Certificates
        } else {
            Self::Opaque
        }
    }

    fn count_label(value: &[u8], label: &[u8]) -> usize {
        value
            .windows(label.len())
            .filter(|window| *window == label)
            .count()
    }

    /// The default allowed uses for this kind of value, if the secret's policy lists none.
    pub fn default_uses(self, has_token_url: bool) -> Vec<SecretUse> {
        match self {
            Self::PrivateKey => vec![SecretUse::ClientCertificate],
            Self::Certificates => vec![SecretUse::CaBundle],
            Self::Opaque if has_token_url => vec![SecretUse::OAuthClient],
            Self::Opaque => vec![SecretUse::Database, SecretUse::Authorization],
        }
    }
}

impl VirtualHost {
    /// Splits a `Host` header or TLS server name into its host and optional port. Returns `None` if
    /// it is malformed.
    ///
    /// Spellings such as `erp.corp.` and `[erp.corp]:443` count as malformed. They are sent as
    /// written, and a server that does not normalize them routes the request to its default virtual
    /// host.
    pub fn split_authority(authority: &str) -> Option<(Self, Option<u16>)> {
        let (host, port, written) = match authority.parse::<Target>() {
            Ok(target) => {
                let written = authority.strip_suffix(format!(":{}", target.port()).as_str())?;
                (Self::from_target(&target), Some(target.port()), written)
            }
            Err(_) => (authority.parse::<Self>().ok()?, None, authority),
        };
        let is_ipv6 = written.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok();
        (is_ipv6 || written.eq_ignore_ascii_case(&host.0)).then_some((host, port))
    }

    /// The target's own host.
    pub fn from_target(target: &Target) -> Self {
        let host = target.server_name();
        Self(
            host.parse::<IpAddr>()
                .map_or_else(|_| host.to_owned(), |address| address.to_string()),
        )
    }
}

impl FromStr for VirtualHost {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let bracketed = text
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let host = bracketed.filter(|host| host.contains(':')).unwrap_or(text);
        Target::new(host, 1)
            .map(|target| Self::from_target(&target))
            .map_err(|_| PolicyError::VirtualHost)
    }
}

impl fmt::Display for VirtualHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for SecretUse {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        match text {
            "database" => Ok(Self::Database),
            "authorization" => Ok(Self::Authorization),
            "oauth-client" => Ok(Self::OAuthClient),
            "client-certificate" => Ok(Self::ClientCertificate),
            "ca-bundle" => Ok(Self::CaBundle),
            _ => {
                let name = text.strip_prefix("header:").ok_or(PolicyError::Use)?;
                parse_header_name(name)
                    .map(Self::Header)
                    .map_err(|_| PolicyError::HeaderName)
            }
        }
    }
}

impl FromStr for MinTls {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        match text {
            "none" => Ok(Self::None),
            "require" => Ok(Self::Require),
            "verify" => Ok(Self::Verify),
            _ => Err(PolicyError::MinTls),
        }
    }
}

impl FromStr for ServerPin {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        text.strip_prefix("sha256:")
            .and_then(parse_sha256_hex)
            .map(Self)
            .ok_or(PolicyError::ServerPin)
    }
}

impl fmt::Display for ServerPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", hex::encode(self.0))
    }
}

crate::text_value!(SecretUse, MinTls, ServerPin, VirtualHost, TokenUrl);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_round_trip() {
        for text in [
            "database",
            "authorization",
            "header:x-key",
            "oauth-client",
            "client-certificate",
            "ca-bundle",
        ] {
            assert_eq!(text.parse::<SecretUse>().unwrap().to_string(), text);
        }
        assert_eq!(
            "header:X-Key".parse(),
            Ok(SecretUse::Header("x-key".to_owned()))
        );
        assert_eq!(
            "header:host".parse::<SecretUse>(),
            Err(PolicyError::HeaderName)
        );
        assert_eq!("any".parse::<SecretUse>(), Err(PolicyError::Use));
    }

    #[test]
    fn default_uses_depend_on_the_value_kind() {
        let certificate = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";
        let uses = |value: &str, has_token_url| {
            ValueKind::classify(value.as_bytes()).default_uses(has_token_url)
        };
        assert_eq!(
            uses("hunter2", false),
            [SecretUse::Database, SecretUse::Authorization]
        );
        assert_eq!(uses("hunter2", true), [SecretUse::OAuthClient]);
        assert_eq!(uses(&certificate.repeat(2), false), [SecretUse::CaBundle]);
        let with_key = format!("{certificate}-----BEGIN EC PRIVATE KEY----- AA==");
        assert_eq!(uses(&with_key, false), [SecretUse::ClientCertificate]);
    }

    #[test]
    fn virtual_host_ignores_case_and_port() {
        let host = |text| VirtualHost::split_authority(text).map(|(host, _)| host.to_string());
        for text in ["erp.corp", "ERP.corp:8443"] {
            assert_eq!(host(text).as_deref(), Some("erp.corp"), "{text}");
        }
        for text in ["fd00::1", "[fd00:0::1]", "[fd00::1]:443"] {
            assert_eq!(host(text).as_deref(), Some("fd00::1"), "{text}");
        }
        for text in [
            "",
            "erp.corp:80@evil",
            "erp.corp,evil",
            "erp.corp/x",
            "*.corp",
        ] {
            assert_eq!(host(text), None, "{text}");
        }
        assert_eq!(
            "erp.corp:443".parse::<VirtualHost>(),
            Err(PolicyError::VirtualHost)
        );
    }
}
