//! Request headers for OTLP export, such as an API token.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    str::FromStr,
};

use thiserror::Error;

/// Maximum length of a value in bytes. Servers accept about 16 KiB for all headers together.
const MAX_VALUE_LEN: usize = 8 * 1024;
/// Names that HTTP/2 and gRPC set themselves or do not allow.
const RESERVED_NAMES: [&str; 10] = [
    "connection",
    "content-length",
    "content-type",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

/// A header name and its value, or the file that contains the value. Values are secret and never
/// printed.
#[derive(Clone, PartialEq, Eq)]
pub struct OtlpHeader {
    name: String,
    value: HeaderSource,
}

#[derive(Clone, PartialEq, Eq)]
enum HeaderSource {
    Text(String),
    File(PathBuf),
}

/// Why a header is invalid. Messages never include a value or an invalid name, either of which may
/// be a secret.
#[derive(Debug, Error)]
pub enum OtlpHeaderError {
    #[error("invalid header: expected NAME=@FILE, where FILE contains the value")]
    Syntax,
    #[error(
        "invalid header name: use lowercase letters, digits, hyphens and underscores, as in authorization=@FILE"
    )]
    Name,
    #[error("header names that start with a colon are reserved by HTTP/2")]
    Pseudo,
    #[error("header `{0}` is reserved by HTTP/2 or gRPC")]
    Reserved(String),
    #[error("header `{0}` is not supported: gRPC reserves the -bin suffix for binary values")]
    Binary(String),
    #[error(
        "the value of header `{0}` would be visible to other users in the process list; use {0}=@FILE or set \
         WARREN_OTLP_HEADERS"
    )]
    ValueOnCommandLine(String),
    #[error(
        "the value of header `{0}` must be percent-encoded when set in the environment (%25 for a percent \
         sign, %2C for a comma)"
    )]
    Encoding(String),
    #[error("header `{0}` has no value")]
    Empty(String),
    #[error(
        "the value of header `{0}` must be a single line of ASCII text, at most {MAX_VALUE_LEN} bytes long"
    )]
    InvalidValue(String),
    #[error("failed to read the value of header `{name}` from `{}`", path.display())]
    Unreadable {
        name: String,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl OtlpHeader {
    /// Parses `NAME=@FILE`.
    ///
    /// # Errors
    ///
    /// Fails on an invalid name or a literal value, which other users could read in the process
    /// list.
    pub fn from_command_line(text: &str) -> Result<Self, OtlpHeaderError> {
        Self::parse(text, |name, _| {
            Err(OtlpHeaderError::ValueOnCommandLine(name))
        })
    }

    /// Reads headers separated by commas, with percent-encoded values, as in OpenTelemetry's own
    /// variables.
    pub fn from_environment(text: &str) -> impl Iterator<Item = Result<Self, OtlpHeaderError>> {
        text.split(',')
            .filter(|one| !one.trim().is_empty())
            .map(|one| {
                Self::parse(one, |name, value| match percent_decode(value) {
                    Some(value) => Self::from_literal(name, &value),
                    None => Err(OtlpHeaderError::Encoding(name)),
                })
            })
    }

    /// The lowercase name, which is never one that gRPC reserves.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file that holds the value, if it was given as one.
    pub fn file(&self) -> Option<&Path> {
        match &self.value {
            HeaderSource::File(path) => Some(path),
            HeaderSource::Text(_) => None,
        }
    }

    /// Returns the value to send. If it is stored in a file, `read` is called to load it.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, or its content is not one line of visible ASCII of at most
    /// 8 KiB.
    pub fn value(
        &self,
        read: impl FnOnce(&Path) -> io::Result<String>,
    ) -> Result<String, OtlpHeaderError> {
        match &self.value {
            HeaderSource::Text(text) => Ok(text.clone()),
            HeaderSource::File(path) => {
                let name = self.name.clone();
                let path = path.clone();
                match read(&path) {
                    Ok(text) => validate_value(&self.name, &text),
                    Err(source) => Err(OtlpHeaderError::Unreadable { name, path, source }),
                }
            }
        }
    }

    /// Parses `NAME=@FILE`, and leaves any other value to `from_literal`.
    fn parse(
        text: &str,
        from_literal: fn(String, &str) -> Result<Self, OtlpHeaderError>,
    ) -> Result<Self, OtlpHeaderError> {
        let (name, value) = split_name_and_value(text)?;
        let Some(path) = value.strip_prefix('@') else {
            return from_literal(name, value);
        };
        if path.is_empty() {
            return Err(OtlpHeaderError::Empty(name));
        }
        Ok(Self {
            name,
            value: HeaderSource::File(PathBuf::from(path)),
        })
    }

    fn from_literal(name: String, text: &str) -> Result<Self, OtlpHeaderError> {
        let value = HeaderSource::Text(validate_value(&name, text)?);
        Ok(Self { name, value })
    }
}

/// Parses `NAME=VALUE` or `NAME=@FILE`, as written in a config file.
impl FromStr for OtlpHeader {
    type Err = OtlpHeaderError;

    fn from_str(text: &str) -> Result<Self, OtlpHeaderError> {
        Self::parse(text, Self::from_literal)
    }
}

impl fmt::Debug for OtlpHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            HeaderSource::File(path) => write!(f, "Header({}=@{})", self.name, path.display()),
            HeaderSource::Text(_) => write!(f, "Header({}=…)", self.name),
        }
    }
}

fn split_name_and_value(text: &str) -> Result<(String, &str), OtlpHeaderError> {
    let (name, value) = text.split_once('=').ok_or(OtlpHeaderError::Syntax)?;
    let name = name.trim();
    if name.starts_with(':') {
        return Err(OtlpHeaderError::Pseudo);
    }
    // Stricter than HTTP/2, so that a base64 secret given without a name is not mistaken for one.
    let is_valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    if name.is_empty() || !name.bytes().all(is_valid) {
        return Err(OtlpHeaderError::Name);
    }
    if RESERVED_NAMES.contains(&name) || name.starts_with("grpc-") {
        return Err(OtlpHeaderError::Reserved(name.to_owned()));
    }
    if name.ends_with("-bin") {
        return Err(OtlpHeaderError::Binary(name.to_owned()));
    }
    Ok((name.to_owned(), value.trim()))
}

fn validate_value(name: &str, text: &str) -> Result<String, OtlpHeaderError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(OtlpHeaderError::Empty(name.to_owned()));
    }
    if text.len() > MAX_VALUE_LEN || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(OtlpHeaderError::InvalidValue(name.to_owned()));
    }
    Ok(text.to_owned())
}

/// Decodes percent-encoded text. Returns `None` if an escape is malformed or the result is not
/// UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let digits = part
            .get(..2)
            .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(header: &OtlpHeader) -> String {
        header
            .value(|path| panic!("`{}` is not to be read", path.display()))
            .unwrap()
    }

    #[test]
    fn config_accepts_a_literal_value_or_a_file() {
        let given: OtlpHeader = "authorization = Bearer hush ".parse().unwrap();
        assert_eq!(
            (given.name(), &*value(&given), given.file()),
            ("authorization", "Bearer hush", None)
        );
        let from_file: OtlpHeader = "x-api-key=@/run/key".parse().unwrap();
        assert_eq!(from_file.file(), Some(Path::new("/run/key")));
        assert_eq!(
            from_file.value(|_| Ok("\n a=b \r\n".to_owned())).unwrap(),
            "a=b",
            "without what is around it"
        );
        assert_eq!(
            format!("{given:?} {from_file:?}"),
            "Header(authorization=…) Header(x-api-key=@/run/key)"
        );
    }

    #[test]
    fn command_line_accepts_only_files() {
        let from_file = OtlpHeader::from_command_line("authorization=@token").unwrap();
        assert_eq!(from_file.file(), Some(Path::new("token")));
        let error = OtlpHeader::from_command_line("authorization=Bearer hush")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("authorization=@FILE") && !error.contains("hush"),
            "{error}"
        );
    }

    #[test]
    fn environment_accepts_a_percent_encoded_list() {
        let read = |text| OtlpHeader::from_environment(text).collect::<Result<Vec<_>, _>>();
        let headers =
            read("authorization=Basic%20aHVzaA==, x-scope=a%2Cb%25,x-key=@/run/k%20y,,").unwrap();
        let values = headers.iter().take(2).map(value).collect::<Vec<_>>();
        assert_eq!(values, ["Basic aHVzaA==", "a,b%"]);
        assert_eq!(headers[2].file(), Some(Path::new("/run/k%20y")));
        for text in ["a=100%", "a=%2", "a=%+1", "a=%zz", "a=%ff", "a=%é"] {
            assert!(
                matches!(read(text), Err(OtlpHeaderError::Encoding(name)) if name == "a"),
                "{text}"
            );
        }
        assert!(
            matches!(read("a=x%0d%0ab: y"), Err(OtlpHeaderError::InvalidValue(_))),
            "a second header by a line end"
        );
    }

    #[test]
    fn invalid_header_is_rejected_without_echoing_its_value() {
        for (text, reason) in [
            ("hush", "invalid header: expected"),
            ("authorization: Bearer hush==", "invalid header name"),
            ("Authorization=hush", "lowercase"),
            ("=hush", "invalid header name"),
            ("aHVzaA==hush", "invalid header name"),
            (":path=hush", "colon"),
            ("te=hush", "`te`"),
            ("content-type=hush", "`content-type`"),
            ("grpc-timeout=hush", "`grpc-timeout`"),
            ("trace-bin=hush", "`trace-bin`"),
            ("authorization=", "`authorization` has no value"),
            ("authorization=@", "`authorization` has no value"),
            (
                "authorization=hush\nx: y",
                "`authorization` must be a single line",
            ),
            (
                "authorization=hüsh",
                "`authorization` must be a single line",
            ),
        ] {
            let error = text.parse::<OtlpHeader>().unwrap_err().to_string();
            assert!(
                error.contains(reason) && !error.contains("hush"),
                "{text:?}: {error}"
            );
        }
        let long = format!("authorization={}", "h".repeat(MAX_VALUE_LEN + 1));
        assert!(matches!(
            long.parse::<OtlpHeader>(),
            Err(OtlpHeaderError::InvalidValue(_))
        ));
    }

    #[test]
    fn unreadable_or_empty_file_is_an_error() {
        let from_file: OtlpHeader = "authorization=@/run/token".parse().unwrap();
        let error = from_file
            .value(|_| Err(io::ErrorKind::NotFound.into()))
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "failed to read the value of header `authorization` from `/run/token`"
        );
        assert!(matches!(
            from_file.value(|_| Ok(" \n".to_owned())),
            Err(OtlpHeaderError::Empty(_))
        ));
        assert!(matches!(
            from_file.value(|_| Ok("a\nb".to_owned())),
            Err(OtlpHeaderError::InvalidValue(_))
        ));
    }
}
