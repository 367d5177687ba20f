//! Rewrites the head of an application's response for the caller.

use hyper::{
    HeaderMap, Method, StatusCode, Uri,
    header::{self, HeaderName},
    http::{HeaderValue, response},
};

use super::{CookieScope, Origin, OriginRewriter, remove_hop_by_hop, rewrite_values};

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

impl OriginRewriter {
    /// Removes hop-by-hop and host-wide headers, makes redirects relative, and scopes cookies to
    /// the resource.
    pub fn rewrite_response(&self, head: &mut response::Parts) {
        let upgrade = head.headers.remove(header::UPGRADE);
        remove_hop_by_hop(&mut head.headers);
        // A 426 response must name the protocols that it requires (RFC 9110, section 15.5.22).
        if let (StatusCode::SWITCHING_PROTOCOLS | StatusCode::UPGRADE_REQUIRED, Some(upgrade)) =
            (head.status, upgrade)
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
        self.other_origin(location).filter(|_| is_same_path)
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
    use hyper::Response;
    use warren_core::config::HttpConfig;

    use super::*;

    fn rewrite_response(is_tls: bool, status: u16, headers: &[(&str, &str)]) -> HeaderMap {
        let public = Origin::new(is_tls, "gw.example.com:18080");
        let rewriter = OriginRewriter::new(
            &"erp.corp:80".parse().unwrap(),
            &HttpConfig::default(),
            public,
        );
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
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
