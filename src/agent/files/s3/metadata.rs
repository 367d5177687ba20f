//! What programs say of a file when they upload it, such as its type and their own time. It is kept beside the content, in an
//! extended attribute, and counts until somebody changes the file in another way.

use std::{collections::BTreeMap, io, path::Path};

use cap_std::fs::{Dir, Metadata};
use dav_server::fs::DavMetaData;
use hyper::{
    HeaderMap,
    header::{self, HeaderName, HeaderValue},
};
use serde::{Deserialize, Serialize};

use super::super::{Found, look, properties::attribute};

const NAME: &str = "user.warren.s3";
const META: &str = "x-amz-meta-";
const KEPT: [HeaderName; 6] = [
    header::CONTENT_TYPE,
    header::CACHE_CONTROL,
    header::CONTENT_DISPOSITION,
    header::CONTENT_ENCODING,
    header::CONTENT_LANGUAGE,
    header::EXPIRES,
];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct About {
    /// Of the content that this belongs to.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    etag: String,
    /// The upload in parts that the file comes from, for programs that ask for its end again.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) upload: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

impl About {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let is_kept = |name: &HeaderName| KEPT.contains(name) || name.as_str().starts_with(META);
        let kept = headers.iter().filter(|(name, _)| is_kept(name)).filter_map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes());
            // It speaks of the request alone.
            let parts = value.split(',').map(str::trim).filter(|part| *part != "aws-chunked");
            let value = if name == header::CONTENT_ENCODING {
                parts.collect::<Vec<_>>().join(",")
            } else {
                value.into()
            };
            (!value.is_empty()).then(|| (name.as_str().to_owned(), value))
        });
        Self { headers: kept.collect(), ..Self::default() }
    }

    /// What counts for the file as it is.
    pub(super) fn read(dir: &Dir, path: &Path) -> Self {
        let text = attribute::get(dir, path, NAME).unwrap_or_default();
        let about: Self = serde_json::from_slice(&text).unwrap_or_default();
        let is_current = look(dir, path).is_ok_and(|found| etag_of(&found) == about.etag);
        if is_current { about } else { Self::default() }
    }

    /// Disks without such attributes keep nothing.
    pub(super) fn write(mut self, dir: &Dir, path: &Path) -> io::Result<()> {
        if self != Self::default() {
            self.etag = etag_of(&look(dir, path)?);
            if let Err(error) = attribute::set(dir, path, NAME, &serde_json::to_vec(&self)?) {
                tracing::debug!(%error, "failed to store S3 object metadata");
            }
        }
        Ok(())
    }

    pub(super) fn tell(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.headers {
            if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value)) {
                headers.insert(name, value);
            }
        }
    }
}

/// The same as WebDAV tells, in quotes.
pub(super) fn etag_of(found: &Metadata) -> String {
    quoted(&Found::of(found))
}

pub(super) fn quoted(found: &Found) -> String {
    format!("\"{}\"", found.etag().unwrap_or_default())
}
