//! Vault settings: the server's address, the auth method, and references to individual secrets.

use std::{fmt, net::IpAddr, path::PathBuf, str::FromStr};

use thiserror::Error;
use warren_core::{config::TokenUrl, destination::Target};
use warren_net::dial::ViaProxy;

use super::Place;

/// The `vault` section of the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultAccess {
    pub address: VaultUrl,
    /// PEM file with the CA certificates that verify Vault. Default: the system's CA store.
    pub ca: Option<PathBuf>,
    pub namespace: Option<String>,
    pub method: Method,
    /// The auth method's mount path. Default: the method's name.
    pub mount: Option<String>,
    /// The role ID (AppRole) or role name (Kubernetes).
    pub role: Option<String>,
    /// The source of the login credential: a Vault token, an AppRole secret ID or a service account token.
    pub credential: Option<Place>,
    /// The agent's outbound proxy, from the `proxy` section or the environment.
    pub proxy: Option<ViaProxy>,
}

/// The method with which the agent authenticates to Vault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// A token that something else provides, such as Vault Agent.
    Token,
    AppRole,
    /// Also works with the `jwt` method, which takes the same parameters.
    Kubernetes,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("expected token, approle or kubernetes")]
pub struct MethodError;

/// A Vault address: `https://HOST[:PORT][/PATH]`. `http://` is allowed only for loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultUrl {
    pub(crate) target: Target,
    pub(crate) is_tls: bool,
    /// The path prefix, without a trailing slash.
    pub(crate) base: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum VaultUrlError {
    #[error("invalid Vault address `{0}`: expected a URL such as https://vault.corp.internal:8200")]
    Malformed(String),
    #[error("insecure Vault address `{0}`: http:// is only allowed for localhost, use https://")]
    Open(String),
}

/// A reference to a Vault secret: an API path such as `kv/data/orders`, and optionally one of its fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultPlace {
    pub(crate) path: String,
    /// `None` selects an account, which consists of the `username` and `password` fields.
    pub(crate) field: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid reference to a Vault secret: expected vault:PATH#FIELD, such as vault:kv/data/orders#password"
)]
pub struct VaultPlaceError;

impl Method {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::AppRole => "approle",
            Self::Kubernetes => "kubernetes",
        }
    }
}

impl FromStr for Method {
    type Err = MethodError;

    fn from_str(text: &str) -> Result<Self, MethodError> {
        let all = [Self::Token, Self::AppRole, Self::Kubernetes];
        all.into_iter().find(|method| method.as_str() == text).ok_or(MethodError)
    }
}

impl FromStr for VaultUrl {
    type Err = VaultUrlError;

    fn from_str(text: &str) -> Result<Self, VaultUrlError> {
        let malformed = || VaultUrlError::Malformed(text.to_owned());
        let TokenUrl { target, is_tls, path } = text.parse().map_err(|_| malformed())?;
        if path.contains('?') {
            return Err(malformed());
        }
        let host = target.host();
        let is_here =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if !is_tls && !is_here {
            return Err(VaultUrlError::Open(text.to_owned()));
        }
        Ok(Self { target, is_tls, base: path.trim_end_matches('/').to_owned() })
    }
}

impl fmt::Display for VaultUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.target, self.base)
    }
}

impl FromStr for VaultPlace {
    type Err = VaultPlaceError;

    fn from_str(text: &str) -> Result<Self, VaultPlaceError> {
        let (path, field) =
            text.split_once('#').map_or((text, None), |(path, field)| (path, Some(field.to_owned())));
        let plain = |byte: u8| byte.is_ascii_graphic() && !b"?%\"<>\\^`{|}".contains(&byte);
        let is_part = |part: &str| !["", ".", ".."].contains(&part) && part.bytes().all(plain);
        if !path.contains('/') || !path.split('/').all(is_part) || field.as_deref() == Some("") {
            return Err(VaultPlaceError);
        }
        Ok(Self { path: path.to_owned(), field })
    }
}

impl fmt::Display for VaultPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        self.field.iter().try_for_each(|field| write!(f, "#{field}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_tls_is_on_this_machine() {
        for (text, shown) in [
            ("https://vault.corp.internal:8200/", "https://vault.corp.internal:8200"),
            ("https://corp.internal/vault", "https://corp.internal:443/vault"),
            ("http://127.0.0.1:8200", "http://127.0.0.1:8200"),
            ("http://[::1]:8200", "http://[::1]:8200"),
        ] {
            assert_eq!(text.parse::<VaultUrl>().unwrap().to_string(), shown);
        }
        let told = |text: &str| text.parse::<VaultUrl>().unwrap_err().to_string();
        assert!(told("http://10.0.0.7:8200").contains("only allowed for localhost"));
        assert!(told("vault.corp.internal:8200").contains("expected a URL such as https://"));
    }

    #[test]
    fn a_place_has_a_path_and_maybe_a_field() {
        for text in ["kv/data/orders#password", "database/creds/app", "kv/a#two words"] {
            assert_eq!(text.parse::<VaultPlace>().unwrap().to_string(), text);
        }
        for text in ["", "kv", "/kv/data/a", "kv//a", "kv/../sys/seal", "kv/a?b=c", "kv/a#", "kv/a b#c"] {
            assert_eq!(text.parse::<VaultPlace>(), Err(VaultPlaceError), "{text}");
        }
    }
}
