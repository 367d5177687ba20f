//! Vault settings: the server's address, the auth method, and references to individual secrets.

use std::{fmt, net::IpAddr, path::PathBuf, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::{
    config::TokenUrl, net::destination::Target, settings::config_reader::SectionReader, text_value,
};
use warren_identity::tls::check_ca_file;
use warren_net::{dial::ViaProxy, kubernetes::DEFAULT_SERVICE_ACCOUNT_DIR};

use super::SecretSource;

/// The `vault` section of the agent's config file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "the Vault server, such as {address: https://vault.corp.internal:8200}"
)]
pub struct VaultConfig {
    /// URL of the Vault or OpenBao server. An `http://` URL is allowed only if the server is on
    /// the same host.
    pub address: VaultUrl,
    /// CA certificate file for verifying Vault. Default: System trust store.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Vault namespace.
    pub namespace: Option<String>,
    /// `token`, `approle` or `kubernetes`.
    #[serde(default)]
    pub auth_method: VaultAuthMethod,
    /// Mount path of the auth method. Default: Same as `vault.auth_method`.
    pub auth_mount: Option<String>,
    /// Vault role ID (with `approle`) or role name (with `kubernetes`).
    pub role: Option<String>,
    /// Where to read the Vault token or AppRole secret ID: `file:PATH`, `env:NAME` or
    /// `exec:PROGRAM`. Default: Service account token for `kubernetes`.
    #[schemars(extend("format" = "secret-source"))]
    pub credential: Option<SecretSource>,
    /// The agent's outbound proxy, from the `proxy` section or the environment.
    #[serde(skip)]
    pub proxy: Option<ViaProxy>,
}

text_value!(SecretSource, VaultAuthMethod, VaultUrl);

impl VaultConfig {
    /// Checks the combinations of keys, and fills in the default credential.
    pub fn validate(&mut self, section: &SectionReader<'_>) {
        section.check("ca", check_ca_file);

        match (&self.credential, self.auth_method) {
            (Some(SecretSource::Vault(_)), _) => {
                section.report("credential", "must not be a `vault:` reference; use file:, env: or exec:");
            }
            (None, VaultAuthMethod::Kubernetes) => {
                self.credential =
                    Some(SecretSource::File(format!("{DEFAULT_SERVICE_ACCOUNT_DIR}/token").into()));
            }
            (None, VaultAuthMethod::Token) => section.report(
                "credential",
                "required; specify where to read the Vault token from, such as file:/run/vault/token",
            ),
            _ => {}
        }

        if self.auth_method != VaultAuthMethod::Token && self.role.is_none() {
            section.report(
                "role",
                "required: the role ID (approle) or role name (kubernetes)",
            );
        }
    }
}

/// The method with which the agent authenticates to Vault.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", parse_err_ty = VaultAuthMethodError, parse_err_fn = unknown_auth_method)]
pub enum VaultAuthMethod {
    /// A token that something else provides, such as Vault Agent.
    #[default]
    Token,
    AppRole,
    /// Vault's `kubernetes` auth method, or its `jwt` method, which takes the same parameters.
    Kubernetes,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("expected token, approle or kubernetes")]
pub struct VaultAuthMethodError;

/// A Vault address: `https://HOST[:PORT][/PATH]`. `http://` is allowed only for loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultUrl {
    pub(crate) target: Target,
    pub(crate) is_tls: bool,
    /// The path prefix, without a trailing slash.
    pub(crate) base_path: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum VaultUrlError {
    #[error("invalid Vault address `{0}`: expected a URL such as https://vault.corp.internal:8200")]
    Malformed(String),
    #[error("insecure Vault address `{0}`: http:// is only allowed for localhost, use https://")]
    Insecure(String),
}

/// A reference to a Vault secret: an API path such as `kv/data/orders`, and optionally one of its
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VaultSecretRef {
    pub(crate) path: String,
    /// The field to read. If `None`, the `username` and `password` fields are read together as one
    /// account.
    pub(crate) field: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid reference to a Vault secret: expected vault:PATH#FIELD, such as vault:kv/data/orders#password"
)]
pub struct VaultSecretRefError;

const fn unknown_auth_method(_: &str) -> VaultAuthMethodError {
    VaultAuthMethodError
}

impl FromStr for VaultUrl {
    type Err = VaultUrlError;

    fn from_str(text: &str) -> Result<Self, VaultUrlError> {
        let TokenUrl {
            target,
            is_tls,
            path,
        } = text
            .parse()
            .map_err(|_| VaultUrlError::Malformed(text.to_owned()))?;
        if path.contains('?') {
            return Err(VaultUrlError::Malformed(text.to_owned()));
        }

        let host = target.host();
        let is_loopback = host == "localhost"
            || host
                .parse::<IpAddr>()
                .is_ok_and(|address| address.is_loopback());
        if !is_tls && !is_loopback {
            return Err(VaultUrlError::Insecure(text.to_owned()));
        }

        Ok(Self {
            target,
            is_tls,
            base_path: path.trim_end_matches('/').to_owned(),
        })
    }
}

impl fmt::Display for VaultUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}{}",
            if self.is_tls { "https" } else { "http" },
            self.target,
            self.base_path
        )
    }
}

impl FromStr for VaultSecretRef {
    type Err = VaultSecretRefError;

    fn from_str(text: &str) -> Result<Self, VaultSecretRefError> {
        let (path, field) = match text.split_once('#') {
            Some((path, field)) => (path, Some(field.to_owned())),
            None => (text, None),
        };
        if !path.contains('/')
            || !path.split('/').all(is_valid_path_segment)
            || field.as_deref() == Some("")
        {
            return Err(VaultSecretRefError);
        }

        Ok(Self {
            path: path.to_owned(),
            field,
        })
    }
}

/// Whether `segment` can go into a URL's path as it is, and stays below its parent.
fn is_valid_path_segment(segment: &str) -> bool {
    !["", ".", ".."].contains(&segment)
        && segment
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"?%\"<>\\^`{|}".contains(&byte))
}

impl fmt::Display for VaultSecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        self.field
            .iter()
            .try_for_each(|field| write!(f, "#{field}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_allowed_only_for_loopback() {
        for (text, expected) in [
            (
                "https://vault.corp.internal:8200/",
                "https://vault.corp.internal:8200",
            ),
            (
                "https://corp.internal/vault",
                "https://corp.internal:443/vault",
            ),
            ("http://127.0.0.1:8200", "http://127.0.0.1:8200"),
            ("http://[::1]:8200", "http://[::1]:8200"),
        ] {
            assert_eq!(text.parse::<VaultUrl>().unwrap().to_string(), expected);
        }
        let error_for = |text: &str| text.parse::<VaultUrl>().unwrap_err().to_string();
        assert!(error_for("http://10.0.0.7:8200").contains("only allowed for localhost"));
        assert!(error_for("vault.corp.internal:8200").contains("expected a URL such as https://"));
    }

    #[test]
    fn secret_reference_has_path_and_optional_field() {
        for text in [
            "kv/data/orders#password",
            "database/creds/app",
            "kv/a#two words",
        ] {
            assert_eq!(text.parse::<VaultSecretRef>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "kv",
            "/kv/data/a",
            "kv//a",
            "kv/../sys/seal",
            "kv/a?b=c",
            "kv/a#",
            "kv/a b#c",
        ] {
            assert_eq!(
                text.parse::<VaultSecretRef>(),
                Err(VaultSecretRefError),
                "{text}"
            );
        }
    }
}
