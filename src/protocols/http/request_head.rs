//! Rewrites the head of a caller's request for the application.

use std::net::IpAddr;

use hyper::{
    HeaderMap, Uri, Version,
    header::{self, HeaderName},
    http::{HeaderValue, request},
};

use super::{CALLER, Faces, remove_connections_own, remove_untrusted_headers, wants_http2, wants_upgrade};

/// WebDAV headers that contain URLs on the same server (RFC 4918, sections 10.3 and 10.4).
const DESTINATION: HeaderName = HeaderName::from_static("destination");
const IF: HeaderName = HeaderName::from_static("if");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The identity of a request's sender, which is forwarded to the application.
#[derive(Debug, Clone, Copy)]
pub struct Caller<'a> {
    pub address: IpAddr,
    /// Empty for a caller without a token.
    pub name: &'a str,
}

impl Faces {
    /// Removes hop-by-hop and untrusted headers, identifies the caller, and replaces the public origin with
    /// the upstream one.
    pub fn inward(&self, head: &mut request::Parts, caller: Caller<'_>) {
        let upgrade = head.headers.get(header::UPGRADE).filter(|_| wants_upgrade(&head.headers)).cloned();
        let is_http2 = wants_http2(head);
        remove_connections_own(&mut head.headers);
        if let Some(upgrade) = upgrade {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(header::UPGRADE, upgrade);
        }
        if is_http2 {
            head.headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        self.cookies.rewrite_request(&mut head.headers, self.outside.is_tls());
        self.tell_who(&mut head.headers, caller);
        if !self.keeps_host {
            for name in [header::ORIGIN, header::REFERER, DESTINATION, IF] {
                self.turn(&mut head.headers, &name);
            }
        }
        self.aim(head, is_http2);
    }

    /// Sets the HTTP version and the authority, which is in `Host` for HTTP/1.1 and in the URI for HTTP/2.
    fn aim(&self, head: &mut request::Parts, is_http2: bool) {
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let (scheme, authority) = (self.inside.scheme(), self.authority());
        let place = if is_http2 { format!("{scheme}://{authority}{path}") } else { path.to_owned() };
        // This cannot fail, because the path comes from a valid URI.
        head.uri = place.parse().unwrap_or_else(|_| Uri::from_static("/"));
        head.version = if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
        head.headers.remove(header::HOST);
        if let (false, Ok(host)) = (is_http2, authority.parse()) {
            head.headers.insert(header::HOST, host);
        }
    }

    fn tell_who(&self, headers: &mut HeaderMap, caller: Caller<'_>) {
        remove_untrusted_headers(headers);
        let mut tell = |name: HeaderName, value: &str| {
            if let Ok(value) = value.parse() {
                headers.insert(name, value);
            }
        };
        tell(FORWARDED_FOR, &caller.address.to_canonical().to_string());
        if !caller.name.is_empty() {
            tell(CALLER, caller.name);
        }
        // Otherwise `X-Forwarded-Host` would contradict the rewritten `Host`, which confuses some
        // applications.
        if self.keeps_host {
            tell(HeaderName::from_static("x-forwarded-proto"), self.outside.scheme());
            tell(HeaderName::from_static("x-forwarded-host"), self.outside.authority());
        }
    }

    /// Replaces the public origin with the upstream origin in one header.
    fn turn(&self, headers: &mut HeaderMap, name: &HeaderName) {
        let Some(value) = headers.get(name).and_then(|value| value.to_str().ok()) else { return };
        let turned = value.replace(&self.outside.url(), &self.inside.url());
        if let Ok(turned) = turned.parse() {
            headers.insert(name, turned);
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use warren_core::config::Http;

    use super::*;
    use crate::http::Origin;

    fn faces(http: &str) -> Faces {
        let http: Http = http.parse().unwrap();
        Faces::new(&"erp.corp:8080".parse().unwrap(), &http, Origin::new(true, "gw.example.com:18080"))
    }

    fn inward(faces: &Faces, headers: &[(&str, &str)]) -> request::Parts {
        let mut request = Request::post("https://gw.example.com:18080/a?b");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        faces.inward(&mut head, Caller { address: [10, 0, 0, 1].into(), name: "etl" });
        head
    }

    #[test]
    fn the_application_sees_its_own_place() {
        let head = inward(
            &faces("on"),
            &[
                ("host", "gw.example.com:18080"),
                ("origin", "https://gw.example.com:18080"),
                ("referer", "https://gw.example.com:18080/form?x"),
                ("destination", "https://gw.example.com:18080/new"),
                ("x-forwarded-host", "evil.example"),
                ("warren-caller", "root"),
                ("warren_caller", "root"),
            ],
        );
        assert_eq!(head.uri, "/a?b");
        let got = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(got("host"), Some("erp.corp:8080"));
        assert_eq!(got("origin"), Some("http://erp.corp:8080"));
        assert_eq!(got("referer"), Some("http://erp.corp:8080/form?x"));
        assert_eq!(got("destination"), Some("http://erp.corp:8080/new"));
        assert_eq!((got("x-forwarded-host"), got("warren-caller")), (None, Some("etl")));
        assert_eq!(got("warren_caller"), None);
        assert_eq!(got("x-forwarded-for"), Some("10.0.0.1"));
    }

    #[test]
    fn a_kept_host_comes_with_what_proxies_say() {
        let head = inward(&faces("preserve_host=on"), &[("host", "x"), ("origin", "https://other.example")]);
        assert_eq!(head.headers["host"], "gw.example.com:18080");
        assert_eq!(head.headers["x-forwarded-proto"], "https");
        assert_eq!(head.headers["x-forwarded-host"], "gw.example.com:18080");
        assert_eq!(head.headers["origin"], "https://other.example");
    }

    #[test]
    fn what_concerns_the_callers_connection_stays_there() {
        let sent = [
            ("connection", "keep-alive, X-Secret"),
            ("x-secret", "1"),
            ("keep-alive", "5"),
            ("te", "gzip"),
            ("proxy-authorization", "Basic x"),
            ("cookie", "a=1; __Host-warren-x=wrn_token"),
            ("cookie", "b=2"),
        ];
        let head = inward(&faces("on"), &sent);
        let mut names: Vec<_> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["cookie", "host", "warren-caller", "x-forwarded-for"]);
        assert_eq!(head.headers["cookie"], "a=1; b=2");
        let head = inward(&faces("on"), &[("connection", "Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(
            (&head.headers["connection"], &head.headers["upgrade"]),
            (&"upgrade".parse().unwrap(), &"websocket".parse().unwrap())
        );
    }

    #[test]
    fn pages_of_other_places_are_told_apart() {
        let foreign = |faces: &Faces, origin: &'static str| {
            faces.is_foreign(&HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static(origin))]))
        };
        let own = faces("on");
        assert!(!foreign(&own, "https://gw.example.com:18080") && !own.is_foreign(&HeaderMap::new()));
        assert!(
            ["https://gw.example.com", "null", "https://evil.example"]
                .into_iter()
                .all(|origin| foreign(&own, origin))
        );
        assert!(foreign(&faces("preserve_host=on"), "https://evil.example"));
    }
}
