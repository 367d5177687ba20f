//! Reads S3 request bodies: decodes `aws-chunked` framing, and verifies the checksums in headers
//! and trailers.

use aws_lc_rs::digest::SHA256_OUTPUT_LEN;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::{
    HeaderMap,
    body::Incoming,
    header::{HeaderName, HeaderValue},
};
use warren_protocols::s3::AwsChunkedDecoder;

use super::error::S3Error;
use crate::upload_checksum::ChecksumHasher;

const CHECKSUM_PREFIX: &str = "x-amz-checksum-";

/// A request body that yields the decoded content.
pub(super) struct S3Body {
    body: Incoming,
    buffer: BytesMut,
    chunks: Option<AwsChunkedDecoder>,
    checksums: Vec<Checksum>,
    /// The length declared in `x-amz-decoded-content-length`.
    declared_length: Option<u64>,
    received: u64,
}

struct Checksum {
    name: HeaderName,
    hasher: ChecksumHasher,
    /// The expected checksum in base64, or `None` if it will arrive in an HTTP trailer.
    expected: Option<String>,
}

impl S3Body {
    pub(super) fn new(headers: &HeaderMap, body: Incoming) -> Self {
        let (checksums, is_chunked) = declared_checksums(headers);
        let length = if is_chunked {
            headers.get("x-amz-decoded-content-length")
        } else {
            None
        };
        let declared_length = length.and_then(|length| length.to_str().ok()?.trim().parse().ok());
        let chunks = is_chunked.then(AwsChunkedDecoder::default);

        Self {
            body,
            buffer: BytesMut::new(),
            chunks,
            checksums,
            declared_length,
            received: 0,
        }
    }

    /// Returns the next piece of content, or `None` at the end.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Bytes>, S3Error> {
        loop {
            if let Some(chunks) = &mut self.chunks {
                let decoded = chunks.decode(&mut self.buffer).map_err(|reason| {
                    S3Error::invalid_argument(format!("malformed aws-chunked body: {reason}"))
                })?;
                if let Some(bytes) = decoded {
                    return Ok(Some(self.update_checksums(bytes)));
                }
            }

            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|_| {
                S3Error::bad_request("IncompleteBody", "the request body ended unexpectedly")
            })?;
            let Ok(bytes) = frame.into_data() else {
                continue;
            };

            match self.chunks {
                Some(_) => self.buffer.extend_from_slice(&bytes),
                None if bytes.is_empty() => {}
                None => return Ok(Some(self.update_checksums(bytes))),
            }
        }
    }

    fn update_checksums(&mut self, bytes: Bytes) -> Bytes {
        self.received += bytes.len() as u64;
        self.checksums
            .iter_mut()
            .for_each(|checksum| checksum.hasher.update(&bytes));
        bytes
    }

    /// Verifies the content's length and checksums. Returns the checksum headers for the response.
    pub(super) fn verify(mut self) -> Result<HeaderMap, S3Error> {
        let is_complete = self
            .chunks
            .as_ref()
            .is_none_or(AwsChunkedDecoder::is_complete);
        if !is_complete
            || self
                .declared_length
                .is_some_and(|length| length != self.received)
        {
            let message = format!(
                "the request body does not match its declared length (received {} bytes)",
                self.received
            );
            return Err(S3Error::bad_request("IncompleteBody", message));
        }

        let trailers = self
            .chunks
            .take()
            .map(|chunks| chunks.trailers)
            .unwrap_or_default();
        let mut headers = HeaderMap::new();
        for Checksum {
            name,
            hasher,
            expected,
        } in self.checksums
        {
            let trailer = trailers
                .iter()
                .find(|(key, _)| name == key.as_str())
                .map(|(_, value)| value.clone());
            let computed = hasher.finish();

            if let Some(expected) = expected.or(trailer)
                && expected != computed
            {
                let message = format!("{name} mismatch: expected {expected}, computed {computed}");
                return Err(S3Error::bad_request("BadDigest", message));
            }

            if name.as_str().starts_with(CHECKSUM_PREFIX)
                && let Ok(computed) = HeaderValue::from_str(&computed)
            {
                headers.insert(name, computed);
            }
        }

        Ok(headers)
    }

    /// Reads and verifies a body of at most `max_len` bytes.
    pub(super) async fn read_to_end(mut self, max_len: usize) -> Result<Vec<u8>, S3Error> {
        let mut content = Vec::new();
        while let Some(bytes) = self.next_chunk().await? {
            if content.len() + bytes.len() > max_len {
                let message = format!("request body exceeds the limit of {max_len} bytes");
                return Err(S3Error::bad_request("EntityTooLarge", message));
            }
            content.extend_from_slice(&bytes);
        }
        self.verify()?;
        Ok(content)
    }
}

/// Returns the distinct checksums that the headers declare, and whether the body is `aws-chunked`.
fn declared_checksums(headers: &HeaderMap) -> (Vec<Checksum>, bool) {
    let mut checksums: Vec<Checksum> = Vec::new();
    for name in headers
        .keys()
        .map(HeaderName::as_str)
        .filter(|name| name.starts_with(CHECKSUM_PREFIX))
    {
        add_checksum(
            &mut checksums,
            name,
            header_text(headers, name).map(str::to_owned),
        );
    }

    add_checksum(
        &mut checksums,
        "content-md5",
        header_text(headers, "content-md5").map(str::to_owned),
    );
    let content = header_text(headers, "x-amz-content-sha256").unwrap_or_default();
    add_checksum(
        &mut checksums,
        "x-amz-content-sha256",
        sha256_hex_to_base64(content),
    );

    let is_chunked = content.starts_with("STREAMING-");
    if is_chunked && let Some(names) = header_text(headers, "x-amz-trailer") {
        for name in names.split(',') {
            add_checksum(&mut checksums, &name.trim().to_ascii_lowercase(), None);
        }
    }

    checksums.retain(|checksum| {
        checksum.expected.is_some() || checksum.name.as_str().starts_with(CHECKSUM_PREFIX)
    });
    (checksums, is_chunked)
}

/// Returns the trimmed value of a header, if it is present and is text.
fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

fn add_checksum(checksums: &mut Vec<Checksum>, name: &str, expected: Option<String>) {
    // Skip duplicates, because every checksum adds work for each byte.
    if checksums.iter().any(|checksum| checksum.name == name) {
        return;
    }
    let (Ok(name), Some(hasher)) = (name.parse(), ChecksumHasher::for_header(name)) else {
        return;
    };
    checksums.push(Checksum {
        name,
        hasher,
        expected,
    });
}

/// Converts a hex SHA-256 digest to base64. Returns `None` for other values, such as
/// `UNSIGNED-PAYLOAD`.
fn sha256_hex_to_base64(digits: &str) -> Option<String> {
    let bytes = hex::decode(digits)
        .ok()
        .filter(|bytes| bytes.len() == SHA256_OUTPUT_LEN)?;
    Some(BASE64_STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_known_values() {
        let checksum = |name: &str| {
            let mut hasher = ChecksumHasher::for_header(name).unwrap();
            hasher.update(b"1234");
            hasher.update(b"56789");
            hasher.finish()
        };
        // The standard CRC check values for "123456789".
        assert_eq!(
            checksum("x-amz-checksum-crc32"),
            BASE64_STANDARD.encode(0xcbf4_3926_u32.to_be_bytes())
        );
        assert_eq!(
            checksum("x-amz-checksum-crc32c"),
            BASE64_STANDARD.encode(0xe306_9283_u32.to_be_bytes())
        );
        assert_eq!(
            checksum("x-amz-checksum-crc64nvme"),
            BASE64_STANDARD.encode(0xae8b_1486_0a79_9888_u64.to_be_bytes())
        );
        assert_eq!(checksum("content-md5"), "JfnnlDI7RTiF9RgfG2JNCw==");
        let digits = "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225";
        assert_eq!(
            Some(checksum("x-amz-content-sha256")),
            sha256_hex_to_base64(digits)
        );
        assert_eq!(sha256_hex_to_base64("UNSIGNED-PAYLOAD"), None);
    }

    #[test]
    fn duplicate_checksum_declarations_are_merged() {
        let mut headers = HeaderMap::new();
        let mut set =
            |name: &'static str, value: &'static str| headers.append(name, value.parse().unwrap());
        set("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER");
        set("x-amz-checksum-sha1", "abc=");
        set(
            "x-amz-trailer",
            "x-amz-checksum-sha1, x-amz-checksum-crc32,x-amz-checksum-crc32,X-Amz-Checksum-CRC32",
        );
        let (checksums, is_chunked) = declared_checksums(&headers);
        let checksums: Vec<_> = checksums
            .iter()
            .map(|checksum| (checksum.name.as_str(), checksum.expected.as_deref()))
            .collect();
        assert_eq!(
            checksums,
            [
                ("x-amz-checksum-sha1", Some("abc=")),
                ("x-amz-checksum-crc32", None)
            ]
        );
        assert!(is_chunked);
    }
}
