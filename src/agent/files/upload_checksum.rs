//! Verifies the checksums that a WebDAV `PUT` declares in `Content-MD5` (RFC 1864) and ownCloud's
//! `OC-Checksum`.

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::HeaderMap;

use super::{UploadError, s3::ChecksumHasher};

/// Computes the checksums that a client has declared, as its upload arrives.
#[derive(Clone, Default)]
pub(crate) struct ChecksumVerifier(Vec<DeclaredChecksum>);

#[derive(Clone)]
struct DeclaredChecksum {
    header: &'static str,
    hasher: ChecksumHasher,
    /// In base64.
    digest: String,
}

impl ChecksumVerifier {
    /// Reads at most one checksum from each header. Like ownCloud, it ignores an unknown algorithm.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let text = |name| {
            headers
                .get(name)
                .map(|value| value.to_str().unwrap_or_default().trim())
        };
        let md5 = text("content-md5").map(|digest| DeclaredChecksum {
            header: "Content-MD5",
            hasher: ChecksumHasher::Md5(Default::default()),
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
                Some(DeclaredChecksum {
                    header: "OC-Checksum",
                    hasher: ChecksumHasher::for_header(algorithm)?,
                    digest,
                })
            });
        Self(md5.into_iter().chain(owncloud).collect())
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0
            .iter_mut()
            .for_each(|declared| declared.hasher.update(bytes));
    }

    pub(crate) fn finish(&mut self) -> Result<(), UploadError> {
        for declared in self.0.drain(..) {
            if declared.hasher.finish() != declared.digest {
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
