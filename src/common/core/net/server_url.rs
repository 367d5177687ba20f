//! Parses the URLs with which settings name a server.
//!
//! The `url` crate follows the WHATWG URL Standard, and repairs mistakes as a browser does. A setting
//! decides where credentials go, so a URL that needs repair is rejected instead.

use std::cell::Cell;

use percent_encoding::percent_decode_str;
use url::{Host, SyntaxViolation, Url};

use super::destination::{Target, bracket_ipv6};

/// `http` and `https`, with their default ports.
pub(crate) const WEB_SCHEMES: [(&str, u16); 2] = [("http", 80), ("https", 443)];

/// A URL of the form `SCHEME://[USER@]HOST[:PORT][/PATH][?QUERY]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerUrl {
    /// One of the schemes that were passed to [`Self::parse`].
    pub scheme: &'static str,
    /// Percent-decoded.
    pub user: Option<String>,
    pub target: Target,
    /// The path and the query. It is `/` if the URL has neither.
    pub path: String,
}

impl ServerUrl {
    /// Parses `text`. `schemes` lists the accepted schemes, each with its default port.
    ///
    /// Returns `None` if the URL is malformed, or has another scheme, a password or a fragment.
    pub fn parse(text: &str, schemes: &[(&'static str, u16)]) -> Option<Self> {
        let url = parse_without_repair(text)?;
        let &(scheme, default_port) = schemes.iter().find(|(name, _)| *name == url.scheme())?;
        if url.password().is_some() || url.fragment().is_some() {
            return None;
        }

        let authority = text.split(['/', '?']).nth(2)?;
        let target = Target::new(
            &host_as_written(&url, authority)?,
            port_as_written(&url, authority, default_port)?,
        );

        let user = match url.username() {
            "" if authority.contains('@') => return None,
            "" => None,
            user => Some(percent_decode_str(user).decode_utf8().ok()?.into_owned()),
        };

        let mut path = format!("/{}", url.path().strip_prefix('/').unwrap_or_default());
        if let Some(query) = url.query() {
            path = format!("{path}?{query}");
        }

        Some(Self {
            scheme,
            user,
            target: target.ok()?,
            path,
        })
    }

    /// Like [`Self::parse`], for a URL that must have neither a user nor a path.
    pub fn parse_origin(text: &str, schemes: &[(&'static str, u16)]) -> Option<Self> {
        Self::parse(text, schemes).filter(|url| url.user.is_none() && url.path == "/")
    }
}

/// Formats an origin as browsers do, without a default port (RFC 6454, section 6.2).
pub(crate) fn web_origin(is_tls: bool, target: &Target) -> String {
    let (scheme, default_port) = if is_tls { ("https", 443) } else { ("http", 80) };

    if target.port() == default_port {
        format!("{scheme}://{}", bracket_ipv6(target.host()))
    } else {
        format!("{scheme}://{target}")
    }
}

fn parse_without_repair(text: &str) -> Option<Url> {
    let was_repaired = Cell::new(false);
    let url = Url::options()
        .syntax_violation_callback(Some(&|violation| {
            if is_repair(violation) {
                was_repaired.set(true);
            }
        }))
        .parse(text);

    if was_repaired.get() { None } else { url.ok() }
}

/// Returns whether the parser has dropped or reinterpreted a character. The other violations only
/// make it percent-encode one, such as the `@` of a user that is an email address.
const fn is_repair(violation: SyntaxViolation) -> bool {
    matches!(
        violation,
        SyntaxViolation::Backslash
            | SyntaxViolation::C0SpaceIgnored
            | SyntaxViolation::ExpectedDoubleSlash
            | SyntaxViolation::TabOrNewlineIgnored
    )
}

fn host_as_written(url: &Url, authority: &str) -> Option<String> {
    match url.host()? {
        Host::Domain(name) => Some(name.to_owned()),
        Host::Ipv6(address) => Some(address.to_string()),
        // The standard also reads octal, hexadecimal and short forms, in which a leading zero
        // would silently select another host.
        Host::Ipv4(address) => {
            let written = authority.rsplit('@').next()?.split(':').next()?;
            (written == address.to_string()).then(|| written.to_owned())
        }
    }
}

fn port_as_written(url: &Url, authority: &str, default_port: u16) -> Option<u16> {
    // An empty port is more likely an unset variable than a request for the default.
    if authority.ends_with(':') {
        return None;
    }

    // `Url::port` hides an explicit 80 or 443, which may not be the default of this setting.
    let after_host = authority.rsplit(['@', ']']).next()?;
    if after_host.contains(':') {
        url.port_or_known_default()
    } else {
        Some(default_port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEMES: [(&str, u16); 2] = [("https", 4317), ("smtp", 587)];

    #[test]
    fn port_is_the_default_only_if_none_is_written() {
        for (text, target) in [
            ("https://a", "a:4317"),
            ("https://A.example./", "a.example.:4317"),
            ("https://a:443", "a:443"),
            ("https://10.0.0.1:8443/", "10.0.0.1:8443"),
            ("https://[::1]", "[::1]:4317"),
            ("https://[::1]:1", "[::1]:1"),
            ("smtp://10.0.0.1", "10.0.0.1:587"),
        ] {
            let url = ServerUrl::parse_origin(text, &SCHEMES).unwrap();
            assert_eq!(url.target.to_string(), target, "{text}");
        }
    }

    #[test]
    fn user_and_path_are_kept_apart_from_the_host() {
        let url = ServerUrl::parse("smtp://ops@example.com@mail/a?b=c", &SCHEMES).unwrap();
        assert_eq!(url.user.as_deref(), Some("ops@example.com"));
        assert_eq!(url.target.host(), "mail");
        assert_eq!(url.path, "/a?b=c");

        for text in ["https://u@a", "https://a/b", "https://a?b"] {
            assert!(ServerUrl::parse(text, &SCHEMES).is_some(), "{text}");
            assert_eq!(ServerUrl::parse_origin(text, &SCHEMES), None, "{text}");
        }
    }

    #[test]
    fn mistakes_are_not_repaired() {
        for text in [
            "a:443",
            "http://a",
            "https:a",
            "https:///a",
            " https://a",
            "https://a\tb",
            "https://a\\b",
            "https://a:",
            "https://a:0",
            "https://a:84430",
            "https://a:8o",
            "https://@a",
            "https://u:p@a",
            "https://a#b",
            "https://127.0.0.01",
            "https://127.1",
        ] {
            assert_eq!(ServerUrl::parse(text, &SCHEMES), None, "{text:?}");
        }
    }
}
