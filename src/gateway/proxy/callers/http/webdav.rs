//! Checks on WebDAV requests that need the public host name, which agents do not see.

use axum::http::HeaderMap;
use warren_protocols::http::Origin;

/// Returns whether `Destination` names a server other than `host`, the request's own authority (RFC
/// 4918, section 9.9.4). The scheme is not compared, because a proxy may have terminated TLS.
pub(super) fn has_foreign_destination(headers: &HeaderMap, host: &str) -> bool {
    let Some(url) = headers.get("destination") else {
        return false;
    };
    let url = String::from_utf8_lossy(url.as_bytes());
    if url.starts_with('/') {
        return false;
    }
    let Some((scheme, rest)) = url.split_once("://") else {
        return false;
    };

    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let authority = authority.rsplit('@').next().unwrap_or_default();
    let is_tls = scheme.eq_ignore_ascii_case("https");
    !host.is_empty() && Origin::new(is_tls, authority) != Origin::new(is_tls, host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_host_or_port_is_foreign() {
        for (url, expected) in [
            ("/a://b", false),
            ("http://GW/a@b", false),
            ("https://etl@gw:443/a", false),
            ("https://gw:8443/a", true),
            ("https://other/a", true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("destination", url.parse().unwrap());
            assert_eq!(has_foreign_destination(&headers, "gw"), expected, "{url}");
        }
    }
}
