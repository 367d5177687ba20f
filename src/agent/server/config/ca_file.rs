//! Reads the CA certificate files that the configuration refers to.

use std::{
    io,
    path::{Path, PathBuf},
};

use thiserror::Error;
use warren_identity::{TlsError, tls::roots_from_pem};
use warren_net::text_file;

#[derive(Debug, Error)]
pub(super) enum CaFileError {
    #[error("failed to read `{}`: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("invalid CA certificate `{}`: {error}", path.display())]
    Invalid { path: PathBuf, error: TlsError },
}

pub(super) fn read_pem(path: &Path) -> Result<String, CaFileError> {
    text_file::read(path).map_err(|error| CaFileError::Read { path: path.to_owned(), error })
}

/// Checks that the file contains at least one CA certificate.
pub(super) fn validate(path: &Path) -> Result<(), CaFileError> {
    let roots = roots_from_pem(&read_pem(path)?);
    roots.map(drop).map_err(|error| CaFileError::Invalid { path: path.to_owned(), error })
}
