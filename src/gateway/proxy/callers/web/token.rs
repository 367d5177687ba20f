//! Extracts the caller's token from a request, and leaves the application's own credentials in place.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use warren_identity::secret;
use warren_protocols::http::parse_token;

/// Carries the token when the application needs `Authorization` for itself.
const TOKEN: HeaderName = HeaderName::from_static("warren-token");

/// A token from a request's headers. It does not implement `Debug`, so that it is never logged.
pub(super) struct Shown {
    pub(super) token: String,
    /// Whether it came with Basic authentication, which browsers attach to requests from any page.
    pub(super) is_kept_by_browsers: bool,
}

impl Shown {
    /// Removes all tokens from the headers, so that the application never sees one, and returns the first.
    pub(super) fn take(headers: &mut HeaderMap) -> Option<Self> {
        let mut found = None;
        for name in [TOKEN, header::PROXY_AUTHORIZATION, header::AUTHORIZATION] {
            let values: Vec<HeaderValue> = headers.get_all(&name).iter().cloned().collect();
            headers.remove(&name);
            for value in values {
                let whole = value.to_str().ok().filter(|_| name == TOKEN).map(str::to_owned);
                let token = parse_token(&value).or(whole).filter(|token| token.starts_with(secret::PREFIX));
                match token {
                    Some(token) => {
                        let scheme = value.as_bytes().get(..5).unwrap_or_default();
                        let is_kept_by_browsers =
                            name == header::AUTHORIZATION && scheme.eq_ignore_ascii_case(b"basic");
                        found = found.or(Some(Self { token, is_kept_by_browsers }));
                    }
                    None if name == TOKEN => {}
                    // This value is the application's own credential.
                    None => drop(headers.append(&name, value)),
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(sent: &[(&'static str, &str)]) -> (Option<(String, bool)>, Vec<String>) {
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, value.parse().unwrap());
        }
        let shown = Shown::take(&mut headers);
        let left = headers.keys().map(|name| name.as_str().to_owned()).collect();
        (shown.map(|shown| (shown.token, shown.is_kept_by_browsers)), left)
    }

    #[test]
    fn a_token_is_found_and_the_applications_own_login_stays() {
        let basic = "Basic eDp3cm5fYQ==";
        for (sent, browsers, left) in [
            (vec![("authorization", "Bearer wrn_a")], false, vec![]),
            (vec![("authorization", basic)], true, vec![]),
            (
                vec![("proxy-authorization", basic), ("authorization", "Bearer jwt")],
                false,
                vec!["authorization"],
            ),
            (
                vec![("warren-token", "wrn_a"), ("authorization", "Basic b3duOm93bg==")],
                false,
                vec!["authorization"],
            ),
        ] {
            assert_eq!(
                taken(&sent),
                (Some(("wrn_a".to_owned(), browsers)), left.into_iter().map(str::to_owned).collect())
            );
        }
        let several = [
            ("authorization", "Basic b3duOm93bg=="),
            ("authorization", "Bearer wrn_a"),
            ("warren-token", "Bearer wrn_a"),
        ];
        assert_eq!(taken(&several), (Some(("wrn_a".to_owned(), false)), vec!["authorization".to_owned()]));
        assert_eq!(taken(&[("authorization", "Bearer jwt")]), (None, vec!["authorization".to_owned()]));
    }
}
