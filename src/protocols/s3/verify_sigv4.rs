//! Verifies AWS Signature Version 4 (SigV4; Amazon S3 API Reference, "Authenticating Requests").
//!
//! The signature is in the `Authorization` header or in a presigned URL. Request bodies are not
//! verified here.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use aws_lc_rs::{constant_time, digest, hmac};
use hyper::{
    HeaderMap, Method, Uri,
    header::{self, HeaderName},
};
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use thiserror::Error;

use super::query_parameters;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Maximum difference between a request's time and the gateway's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(15 * 60);
/// Maximum lifetime of a presigned URL, in seconds.
const MAX_EXPIRES_S: u64 = 7 * 86_400;
/// Number of parts in a SigV4 credential scope: date, region, service and `aws4_request`.
const SCOPE_PARTS: usize = 4;
/// Maximum number of signed headers, and of query parameters, in a request.
const MAX_FIELDS: usize = 256;
const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";
const CONTENT_SHA256: HeaderName = HeaderName::from_static("x-amz-content-sha256");

/// The bytes that are percent-encoded: all except the unreserved characters (RFC 3986, section
/// 2.3).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// A request's parsed signature, which has not been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Signature {
    pub access_key: String,
    /// The credential scope, as `DATE/REGION/SERVICE/aws4_request`.
    scope: String,
    /// The lowercase names of the signed headers.
    headers: Vec<String>,
    signature_hex: String,
    time: String,
    /// The lifetime of a presigned URL, in seconds.
    expires_s: Option<u64>,
}

/// Why a signature is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SignatureError {
    #[error(
        "AWS Signature Version 2 is not supported; use Version 4 (in boto3, set Config(signature_version='s3v4'))"
    )]
    Version2,
    #[error("malformed request signature: {0}")]
    Malformed(&'static str),
    #[error("header `{0}` is present but not signed")]
    NotSigned(HeaderName),
    #[error("the request time ({0}) differs from the gateway's clock by more than 15 minutes")]
    ClockSkew(String),
    #[error("the presigned URL has expired (signed at {0})")]
    Expired(String),
    #[error(
        "the request signature does not match; check the secret key, and make sure that no proxy modifies \
         the host, path or headers"
    )]
    Mismatch,
}

impl SignatureError {
    /// Returns a stable identifier for metrics and clients.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::ClockSkew(_) => "clock_skew",
            Self::Expired(_) => "url_expired",
            Self::Version2 | Self::Malformed(_) | Self::NotSigned(_) | Self::Mismatch => {
                "bad_signature"
            }
        }
    }
}

impl Signature {
    /// Parses the signature of a request for which [`is_signed`](super::is_signed) is true.
    ///
    /// # Errors
    ///
    /// Fails if the signature is malformed or not SigV4.
    pub fn parse(uri: &Uri, headers: &HeaderMap) -> Result<Self, SignatureError> {
        let malformed = SignatureError::Malformed;
        let authorization = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        let fields = match authorization {
            Some(value) if value.starts_with("AWS") => {
                SignatureFields::from_header(value, headers)?
            }
            _ => SignatureFields::from_query(uri)?,
        };

        let credential = fields.credential.ok_or(malformed("missing Credential"))?;
        let (access_key, scope) = credential
            .split_once('/')
            .ok_or(malformed("missing scope in Credential"))?;

        let headers = fields
            .signed_headers
            .ok_or(malformed("missing SignedHeaders"))?;
        if headers.split(';').count() > MAX_FIELDS || query_parameters(uri).count() > MAX_FIELDS {
            return Err(malformed("too many signed headers or query parameters"));
        }
        let headers: Vec<String> = headers.split(';').map(str::to_owned).collect();
        if !headers.iter().any(|name| name == "host") {
            return Err(malformed("SignedHeaders must include host"));
        }

        // The client is unauthenticated, and each header and scope part costs work, so repetition
        // is refused.
        if headers.iter().collect::<BTreeSet<_>>().len() != headers.len() {
            return Err(malformed("duplicate header in SignedHeaders"));
        }
        if scope.split('/').count() != SCOPE_PARTS {
            return Err(malformed(
                "Credential must end with DATE/REGION/SERVICE/aws4_request",
            ));
        }

        Ok(Self {
            access_key: access_key.to_owned(),
            scope: scope.to_owned(),
            headers,
            signature_hex: fields.signature_hex.ok_or(malformed("missing Signature"))?,
            time: fields.time.ok_or(malformed("missing X-Amz-Date"))?,
            expires_s: fields.expires_s,
        })
    }

    /// Verifies that the request was signed with `secret_key`. `host` is the authority that the
    /// client used.
    ///
    /// # Errors
    ///
    /// Fails if the signature does not match, has expired, or omits an `x-amz-` header.
    pub fn verify(
        &self,
        secret_key: &str,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        host: &str,
        now: SystemTime,
    ) -> Result<(), SignatureError> {
        let canonical_request = self.canonical_request(method, uri, headers, host);
        let expected = self.sign(secret_key, &canonical_request);
        constant_time::verify_slices_are_equal(expected.as_bytes(), self.signature_hex.as_bytes())
            .map_err(|_| SignatureError::Mismatch)?;

        // These headers can change what the request does, for example by making it copy another
        // file.
        for name in headers.keys() {
            let needs_signature = name.as_str().starts_with("x-amz-") && *name != CONTENT_SHA256;
            if needs_signature && !self.headers.iter().any(|signed| signed == name.as_str()) {
                return Err(SignatureError::NotSigned(name.clone()));
            }
        }

        self.verify_time(now)
    }

    /// Returns the signature of `canonical_request` for this time and scope, in hexadecimal.
    fn sign(&self, secret_key: &str, canonical_request: &str) -> String {
        let request_digest = hex::encode(digest::digest(
            &digest::SHA256,
            canonical_request.as_bytes(),
        ));
        let string_to_sign = format!(
            "{ALGORITHM}\n{}\n{}\n{request_digest}",
            self.time, self.scope
        );

        let mut signing_key = format!("AWS4{secret_key}").into_bytes();
        for part in self.scope.split('/') {
            signing_key = hmac_sha256(&signing_key, part);
        }

        hex::encode(hmac_sha256(&signing_key, &string_to_sign))
    }

    /// Returns when the request was signed, or `None` if that is invalid or not on the scope's date.
    fn signed_at(&self) -> Option<Timestamp> {
        const DATE_LEN: usize = "YYYYMMDD".len();

        if self.scope.get(..DATE_LEN) != self.time.get(..DATE_LEN) {
            return None;
        }

        let time = DateTime::strptime("%Y%m%dT%H%M%SZ", &self.time).ok()?;
        Some(time.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp())
    }

    fn verify_time(&self, now: SystemTime) -> Result<(), SignatureError> {
        let Some(signed_at) = self.signed_at() else {
            return Err(SignatureError::Malformed(
                "X-Amz-Date is invalid or does not match the date in Credential",
            ));
        };

        let now = Timestamp::try_from(now).unwrap_or(Timestamp::MAX);
        let age_s = now.as_second().saturating_sub(signed_at.as_second());
        let skew_s = MAX_CLOCK_SKEW.as_secs() as i64;
        match self.expires_s {
            Some(expires_s) if age_s >= expires_s as i64 => {
                Err(SignatureError::Expired(self.time.clone()))
            }
            None if age_s > skew_s => Err(SignatureError::ClockSkew(self.time.clone())),
            _ if age_s < -skew_s => Err(SignatureError::ClockSkew(self.time.clone())),
            _ => Ok(()),
        }
    }

    /// Returns the canonical request.
    fn canonical_request(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
        host: &str,
    ) -> String {
        let path = canonical_encode(uri.path(), ESCAPED_IN_PATH);

        let mut query: Vec<_> = query_parameters(uri)
            .filter(|(name, _)| *name != "X-Amz-Signature")
            .map(|(name, value)| {
                (
                    canonical_encode(name, ESCAPED),
                    canonical_encode(value, ESCAPED),
                )
            })
            .collect();
        query.sort();
        let query: Vec<_> = query
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();

        let lines: String = self
            .headers
            .iter()
            .map(|name| format!("{name}:{}\n", canonical_header_value(headers, name, host)))
            .collect();

        let content = headers
            .get(CONTENT_SHA256)
            .and_then(|content| content.to_str().ok())
            .unwrap_or(UNSIGNED_PAYLOAD);
        format!(
            "{method}\n{path}\n{}\n{lines}\n{}\n{content}",
            query.join("&"),
            self.headers.join(";")
        )
    }
}

/// The parts of a signature as a request carries them, before they are validated.
struct SignatureFields {
    credential: Option<String>,
    signed_headers: Option<String>,
    signature_hex: Option<String>,
    time: Option<String>,
    /// Set for a presigned URL.
    expires_s: Option<u64>,
}

impl SignatureFields {
    /// Reads the value of an `Authorization` header, and the date from `headers`.
    fn from_header(authorization: &str, headers: &HeaderMap) -> Result<Self, SignatureError> {
        let Some(fields) = authorization.strip_prefix(ALGORITHM) else {
            return Err(unsupported_algorithm(authorization));
        };

        let date = headers
            .get("x-amz-date")
            .and_then(|date| date.to_str().ok());
        Ok(Self {
            credential: authorization_field(fields, "Credential"),
            signed_headers: authorization_field(fields, "SignedHeaders"),
            signature_hex: authorization_field(fields, "Signature"),
            time: date.map(str::to_owned),
            expires_s: None,
        })
    }

    /// Reads the query of a presigned URL.
    fn from_query(uri: &Uri) -> Result<Self, SignatureError> {
        match query_field(uri, "X-Amz-Algorithm").as_deref() {
            Some(ALGORITHM) => {}
            Some(algorithm) => return Err(unsupported_algorithm(algorithm)),
            // A presigned URL of Version 2 names no algorithm.
            None => return Err(SignatureError::Version2),
        }

        let expires_s = query_field(uri, "X-Amz-Expires").and_then(|expires| expires.parse().ok());
        if expires_s.is_none_or(|expires_s: u64| expires_s > MAX_EXPIRES_S) {
            return Err(SignatureError::Malformed(
                "X-Amz-Expires must be at most 604800 seconds (7 days)",
            ));
        }

        Ok(Self {
            credential: query_field(uri, "X-Amz-Credential"),
            signed_headers: query_field(uri, "X-Amz-SignedHeaders"),
            signature_hex: query_field(uri, "X-Amz-Signature"),
            time: query_field(uri, "X-Amz-Date"),
            expires_s,
        })
    }
}

/// Returns the value of `name` in a list such as `Credential=..., Signature=...`.
fn authorization_field(fields: &str, name: &str) -> Option<String> {
    let (_, value) = fields
        .split(',')
        .filter_map(|field| field.trim().split_once('='))
        .find(|(key, _)| *key == name)?;
    Some(value.to_owned())
}

/// Returns the decoded value of the query parameter `name`.
fn query_field(uri: &Uri, name: &str) -> Option<String> {
    let (_, value) = query_parameters(uri).find(|(key, _)| *key == name)?;
    Some(percent_decode_str(value).decode_utf8().ok()?.into_owned())
}

fn unsupported_algorithm(algorithm: &str) -> SignatureError {
    if algorithm.starts_with("AWS ") {
        SignatureError::Version2
    } else {
        SignatureError::Malformed("the algorithm must be AWS4-HMAC-SHA256")
    }
}

/// Percent-encodes an object key for a URL path.
pub fn percent_encode_object_key(key: &str) -> String {
    percent_encode(key.as_bytes(), ESCAPED_IN_PATH).to_string()
}

/// Decodes and re-encodes `text`, because clients encode in several ways but sign the canonical
/// form.
fn canonical_encode(text: &str, escaped: &'static AsciiSet) -> String {
    let bytes: Vec<u8> = percent_decode_str(text).collect();
    percent_encode(&bytes, escaped).to_string()
}

fn canonical_header_value(headers: &HeaderMap, name: &str, host: &str) -> String {
    if name == "host" {
        return host.to_owned();
    }
    let values = headers
        .get_all(name)
        .into_iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    let values = values.map(|value| {
        value
            .split(' ')
            .filter(|word| !word.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    });
    values.collect::<Vec<_>>().join(",")
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
        .as_ref()
        .to_vec()
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";

    fn parse_time(text: &str) -> SystemTime {
        text.parse::<Timestamp>().unwrap().try_into().unwrap()
    }

    fn check(
        request: hyper::http::request::Builder,
        secret: &str,
        now: &str,
    ) -> Result<String, SignatureError> {
        let Ok((head, ())) = request.body(()).map(Request::into_parts) else {
            panic!("invalid request")
        };
        assert!(super::super::is_signed(&head.uri, &head.headers));
        let signature = Signature::parse(&head.uri, &head.headers)?;
        signature.verify(
            secret,
            &head.method,
            &head.uri,
            &head.headers,
            "examplebucket.s3.amazonaws.com",
            parse_time(now),
        )?;
        Ok(signature.access_key)
    }

    /// The vectors are from the Amazon S3 API Reference.
    #[test]
    fn aws_example_verifies_and_altered_requests_do_not() {
        let signed = "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,SignedHeaders=host;range;x-amz-content-sha256;x-amz-date,Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
        let get = |range: &str| {
            Request::get("/test.txt")
                .header("authorization", signed)
                .header("range", range)
                .header(
                    "x-amz-content-sha256",
                    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
                )
                .header("x-amz-date", "20130524T000000Z")
        };
        let within_skew = "2013-05-24T00:14:00Z";
        let beyond_skew = "2013-05-24T00:16:00Z";
        assert_eq!(
            check(get("bytes=0-9"), SECRET, within_skew).as_deref(),
            Ok("AKIAIOSFODNN7EXAMPLE")
        );
        assert_eq!(
            check(get("bytes=0-99"), SECRET, within_skew),
            Err(SignatureError::Mismatch)
        );
        assert_eq!(
            check(get("bytes=0-9"), "other", within_skew),
            Err(SignatureError::Mismatch)
        );
        assert_eq!(
            check(get("bytes=0-9"), SECRET, beyond_skew),
            Err(SignatureError::ClockSkew("20130524T000000Z".into()))
        );
        let copying = get("bytes=0-9").header("x-amz-copy-source", "/examplebucket/secret");
        assert!(matches!(
            check(copying, SECRET, within_skew),
            Err(SignatureError::NotSigned(_))
        ));
    }

    #[test]
    fn duplicate_headers_and_long_scopes_are_rejected() {
        let read = |scope: &str, headers: &str| {
            let text =
                format!("{ALGORITHM} Credential=key/{scope},SignedHeaders={headers},Signature=a");
            let request = Request::get("/")
                .header("authorization", text)
                .header("x-amz-date", "a");
            Signature::parse(&"/".parse().unwrap(), request.body(()).unwrap().headers())
        };
        assert!(read("20130524/us-east-1/s3/aws4_request", "host;range").is_ok());
        for (scope, headers) in [
            ("20130524/us-east-1/s3/aws4_request", "host;range;range"),
            ("20130524////////////", "host"),
        ] {
            assert!(
                matches!(read(scope, headers), Err(SignatureError::Malformed(_))),
                "{scope} {headers}"
            );
        }
    }

    #[test]
    fn signed_headers_and_query_parameters_are_limited_in_number() {
        let read = |headers: usize, parameters: usize| {
            let names: Vec<_> = (1..headers).map(|number| format!(";h{number}")).collect();
            let names = names.concat();
            let text =
                format!("{ALGORITHM} Credential=key/a/b/c/d,SignedHeaders=host{names},Signature=a");
            let request = Request::get(format!("/?{}", "a&".repeat(parameters)));
            let request = request
                .header("authorization", text)
                .header("x-amz-date", "a")
                .body(())
                .unwrap();
            Signature::parse(request.uri(), request.headers())
        };
        assert!(read(MAX_FIELDS, MAX_FIELDS).is_ok());
        assert!(read(MAX_FIELDS + 1, 0).is_err() && read(1, MAX_FIELDS + 1).is_err());
    }

    #[test]
    fn presigned_url_is_valid_until_it_expires() {
        let url = "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";
        assert!(check(Request::get(url), SECRET, "2013-05-24T23:59:00Z").is_ok());
        let expired = check(Request::get(url), SECRET, "2013-05-25T00:00:00Z");
        assert_eq!(
            expired,
            Err(SignatureError::Expired("20130524T000000Z".into()))
        );
        let longer = url.replace("86400", "604800");
        assert_eq!(
            check(Request::get(longer), SECRET, "2013-05-24T00:00:00Z"),
            Err(SignatureError::Mismatch)
        );
        assert_eq!(
            check(Request::put(url), SECRET, "2013-05-24T00:00:00Z"),
            Err(SignatureError::Mismatch)
        );
        let second = Request::get("/test.txt?AWSAccessKeyId=a&Signature=b&Expires=1");
        assert_eq!(
            check(second, SECRET, "2013-05-24T00:00:00Z"),
            Err(SignatureError::Version2)
        );
    }

    #[test]
    fn agent_uri_omits_signature_parameters() {
        let uri = "/b/k%20k?X-Amz-Signature=a&partNumber=1&x-amz-date=b&uploads"
            .parse()
            .unwrap();
        let agent_uri = |uri: &Uri| super::super::to_agent_uri(uri).unwrap().to_string();
        assert_eq!(
            agent_uri(&uri),
            "/.warren-part-s3/b/k%20k?partNumber=1&uploads="
        );
        assert_eq!(
            agent_uri(&"/b?X-Amz-Date=a".parse().unwrap()),
            "/.warren-part-s3/b"
        );
    }
}
