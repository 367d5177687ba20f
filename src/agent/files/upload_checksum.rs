//! Verifies the checksums that a WebDAV `PUT` declares in `Content-MD5` (RFC 1864) and ownCloud's
//! `OC-Checksum`.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use base64::{Engine, prelude::BASE64_STANDARD};
use crc::{CRC_32_ISCSI, CRC_32_ISO_HDLC, CRC_64_NVME, Crc, Table};
use hyper::HeaderMap;
use md5::{Digest, Md5};

use super::UploadError;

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
        let md5 = Self::header_text(headers, "content-md5").map(|digest| DeclaredChecksum {
            header: "Content-MD5",
            hasher: ChecksumHasher::Md5(Default::default()),
            digest: digest.to_owned(),
        });

        let owncloud = Self::header_text(headers, "oc-checksum")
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

    /// Returns the trimmed value of a header, which is empty if it is not text.
    fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
        Some(headers.get(name)?.to_str().unwrap_or_default().trim())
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

#[derive(Clone)]
pub(crate) enum ChecksumHasher {
    Crc32(crc::Digest<'static, u32, Table<16>>),
    Crc64(crc::Digest<'static, u64, Table<16>>),
    Sha(Context),
    Md5(Md5),
}

impl ChecksumHasher {
    pub(crate) fn for_header(name: &str) -> Option<Self> {
        Some(match name {
            "x-amz-checksum-crc32" => Self::Crc32(CRC32.digest()),
            "x-amz-checksum-crc32c" => Self::Crc32(CRC32C.digest()),
            "x-amz-checksum-crc64nvme" => Self::Crc64(CRC64NVME.digest()),
            "x-amz-checksum-sha1" => Self::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            "x-amz-checksum-sha256" | "x-amz-content-sha256" => Self::Sha(Context::new(&SHA256)),
            "content-md5" => Self::Md5(Md5::new()),
            _ => return None,
        })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc32(digest) => digest.update(bytes),
            Self::Crc64(digest) => digest.update(bytes),
            Self::Sha(digest) => digest.update(bytes),
            Self::Md5(digest) => digest.update(bytes),
        }
    }

    pub(crate) fn finish(self) -> String {
        match self {
            Self::Crc32(digest) => BASE64_STANDARD.encode(digest.finalize().to_be_bytes()),
            Self::Crc64(digest) => BASE64_STANDARD.encode(digest.finalize().to_be_bytes()),
            Self::Sha(digest) => BASE64_STANDARD.encode(digest.finish()),
            Self::Md5(digest) => BASE64_STANDARD.encode(digest.finalize()),
        }
    }
}

static CRC32: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISO_HDLC);

static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);

static CRC64NVME: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_NVME);
