//! Reads S3 request bodies: decodes `aws-chunked` framing, and verifies the checksums in headers and
//! trailers.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA256_OUTPUT_LEN};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Bytes, BytesMut};
use crc::{CRC_32_ISCSI, CRC_32_ISO_HDLC, CRC_64_NVME, Crc, Table};
use http_body_util::BodyExt;
use hyper::{
    HeaderMap, StatusCode,
    body::Incoming,
    header::{HeaderName, HeaderValue},
};
use md5::{Digest, Md5};
use warren_protocols::s3::Chunks;

use super::error::Refused;

static CRC32: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISO_HDLC);
static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);
static CRC64NVME: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_NVME);

const CHECKSUM: &str = "x-amz-checksum-";

/// A request body that yields the decoded content.
pub(super) struct Content {
    body: Incoming,
    read: BytesMut,
    chunks: Option<Chunks>,
    sums: Vec<Sum>,
    /// The length declared in `x-amz-decoded-content-length`.
    length: Option<u64>,
    taken: u64,
}

struct Sum {
    name: HeaderName,
    running: Running,
    /// The expected value in base64, or `None` if it will arrive in a trailer.
    expected: Option<String>,
}

enum Running {
    Crc32(crc::Digest<'static, u32, Table<16>>),
    Crc64(crc::Digest<'static, u64, Table<16>>),
    Sha(Context),
    Md5(Md5),
}

impl Content {
    pub(super) fn new(headers: &HeaderMap, body: Incoming) -> Self {
        let (sums, is_chunked) = announced(headers);
        let length = headers.get("x-amz-decoded-content-length").filter(|_| is_chunked);
        let length = length.and_then(|length| length.to_str().ok()?.trim().parse().ok());
        let chunks = is_chunked.then(Chunks::default);
        Self { body, read: BytesMut::new(), chunks, sums, length, taken: 0 }
    }

    /// Returns the next piece of content, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Refused> {
        loop {
            if let Some(chunks) = &mut self.chunks {
                let broken = |why| Refused::argument(format!("malformed aws-chunked body: {why}"));
                if let Some(bytes) = chunks.next(&mut self.read).map_err(broken)? {
                    return Ok(Some(self.take(bytes)));
                }
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let cut = |_| {
                Refused::new(StatusCode::BAD_REQUEST, "IncompleteBody", "the request body ended unexpectedly")
            };
            let Ok(bytes) = frame.map_err(cut)?.into_data() else { continue };
            match self.chunks {
                Some(_) => self.read.extend_from_slice(&bytes),
                None if bytes.is_empty() => {}
                None => return Ok(Some(self.take(bytes))),
            }
        }
    }

    fn take(&mut self, bytes: Bytes) -> Bytes {
        self.taken += bytes.len() as u64;
        self.sums.iter_mut().for_each(|sum| sum.running.update(&bytes));
        bytes
    }

    /// Verifies the content's length and checksums. Returns the checksum headers for the response.
    pub(super) fn finish(mut self) -> Result<HeaderMap, Refused> {
        let is_whole = self.chunks.as_ref().is_none_or(Chunks::is_whole);
        if !is_whole || self.length.is_some_and(|length| length != self.taken) {
            let message = format!(
                "the request body does not match its declared length (received {} bytes)",
                self.taken
            );
            return Err(Refused::new(StatusCode::BAD_REQUEST, "IncompleteBody", message));
        }
        let trailers = self.chunks.take().map(|chunks| chunks.trailers).unwrap_or_default();
        let mut told = HeaderMap::new();
        for Sum { name, running, expected } in self.sums {
            let behind =
                trailers.iter().find(|(found, _)| name == found.as_str()).map(|(_, value)| value.clone());
            let found = running.finish();
            if let Some(expected) = expected.or(behind).filter(|expected| *expected != found) {
                let message = format!("{name} mismatch: expected {expected}, computed {found}");
                return Err(Refused::new(StatusCode::BAD_REQUEST, "BadDigest", message));
            }
            if let (true, Ok(found)) = (name.as_str().starts_with(CHECKSUM), HeaderValue::from_str(&found)) {
                told.insert(name, found);
            }
        }
        Ok(told)
    }

    /// Reads and verifies a body of at most `max_len` bytes.
    pub(super) async fn whole(mut self, length_max: usize) -> Result<Vec<u8>, Refused> {
        let mut whole = Vec::new();
        while let Some(bytes) = self.next().await? {
            if whole.len() + bytes.len() > length_max {
                let message = format!("request body exceeds the limit of {length_max} bytes");
                return Err(Refused::new(StatusCode::BAD_REQUEST, "EntityTooLarge", message));
            }
            whole.extend_from_slice(&bytes);
        }
        self.finish()?;
        Ok(whole)
    }
}

/// Returns the distinct checksums that the headers declare, and whether the body is `aws-chunked`.
fn announced(headers: &HeaderMap) -> (Vec<Sum>, bool) {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    let mut sums: Vec<Sum> = Vec::new();
    let mut expect = |name: &str, expected: Option<String>| {
        // Skip duplicates, because every checksum adds work for each byte.
        if sums.iter().any(|sum| sum.name == name) {
            return;
        }
        let (Ok(name), Some(running)) = (name.parse(), Running::of(name)) else { return };
        sums.push(Sum { name, running, expected });
    };
    for name in headers.keys().map(HeaderName::as_str).filter(|name| name.starts_with(CHECKSUM)) {
        expect(name, text(name).map(str::to_owned));
    }
    expect("content-md5", text("content-md5").map(str::to_owned));
    let content = text("x-amz-content-sha256").unwrap_or_default();
    expect("x-amz-content-sha256", sha256(content));
    let is_chunked = content.starts_with("STREAMING-");
    if is_chunked {
        text("x-amz-trailer").into_iter().flat_map(|names| names.split(',')).for_each(|name| {
            expect(&name.trim().to_ascii_lowercase(), None);
        });
    }
    sums.retain(|sum| sum.expected.is_some() || sum.name.as_str().starts_with(CHECKSUM));
    (sums, is_chunked)
}

impl Running {
    fn of(name: &str) -> Option<Self> {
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

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc32(digest) => digest.update(bytes),
            Self::Crc64(digest) => digest.update(bytes),
            Self::Sha(digest) => digest.update(bytes),
            Self::Md5(digest) => digest.update(bytes),
        }
    }

    fn finish(self) -> String {
        match self {
            Self::Crc32(digest) => BASE64_STANDARD.encode(digest.finalize().to_be_bytes()),
            Self::Crc64(digest) => BASE64_STANDARD.encode(digest.finalize().to_be_bytes()),
            Self::Sha(digest) => BASE64_STANDARD.encode(digest.finish()),
            Self::Md5(digest) => BASE64_STANDARD.encode(digest.finalize()),
        }
    }
}

/// Converts a hex SHA-256 digest to base64. Returns `None` for other values, such as `UNSIGNED-PAYLOAD`.
fn sha256(digits: &str) -> Option<String> {
    let bytes = hex::decode(digits).ok().filter(|bytes| bytes.len() == SHA256_OUTPUT_LEN)?;
    Some(BASE64_STANDARD.encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_those_that_programs_send() {
        let sum = |name: &str| {
            let mut running = Running::of(name).unwrap();
            running.update(b"1234");
            running.update(b"56789");
            running.finish()
        };
        // The standard CRC check values for "123456789".
        assert_eq!(sum("x-amz-checksum-crc32"), BASE64_STANDARD.encode(0xcbf4_3926_u32.to_be_bytes()));
        assert_eq!(sum("x-amz-checksum-crc32c"), BASE64_STANDARD.encode(0xe306_9283_u32.to_be_bytes()));
        assert_eq!(
            sum("x-amz-checksum-crc64nvme"),
            BASE64_STANDARD.encode(0xae8b_1486_0a79_9888_u64.to_be_bytes())
        );
        assert_eq!(sum("content-md5"), "JfnnlDI7RTiF9RgfG2JNCw==");
        let digits = "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225";
        assert_eq!(Some(sum("x-amz-content-sha256")), sha256(digits));
        assert_eq!(sha256("UNSIGNED-PAYLOAD"), None);
    }

    #[test]
    fn a_checksum_is_counted_once_however_often_it_is_announced() {
        let mut headers = HeaderMap::new();
        let mut set = |name: &'static str, value: &'static str| headers.append(name, value.parse().unwrap());
        set("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER");
        set("x-amz-checksum-sha1", "abc=");
        set(
            "x-amz-trailer",
            "x-amz-checksum-sha1, x-amz-checksum-crc32,x-amz-checksum-crc32,X-Amz-Checksum-CRC32",
        );
        let (sums, is_chunked) = announced(&headers);
        let sums: Vec<_> = sums.iter().map(|sum| (sum.name.as_str(), sum.expected.as_deref())).collect();
        assert_eq!(sums, [("x-amz-checksum-sha1", Some("abc=")), ("x-amz-checksum-crc32", None)]);
        assert!(is_chunked);
    }
}
