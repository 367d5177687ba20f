//! Parses proxy URLs. Errors never quote the URL, which may contain a password.

use std::{path::PathBuf, str::FromStr};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use warren_core::destination::Target;

use super::{Kind, Password, Proxy, socks};

const HTTP_PORT: u16 = 80;
const SOCKS_PORT: u16 = 1080;

/// An invalid proxy URL or password setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyUrlError {
    #[error(
        "invalid proxy URL: expected http://[USER:PASSWORD@]HOST:PORT, socks5://[USER:PASSWORD@]HOST:PORT or none"
    )]
    Form,
    #[error("https:// proxy URLs are not supported; use http:// or socks5://")]
    Https,
    #[error("the proxy username or password is not valid UTF-8 after percent-decoding")]
    Encoding,
    #[error("the proxy username must not be empty or contain a colon")]
    User,
    #[error("SOCKS5 authentication requires both a username and a password, each 1 to 255 bytes long")]
    Socks,
    #[error("the proxy password is set both in the URL and in a password file; use only one")]
    TwoPasswords,
    #[error("a proxy password is set without a username; add USER@ to the proxy URL")]
    NoUser,
}

impl Proxy {
    /// Parses a proxy URL. The password is either in the URL or in `password_file`.
    ///
    /// # Errors
    ///
    /// Fails if the URL is malformed or its scheme unsupported, or if the credentials are incomplete or
    /// conflict.
    pub fn parse(url: &str, password_file: Option<PathBuf>) -> Result<Self, ProxyUrlError> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        let (kind, port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (Kind::Http, HTTP_PORT),
            // `socks5h` conventionally means that the proxy resolves names. Warren always does that.
            "socks5" | "socks5h" => (Kind::Socks5, SOCKS_PORT),
            "https" => return Err(ProxyUrlError::Https),
            _ => return Err(ProxyUrlError::Form),
        };
        let (login, place) = match rest.rsplit_once('@') {
            Some((login, place)) => (Some(login), place),
            None => (None, rest),
        };
        let place = read_place(place.strip_suffix('/').unwrap_or(place), port).ok_or(ProxyUrlError::Form)?;
        let (user, password) = match login.map(|login| login.split_once(':').unwrap_or((login, ""))) {
            Some((user, password)) => (Some(decode(user)?), Some(decode(password)?)),
            None => (None, None),
        };
        let password = password.filter(|password| !password.is_empty()).map(Password::Given);
        if user.as_ref().is_some_and(|user| user.is_empty() || user.contains(':')) {
            return Err(ProxyUrlError::User);
        }
        let password = match (password, password_file) {
            (Some(_), Some(_)) => return Err(ProxyUrlError::TwoPasswords),
            (None, Some(_)) if user.is_none() => return Err(ProxyUrlError::NoUser),
            (given, file) => given.or(file.map(Password::File)),
        };
        let proxy = Self { kind, place, user, password };
        if kind == Kind::Socks5 && !proxy.fits_socks() {
            return Err(ProxyUrlError::Socks);
        }
        Ok(proxy)
    }

    fn fits_socks(&self) -> bool {
        match (&self.user, &self.password) {
            (Some(user), Some(Password::Given(password))) => socks::fits(user) && socks::fits(password),
            (Some(user), Some(Password::File(_))) => socks::fits(user),
            (Some(_), None) => false,
            (None, _) => true,
        }
    }

    /// Whether the proxy has a username but no password.
    pub fn lacks_password(&self) -> bool {
        self.user.is_some() && self.password.is_none()
    }
}

impl FromStr for Proxy {
    type Err = ProxyUrlError;

    fn from_str(url: &str) -> Result<Self, ProxyUrlError> {
        Self::parse(url, None)
    }
}

pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn read_place(place: &str, port: u16) -> Option<Target> {
    let bare = place.trim_start_matches('[').trim_end_matches(']');
    place.parse().or_else(|_| Target::new(bare, port)).ok()
}

fn decode(text: &str) -> Result<String, ProxyUrlError> {
    let decoded = percent_decode_str(text).decode_utf8().map_err(|_| ProxyUrlError::Encoding)?;
    Ok(decoded.into_owned())
}
