//! Settings for the OAuth 2.0 client credentials grant (RFC 6749, section 4.4).

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::login::AccountName;
use crate::{
    id::Name,
    message_formatting::redact_address,
    net::{
        destination::Target,
        server_url::{ServerUrl, WEB_SCHEMES, web_origin},
    },
};

const MAX_PATH_LEN: usize = 512;

/// The OAuth client with which agents obtain access tokens for an application.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OAuthConfig {
    pub token_url: TokenUrl,
    pub client_id: AccountName,
    /// The name of the secret that holds the client secret.
    pub client_secret: Name,
    /// The space-separated scopes to request, such as `orders.read orders.write`.
    pub scope: Option<AccountName>,
}

/// The URL of a token endpoint, such as `https://login.corp.internal/oauth2/token`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TokenUrl {
    pub target: Target,
    pub is_tls: bool,
    /// The path and query, starting with a slash.
    pub path: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid token URL `{0}`, expected a URL such as https://login.corp.internal/oauth2/token")]
pub struct TokenUrlError(String);

impl FromStr for TokenUrl {
    type Err = TokenUrlError;

    fn from_str(text: &str) -> Result<Self, TokenUrlError> {
        match ServerUrl::parse(text, &WEB_SCHEMES) {
            Some(url) if url.user.is_none() && is_plain(text) && url.path.len() <= MAX_PATH_LEN => {
                Ok(Self {
                    target: url.target,
                    is_tls: url.scheme == "https",
                    path: url.path,
                })
            }
            _ => Err(TokenUrlError(redact_address(text))),
        }
    }
}

/// Returns whether `url` needs no percent-encoding, and has no comma, which separates the options
/// of a resource.
fn is_plain(url: &str) -> bool {
    url.bytes()
        .all(|byte| byte.is_ascii_graphic() && !b",\"<>\\^`{|}".contains(&byte))
}

impl fmt::Display for TokenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", web_origin(self.is_tls, &self.target), self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_url_round_trips() {
        for text in [
            "https://login.corp/oauth2/token",
            "https://login.corp:8443/realms/a/token?x=1",
            "http://10.0.0.5/token",
            "https://[fd00::1]/token",
        ] {
            assert_eq!(text.parse::<TokenUrl>().unwrap().to_string(), text);
        }
        assert_eq!(
            "https://login.corp"
                .parse::<TokenUrl>()
                .unwrap()
                .to_string(),
            "https://login.corp/"
        );
        for invalid in [
            "login.corp/token",
            "ftp://a/b",
            "https:///token",
            "https://a b/",
            "https://u:p@h/t",
            "https://h/a b",
        ] {
            assert!(invalid.parse::<TokenUrl>().is_err(), "{invalid}");
        }
    }
}
