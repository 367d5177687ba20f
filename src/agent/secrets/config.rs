//! Settings for secrets, as the agent's config file defines them.

use std::{collections::BTreeMap, fmt, path::PathBuf, str::FromStr, sync::Arc};

use thiserror::Error;
use warren_core::{id::Name, secret_policy::SecretPolicy};
use warren_identity::SiteKey;

mod vault;

pub use vault::{
    VaultAuthMethod, VaultAuthMethodError, VaultConfig, VaultSecretRef, VaultSecretRefError,
    VaultUrl, VaultUrlError,
};

/// Returns the current settings, which a reload may replace at any time.
pub(crate) type CurrentConfig = Arc<dyn Fn() -> Arc<SecretsConfig> + Send + Sync>;

/// The `secrets`, `site_key` and `vault` settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecretsConfig {
    /// Secrets defined in the config file. They take precedence over sealed secrets of the same
    /// name.
    pub local: BTreeMap<Name, LocalSecret>,
    /// The key that decrypts the secrets stored in the group.
    pub site_key: Option<Arc<SiteKey>>,
    /// The Vault or OpenBao server that `vault:` sources refer to.
    pub vault: Option<Arc<VaultConfig>>,
}

/// A secret that the agent's config file defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalSecret {
    pub source: SecretSource,
    /// Where and how the secret may be used. If the policy lists no uses, the defaults for the kind
    /// of value apply.
    pub policy: SecretPolicy,
    /// The file from which the policy's `server_ca` was read.
    pub server_ca_path: Option<PathBuf>,
}

/// Where a secret's value is read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    /// A file, which is read on every lookup.
    File(PathBuf),
    /// An environment variable of the agent.
    Env(String),
    /// A command and its arguments, run without a shell. Its stdout is the value.
    Exec(Vec<String>),
    /// A path on the Vault or OpenBao server that the `vault` section configures.
    Vault(VaultSecretRef),
}

/// The text is not a valid [`SecretSource`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "invalid secret source: expected file:PATH, env:NAME, exec:COMMAND (without quoting) or vault:PATH#FIELD"
)]
pub struct SecretSourceParseError;

impl FromStr for SecretSource {
    type Err = SecretSourceParseError;

    fn from_str(text: &str) -> Result<Self, SecretSourceParseError> {
        let source = match text.split_once(':') {
            Some(("file", path)) if !path.is_empty() => Some(Self::File(path.into())),
            Some(("env", name)) if !name.is_empty() => Some(Self::Env(name.to_owned())),
            Some(("vault", reference)) => reference.parse().ok().map(Self::Vault),
            // No shell interprets quotes, so the argument would be split and keep them.
            Some(("exec", argv))
                if argv
                    .split_whitespace()
                    .any(|word| word.starts_with(['"', '\''])) =>
            {
                None
            }
            Some(("exec", argv)) => Some(Self::Exec(
                argv.split_whitespace().map(str::to_owned).collect(),
            )),
            _ => None,
        };
        let source = source.filter(|source| !matches!(source, Self::Exec(argv) if argv.is_empty()));
        // The text may be the secret itself, so the error does not quote it.
        source.ok_or(SecretSourceParseError)
    }
}

impl fmt::Display for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file:{}", path.display()),
            Self::Env(name) => write!(f, "env:{name}"),
            Self::Exec(argv) => write!(f, "exec:{}", argv.join(" ")),
            Self::Vault(reference) => write!(f, "vault:{reference}"),
        }
    }
}

#[cfg(test)]
impl LocalSecret {
    /// Creates a secret whose policy allows nothing.
    pub(crate) fn for_test(source: SecretSource) -> Self {
        Self {
            source,
            policy: SecretPolicy::default(),
            server_ca_path: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_round_trips_and_parse_error_omits_input() {
        for text in [
            "file:/run/secrets/db",
            "env:DB",
            "exec:/usr/bin/pass show db",
            "vault:kv/data/a#b",
        ] {
            assert_eq!(text.parse::<SecretSource>().unwrap().to_string(), text);
        }
        for text in [
            "hunter2hunter2",
            "exec:",
            "exec:sh -c 'a b'",
            "file:",
            "vault:x",
        ] {
            let message = text.parse::<SecretSource>().unwrap_err().to_string();
            assert!(
                message.contains("expected file:PATH") && !message.contains("hunter2hunter2"),
                "{message}"
            );
        }
    }
}
