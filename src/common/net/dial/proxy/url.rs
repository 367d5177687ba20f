//! Parses proxy URLs. Errors never quote the URL, which may contain a password.

use std::{path::PathBuf, str::FromStr};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use warren_core::net::server_url::ServerUrl;

use super::{PasswordSource, Proxy, ProxyProtocol, socks};

/// The accepted schemes and their default ports. `socks5h` conventionally means that the proxy
/// resolves names, as it always does for Warren.
const SCHEMES: [(&str, u16); 4] = [
    ("http", 80),
    ("https", 443),
    ("socks5", 1080),
    ("socks5h", 1080),
];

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

        // As in curl, a password may contain characters that a URL would have to encode.
        let (userinfo, authority) = match rest.rsplit_once('@') {
            Some((userinfo, authority)) => (Some(userinfo), authority),
            None => (None, rest),
        };
        let server = ServerUrl::parse_origin(&format!("{scheme}://{authority}"), &SCHEMES)
            .ok_or(ProxyUrlError::Malformed)?;
        let protocol = match server.scheme {
            "http" => ProxyProtocol::Http,
            "https" => ProxyProtocol::Https,
            _ => ProxyProtocol::Socks5,
        };

        let (user, password) = match userinfo {
            Some(userinfo) => {
                let (user, password) = parse_userinfo(userinfo)?;
                (Some(user), password)
            }
            None => (None, None),
        };
        let password = match (password, password_file) {
            (Some(_), Some(_)) => return Err(ProxyUrlError::ConflictingPasswords),
            (Some(password), None) => Some(PasswordSource::Inline(password)),
            (None, Some(_)) if user.is_none() => return Err(ProxyUrlError::NoUser),
            (None, file) => file.map(PasswordSource::File),
        };

        let proxy = Self {
            protocol,
            address: server.target,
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

/// Decodes `USER[:PASSWORD]`. An empty password counts as none.
fn parse_userinfo(userinfo: &str) -> Result<(String, Option<String>), ProxyUrlError> {
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let user = percent_decode(user)?;
    let password = percent_decode(password)?;

    // Basic authentication separates the two with a colon (RFC 7617, section 2).
    if user.is_empty() || user.contains(':') {
        return Err(ProxyUrlError::User);
    }
    Ok((user, (!password.is_empty()).then_some(password)))
}

fn percent_decode(text: &str) -> Result<String, ProxyUrlError> {
    let decoded = percent_decode_str(text)
        .decode_utf8()
        .map_err(|_| ProxyUrlError::Encoding)?;
    Ok(decoded.into_owned())
}
