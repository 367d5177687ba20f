//! S3 object metadata, such as `Content-Type` and `x-amz-meta-*` headers.
//!
//! It is stored in an extended attribute of the file, and is ignored once the file has been modified outside
//! S3.

use std::{collections::BTreeMap, io, path::Path};

use cap_std::fs::{Dir, Metadata};
use dav_server::fs::DavMetaData;
use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};
use serde::{Deserialize, Serialize};

use super::super::{FileInfo, dead_properties::attribute, file_or_dir_metadata};

const ATTRIBUTE_NAME: &str = "user.warren.s3";
const USER_METADATA_PREFIX: &str = "x-amz-meta-";
const STORED_HEADERS: [HeaderName; 6] = [
    header::CONTENT_TYPE,
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::EXPIRES,
];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectMetadata {
    /// The ETag of the content that this metadata describes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    etag: String,
    /// The ID of the multipart upload that created the file, which makes `CompleteMultipartUpload`
    /// idempotent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) upload: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

impl ObjectMetadata {
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let is_stored = |name: &HeaderName| {
            STORED_HEADERS.contains(name) || name.as_str().starts_with(USER_METADATA_PREFIX)
        };
        let stored = headers.iter().filter(|(name, _)| is_stored(name)).filter_map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes());
            // `aws-chunked` describes the request's framing, not the object.
            let parts = value.split(',').map(str::trim).filter(|part| *part != "aws-chunked");
            let value = if name == header::CONTENT_ENCODING {
                parts.collect::<Vec<_>>().join(",")
            } else {
                value.into()
            };
            (!value.is_empty()).then(|| (name.as_str().to_owned(), value))
        });
        Self { headers: stored.collect(), ..Self::default() }
    }

    /// Reads a file's metadata. Returns the default if there is none or it is stale.
    pub(super) fn read(dir: &Dir, path: &Path) -> Self {
        let text = attribute::get(dir, path, ATTRIBUTE_NAME).unwrap_or_default();
        let metadata: Self = serde_json::from_slice(&text).unwrap_or_default();
        let is_current = file_or_dir_metadata(dir, path).is_ok_and(|file| etag_of(&file) == metadata.etag);
        if is_current { metadata } else { Self::default() }
    }

    /// Stores the metadata. It is silently dropped on file systems without extended attributes.
    pub(super) fn write(mut self, dir: &Dir, path: &Path) -> io::Result<()> {
        if self != Self::default() {
            self.etag = etag_of(&file_or_dir_metadata(dir, path)?);
            if let Err(error) = attribute::set(dir, path, ATTRIBUTE_NAME, &serde_json::to_vec(&self)?) {
                tracing::debug!(%error, "failed to store S3 object metadata");
            }
        }
        Ok(())
    }

    pub(super) fn add_to_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.headers {
            if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value)) {
                headers.insert(name, value);
            }
        }
    }
}

/// Returns a file's quoted ETag, which is the same as in WebDAV.
pub(super) fn etag_of(file: &Metadata) -> String {
    quoted_etag(&FileInfo::from_metadata(file))
}

pub(super) fn quoted_etag(file: &FileInfo) -> String {
    format!("\"{}\"", file.etag().unwrap_or_default())
}
