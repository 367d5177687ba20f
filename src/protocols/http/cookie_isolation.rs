//! Keeps each application's cookies to itself, and Warren's cookies away from all applications.
//!
//! Browsers send a host's cookies to every port of that host (RFC 6265, section 8.5). Where
//! resources share a host, the gateway adds the resource's identity to cookie names, and forwards
//! such a cookie only to the resource that set it. Values are handled as bytes, because browsers
//! accept cookies that are not valid text.

use hyper::{
    HeaderMap,
    header::{COOKIE, SET_COOKIE},
    http::HeaderValue,
};

/// Cookie name prefixes that are reserved for Warren's own cookies and for application cookies that
/// it renames. Matched case-insensitively, as browsers do.
const RESERVED_PREFIXES: [&str; 3] = ["__Host-warren-", "__Secure-warren-", "__warren-"];

/// Which of an application's cookies are renamed, to keep them apart from those of other resources
/// on the same host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum CookieScope {
    /// No cookies are renamed, because no other resource uses the host name.
    #[default]
    OwnHost,
    /// Only `HttpOnly` cookies are renamed, so that the application's scripts can still read the
    /// rest by name. The string identifies the resource.
    HttpOnly(String),
    /// All cookies are renamed. The string identifies the resource.
    All(String),
}

impl CookieScope {
    /// Rewrites a request's cookies for the application, on a single line as HTTP/1.1 requires (RFC
    /// 9113, section 8.2.3).
    pub(super) fn rewrite_request(&self, headers: &mut HeaderMap, is_tls: bool) {
        let prefix = self.prefix(is_tls);
        let lines: Vec<&[u8]> = headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        let line = lines.join(&b"; "[..]);

        let mut pairs: Vec<&[u8]> = match &prefix {
            Some(prefix) => split_fields(&line)
                .filter_map(|pair| pair.trim_ascii_start().strip_prefix(prefix.as_bytes()))
                .collect(),
            None => Vec::new(),
        };

        // A page on another port can set a cookie under the original name.
        let renamed_names: std::collections::BTreeSet<&[u8]> =
            pairs.iter().map(|pair| name_of(pair)).collect();
        let others = split_fields(&line)
            .filter(|pair| !is_reserved(pair) && !renamed_names.contains(name_of(pair)))
            .collect::<Vec<_>>()
            .join(&b';');
        let others = others.trim_ascii();
        if !others.is_empty() {
            pairs.push(others);
        }

        let line = pairs.join(&b"; "[..]);
        headers.remove(COOKIE);
        if !line.is_empty()
            && let Ok(line) = HeaderValue::from_bytes(&line)
        {
            headers.insert(COOKIE, line);
        }
    }

    /// Rewrites the cookies that a response sets, so that they apply only to this resource.
    pub(super) fn rewrite_response(&self, headers: &mut HeaderMap, is_tls: bool) {
        let lines: Vec<HeaderValue> = headers.get_all(SET_COOKIE).iter().cloned().collect();
        headers.remove(SET_COOKIE);
        for cookie in lines
            .iter()
            .flat_map(|line| self.rewrite_cookie(line.as_bytes(), is_tls))
        {
            if let Ok(value) = HeaderValue::from_bytes(&cookie) {
                headers.append(SET_COOKIE, value);
            }
        }
    }

    /// Returns the `Set-Cookie` values that replace `line`.
    fn rewrite_cookie(&self, line: &[u8], is_tls: bool) -> Vec<Vec<u8>> {
        let mut parts = split_fields(line.trim_ascii());
        let pair = parts.next().unwrap_or_default();
        // Browsers send a nameless cookie as its bare value, which can imitate any other cookie.
        if !pair.contains(&b'=') || name_of(pair).is_empty() || is_reserved(pair) {
            return Vec::new();
        }

        let mut attributes: Vec<&[u8]> = parts
            .filter(|part| !is_named(part, "domain") && (is_tls || !needs_tls(part)))
            .collect();
        if is_tls && !attributes.iter().any(|part| is_named(part, "secure")) {
            attributes.push(b" Secure");
        }

        let mut cookie = pair.to_vec();
        for attribute in &attributes {
            cookie.push(b';');
            cookie.extend_from_slice(attribute);
        }

        let Some(prefix) = self.prefix(is_tls) else {
            return vec![cookie];
        };
        if matches!(self, Self::All(_)) || attributes.iter().any(|part| is_named(part, "httponly"))
        {
            return vec![[prefix.as_bytes(), &cookie[..]].concat()];
        }

        // This may replace or delete a cookie that had `HttpOnly`, whose renamed copy would take
        // precedence in requests. The last `Max-Age` wins.
        let deletion = [
            prefix.as_bytes(),
            name_of(pair),
            b"=",
            &cookie[pair.len()..],
            b"; Max-Age=0",
        ]
        .concat();
        vec![cookie, deletion]
    }

    /// Returns the prefix that is added to the names of renamed cookies, if any are renamed.
    ///
    /// `__Secure-` keeps a plain HTTP page on another port from setting the cookie. Resource names
    /// never contain `~`.
    fn prefix(&self, is_tls: bool) -> Option<String> {
        let (Self::HttpOnly(resource) | Self::All(resource)) = self else {
            return None;
        };
        Some(format!(
            "__{}warren-{resource}~",
            if is_tls { "Secure-" } else { "" }
        ))
    }
}

/// Whether browsers accept a cookie with this attribute only over TLS.
fn needs_tls(attribute: &[u8]) -> bool {
    is_named(attribute, "secure")
        || is_named(attribute, "samesite") && value_of(attribute).eq_ignore_ascii_case(b"none")
}

/// Splits at semicolons, and keeps the whitespace: some applications put semicolons inside quoted
/// values.
fn split_fields(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b';')
}

fn name_of(pair: &[u8]) -> &[u8] {
    pair.split(|byte| *byte == b'=')
        .next()
        .unwrap_or_default()
        .trim_ascii()
}

fn value_of(pair: &[u8]) -> &[u8] {
    pair.splitn(2, |byte| *byte == b'=')
        .nth(1)
        .unwrap_or_default()
        .trim_ascii()
}

fn is_named(pair: &[u8], name: &str) -> bool {
    name_of(pair).eq_ignore_ascii_case(name.as_bytes())
}

fn is_reserved(pair: &[u8]) -> bool {
    let pair = pair.trim_ascii_start();
    RESERVED_PREFIXES.iter().any(|prefix| {
        pair.get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten_set_cookies(scope: &CookieScope, line: &[u8]) -> Vec<String> {
        let cookies = scope.rewrite_cookie(line, true);
        cookies
            .iter()
            .map(|cookie| String::from_utf8_lossy(cookie).into_owned())
            .collect()
    }

    fn forwarded_cookies(scope: &CookieScope, line: &'static str) -> Option<String> {
        let mut headers = HeaderMap::from_iter([(COOKIE, HeaderValue::from_static(line))]);
        scope.rewrite_request(&mut headers, true);
        headers
            .get(COOKIE)
            .map(|line| line.to_str().unwrap().to_owned())
    }

    #[test]
    fn domain_attribute_is_removed_even_if_the_cookie_is_not_text() {
        let cookies = rewritten_set_cookies(
            &CookieScope::OwnHost,
            b"a=\xff;\tDOMAIN = apps.example.com; Path=/",
        );
        assert_eq!(cookies, ["a=\u{fffd}; Path=/; Secure"]);
    }

    #[test]
    fn semicolon_in_a_quoted_value_is_unchanged() {
        let scope = CookieScope::HttpOnly("erp".into());
        let cookie = "a=\"b;c\";d=e";
        assert_eq!(forwarded_cookies(&scope, cookie).as_deref(), Some(cookie));
        assert_eq!(
            rewritten_set_cookies(&scope, cookie.as_bytes()),
            [
                format!("{cookie}; Secure"),
                "__Secure-warren-erp~a=;c\";d=e; Secure; Max-Age=0".to_owned()
            ]
        );
    }

    #[test]
    fn application_cannot_set_reserved_or_nameless_cookies() {
        for line in [
            "__Host-warren-login=x",
            " __HOST-WARREN-session=x",
            "__Secure-warren-erp~sid=x",
            "__warren-erp~sid=x",
            "=__Host-warren-session=x",
            "nameless",
            "",
        ] {
            assert!(
                rewritten_set_cookies(&CookieScope::OwnHost, line.as_bytes()).is_empty(),
                "{line}"
            );
        }
    }

    #[test]
    fn renamed_cookie_returns_only_to_its_resource() {
        let erp = CookieScope::HttpOnly("erp".into());
        let wiki = CookieScope::All("wiki".into());
        assert_eq!(
            rewritten_set_cookies(&erp, b"sid=1; HttpOnly"),
            ["__Secure-warren-erp~sid=1; HttpOnly; Secure"]
        );
        assert_eq!(
            rewritten_set_cookies(&erp, b"theme=dark"),
            [
                "theme=dark; Secure",
                "__Secure-warren-erp~theme=; Secure; Max-Age=0"
            ]
        );
        assert_eq!(
            rewritten_set_cookies(&wiki, b"theme=dark"),
            ["__Secure-warren-wiki~theme=dark; Secure"]
        );
        let sent = "sid=planted; __Secure-warren-erp~sid=1; __Host-warren-session=x; a=2";
        assert_eq!(forwarded_cookies(&erp, sent).as_deref(), Some("sid=1; a=2"));
        for scope in [wiki, CookieScope::OwnHost] {
            assert_eq!(
                forwarded_cookies(&scope, "__Secure-warren-erp~sid=1; __Host-warren-login=x"),
                None
            );
        }
    }

    #[test]
    fn deletion_without_http_only_also_deletes_the_renamed_cookie() {
        assert_eq!(
            rewritten_set_cookies(&CookieScope::HttpOnly("erp".into()), b"sid=; Path=/a"),
            [
                "sid=; Path=/a; Secure",
                "__Secure-warren-erp~sid=; Path=/a; Secure; Max-Age=0"
            ]
        );
    }
}
