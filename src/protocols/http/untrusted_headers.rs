//! Request headers and methods that must not reach an application.
//!
//! Names are compared without case or punctuation, because CGI and many frameworks read `X_Real.IP`
//! as `X-Real-IP`.

use hyper::{
    HeaderMap, Method,
    header::{HeaderName, HeaderValue},
};

/// Headers that applications trust because they expect only their own proxy to set them.
const PROXY_HEADERS: [&str; 24] = [
    "cf-connecting-ip",
    "client-ip",
    "fastly-client-ip",
    "front-end-https",
    "proxy",
    "remote-addr",
    "remote-user",
    "true-client-ip",
    "warren-caller",
    "warren-session",
    "warren-token",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-host",
    "x-http-host-override",
    "x-originating-ip",
    "x-real-ip",
    "x-remote-addr",
    "x-remote-group",
    "x-remote-ip",
    "x-remote-user",
    "x-rewrite-url",
    "x-scheme",
    "x-url-scheme",
];
/// Headers whose value many frameworks use in place of the request's method.
const METHOD_OVERRIDE_HEADERS: [&str; 3] = [
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
];
/// The methods that a `POST` may name in such a header. None of them bypasses a check that the
/// `POST` passes.
const TUNNELED_METHODS: [&str; 5] = ["DELETE", "GET", "MERGE", "PATCH", "PUT"];
/// Name prefixes of further headers that applications expect only their own proxy to set.
const PROXY_HEADER_PREFIXES: [&str; 8] = [
    "forwarded",
    "x-auth-request",
    "x-forwarded",
    "x-original-forwarded",
    "x-original-host",
    "x-original-method",
    "x-original-ur",
    "x-webauth",
];
/// Headers that the gateway interprets. A variant spelling, such as `_` for `-`, would bypass the
/// gateway but might still be honored by the application.
const INTERPRETED_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "cookie",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Returns whether a method opens a tunnel, or echoes the request together with the site's
/// credentials (RFC 9110, sections 9.3.6 and 9.3.8). `TRACK` is the IIS equivalent of `TRACE`.
pub fn is_refused_method(method: &Method) -> bool {
    ["connect", "trace", "track"]
        .into_iter()
        .any(|refused| eq_normalized(method.as_str(), refused))
}

/// Returns the name of a header that overrides `method` and cannot be forwarded. A `POST` may name
/// one of the common methods. Any other override could bypass the checks on methods, and without
/// its header the application would perform a different operation than the client intended.
pub fn find_method_override<'a>(method: &Method, headers: &'a HeaderMap) -> Option<&'a HeaderName> {
    let (name, _) = headers.iter().find(|(name, value)| {
        let is_same = value.is_empty()
            || value
                .as_bytes()
                .eq_ignore_ascii_case(method.as_str().as_bytes());
        let is_accepted = is_same || (method == Method::POST && is_tunneled_method(value));
        is_method_override(name.as_str()) && !is_accepted
    })?;
    Some(name)
}

fn is_method_override(name: &str) -> bool {
    METHOD_OVERRIDE_HEADERS
        .iter()
        .any(|known| eq_normalized(name, known))
}

fn is_tunneled_method(value: &HeaderValue) -> bool {
    TUNNELED_METHODS
        .iter()
        .any(|method| value.as_bytes().eq_ignore_ascii_case(method.as_bytes()))
}

/// Removes a header, including variant spellings of its name such as `_` for `-`.
pub fn remove_header_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    remove_where(headers, |found| {
        eq_normalized(found.as_str(), name.as_str())
    });
}

/// Removes the headers with which a caller could impersonate a proxy, override the request's URL or
/// framing, or name a refused method.
pub fn remove_untrusted_headers(headers: &mut HeaderMap) {
    let kept: Vec<HeaderName> = headers
        .keys()
        .filter(|name| {
            is_method_override(name.as_str())
                && headers.get_all(*name).iter().all(is_tunneled_method)
        })
        .cloned()
        .collect();

    remove_where(headers, |name| {
        is_untrusted_header(name.as_str()) && !kept.contains(name)
    });
}

pub(super) fn is_untrusted_header(name: &str) -> bool {
    // Every header of every request gets here, and the first letter rules out most comparisons.
    let initial = normalize(name).next();

    with_initial(&PROXY_HEADERS, initial)
        .chain(with_initial(&METHOD_OVERRIDE_HEADERS, initial))
        .any(|listed| eq_normalized(name, listed))
        || with_initial(&PROXY_HEADER_PREFIXES, initial)
            .any(|prefix| starts_with_normalized(name, prefix))
        || with_initial(&INTERPRETED_HEADERS, initial)
            .any(|listed| name != listed && eq_normalized(name, listed))
}

/// Returns the names in `list` whose first byte is `initial`.
fn with_initial(
    list: &'static [&'static str],
    initial: Option<u8>,
) -> impl Iterator<Item = &'static str> {
    list.iter()
        .copied()
        .filter(move |name| name.bytes().next() == initial)
}

pub(super) fn remove_where(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_removed(name))
        .cloned()
        .collect();
    for name in &names {
        headers.remove(name);
    }
}

fn eq_normalized(left: &str, right: &str) -> bool {
    normalize(left).eq(normalize(right))
}

fn starts_with_normalized(name: &str, prefix: &str) -> bool {
    let mut name = normalize(name);
    normalize(prefix).all(|byte| name.next() == Some(byte))
}

fn normalize(name: &str) -> impl Iterator<Item = u8> {
    name.bytes()
        .filter(u8::is_ascii_alphanumeric)
        .map(|byte| byte.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_headers_are_removed_in_every_spelling() {
        let survives = |name: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(
                name.parse::<HeaderName>().unwrap(),
                HeaderValue::from_static("1"),
            );
            remove_untrusted_headers(&mut headers);
            !headers.is_empty()
        };
        for name in [
            "X-Real-IP",
            "x_real.ip",
            "X-Original-URL",
            "X-Original-URI",
            "X-HTTP-Method-Override",
            "Transfer_Encoding",
            "Content_Length",
            "Warren.Caller",
            "X~Forwarded~User",
            "Forwarded",
            "Proxy",
        ] {
            assert!(!survives(name), "{name}");
        }
        for name in [
            "Content-Length",
            "Host",
            "X-Request-Id",
            "X-Original-Filename",
            "X-Hostname",
        ] {
            assert!(survives(name), "{name}");
        }
    }

    #[test]
    fn only_a_post_may_name_another_method_and_never_a_refused_one() {
        for (method, values, is_accepted) in [
            (Method::POST, &["put"][..], true),
            (Method::POST, &["TRACE"], false),
            (Method::POST, &["PUT", "TRACE"], false),
            (Method::GET, &["DELETE"], false),
        ] {
            let name = HeaderName::from_static("x-http-method");
            let mut headers: HeaderMap = values
                .iter()
                .map(|value| (name.clone(), value.parse().unwrap()))
                .collect();
            assert_eq!(
                find_method_override(&method, &headers).is_none(),
                is_accepted,
                "{method} {values:?}"
            );
            remove_untrusted_headers(&mut headers);
            assert_eq!(headers.is_empty(), values.contains(&"TRACE"), "{values:?}");
        }
    }

    #[test]
    fn echo_and_tunnel_methods_are_refused_in_every_spelling() {
        let is_refused = |method: &str| is_refused_method(&method.parse().unwrap());
        assert!(
            ["TRACE", "trace", "TRACK", "Tr_ack", "connect"]
                .into_iter()
                .all(is_refused)
        );
        assert!(!["GET", "PROPFIND", "TRACES"].into_iter().any(is_refused));
    }
}
