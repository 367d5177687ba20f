//! Reads secret values from files, environment variables and commands, and the site key from its
//! file.

use std::{
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use thiserror::Error;
use tokio::{process::Command, time::timeout};
use warren_core::settings::text_file::decode_secret;
use warren_fs::text_file;
use warren_identity::{SiteKey, SiteKeyError, permissions};
use warren_net::offload;
use zeroize::Zeroizing;

use crate::config::SecretSource;

/// Maximum size of a secret, in bytes. It is large enough for a CA bundle.
const MAX_SECRET_SIZE: usize = 64 * 1024;
/// Timeout for reading from a source.
const READ_TIMEOUT: Duration = warren_core::timeouts::SECRET_READ;

/// A secret's source did not provide a value. The message never contains the value.
#[derive(Debug, Clone, Error)]
pub enum SourceError {
    #[error("timed out")]
    Timeout,
    /// The file could not be read, or the command could not be started.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, Arc<io::Error>),
    #[error("{0} is not set")]
    EnvNotSet(String),
    #[error("no command specified")]
    NoCommand,
    #[error("{0}: {1}")]
    CommandFailed(String, ExitStatus),
    #[error("the value is empty")]
    Empty,
    #[error("the value exceeds {MAX_SECRET_SIZE} bytes")]
    TooLarge,
    #[error("this value cannot be read from Vault")]
    VaultNotAllowed,
    #[error("`vault.address` is not set in the agent's config file")]
    VaultNotConfigured,
    /// The message of the last failed request to Vault.
    #[error("{0}")]
    VaultRequest(String),
    #[error("field `{0}` not found")]
    FieldNotFound(String),
    /// Like [`Self::FieldNotFound`], but lists the available fields. Only `warren doctor` shows
    /// this error, because field names may be confidential.
    #[error("field `{field}` not found (available fields: {available})")]
    FieldNotFoundAmong { field: String, available: String },
}

/// The site key file cannot be used.
#[derive(Debug, Error)]
pub enum SiteKeyFileError {
    #[error("`{}`: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("`{}`: the file is world-readable; restrict it with `chmod o=`", .0.display())]
    WorldReadable(PathBuf),
    #[error("`{}`: {}", .0.display(), .1)]
    Invalid(PathBuf, SiteKeyError),
}

/// Loads the site key. The file may be group-readable, as it is in Kubernetes secret volumes.
///
/// # Errors
///
/// Fails if the file is unreadable, world-readable or not a valid key.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub fn load_site_key(path: &Path) -> Result<SiteKey, SiteKeyFileError> {
    let text = text_file::read(path).map(Zeroizing::new);
    let text = text.map_err(|error| SiteKeyFileError::Read(path.to_owned(), error))?;
    let loose = std::fs::metadata(path)
        .ok()
        .and_then(|metadata| permissions::insecure_mode(&metadata));
    if loose.is_some_and(|mode| mode & 0o007 != 0) {
        return Err(SiteKeyFileError::WorldReadable(path.to_owned()));
    }
    SiteKey::from_text(&text).map_err(|error| SiteKeyFileError::Invalid(path.to_owned(), error))
}

impl SecretSource {
    /// Describes the kind of source for messages such as "readable from …".
    pub const fn description(&self) -> &'static str {
        match self {
            Self::File(_) => "file",
            Self::Env(_) => "the environment",
            Self::Exec(_) => "command output",
            Self::Vault(_) => "Vault",
        }
    }

    pub(crate) async fn read(&self) -> Result<Zeroizing<Vec<u8>>, SourceError> {
        timeout(READ_TIMEOUT, self.read_without_timeout())
            .await
            .unwrap_or(Err(SourceError::Timeout))
    }

    async fn read_without_timeout(&self) -> Result<Zeroizing<Vec<u8>>, SourceError> {
        let contents = match self {
            Self::File(path) => {
                let file = path.clone();
                let contents = offload!(std::fs::read(file)).await.and_then(decode_secret);
                contents.map_err(|error| SourceError::Io(path.clone(), error.into()))?
            }
            Self::Env(name) => std::env::var_os(name)
                .ok_or_else(|| SourceError::EnvNotSet(name.clone()))?
                .into_encoded_bytes(),
            Self::Exec(argv) => run_command(argv).await?,
            Self::Vault(_) => return Err(SourceError::VaultNotAllowed),
        };
        trim_and_validate(contents)
    }
}

/// Strips trailing newlines, and rejects empty or oversized values.
pub(crate) fn trim_and_validate(value: Vec<u8>) -> Result<Zeroizing<Vec<u8>>, SourceError> {
    let mut value = Zeroizing::new(value);
    // Editors and commands add a final newline that is not part of the secret.
    while value
        .last()
        .is_some_and(|byte| matches!(byte, b'\n' | b'\r'))
    {
        value.pop();
    }
    match value.len() {
        0 => Err(SourceError::Empty),
        length if length > MAX_SECRET_SIZE => Err(SourceError::TooLarge),
        _ => Ok(value),
    }
}

async fn run_command(argv: &[String]) -> Result<Vec<u8>, SourceError> {
    let (program, arguments) = argv.split_first().ok_or(SourceError::NoCommand)?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);

    let output = command
        .output()
        .await
        .map_err(|error| SourceError::Io(program.into(), error.into()))?;
    if !output.status.success() {
        return Err(SourceError::CommandFailed(program.clone(), output.status));
    }

    decode_secret(output.stdout).map_err(|error| SourceError::Io(program.into(), error.into()))
}
