//! Maps between an application's public origin at the gateway and its own origin at the site.

use hyper::{
    HeaderMap, Method, StatusCode, Uri,
    header::{self, HeaderName},
    http::{HeaderValue, response},
};
use warren_core::{
    config::{HostHeader, HttpConfig, HttpTls},
    net::destination::Target,
};

use super::{CookieScope, remove_hop_by_hop, rewrite_values};

/// The scheme, host and port of a URL (RFC 6454). A default port is omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    is_tls: bool,
    authority: String,
}

/// Rewrites requests and responses between an application's public and upstream origins.
#[derive(Debug, Clone)]
pub struct OriginRewriter {
    pub(super) public: Origin,
    pub(super) upstream: Origin,
    /// Whether the application receives the caller's `Host` unchanged.
    pub(super) preserves_host: bool,
    pub(super) cookies: CookieScope,
}

impl Origin {
    /// Creates an origin. `authority` is a host with an optional port, as in a `Host` header.
    pub fn new(is_tls: bool, authority: &str) -> Self {
        let authority = authority.to_ascii_lowercase();
        let authority = match authority.rsplit_once(':') {
            Some((host, port)) if port == default_port(is_tls) => host.to_owned(),
            _ => authority,
        };
        Self { is_tls, authority }
    }

    pub(super) const fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    pub(super) const fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Returns the serialized origin, such as `https://gateway.example.com:18080`.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.authority)
    }

    /// Returns whether the host is an IP address or `localhost`, rather than a DNS name.
    pub fn is_address_or_localhost(&self) -> bool {
        let host = self.host();
        host == "localhost" || host.starts_with('[') || host.parse::<std::net::IpAddr>().is_ok()
    }

    /// Whether this is the origin of an HTTP/1.0 request without `Host`.
    fn is_unspecified(&self) -> bool {
        self.authority.is_empty()
    }

    /// Returns whether the origin has this port. An unspecified origin matches any.
    pub(super) fn has_port(&self, port: u16) -> bool {
        self.is_unspecified() || self.port().parse() == Ok(port)
    }

    /// Returns the host without the port.
    pub fn host(&self) -> &str {
        split_host_port(&self.authority).0
    }

    fn port(&self) -> &str {
        split_host_port(&self.authority)
            .1
            .unwrap_or_else(|| default_port(self.is_tls))
    }

    /// Returns whether a URL with this authority refers to this origin. A missing port matches,
    /// because applications behind a proxy often omit it or assume the wrong scheme.
    fn matches_authority(&self, authority: &str) -> bool {
        let (host, port) = split_host_port(authority);
        host.eq_ignore_ascii_case(self.host()) && port.is_none_or(|port| port == self.port())
    }
}

impl OriginRewriter {
    /// Creates the rewriter for an HTTP resource. `public` is the origin that the caller connected
    /// to.
    pub fn new(target: &Target, http: &HttpConfig, public: Origin) -> Self {
        let is_tls = http.tls_for(target) != HttpTls::Off;
        let upstream = Origin::new(is_tls, &http.authority_for(target));
        let preserves_host = http.host == HostHeader::Preserve;
        Self {
            public,
            upstream,
            preserves_host,
            cookies: CookieScope::OwnHost,
        }
    }

    /// Creates the rewriter with which an agent sends requests to `fallback`. The gateway addresses
    /// every request to the resource's `first` target, so that target takes the place of the public
    /// origin.
    pub fn for_fallback(first: &Target, fallback: &Target, http: &HttpConfig) -> Self {
        let public = Origin::new(
            http.tls_for(first) != HttpTls::Off,
            &http.authority_for(first),
        );
        Self::new(fallback, http, public)
    }

    /// Creates the rewriter for a folder or command resource, which the agent serves itself without
    /// an upstream server.
    pub fn served_by_agent(public: Origin) -> Self {
        let upstream = Origin::new(false, "localhost");
        Self {
            public,
            upstream,
            preserves_host: false,
            cookies: CookieScope::OwnHost,
        }
    }

    /// Sets which of the application's cookies are renamed.
    pub fn with_cookie_scope(self, cookies: CookieScope) -> Self {
        Self { cookies, ..self }
    }

    /// Returns the `Host` value that the application receives.
    pub fn authority(&self) -> &str {
        if self.preserves_host && !self.public.is_unspecified() {
            &self.public.authority
        } else {
            &self.upstream.authority
        }
    }

    /// Converts a URL at the public origin to the same URL at the upstream origin. Returns `None`
    /// for any other URL.
    pub(super) fn to_upstream_url(&self, url: &str) -> Option<String> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) =
            rest.split_at(rest.find(['/', '?', '#', '>']).unwrap_or(rest.len()));
        let is_public = scheme.eq_ignore_ascii_case(self.public.scheme())
            && Origin::new(self.public.is_tls, authority) == self.public;
        is_public.then(|| self.upstream.url() + path)
    }

    /// Converts an absolute URL of the application to a path-absolute reference. Returns `None` for
    /// any other URL.
    pub(super) fn to_relative_url(&self, url: &str) -> Option<String> {
        let (scheme, rest) = url.split_once("//")?;
        if !is_http_scheme(scheme) {
            return None;
        }

        let (authority, path) = split_authority(rest);
        if !self.upstream.matches_authority(authority) && !self.public.matches_authority(authority)
        {
            return None;
        }

        // Browsers strip these characters and treat a backslash as a slash. Two leading slashes
        // would name another host.
        let path: String = path
            .chars()
            .filter(|c| !matches!(c, '\t' | '\r' | '\n'))
            .collect();
        Some(match path.strip_prefix('/') {
            Some(rest) if rest.starts_with(['/', '\\']) => format!("/.{path}"),
            Some(_) => path,
            None => format!("/{path}"),
        })
    }

    /// Returns the origin of an absolute URL, unless it is exactly the upstream or the public
    /// origin.
    pub(super) fn other_origin(&self, url: &str) -> Option<Origin> {
        let (scheme, rest) = url.split_once("://")?;
        let (authority, _) = split_authority(rest);
        let origin = Origin::new(scheme.eq_ignore_ascii_case("https"), authority);
        (origin != self.upstream && origin != self.public).then_some(origin)
    }

    /// Returns whether the caller's `Host` is an IP address, a local name, the application's own or
    /// one of `names`. This prevents DNS rebinding, in which a page points its own host name at a
    /// local port.
    pub fn is_trusted_host(&self, names: &[&str]) -> bool {
        let host = self
            .public
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']');
        let is_known =
            [self.upstream.host(), "localhost", ""].contains(&host) || names.contains(&host);
        is_known || host.ends_with(".localhost") || host.parse::<std::net::IpAddr>().is_ok()
    }
}

fn is_http_scheme(text: &str) -> bool {
    ["", "http:", "https:"]
        .iter()
        .any(|scheme| text.eq_ignore_ascii_case(scheme))
}

const fn default_port(is_tls: bool) -> &'static str {
    if is_tls { "443" } else { "80" }
}

/// Splits what follows the `//` of a URL into the authority and the rest.
fn split_authority(text: &str) -> (&str, &str) {
    text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()))
}

fn split_host_port(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        // The last group of an IPv6 address is not a port.
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    }
}

/// Headers that browsers apply to other ports of the host, or to other hosts of the domain.
const HOST_WIDE_HEADERS: [HeaderName; 7] = [
    header::STRICT_TRANSPORT_SECURITY,
    header::ALT_SVC,
    header::PUBLIC_KEY_PINS,
    HeaderName::from_static("clear-site-data"),
    HeaderName::from_static("expect-ct"),
    HeaderName::from_static("nel"),
    HeaderName::from_static("set-cookie2"),
];

/// Rewrites the head of an application's response for the caller.
impl OriginRewriter {
    /// Removes hop-by-hop and host-wide headers, makes redirects relative, and scopes cookies to
    /// the resource.
    pub fn rewrite_response(&self, head: &mut response::Parts) {
        let upgrade = head.headers.remove(header::UPGRADE);
        remove_hop_by_hop(&mut head.headers);
        // A 426 response must name the protocols that it requires (RFC 9110, section 15.5.22).
        if matches!(
            head.status,
            StatusCode::SWITCHING_PROTOCOLS | StatusCode::UPGRADE_REQUIRED
        ) && let Some(upgrade) = upgrade
        {
            head.headers
                .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(header::UPGRADE, upgrade);
        }

        for name in &HOST_WIDE_HEADERS {
            head.headers.remove(name);
        }
        self.make_redirects_relative(&mut head.headers);
        if self.cookies != CookieScope::OwnHost {
            head.headers.remove("service-worker-allowed");
        }

        self.cookies
            .rewrite_response(&mut head.headers, self.public.is_tls());
    }

    /// Returns the origin that a response redirects to, if it differs from the request only in
    /// scheme or port. Made relative, that redirect would have the client repeat the same request
    /// forever.
    pub fn find_redirect_loop(
        &self,
        method: &Method,
        uri: &Uri,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Option<Origin> {
        let keeps_method = match status.as_u16() {
            301..=303 => matches!(*method, Method::GET | Method::HEAD),
            307 | 308 => true,
            _ => false,
        };
        // With a new cookie, the next request differs. With `Retry-After`, the client is meant to
        // poll.
        if !keeps_method
            || [header::SET_COOKIE, header::RETRY_AFTER]
                .iter()
                .any(|name| headers.contains_key(name))
        {
            return None;
        }

        let location = str::from_utf8(headers.get(header::LOCATION)?.as_bytes()).ok()?;
        let is_same_path = self.to_relative_url(location)? == uri.path_and_query()?.as_str();
        if !is_same_path {
            return None;
        }

        self.other_origin(location)
    }

    /// Replaces the application's absolute URLs in `Location` and `Content-Location` with paths.
    pub fn make_redirects_relative(&self, headers: &mut HeaderMap) {
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            rewrite_values(headers, name, |url| self.to_relative_url(url));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_application_urls_become_relative() {
        let rewriter = OriginRewriter::new(
            &"10.0.0.5:5000".parse().unwrap(),
            &HttpConfig::default(),
            Origin::new(true, "gw.example.com:18080"),
        );
        for (url, expected) in [
            ("http://10.0.0.5:5000/a?b#c", Some("/a?b#c")),
            ("https://10.0.0.5/a", Some("/a")),
            ("http://GW.example.com:18080", Some("/")),
            ("//10.0.0.5:5000?x", Some("/?x")),
            (
                "http://10.0.0.5:5000//evil.example/",
                Some("/.//evil.example/"),
            ),
            (
                "http://10.0.0.5:5000/\\evil.example/",
                Some("/./\\evil.example/"),
            ),
            (
                "http://10.0.0.5:5000/\t/evil.example/",
                Some("/.//evil.example/"),
            ),
            ("http://10.0.0.5:5001/a", None),
            (
                "https://login.example.com/?next=http://10.0.0.5:5000/",
                None,
            ),
            ("/a", None),
            ("a//b", None),
        ] {
            assert_eq!(rewriter.to_relative_url(url).as_deref(), expected, "{url}");
        }
        let is_trusted = |host: &str| {
            let target = "erp.corp:80".parse().unwrap();
            let public = Origin::new(false, host);
            OriginRewriter::new(&target, &HttpConfig::default(), public)
                .is_trusted_host(&["site-1.erp"])
        };
        for host in [
            "127.0.0.1:19500",
            "[::1]:1",
            "localhost:1",
            "erp.corp",
            "site-1.erp:80",
        ] {
            assert!(is_trusted(host), "{host}");
        }
        assert!(!is_trusted("evil.example:19500") && !is_trusted("127.0.0.1.evil.example"));
        assert_eq!(
            Origin::new(true, "[fd00::1]:443").url(),
            "https://[fd00::1]"
        );
        assert_eq!(Origin::new(false, "[fd00::1]:443").host(), "[fd00::1]");
    }

    use hyper::Response;
    use warren_core::config::HttpConfig;

    fn rewrite_response(is_tls: bool, status: u16, headers: &[(&str, &str)]) -> HeaderMap {
        let public = Origin::new(is_tls, "gw.example.com:18080");
        let rewriter = OriginRewriter::new(
            &"erp.corp:80".parse().unwrap(),
            &HttpConfig::default(),
            public,
        );
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, value.as_bytes());
        }
        let (mut head, ()) = response.body(()).unwrap().into_parts();
        rewriter.rewrite_response(&mut head);
        head.headers
    }

    #[test]
    fn redirects_to_the_application_become_relative() {
        let headers = rewrite_response(
            true,
            302,
            &[
                ("location", "http://erp.corp/login?a"),
                ("connection", "close"),
            ],
        );
        assert_eq!(headers["location"], "/login?a");
        assert!(!headers.contains_key("connection"));
        let headers = rewrite_response(true, 302, &[("location", "http://erp.corp:80/K\u{f6}ln")]);
        assert_eq!(headers["location"].as_bytes(), "/K\u{f6}ln".as_bytes());
        let external = rewrite_response(true, 302, &[("location", "https://sso.example.com/")]);
        assert_eq!(external["location"], "https://sso.example.com/");
    }

    #[test]
    fn only_a_repeated_request_at_another_scheme_or_port_is_a_redirect_loop() {
        let public = Origin::new(true, "gw.example.com");
        let rewriter = OriginRewriter::new(
            &"erp.corp:8080".parse().unwrap(),
            &HttpConfig::default(),
            public,
        );
        for (method, status, location, sets_cookie, expected) in [
            (
                Method::GET,
                301,
                "https://erp.corp/a?b",
                false,
                Some("https://erp.corp"),
            ),
            (
                Method::POST,
                308,
                "http://erp.corp/a?b",
                false,
                Some("http://erp.corp"),
            ),
            (Method::POST, 302, "https://erp.corp/a?b", false, None),
            (Method::GET, 302, "https://erp.corp/a?b", true, None),
            (Method::GET, 201, "https://erp.corp/a?b", false, None),
            (Method::GET, 302, "https://erp.corp/a", false, None),
            (Method::GET, 302, "http://erp.corp:8080/a?b", false, None),
            (Method::GET, 302, "https://gw.example.com/a?b", false, None),
            (Method::GET, 302, "https://other.corp/a?b", false, None),
        ] {
            let mut headers =
                HeaderMap::from_iter([(header::LOCATION, HeaderValue::from_static(location))]);
            headers.extend(
                sets_cookie.then_some((header::SET_COOKIE, HeaderValue::from_static("a=1"))),
            );
            let status = StatusCode::from_u16(status).unwrap();
            let found =
                rewriter.find_redirect_loop(&method, &Uri::from_static("/a?b"), status, &headers);
            assert_eq!(
                found.map(|origin| origin.url()).as_deref(),
                expected,
                "{method} {status} {location}"
            );
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            assert!(
                rewriter
                    .find_redirect_loop(&method, &Uri::from_static("/a?b"), status, &headers)
                    .is_none()
            );
        }
    }

    #[test]
    fn cookie_attributes_match_the_public_origin() {
        let set = |is_tls: bool, cookie: &str| {
            rewrite_response(is_tls, 200, &[("set-cookie", cookie)])["set-cookie"]
                .to_str()
                .unwrap()
                .to_owned()
        };
        assert_eq!(
            set(true, "domain=1; Domain=erp.corp; Path=/; HttpOnly"),
            "domain=1; Path=/; HttpOnly; Secure"
        );
        assert_eq!(set(true, "a=1; secure"), "a=1; secure");
        assert_eq!(
            set(false, "a=1; Secure; SameSite=None; Path=/"),
            "a=1; Path=/"
        );
        let two = rewrite_response(true, 200, &[("set-cookie", "a=1"), ("set-cookie", "b=2")]);
        assert_eq!(two.get_all("set-cookie").iter().count(), 2);
    }

    #[test]
    fn host_wide_headers_are_removed() {
        let sent = [
            ("strict-transport-security", "max-age=1"),
            ("alt-svc", "h3=\":443\""),
            ("upgrade", "h2c"),
        ];
        assert!(rewrite_response(true, 200, &sent).is_empty());
        let headers = rewrite_response(
            true,
            101,
            &[("upgrade", "websocket"), ("connection", "Upgrade")],
        );
        assert_eq!(
            (
                headers["upgrade"].as_bytes(),
                headers["connection"].as_bytes()
            ),
            (&b"websocket"[..], &b"upgrade"[..])
        );
    }
}
