//! Extracts the caller's token from a request, and leaves the application's own credentials in
//! place.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use warren_identity::bearer_secret;
use warren_protocols::http::parse_token;

/// The header that carries the Warren token when the application uses `Authorization` for its own
/// purposes.
const TOKEN_HEADER: HeaderName = HeaderName::from_static("warren-token");

/// A token from a request's headers. It does not implement `Debug`, so that it is never logged.
pub(super) struct PresentedToken {
    pub(super) token: String,
    /// Whether the token came in Basic authentication, which browsers attach to requests from any
    /// page.
    pub(super) is_basic_auth: bool,
}

impl PresentedToken {
    /// Removes all tokens from the headers, so that the application never sees one, and returns the
    /// first.
    pub(super) fn extract(headers: &mut HeaderMap) -> Option<Self> {
        let mut first = None;
        for name in [
            TOKEN_HEADER,
            header::PROXY_AUTHORIZATION,
            header::AUTHORIZATION,
        ] {
            let values: Vec<HeaderValue> = headers.get_all(&name).iter().cloned().collect();
            headers.remove(&name);

            for value in values {
                let raw_value = if name == TOKEN_HEADER {
                    value.to_str().ok().map(str::to_owned)
                } else {
                    None
                };
                let token = parse_token(&value)
                    .or(raw_value)
                    .filter(|token| token.starts_with(bearer_secret::PREFIX));

                match token {
                    Some(token) => {
                        let scheme = value.as_bytes().get(..5).unwrap_or_default();
                        let is_basic_auth =
                            name == header::AUTHORIZATION && scheme.eq_ignore_ascii_case(b"basic");
                        first.get_or_insert(Self {
                            token,
                            is_basic_auth,
                        });
                    }
                    None if name == TOKEN_HEADER => {}
                    // This value is the application's own credential.
                    None => drop(headers.append(&name, value)),
                }
            }
        }

        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract_from(sent: &[(&'static str, &str)]) -> (Option<(String, bool)>, Vec<String>) {
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, value.parse().unwrap());
        }
        let presented = PresentedToken::extract(&mut headers);
        let remaining = headers
            .keys()
            .map(|name| name.as_str().to_owned())
            .collect();
        (
            presented.map(|presented| (presented.token, presented.is_basic_auth)),
            remaining,
        )
    }

    #[test]
    fn token_is_removed_and_application_credentials_remain() {
        let basic = "Basic eDp3cm5fYQ==";
        for (sent, is_basic, remaining) in [
            (vec![("authorization", "Bearer wrn_a")], false, vec![]),
            (vec![("authorization", basic)], true, vec![]),
            (
                vec![
                    ("proxy-authorization", basic),
                    ("authorization", "Bearer jwt"),
                ],
                false,
                vec!["authorization"],
            ),
            (
                vec![
                    ("warren-token", "wrn_a"),
                    ("authorization", "Basic b3duOm93bg=="),
                ],
                false,
                vec!["authorization"],
            ),
        ] {
            assert_eq!(
                extract_from(&sent),
                (
                    Some(("wrn_a".to_owned(), is_basic)),
                    remaining.into_iter().map(str::to_owned).collect()
                )
            );
        }
        let several = [
            ("authorization", "Basic b3duOm93bg=="),
            ("authorization", "Bearer wrn_a"),
            ("warren-token", "Bearer wrn_a"),
        ];
        assert_eq!(
            extract_from(&several),
            (
                Some(("wrn_a".to_owned(), false)),
                vec!["authorization".to_owned()]
            )
        );
        assert_eq!(
            extract_from(&[("authorization", "Bearer jwt")]),
            (None, vec!["authorization".to_owned()])
        );
    }
}
