//! Parses proxy URLs. Errors never quote the URL, which may contain a password.

use std::{path::PathBuf, str::FromStr};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use warren_core::net::destination::Target;

use super::{PasswordSource, Proxy, ProxyProtocol, socks};

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
const SOCKS_PORT: u16 = 1080;

/// An invalid proxy URL or password setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyUrlError {
    #[error(
        "invalid proxy URL: expected http://[USER:PASSWORD@]HOST:PORT, the same with https:// or socks5://, or none"
    )]
    Malformed,
    #[error(
        "proxy auto-config (PAC) files are not supported; use the proxy that the file selects for the \
         gateway, or a local relay such as px"
    )]
    Pac,
    #[error("the proxy username or password is not valid UTF-8 after percent-decoding")]
    Encoding,
    #[error("the proxy username must not be empty or contain a colon")]
    User,
    #[error(
        "SOCKS5 authentication requires both a username and a password, each 1 to 255 bytes long"
    )]
    Socks,
    #[error("the proxy password is set both in the URL and in a password file; use only one")]
    ConflictingPasswords,
    #[error("a proxy password is set without a username; add USER@ to the proxy URL")]
    NoUser,
}

impl Proxy {
    /// Parses a proxy URL. The password is either in the URL or in `password_file`.
    ///
    /// # Errors
    ///
    /// Fails if the URL is malformed or its scheme unsupported, or if the credentials are
    /// incomplete or conflict.
    pub fn parse(url: &str, password_file: Option<PathBuf>) -> Result<Self, ProxyUrlError> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("http", url.trim()));
        if is_pac_url(rest) {
            return Err(ProxyUrlError::Pac);
        }
        let (protocol, port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (ProxyProtocol::Http, HTTP_PORT),
            "https" => (ProxyProtocol::Https, HTTPS_PORT),
            // `socks5h` conventionally means that the proxy resolves names. Warren always does
            // that.
            "socks5" | "socks5h" => (ProxyProtocol::Socks5, SOCKS_PORT),
            _ => return Err(ProxyUrlError::Malformed),
        };
        let (userinfo, authority) = match rest.rsplit_once('@') {
            Some((userinfo, authority)) => (Some(userinfo), authority),
            None => (None, rest),
        };
        let address = parse_address(authority.strip_suffix('/').unwrap_or(authority), port)
            .ok_or(ProxyUrlError::Malformed)?;
        let (user, password) =
            match userinfo.map(|userinfo| userinfo.split_once(':').unwrap_or((userinfo, ""))) {
                Some((user, password)) => {
                    (Some(percent_decode(user)?), Some(percent_decode(password)?))
                }
                None => (None, None),
            };
        let password = password
            .filter(|password| !password.is_empty())
            .map(PasswordSource::Inline);
        if user
            .as_ref()
            .is_some_and(|user| user.is_empty() || user.contains(':'))
        {
            return Err(ProxyUrlError::User);
        }
        let password = match (password, password_file) {
            (Some(_), Some(_)) => return Err(ProxyUrlError::ConflictingPasswords),
            (None, Some(_)) if user.is_none() => return Err(ProxyUrlError::NoUser),
            (given, file) => given.or(file.map(PasswordSource::File)),
        };
        let proxy = Self {
            protocol,
            address,
            user,
            password,
            cas: Vec::new(),
        };
        if protocol == ProxyProtocol::Socks5 && !proxy.has_valid_socks_credentials() {
            return Err(ProxyUrlError::Socks);
        }
        Ok(proxy)
    }

    fn has_valid_socks_credentials(&self) -> bool {
        match (&self.user, &self.password) {
            (Some(user), Some(PasswordSource::Inline(password))) => {
                socks::is_valid_field_length(user) && socks::is_valid_field_length(password)
            }
            (Some(user), Some(PasswordSource::File(_))) => socks::is_valid_field_length(user),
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

pub(super) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Whether a URL, given without its scheme, has the path of a PAC file.
fn is_pac_url(rest: &str) -> bool {
    let path = rest
        .rsplit('@')
        .next()
        .and_then(|rest| rest.split_once('/'))
        .map(|(_, path)| path);
    let path = path.unwrap_or_default().to_ascii_lowercase();
    path.contains(".pac") || path.contains("wpad.dat")
}

fn parse_address(authority: &str, port: u16) -> Option<Target> {
    let bare = authority.trim_start_matches('[').trim_end_matches(']');
    authority.parse().or_else(|_| Target::new(bare, port)).ok()
}

fn percent_decode(text: &str) -> Result<String, ProxyUrlError> {
    let decoded = percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| ProxyUrlError::Encoding)?;
    Ok(decoded.into_owned())
}
