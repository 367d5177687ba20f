//! The site's passwords, tokens and certificates, and the policies that restrict their use.
//!
//! The agent's config file can define a secret by its source: `file:PATH`, `env:NAME`,
//! `exec:PROGRAM ARG…` or `vault:PATH#FIELD`. Other secrets are stored in the group, sealed with
//! the site key. The last value read from each source is cached, so that logins keep working while
//! the source is unavailable.
//!
//! [`SecretStore::get`] returns an opaque [`Secret`]. **[`Secret::release`] is the only function
//! that returns a secret's bytes**, and it first checks the intended use against the policy that
//! the site wrote for the secret. This crate must export no other way to read a value.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod cached_lookup;
mod command_cache;
mod config;
mod local_sources;
mod release;
mod sealed_counters;
mod timeouts;
mod vault;

pub use cached_lookup::{SealedSecrets, SecretError, SecretStore};
pub use config::{
    LocalSecret, SecretSource, SecretSourceParseError, SecretsConfig, VaultAuthMethod,
    VaultAuthMethodError, VaultConfig, VaultSecretRef, VaultSecretRefError, VaultUrl,
    VaultUrlError,
};
pub use local_sources::{SiteKeyFileError, SourceError, load_site_key};
pub use release::{
    SECRET_REFUSALS_TOTAL, Secret, SecretChannel, SecretEvent, SecretPurpose, SecretValue,
    VerifiesServer,
};
pub use sealed_counters::SealedCounters;
pub use vault::VaultClient;
