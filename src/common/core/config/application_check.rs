//! Application health checks: what a target must answer, beyond accepting a connection.

use std::{fmt, str::FromStr};

use thiserror::Error;

/// Maximum length of a check's path, and of what it sends or expects, in bytes.
const MAX_LEN: usize = 512;
/// The characters of a path and query besides letters and digits (RFC 3986, sections 3.3 and 3.4).
const PATH_PUNCTUATION: &[u8] = b"-._~%!$&'()*+,;=:@/?";

/// What a target must do to pass its health check.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ApplicationCheck {
    Http(HttpCheck),
    SendExpect(SendExpectCheck),
    /// The database accepts writes from the site's account.
    Writable,
}

/// A `GET` request, and the statuses that pass.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HttpCheck {
    pub path: CheckPath,
    pub status: StatusRange,
}

impl HttpCheck {
    /// Returns the check of `/` with the default statuses.
    pub fn root() -> Self {
        Self {
            path: CheckPath("/".to_owned()),
            status: StatusRange::default(),
        }
    }
}

/// Bytes to send on a new connection, and bytes that the response must contain.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SendExpectCheck {
    /// `None` for a server that speaks first.
    pub send: Option<CheckBytes>,
    pub expect: CheckBytes,
}

/// An absolute path with an optional query, of at most 512 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CheckPath(String);

/// An inclusive range of final HTTP statuses, written as `200` or `200-299`. The default is
/// `200-399`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StatusRange {
    first: u16,
    last: u16,
}

/// 1 to 512 bytes, written as text with the escapes `\r`, `\n`, `\t`, `\\` and `\xNN`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CheckBytes(Vec<u8>);

/// Why a setting of an application health check is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ApplicationCheckError {
    #[error("must be 1 to {MAX_LEN} bytes long")]
    Length,
    #[error("expected a percent-encoded path that starts with `/`, such as /healthz")]
    Path,
    #[error("expected a status or a range from 200 to 599, such as 200 or 200-299")]
    Status,
    #[error(r"invalid escape, expected \r, \n, \t, \\ or \xNN")]
    Escape,
}

impl CheckPath {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for CheckPath {
    type Err = ApplicationCheckError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let has_allowed_bytes = text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(&byte));
        if !text.starts_with('/') || !has_allowed_bytes {
            return Err(ApplicationCheckError::Path);
        }
        if text.len() > MAX_LEN {
            return Err(ApplicationCheckError::Length);
        }

        Ok(Self(text.to_owned()))
    }
}

impl StatusRange {
    pub fn contains(self, status: u16) -> bool {
        (self.first..=self.last).contains(&status)
    }
}

impl Default for StatusRange {
    fn default() -> Self {
        Self {
            first: 200,
            last: 399,
        }
    }
}

impl FromStr for StatusRange {
    type Err = ApplicationCheckError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse(), last.parse()) {
            (Ok(first @ 200..=599), Ok(last @ 200..=599)) if first <= last => {
                Ok(Self { first, last })
            }
            _ => Err(ApplicationCheckError::Status),
        }
    }
}

impl fmt::Display for StatusRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last } = self;
        if first == last {
            write!(f, "{first}")
        } else {
            write!(f, "{first}-{last}")
        }
    }
}

impl CheckBytes {
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether `response` contains these bytes.
    pub fn is_in(&self, response: &[u8]) -> bool {
        response
            .windows(self.0.len())
            .any(|window| window == self.0)
    }
}

impl FromStr for CheckBytes {
    type Err = ApplicationCheckError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut input = text.bytes();
        let mut bytes = Vec::new();
        while let Some(mut byte) = input.next() {
            if byte == b'\\' {
                byte = read_escape(&mut input).ok_or(ApplicationCheckError::Escape)?;
            }
            bytes.push(byte);
        }
        if bytes.is_empty() || bytes.len() > MAX_LEN {
            return Err(ApplicationCheckError::Length);
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for CheckBytes {
    /// Writes printable ASCII only, so that the text is safe in logs and terminals.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for &byte in &self.0 {
            match byte {
                b'"' | b'\'' => write!(f, "{}", char::from(byte))?,
                _ => write!(f, "{}", byte.escape_ascii())?,
            }
        }
        Ok(())
    }
}

/// Reads what follows a backslash.
fn read_escape(input: &mut impl Iterator<Item = u8>) -> Option<u8> {
    match input.next()? {
        b'r' => Some(b'\r'),
        b'n' => Some(b'\n'),
        b't' => Some(b'\t'),
        b'\\' => Some(b'\\'),
        b'x' => hex::decode([input.next()?, input.next()?]).ok()?.pop(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn path_cannot_name_a_host_or_end_the_request_line() {
        assert!("/a/b%20c?d=e&f".parse::<CheckPath>().is_ok());
        for invalid in [
            "",
            "healthz",
            "http://other/",
            "/a b",
            "/a\r\nHost: other",
            "/a#b",
            "/\\a",
        ] {
            assert_eq!(
                invalid.parse::<CheckPath>(),
                Err(ApplicationCheckError::Path),
                "{invalid}"
            );
        }
        assert_eq!(
            "/".repeat(MAX_LEN + 1).parse::<CheckPath>(),
            Err(ApplicationCheckError::Length)
        );
    }

    #[test]
    fn status_range_includes_both_ends() {
        let range: StatusRange = "204-301".parse().unwrap();
        assert_eq!(
            [203, 204, 301, 302].map(|status| range.contains(status)),
            [false, true, true, false]
        );
        for invalid in ["", "2xx", "101", "600", "299-200", "200-"] {
            assert!(invalid.parse::<StatusRange>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn escapes_are_decoded() {
        assert_eq!(
            r"a\r\n\t\\\xff".parse::<CheckBytes>().unwrap().as_bytes(),
            b"a\r\n\t\\\xff"
        );
        for invalid in ["", r"\", r"\q", r"\x1", r"\xzz", &"a".repeat(MAX_LEN + 1)] {
            assert!(invalid.parse::<CheckBytes>().is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip_as_text(bytes in prop::collection::vec(any::<u8>(), 1..=MAX_LEN)) {
            let bytes = CheckBytes(bytes);
            prop_assert_eq!(bytes.to_string().parse::<CheckBytes>(), Ok(bytes));
        }
    }
}
