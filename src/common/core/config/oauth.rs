//! Settings for the OAuth 2.0 client credentials grant (RFC 6749, section 4.4).

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::login::AccountName;
use crate::{id::Name, net::destination::Target};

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
        let invalid = || TokenUrlError(crate::message_formatting::redact_address(text));
        let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
        let (is_tls, port) = match scheme {
            "https" => (true, 443),
            "http" => (false, 80),
            _ => return Err(invalid()),
        };
        let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        let has_port = authority
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let authority = if has_port {
            authority.to_owned()
        } else {
            format!("{authority}:{port}")
        };
        let is_path = |byte: u8| byte.is_ascii_graphic() && !b",#\"<>\\^`{|}".contains(&byte);
        if path.len() > 512 || !path.bytes().all(is_path) {
            return Err(invalid());
        }
        Ok(Self {
            target: authority.parse().map_err(|_| invalid())?,
            is_tls,
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for TokenUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, default_port) = if self.is_tls {
            ("https", ":443")
        } else {
            ("http", ":80")
        };
        let authority = self.target.to_string();
        write!(
            f,
            "{scheme}://{}{}",
            authority.strip_suffix(default_port).unwrap_or(&authority),
            self.path
        )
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
