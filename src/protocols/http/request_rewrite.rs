//! Rewrites the head of a caller's request for the application.

use std::net::IpAddr;

use hyper::{
    HeaderMap, Uri, Version,
    header::{self, HeaderName},
    http::{HeaderValue, request},
};
use warren_core::net::caller_address::address_at_site;

use super::{
    CALLER_HEADER, FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, OriginRewriter, contains_token,
    expects_continue, header_tokens, is_upgrade_request, remove_hop_by_hop,
    remove_untrusted_headers, requires_http2, rewrite_values,
    untrusted_headers::is_untrusted_header,
};

/// WebDAV headers that contain URLs on the same server (RFC 4918, sections 10.3 and 10.4).
const DESTINATION: HeaderName = HeaderName::from_static("destination");
const IF: HeaderName = HeaderName::from_static("if");

/// The identity of a request's sender, which is forwarded to the application.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedCaller<'a> {
    pub address: IpAddr,
    /// Empty for a caller without a token.
    pub name: &'a str,
}

impl OriginRewriter {
    /// Removes hop-by-hop and untrusted headers, identifies the caller, and replaces the public
    /// origin with the upstream one.
    pub fn rewrite_request(&self, head: &mut request::Parts, caller: ForwardedCaller<'_>) {
        let upgrade = if is_upgrade_request(&head.headers) {
            head.headers.get(header::UPGRADE).cloned()
        } else {
            None
        };
        let is_http2 = requires_http2(head);
        let is_waiting = expects_continue(head);
        let accepts_trailers = contains_token(&head.headers, &header::TE, "trailers");

        remove_hop_by_hop(&mut head.headers);
        // Only the trailer fields that this header announces are forwarded.
        if header_tokens(&head.headers, &header::TRAILER).any(is_untrusted_header) {
            head.headers.remove(header::TRAILER);
        }

        if is_waiting {
            head.headers
                .insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        }
        if let Some(upgrade) = upgrade {
            head.headers
                .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(header::UPGRADE, upgrade);
        }
        if is_http2 || accepts_trailers {
            head.headers
                .insert(header::TE, HeaderValue::from_static("trailers"));
        }

        self.cookies
            .rewrite_request(&mut head.headers, self.public.is_tls());
        self.set_forwarding_headers(&mut head.headers, caller);
        if !self.preserves_host {
            self.replace_origins(&mut head.headers);
        }
        self.set_request_target(head, is_http2);
    }

    /// Readdresses a request that the gateway has already rewritten. See [`Self::for_fallback`].
    pub fn readdress_request(&self, head: &mut request::Parts, is_http2: bool) {
        if !self.preserves_host {
            self.replace_origins(&mut head.headers);
            self.set_request_target(head, is_http2);
        }
    }

    fn replace_origins(&self, headers: &mut HeaderMap) {
        for name in [header::ORIGIN, header::REFERER, DESTINATION] {
            rewrite_values(headers, name, |url| self.to_upstream_url(url));
        }
        rewrite_values(headers, IF, |list| {
            let parts = list.split('<').map(|part| {
                self.to_upstream_url(part)
                    .unwrap_or_else(|| part.to_owned())
            });
            Some(parts.collect::<Vec<_>>().join("<"))
        });
    }

    /// Sets the HTTP version and the authority, which is in `Host` for HTTP/1.1 and in the URI for
    /// HTTP/2.
    fn set_request_target(&self, head: &mut request::Parts, is_http2: bool) {
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        // An absolute URL can have a query without a path.
        let root = if path.starts_with('?') { "/" } else { "" };
        let scheme = self.upstream.scheme();
        let authority = self.authority();
        let target = if is_http2 {
            format!("{scheme}://{authority}{path}")
        } else {
            format!("{root}{path}")
        };

        // This cannot fail, because the path comes from a valid URI.
        head.uri = target.parse().unwrap_or_else(|_| Uri::from_static("/"));
        head.version = if is_http2 {
            Version::HTTP_2
        } else {
            Version::HTTP_11
        };

        head.headers.remove(header::HOST);
        if !is_http2 && let Ok(host) = authority.parse() {
            head.headers.insert(header::HOST, host);
        }
    }

    fn set_forwarding_headers(&self, headers: &mut HeaderMap, caller: ForwardedCaller<'_>) {
        remove_untrusted_headers(headers);

        Self::set_if_valid(
            headers,
            FORWARDED_FOR,
            &address_at_site(caller.address).to_string(),
        );
        if !caller.name.is_empty() {
            Self::set_if_valid(headers, CALLER_HEADER, caller.name);
        }

        // Otherwise `X-Forwarded-Host` would contradict the rewritten `Host`, which confuses some
        // applications.
        if self.preserves_host {
            Self::set_if_valid(headers, FORWARDED_PROTO, self.public.scheme());
            Self::set_if_valid(headers, FORWARDED_HOST, self.public.authority());
        }
    }

    /// Sets a header, unless `value` has characters that a header cannot carry.
    fn set_if_valid(headers: &mut HeaderMap, name: HeaderName, value: &str) {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use warren_core::config::HttpConfig;

    use super::*;
    use crate::http::Origin;

    fn rewriter(http: &str) -> OriginRewriter {
        let http: HttpConfig = http.parse().unwrap();
        OriginRewriter::new(
            &"erp.corp:8080".parse().unwrap(),
            &http,
            Origin::new(true, "gw.example.com:18080"),
        )
    }

    fn rewrite_request(rewriter: &OriginRewriter, headers: &[(&str, &str)]) -> request::Parts {
        let mut request = Request::post("https://gw.example.com:18080/a?b");
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        rewriter.rewrite_request(
            &mut head,
            ForwardedCaller {
                address: [10, 0, 0, 1].into(),
                name: "etl",
            },
        );
        head
    }

    #[test]
    fn caller_name_need_not_be_ascii() {
        let (mut head, ()) = Request::new(()).into_parts();
        let caller = ForwardedCaller {
            address: [10, 0, 0, 1].into(),
            name: "jürgen",
        };

        rewriter("on").rewrite_request(&mut head, caller);
        assert_eq!(crate::http::caller_name(&head.headers), "jürgen");
    }

    #[test]
    fn public_origin_is_replaced_with_upstream_origin() {
        let head = rewrite_request(
            &rewriter("on"),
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
        let header_value = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap());
        assert_eq!(header_value("host"), Some("erp.corp:8080"));
        assert_eq!(header_value("origin"), Some("http://erp.corp:8080"));
        assert_eq!(header_value("referer"), Some("http://erp.corp:8080/form?x"));
        assert_eq!(
            header_value("destination"),
            Some("http://erp.corp:8080/new")
        );
        assert_eq!(
            (
                header_value("x-forwarded-host"),
                header_value("warren-caller")
            ),
            (None, Some("etl"))
        );
        assert_eq!(header_value("warren_caller"), None);
        assert_eq!(header_value("x-forwarded-for"), Some("240.0.0.1"));
    }

    #[test]
    fn only_the_origin_of_a_url_is_replaced() {
        for (name, sent, expected) in [
            (
                "referer",
                "https://GW.example.com:18080/K\u{f6}ln",
                "http://erp.corp:8080/K\u{f6}ln",
            ),
            (
                "referer",
                "https://a/?b=https://gw.example.com:18080",
                "https://a/?b=https://gw.example.com:18080",
            ),
            (
                "origin",
                "https://gw.example.com:180801",
                "https://gw.example.com:180801",
            ),
            (
                "if",
                "<https://gw.example.com:18080/a> (<urn:b>)",
                "<http://erp.corp:8080/a> (<urn:b>)",
            ),
        ] {
            let head = rewrite_request(&rewriter("on"), &[(name, sent)]);
            assert_eq!(head.headers[name].as_bytes(), expected.as_bytes(), "{sent}");
        }
    }

    #[test]
    fn untrusted_header_cannot_be_announced_as_a_trailer() {
        for (announced, is_kept) in [("X-Sum", true), ("X-Sum, Warren-Caller", false)] {
            let head = rewrite_request(&rewriter("on"), &[("trailer", announced)]);
            assert_eq!(head.headers.contains_key("trailer"), is_kept, "{announced}");
        }
    }

    #[test]
    fn preserved_host_comes_with_x_forwarded_headers() {
        let head = rewrite_request(
            &rewriter("preserve_host=on"),
            &[("host", "x"), ("origin", "https://other.example")],
        );
        assert_eq!(head.headers["host"], "gw.example.com:18080");
        assert_eq!(head.headers["x-forwarded-proto"], "https");
        assert_eq!(head.headers["x-forwarded-host"], "gw.example.com:18080");
        assert_eq!(head.headers["origin"], "https://other.example");
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let sent = [
            ("connection", "keep-alive, X-Secret"),
            ("x-secret", "1"),
            ("keep-alive", "5"),
            ("te", "gzip"),
            ("proxy-authorization", "Basic x"),
            ("cookie", "a=1; __Host-warren-x=wrn_token"),
            ("cookie", "b=2"),
        ];
        let head = rewrite_request(&rewriter("on"), &sent);
        let mut names: Vec<_> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(
            names,
            ["cookie", "host", "warren-caller", "x-forwarded-for"]
        );
        assert_eq!(head.headers["cookie"], "a=1; b=2");
        let head = rewrite_request(
            &rewriter("on"),
            &[("connection", "Upgrade"), ("upgrade", "websocket")],
        );
        assert_eq!(
            (&head.headers["connection"], &head.headers["upgrade"]),
            (&"upgrade".parse().unwrap(), &"websocket".parse().unwrap())
        );
    }

    #[test]
    fn cross_origin_requests_are_detected() {
        let is_cross_origin = |rewriter: &OriginRewriter, origin: &'static str| {
            rewriter.is_cross_origin(&HeaderMap::from_iter([(
                header::ORIGIN,
                HeaderValue::from_static(origin),
            )]))
        };
        let own = rewriter("on");
        assert!(
            !is_cross_origin(&own, "https://gw.example.com:18080")
                && !own.is_cross_origin(&HeaderMap::new())
        );
        assert!(
            ["https://gw.example.com", "null", "https://evil.example"]
                .into_iter()
                .all(|origin| is_cross_origin(&own, origin))
        );
        assert!(is_cross_origin(
            &rewriter("preserve_host=on"),
            "https://evil.example"
        ));
    }
}
