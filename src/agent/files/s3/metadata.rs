//! S3 object metadata, such as `Content-Type` and `x-amz-meta-*` headers.
//!
//! It is stored in an extended attribute of the file, and is ignored once the file has been
//! modified outside S3. `x-amz-meta-mtime`, which rclone and s3fs use, also sets the file's
//! modification time.

use std::{collections::BTreeMap, io, path::Path};

use cap_std::fs::{Dir, Metadata};
use dav_server::fs::DavMetaData;
use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};
use serde::{Deserialize, Serialize};

use super::{
    super::{
        FileInfo, S3_METADATA_ATTRIBUTE, dead_properties::attribute, file_or_dir_metadata,
        modified_time,
    },
    error::S3Error,
};

const USER_METADATA_PREFIX: &str = "x-amz-meta-";
const MTIME_HEADER: &str = "x-amz-meta-mtime";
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
    /// The size and modification time of the content that this metadata describes. The ETag cannot
    /// serve, because storing the metadata changes it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    content: String,
    /// The ID of the multipart upload that created the file, which makes `CompleteMultipartUpload`
    /// idempotent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) upload: String,
    /// Each character of a value stands for one byte (ISO 8859-1), because values need not be text.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

impl ObjectMetadata {
    pub(super) fn from_headers(headers: &HeaderMap) -> Self {
        let stored = headers.keys().filter_map(|name| {
            Some((
                name.as_str().to_owned(),
                Self::value_to_store(headers, name)?,
            ))
        });
        Self {
            headers: stored.collect(),
            ..Self::default()
        }
    }

    /// Returns the combined value of the header `name`, if it belongs to the object.
    fn value_to_store(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
        let is_standard = STORED_HEADERS.contains(name);
        if !is_standard && !name.as_str().starts_with(USER_METADATA_PREFIX) {
            return None;
        }

        let values: Vec<&[u8]> = headers
            .get_all(name)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        let mut value: String = values.join(&b',').into_iter().map(char::from).collect();
        if name == header::CONTENT_ENCODING {
            // `aws-chunked` describes the request's framing, not the object.
            let codings: Vec<_> = value
                .split(',')
                .filter(|part| part.trim() != "aws-chunked")
                .collect();
            value = codings.join(",").trim().to_owned();
        }

        if is_standard && value.is_empty() {
            return None;
        }
        Some(value)
    }

    /// Reads a file's metadata. If there is none or it is stale, the result has only the
    /// modification time, which is more precise than `Last-Modified`.
    pub(super) fn read(dir: &Dir, path: &Path) -> Self {
        let Ok(file) = file_or_dir_metadata(dir, path) else {
            return Self::default();
        };
        let text = attribute::get(dir, path, S3_METADATA_ATTRIBUTE).unwrap_or_default();
        let stored = serde_json::from_slice::<Self>(&text).ok();
        stored
            .filter(|stored| stored.content == describe_content(&file))
            .unwrap_or_else(|| Self {
                headers: [(MTIME_HEADER.to_owned(), format_mtime(&file))].into(),
                ..Self::default()
            })
    }

    /// Stores the metadata of an upload whose content has been synced. On file systems without
    /// extended attributes, only the modification time is kept.
    pub(super) fn write(mut self, dir: &Dir, path: &Path) -> Result<(), S3Error> {
        if let Some(time) = self
            .headers
            .get(MTIME_HEADER)
            .and_then(|time| modified_time::parse_unix_time(time))
        {
            modified_time::set_for_upload(dir, path, time);
        }

        self.content = describe_content(&file_or_dir_metadata(dir, path)?);
        let text = serde_json::to_vec(&self).map_err(io::Error::from)?;
        match attribute::set(dir, path, S3_METADATA_ATTRIBUTE, &text) {
            Ok(()) => {}
            Err(error)
                if error.kind() == io::ErrorKind::StorageFull && !self.headers.is_empty() =>
            {
                let message = "the agent's file system has no room for the object's metadata";
                return Err(S3Error::bad_request("MetadataTooLarge", message));
            }
            Err(error) => tracing::debug!(%error, "failed to store S3 object metadata"),
        }

        Ok(())
    }

    pub(super) fn add_to_headers(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.headers {
            let value: Vec<u8> = value
                .chars()
                .filter_map(|byte| u8::try_from(byte).ok())
                .collect();
            if let (Ok(name), Ok(value)) =
                (name.parse::<HeaderName>(), HeaderValue::from_bytes(&value))
            {
                headers.insert(name, value);
            }
        }
    }
}

fn describe_content(file: &Metadata) -> String {
    format!("{} {}", file.len(), format_mtime(file))
}

fn format_mtime(file: &Metadata) -> String {
    FileInfo::from_metadata(file)
        .modified
        .map(modified_time::format_unix_time)
        .unwrap_or_default()
}

/// Returns a file's quoted ETag, which is the same as in WebDAV.
pub(super) fn etag_of(file: &Metadata) -> String {
    quoted_etag(&FileInfo::from_metadata(file))
}

pub(super) fn quoted_etag(file: &FileInfo) -> String {
    format!("\"{}\"", file.etag().unwrap_or_default())
}
