//! The exceptions that a resource makes to the refusal of cross-origin requests, for single sign-on
//! and CORS (Fetch Standard, section 3.2).

use hyper::{
    HeaderMap, Method, Request,
    header::{self, HeaderValue},
};
use warren_core::config::AllowedOrigin;

use super::browser_policy::is_top_level_navigation;

/// How long a browser may cache the answer to a preflight request, in seconds.
const PREFLIGHT_MAX_AGE: &str = "600";

/// Returns whether one of `allowed` covers the page that triggered `request`.
pub fn is_from_allowed_origin<B>(request: &Request<B>, allowed: &[AllowedOrigin]) -> bool {
    let mut origins = request.headers().get_all(header::ORIGIN).iter();
    let (Some(origin), None) = (origins.next(), origins.next()) else {
        return false;
    };

    allowed.iter().any(|entry| match entry {
        AllowedOrigin::Exact(listed) => origin == listed,
        AllowedOrigin::HiddenFormTo(path) => origin == "null" && is_form_submission(request, path),
    })
}

/// A page cannot read the response to a form that replaces it.
fn is_form_submission<B>(request: &Request<B>, path: &str) -> bool {
    request.method() == Method::POST
        && request.uri().path() == path
        && is_top_level_navigation(request.headers())
}

/// Returns the headers that let the request after this one proceed, if this is a CORS preflight
/// request from an allowed origin.
///
/// A browser sends no credentials with it, so it cannot reach an application that needs a token. The
/// application's response to the actual request still decides what the page may read.
pub fn answer_preflight<B>(request: &Request<B>, allowed: &[AllowedOrigin]) -> Option<HeaderMap> {
    if request.method() != Method::OPTIONS || !is_from_allowed_origin(request, allowed) {
        return None;
    }

    let asked = request.headers();
    let mut answer = HeaderMap::new();
    answer.insert(
        header::ACCESS_CONTROL_ALLOW_ORIGIN,
        asked.get(header::ORIGIN)?.clone(),
    );
    answer.insert(
        header::ACCESS_CONTROL_ALLOW_METHODS,
        asked.get(header::ACCESS_CONTROL_REQUEST_METHOD)?.clone(),
    );
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        answer.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }

    answer.insert(
        header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
        HeaderValue::from_static("true"),
    );
    answer.insert(
        header::ACCESS_CONTROL_MAX_AGE,
        HeaderValue::from_static(PREFLIGHT_MAX_AGE),
    );
    answer.insert(header::VARY, HeaderValue::from_static("origin"));
    Some(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `text` is a method and a path, followed by `name=value` for each header.
    fn request(text: &str) -> Request<()> {
        let mut words = text.split(' ');
        let mut request = Request::builder()
            .method(words.next().unwrap())
            .uri(words.next().unwrap());
        for (name, value) in words.map(|word| word.split_once('=').unwrap()) {
            request = request.header(name, value);
        }
        request.body(()).unwrap()
    }

    fn allowed() -> [AllowedOrigin; 2] {
        ["https://idp.example", "null:/acs"].map(|text| text.parse().unwrap())
    }

    #[test]
    fn only_a_listed_origin_is_allowed() {
        for (text, expected) in [
            ("DELETE /any origin=https://idp.example", true),
            ("POST /acs origin=https://idp.example.evil.example", false),
            ("POST /acs origin=https://idp.example:8443", false),
            ("POST /acs origin=http://idp.example", false),
            (
                "POST /acs origin=https://idp.example origin=https://evil.example",
                false,
            ),
            ("POST /acs sec-fetch-site=cross-site", false),
        ] {
            assert_eq!(
                is_from_allowed_origin(&request(text), &allowed()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn hidden_origin_can_only_submit_a_form_to_its_path() {
        for (text, expected) in [
            (
                "POST /acs?relay=1 origin=null sec-fetch-dest=document",
                true,
            ),
            (
                "POST /acs/../admin origin=null sec-fetch-dest=document",
                false,
            ),
            ("POST /admin origin=null sec-fetch-dest=document", false),
            ("POST /acs origin=null sec-fetch-dest=empty", false),
            ("GET /acs origin=null upgrade=websocket", false),
            (
                "POST /acs origin=https://evil.example sec-fetch-dest=document",
                false,
            ),
        ] {
            assert_eq!(
                is_from_allowed_origin(&request(text), &allowed()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn only_a_preflight_from_a_listed_origin_is_answered() {
        let answer = |text| answer_preflight(&request(text), &allowed());

        let headers =
            answer("OPTIONS / origin=https://idp.example access-control-request-method=PUT")
                .unwrap();
        assert_eq!(
            headers[header::ACCESS_CONTROL_ALLOW_ORIGIN],
            "https://idp.example"
        );
        assert_eq!(headers[header::ACCESS_CONTROL_ALLOW_METHODS], "PUT");

        assert_eq!(answer("OPTIONS / origin=https://idp.example"), None);
        assert_eq!(
            answer("OPTIONS /acs origin=null access-control-request-method=PUT"),
            None
        );
        assert_eq!(
            answer("OPTIONS / origin=https://evil.example access-control-request-method=PUT"),
            None
        );
    }
}
