//! Finds a caller's token in an `Authorization` or `Proxy-Authorization` header.

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::header::HeaderValue;

/// Returns the bearer token (RFC 6750), or the password of Basic credentials (RFC 7617). If the
/// password is empty, the user name is the token.
pub fn parse_token(value: &HeaderValue) -> Option<String> {
    let (scheme, rest) = value.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(rest.trim().to_owned());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    // Some clients encode the user name as ISO 8859-1. Their token must still be found and removed.
    let login = BASE64_STANDARD.decode(rest.trim()).ok()?;
    let login = String::from_utf8_lossy(&login);
    let (name, password) = login.split_once(':').unwrap_or((&*login, ""));
    let token = if password.is_empty() { name } else { password };
    Some(token.to_owned()).filter(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_parsed_from_bearer_and_basic_credentials() {
        let read = |text: &str| parse_token(&HeaderValue::from_str(text).unwrap());
        let basic = |login: &str| format!("Basic {}", BASE64_STANDARD.encode(login));
        for text in [
            "Bearer wrn_a".to_owned(),
            basic("x:wrn_a"),
            basic("wrn_a:"),
            basic("wrn_a"),
        ] {
            assert_eq!(read(&text).as_deref(), Some("wrn_a"), "{text}");
        }
        let latin1 = format!("Basic {}", BASE64_STANDARD.encode(b"J\xfcrgen:wrn_a"));
        assert_eq!(read(&latin1).as_deref(), Some("wrn_a"));
        for text in ["Digest a", "Basic !", "Bearer", &basic(":")] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
