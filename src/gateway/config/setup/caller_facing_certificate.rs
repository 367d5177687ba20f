//! The externally issued certificate that the gateway presents to callers, reloaded when its files
//! change, and the check of any such certificate against the gateway's names.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use parking_lot::Mutex;
use rustls::{client::verify_server_name, pki_types::ServerName, server::ParsedCertificate};
use thiserror::Error;
use warren_core::message_formatting::display_timestamp;
use warren_fs::text_file;
use warren_identity::{SwappableKey, TlsError, Validity};

use crate::config::CertificateFiles;

/// Why the caller-facing certificate could not be loaded.
#[derive(Debug, Error)]
pub enum CallerCertificateError {
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("certificate `{}` does not match key `{}`, or one of them is not valid PEM", files.certificate.display(), files.key.display())]
    Invalid {
        files: CertificateFiles,
        source: TlsError,
    },
}

/// Why callers will reject a certificate even though they trust its CA.
#[derive(Debug, Error)]
pub enum CertificateProblem {
    #[error("the public certificate is not valid for {}", .0.join(", "))]
    MissingNames(Vec<String>),
    #[error(
        "the public certificate is valid only from {} to {}",
        display_timestamp(validity.not_before),
        display_timestamp(validity.not_after)
    )]
    NotValidNow { validity: Validity },
}

/// Checks that a certificate is valid at `now` for each of `names`.
pub fn check_certificate(
    certificate: &SwappableKey,
    names: &[String],
    now: SystemTime,
) -> Result<(), CertificateProblem> {
    let leaf = certificate.leaf();
    let parsed = ParsedCertificate::try_from(&leaf);
    let mut missing = Vec::new();
    for name in names {
        let is_covered = match (&parsed, ServerName::try_from(name.as_str())) {
            (Ok(parsed), Ok(name)) => verify_server_name(parsed, &name).is_ok(),
            _ => false,
        };
        if !is_covered {
            missing.push(name.clone());
        }
    }
    if !missing.is_empty() {
        return Err(CertificateProblem::MissingNames(missing));
    }

    match certificate.validity() {
        Ok(validity) if !validity.contains(now) => {
            Err(CertificateProblem::NotValidNow { validity })
        }
        _ => Ok(()),
    }
}

/// The caller-facing certificate and its key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CallerCertificate {
    pub key: Arc<SwappableKey>,
    files: CertificateFiles,
    /// The PEM text of the chain in use, to detect changes.
    loaded_pem: Arc<Mutex<String>>,
}

impl CallerCertificate {
    /// Loads the certificate chain and its key.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or parsed, or if the key does not match the certificate.
    pub fn open(files: CertificateFiles) -> Result<Self, CallerCertificateError> {
        let certificate = read_file(&files.certificate)?;
        let key = SwappableKey::key_from_pem(&read_file(&files.key)?)
            .and_then(|key| SwappableKey::new(&certificate, key))
            .map_err(|source| CallerCertificateError::Invalid {
                files: files.clone(),
                source,
            })?;

        Ok(Self {
            key,
            files,
            loaded_pem: Arc::new(Mutex::new(certificate)),
        })
    }

    /// Reloads the certificate and key if the certificate file has changed. Returns whether it has.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`]. The previous certificate stays in use and the next call retries,
    /// because the two files may not be replaced at the same moment.
    pub fn reload(&self) -> Result<bool, CallerCertificateError> {
        let certificate = read_file(&self.files.certificate)?;
        let mut loaded_pem = self.loaded_pem.lock();
        if certificate == *loaded_pem {
            return Ok(false);
        }

        SwappableKey::key_from_pem(&read_file(&self.files.key)?)
            .and_then(|key| self.key.swap(&certificate, key))
            .map_err(|source| CallerCertificateError::Invalid {
                files: self.files.clone(),
                source,
            })?;

        *loaded_pem = certificate;
        Ok(true)
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn read_file(path: &Path) -> Result<String, CallerCertificateError> {
    text_file::read(path).map_err(|source| CallerCertificateError::Read {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use warren_core::id::GatewayId;
    use warren_identity::CertificateAuthority;

    use super::*;

    fn write_certificate(dir: &Path, with_key: bool) {
        let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
        let gateway = GatewayId::from_random(1);
        let names = ["gateway.example.com".to_owned()];
        let lifetime = warren_identity::ca::GATEWAY_LIFETIME;
        let (issued, key) = authority
            .issue_gateway(gateway, &names, SystemTime::now(), lifetime)
            .unwrap();
        std::fs::write(dir.join("tls.crt"), issued.pem).unwrap();
        if with_key {
            let path = dir.join("tls.key");
            let _ = std::fs::remove_file(&path);
            key.save(&path).unwrap();
        }
    }

    #[test]
    fn renewed_certificate_is_used_once_its_key_matches() {
        let dir = tempfile::tempdir().unwrap();
        write_certificate(dir.path(), true);
        let files = CertificateFiles {
            certificate: dir.path().join("tls.crt"),
            key: dir.path().join("tls.key"),
        };
        let caller = CallerCertificate::open(files).unwrap();
        let first = caller.key.leaf();
        let check = |name: &str, now| check_certificate(&caller.key, &[name.to_owned()], now);
        assert!(check("gateway.example.com", SystemTime::now()).is_ok());
        assert!(check("10.0.0.7", SystemTime::now()).is_err());
        assert!(check("gateway.example.com", SystemTime::UNIX_EPOCH).is_err());
        assert!(!caller.reload().unwrap());
        write_certificate(dir.path(), false);
        assert!(matches!(
            caller.reload(),
            Err(CallerCertificateError::Invalid { .. })
        ));
        assert_eq!(caller.key.leaf(), first);
        write_certificate(dir.path(), true);
        assert!(caller.reload().unwrap());
        assert_ne!(caller.key.leaf(), first);
    }
}
