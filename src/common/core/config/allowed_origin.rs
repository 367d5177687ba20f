//! The other origins from which browsers may send requests to an HTTP resource.

use std::{fmt, str::FromStr};

use thiserror::Error;

use crate::{
    message_formatting::redact_address,
    net::server_url::{ServerUrl, WEB_SCHEMES, web_origin},
};

/// Maximum number of allowed origins of one resource.
pub(super) const MAX_ALLOWED_ORIGINS: usize = 16;
const MAX_PATH_LEN: usize = 256;

/// One entry of `allowed_origins`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum AllowedOrigin {
    /// An origin exactly as browsers write it (RFC 6454, section 6.2): in lowercase, and without a
    /// default port.
    Exact(String),
    /// A form that is submitted to this path with `Origin: null`, as from a page with
    /// `Referrer-Policy: no-referrer`. Any page can do that, hence the path.
    HiddenFormTo(String),
}

/// Why a text is not an [`AllowedOrigin`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AllowedOriginError {
    #[error(
        "invalid origin `{0}`: expected https://HOST or https://HOST:PORT, without a path or a wildcard"
    )]
    Invalid(String),
    #[error(
        "any page can send the origin `null`, so name the one path that accepts it, as in null:/saml/acs"
    )]
    NullWithoutPath,
}

impl FromStr for AllowedOrigin {
    type Err = AllowedOriginError;

    fn from_str(text: &str) -> Result<Self, AllowedOriginError> {
        if let Some(rest) = text.strip_prefix("null") {
            let path = rest.strip_prefix(':').filter(|path| is_plain_path(path));
            let path = path.ok_or(AllowedOriginError::NullWithoutPath)?;
            return Ok(Self::HiddenFormTo(path.to_owned()));
        }

        let url = ServerUrl::parse_origin(text, &WEB_SCHEMES)
            .ok_or_else(|| AllowedOriginError::Invalid(redact_address(text)))?;
        Ok(Self::Exact(web_origin(url.scheme == "https", &url.target)))
    }
}

fn is_plain_path(path: &str) -> bool {
    path.starts_with('/')
        && path.len() <= MAX_PATH_LEN
        && path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"?#*,".contains(&byte))
}

impl fmt::Display for AllowedOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(origin) => f.write_str(origin),
            Self::HiddenFormTo(path) => write!(f, "null:{path}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_is_stored_as_browsers_send_it() {
        for (text, stored) in [
            (
                "https://Login.Example.com:443/",
                "https://login.example.com",
            ),
            ("http://app.corp:80", "http://app.corp"),
            ("http://app.corp:443", "http://app.corp:443"),
            ("https://[fd00::1]:8443", "https://[fd00::1]:8443"),
            ("null:/Saml/acs", "null:/Saml/acs"),
        ] {
            assert_eq!(text.parse::<AllowedOrigin>().unwrap().to_string(), stored);
        }
    }

    #[test]
    fn entry_that_could_match_every_page_is_refused() {
        for text in [
            "*",
            "null",
            "null:",
            "null:/*",
            "https://*.example.com",
            "login.example.com",
            "https://login.example.com/saml",
            "https://user@example.com",
            "file://host",
        ] {
            assert!(text.parse::<AllowedOrigin>().is_err(), "{text}");
        }
    }
}
