//! Verifies the checksums that a WebDAV `PUT` declares in `Content-MD5` (RFC 1864) and ownCloud's
//! `OC-Checksum`.

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::HeaderMap;

use super::{UploadError, s3::ChecksumHasher};

/// A checksum that the client has declared.
#[derive(Debug, Clone)]
pub(crate) struct DeclaredChecksum {
    header: &'static str,
    /// The S3 header for the same algorithm.
    algorithm: &'static str,
    /// In base64.
    digest: String,
}

/// Computes the checksums of an upload as it arrives.
pub(crate) struct ChecksumVerifier(Vec<(DeclaredChecksum, ChecksumHasher)>);

impl DeclaredChecksum {
    /// Reads at most one checksum from each header. Like ownCloud, it ignores an unknown algorithm.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Vec<Self> {
        let text = |name| {
            headers
                .get(name)
                .map(|value| value.to_str().unwrap_or_default().trim())
        };
        let md5 = text("content-md5").map(|digest| Self {
            header: "Content-MD5",
            algorithm: "content-md5",
            digest: digest.to_owned(),
        });
        let owncloud = text("oc-checksum")
            .unwrap_or_default()
            .split(' ')
            .find_map(|checksum| {
                let (name, digits) = checksum.split_once(':')?;
                let algorithm = match name.to_ascii_uppercase().as_str() {
                    "MD5" => "content-md5",
                    "SHA1" => "x-amz-checksum-sha1",
                    "SHA256" => "x-amz-checksum-sha256",
                    _ => return None,
                };
                let digest = BASE64_STANDARD.encode(hex::decode(digits).unwrap_or_default());
                Some(Self {
                    header: "OC-Checksum",
                    algorithm,
                    digest,
                })
            });
        md5.into_iter().chain(owncloud).collect()
    }
}

impl ChecksumVerifier {
    pub(crate) fn new(declared: &[DeclaredChecksum]) -> Self {
        let start = |checksum: &DeclaredChecksum| {
            Some((
                checksum.clone(),
                ChecksumHasher::for_header(checksum.algorithm)?,
            ))
        };
        Self(declared.iter().filter_map(start).collect())
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0
            .iter_mut()
            .for_each(|(_, hasher)| hasher.update(bytes));
    }

    pub(crate) fn finish(&mut self) -> Result<(), UploadError> {
        for (declared, hasher) in self.0.drain(..) {
            if hasher.finish() != declared.digest {
                return Err(UploadError::ChecksumMismatch(declared.header));
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for ChecksumVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChecksumVerifier").finish_non_exhaustive()
    }
}
