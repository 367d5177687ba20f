//! Request headers for OTLP export, such as an API token.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    str::FromStr,
};

use thiserror::Error;

/// Maximum length of a value in bytes. Servers accept about 16 KiB for all headers together.
const VALUE_MAX: usize = 8 * 1024;
/// Names that HTTP/2 and gRPC set themselves or do not allow.
const RESERVED: [&str; 10] = [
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

/// A header name and its value, or the file that contains the value. Values are secret and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Header {
    name: String,
    value: Value,
}

#[derive(Clone, PartialEq, Eq)]
enum Value {
    Text(String),
    File(PathBuf),
}

/// Why a header is invalid. Messages never include a value or an invalid name, either of which may be a
/// secret.
#[derive(Debug, Error)]
pub enum HeaderError {
    #[error("invalid header: expected NAME=@FILE, where FILE contains the value")]
    Form,
    #[error(
        "invalid header name: use lowercase letters, digits, hyphens and underscores, as in authorization=@FILE"
    )]
    Name,
    #[error("header names that start with a colon are reserved by HTTP/2")]
    Pseudo,
    #[error("header `{0}` is reserved by HTTP/2 or gRPC")]
    Reserved(String),
    #[error("header `{0}` is not supported: gRPC reserves the -bin suffix for binary values")]
    Bytes(String),
    #[error(
        "the value of header `{0}` would be visible to other users in the process list; use {0}=@FILE or set \
         WARREN_OTLP_HEADERS"
    )]
    Visible(String),
    #[error(
        "the value of header `{0}` must be percent-encoded when set in the environment (%25 for a percent \
         sign, %2C for a comma)"
    )]
    Encoding(String),
    #[error("header `{0}` has no value")]
    Empty(String),
    #[error("the value of header `{0}` must be a single line of ASCII text, at most {VALUE_MAX} bytes long")]
    Text(String),
    #[error("failed to read the value of header `{name}` from `{}`", path.display())]
    Unreadable {
        name: String,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Header {
    /// Parses `NAME=@FILE`.
    ///
    /// # Errors
    ///
    /// Fails on an invalid name or a literal value, which other users could read in the process list.
    pub fn from_command_line(text: &str) -> Result<Self, HeaderError> {
        let (name, value) = split(text)?;
        match value.strip_prefix('@') {
            Some(path) => Self::of_file(name, path),
            None => Err(HeaderError::Visible(name)),
        }
    }

    /// Reads headers separated by commas, with percent-encoded values, as in OpenTelemetry's own variables.
    pub fn from_environment(text: &str) -> impl Iterator<Item = Result<Self, HeaderError>> {
        text.split(',').filter(|one| !one.trim().is_empty()).map(|one| {
            let (name, value) = split(one)?;
            match value.strip_prefix('@') {
                Some(path) => Self::of_file(name, path),
                None => match percent_decoded(value) {
                    Some(value) => Self::of_text(name, &value),
                    None => Err(HeaderError::Encoding(name)),
                },
            }
        })
    }

    /// The lowercase name, which is never one that gRPC reserves.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file that holds the value, if it was given as one.
    pub fn file(&self) -> Option<&Path> {
        match &self.value {
            Value::File(path) => Some(path),
            Value::Text(_) => None,
        }
    }

    /// Returns the value to send. If it is stored in a file, `read` is called to load it.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, or its content is not one line of visible ASCII of at most 8 KiB.
    pub fn value(&self, read: impl FnOnce(&Path) -> io::Result<String>) -> Result<String, HeaderError> {
        match &self.value {
            Value::Text(text) => Ok(text.clone()),
            Value::File(path) => {
                let (name, path) = (self.name.clone(), path.clone());
                match read(&path) {
                    Ok(text) => checked(&self.name, &text),
                    Err(source) => Err(HeaderError::Unreadable { name, path, source }),
                }
            }
        }
    }

    fn of_file(name: String, path: &str) -> Result<Self, HeaderError> {
        if path.is_empty() {
            return Err(HeaderError::Empty(name));
        }
        Ok(Self { name, value: Value::File(PathBuf::from(path)) })
    }

    fn of_text(name: String, text: &str) -> Result<Self, HeaderError> {
        let value = Value::Text(checked(&name, text)?);
        Ok(Self { name, value })
    }
}

/// `NAME=VALUE` or `NAME=@FILE`, as in a configuration file.
impl FromStr for Header {
    type Err = HeaderError;

    fn from_str(text: &str) -> Result<Self, HeaderError> {
        let (name, value) = split(text)?;
        match value.strip_prefix('@') {
            Some(path) => Self::of_file(name, path),
            None => Self::of_text(name, value),
        }
    }
}

impl fmt::Debug for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Value::File(path) => write!(f, "Header({}=@{})", self.name, path.display()),
            Value::Text(_) => write!(f, "Header({}=…)", self.name),
        }
    }
}

fn split(text: &str) -> Result<(String, &str), HeaderError> {
    let (name, value) = text.split_once('=').ok_or(HeaderError::Form)?;
    let name = name.trim();
    if name.starts_with(':') {
        return Err(HeaderError::Pseudo);
    }
    // Stricter than HTTP/2, so that a base64 secret given without a name is not mistaken for one.
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    if name.is_empty() || !name.bytes().all(fits) {
        return Err(HeaderError::Name);
    }
    if RESERVED.contains(&name) || name.starts_with("grpc-") {
        return Err(HeaderError::Reserved(name.to_owned()));
    }
    if name.ends_with("-bin") {
        return Err(HeaderError::Bytes(name.to_owned()));
    }
    Ok((name.to_owned(), value.trim()))
}

fn checked(name: &str, text: &str) -> Result<String, HeaderError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(HeaderError::Empty(name.to_owned()));
    }
    if text.len() > VALUE_MAX || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err(HeaderError::Text(name.to_owned()));
    }
    Ok(text.to_owned())
}

/// `None` if a percent sign lacks its two hexadecimal digits, or if the result is not UTF-8.
fn percent_decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let digits = part.get(..2).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(header: &Header) -> String {
        header.value(|path| panic!("`{}` is not to be read", path.display())).unwrap()
    }

    #[test]
    fn a_file_may_have_the_value_itself_or_the_file_that_has_it() {
        let given: Header = "authorization = Bearer hush ".parse().unwrap();
        assert_eq!((given.name(), &*value(&given), given.file()), ("authorization", "Bearer hush", None));
        let held: Header = "x-api-key=@/run/key".parse().unwrap();
        assert_eq!(held.file(), Some(Path::new("/run/key")));
        assert_eq!(held.value(|_| Ok("\n a=b \r\n".to_owned())).unwrap(), "a=b", "without what is around it");
        assert_eq!(format!("{given:?} {held:?}"), "Header(authorization=…) Header(x-api-key=@/run/key)");
    }

    #[test]
    fn the_command_line_has_files_only() {
        let held = Header::from_command_line("authorization=@token").unwrap();
        assert_eq!(held.file(), Some(Path::new("token")));
        let told = Header::from_command_line("authorization=Bearer hush").unwrap_err().to_string();
        assert!(told.contains("authorization=@FILE") && !told.contains("hush"), "{told}");
    }

    #[test]
    fn the_environment_has_several_percent_encoded() {
        let read = |text| Header::from_environment(text).collect::<Result<Vec<_>, _>>();
        let headers = read("authorization=Basic%20aHVzaA==, x-scope=a%2Cb%25,x-key=@/run/k%20y,,").unwrap();
        let shown = headers.iter().take(2).map(value).collect::<Vec<_>>();
        assert_eq!(shown, ["Basic aHVzaA==", "a,b%"]);
        assert_eq!(headers[2].file(), Some(Path::new("/run/k%20y")));
        for text in ["a=100%", "a=%2", "a=%+1", "a=%zz", "a=%ff", "a=%é"] {
            assert!(matches!(read(text), Err(HeaderError::Encoding(name)) if name == "a"), "{text}");
        }
        assert!(matches!(read("a=x%0d%0ab: y"), Err(HeaderError::Text(_))), "a second header by a line end");
    }

    #[test]
    fn what_is_none_is_refused_by_its_reason_and_not_shown() {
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
            ("authorization=hush\nx: y", "`authorization` must be a single line"),
            ("authorization=hüsh", "`authorization` must be a single line"),
        ] {
            let told = text.parse::<Header>().unwrap_err().to_string();
            assert!(told.contains(reason) && !told.contains("hush"), "{text:?}: {told}");
        }
        let long = format!("authorization={}", "h".repeat(VALUE_MAX + 1));
        assert!(matches!(long.parse::<Header>(), Err(HeaderError::Text(_))));
    }

    #[test]
    fn a_file_that_has_no_value_is_named() {
        let held: Header = "authorization=@/run/token".parse().unwrap();
        let told = held.value(|_| Err(io::ErrorKind::NotFound.into())).unwrap_err().to_string();
        assert_eq!(told, "failed to read the value of header `authorization` from `/run/token`");
        assert!(matches!(held.value(|_| Ok(" \n".to_owned())), Err(HeaderError::Empty(_))));
        assert!(matches!(held.value(|_| Ok("a\nb".to_owned())), Err(HeaderError::Text(_))));
    }
}
