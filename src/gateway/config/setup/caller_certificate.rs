//! The externally issued certificate that the gateway presents to callers, reloaded when its files change.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use thiserror::Error;
use warren_identity::{SwappableKey, TlsError};

use crate::config::CertificateFiles;

/// Why the caller-facing certificate could not be loaded.
#[derive(Debug, Error)]
pub enum CallerCertificateError {
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("certificate `{}` does not match key `{}`, or one of them is not valid PEM", files.certificate.display(), files.key.display())]
    Unusable { files: CertificateFiles, source: TlsError },
}

/// The caller-facing certificate and its key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CallerCertificate {
    pub key: Arc<SwappableKey>,
    files: CertificateFiles,
    /// The PEM text of the chain in use, to detect changes.
    last: Arc<Mutex<String>>,
}

impl CallerCertificate {
    /// Loads the certificate chain and its key.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or parsed, or if the key does not match the certificate.
    pub fn open(files: CertificateFiles) -> Result<Self, CallerCertificateError> {
        let certificate = read(&files.certificate)?;
        let unusable = |source| CallerCertificateError::Unusable { files: files.clone(), source };
        let key = SwappableKey::key_from_pem(&read(&files.key)?).map_err(unusable)?;
        let key = SwappableKey::new(&certificate, key).map_err(unusable)?;
        Ok(Self { key, files, last: Arc::new(Mutex::new(certificate)) })
    }

    /// Reloads the certificate and key if the certificate file has changed. Returns whether it has.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`]. The previous certificate stays in use and the next call retries, because
    /// the two files may not be replaced at the same moment.
    pub fn follow(&self) -> Result<bool, CallerCertificateError> {
        let certificate = read(&self.files.certificate)?;
        let mut last = self.last.lock();
        if certificate == *last {
            return Ok(false);
        }
        let unusable = |source| CallerCertificateError::Unusable { files: self.files.clone(), source };
        let key = SwappableKey::key_from_pem(&read(&self.files.key)?).map_err(unusable)?;
        self.key.swap(&certificate, key).map_err(unusable)?;
        *last = certificate;
        Ok(true)
    }
}

fn read(path: &Path) -> Result<String, CallerCertificateError> {
    fs::read_to_string(path).map_err(|source| CallerCertificateError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use warren_core::id::GatewayId;
    use warren_identity::Authority;

    use super::*;

    fn issue(folder: &Path, with_key: bool) {
        let (authority, gateway) =
            (Authority::generate(SystemTime::now()).unwrap(), GatewayId::from_random(1));
        let names = ["gateway.example.com".to_owned()];
        let lifetime = warren_identity::authority::GATEWAY_LIFETIME;
        let (issued, key) = authority.issue_gateway(gateway, &names, SystemTime::now(), lifetime).unwrap();
        fs::write(folder.join("tls.crt"), issued.pem).unwrap();
        if with_key {
            let path = folder.join("tls.key");
            let _ = fs::remove_file(&path);
            key.save(&path).unwrap();
        }
    }

    #[test]
    fn a_renewed_certificate_is_shown_once_its_key_is_there_too() {
        let folder = tempfile::tempdir().unwrap();
        issue(folder.path(), true);
        let files = CertificateFiles {
            certificate: folder.path().join("tls.crt"),
            key: folder.path().join("tls.key"),
        };
        let caller = CallerCertificate::open(files).unwrap();
        let first = caller.key.leaf();
        assert!(!caller.follow().unwrap());
        issue(folder.path(), false);
        assert!(matches!(caller.follow(), Err(CallerCertificateError::Unusable { .. })));
        assert_eq!(caller.key.leaf(), first);
        issue(folder.path(), true);
        assert!(caller.follow().unwrap());
        assert_ne!(caller.key.leaf(), first);
    }
}
