//! A sign-in attempt. The browser holds a random seed in a cookie, from which the `state`, the
//! nonce and the PKCE verifier are derived. Each attempt has its own cookie, so several tabs can
//! sign in at the same time.

use std::time::Duration;

use axum::http::{HeaderMap, header::COOKIE};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::bearer_secret;

/// The start of a sign-in cookie's name. `__Host-` stops other hosts, such as a resource's, from
/// setting one.
const COOKIE_PREFIX: &str = "__Host-warren-login-";
/// `SameSite=Lax`, because the browser returns from another site.
const COOKIE_ATTRIBUTES: &str = "Path=/; Secure; HttpOnly; SameSite=Lax";
const MAX_SEED_BYTES: usize = 64;
/// Maximum number of unfinished attempts per browser. With [`MAX_PAGE_BYTES`], this keeps the
/// cookies below the 8 kB that common proxies allow for a header.
const MAX_ATTEMPTS: usize = 12;
const MAX_PAGE_BYTES: usize = 384;
pub(super) const ATTEMPT_LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct SignInAttempt {
    seed: String,
    /// The console page to return to: the part of its URL after `#/`. It never becomes anything but
    /// a fragment, so it cannot lead to another site.
    page: String,
}

impl SignInAttempt {
    pub(super) fn new() -> Self {
        Self {
            seed: bearer_secret::generate_secret(),
            page: String::new(),
        }
    }

    /// Sets the page to return to. A page that is too long loses its query, or else is ignored.
    pub(super) fn returning_to(self, page: &str) -> Self {
        let path = page.split('?').next().unwrap_or_default();
        let page = [page, path]
            .into_iter()
            .find(|page| page.len() <= MAX_PAGE_BYTES)
            .unwrap_or_default();
        Self {
            page: page.to_owned(),
            ..self
        }
    }

    pub(super) fn page(&self) -> &str {
        &self.page
    }

    /// Reads the browser's attempts from its cookies, oldest first (RFC 6265, section 5.4).
    pub(super) fn from_cookies(headers: &HeaderMap) -> Vec<Self> {
        // Other cookies in the same header need not be ASCII.
        let cookies = headers
            .get_all(COOKIE)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
        cookies
            .filter_map(|cookie| Self::parse_cookie(std::str::from_utf8(cookie).ok()?))
            .collect()
    }

    fn parse_cookie(cookie: &str) -> Option<Self> {
        let (_, value) = cookie.trim().strip_prefix(COOKIE_PREFIX)?.split_once('=')?;
        let (seed, page) = value.split_once('.')?;
        let page = String::from_utf8(URL_SAFE_NO_PAD.decode(page).ok()?).ok()?;
        let is_seed = seed.starts_with(bearer_secret::PREFIX) && seed.len() <= MAX_SEED_BYTES;
        is_seed.then(|| Self {
            seed: seed.to_owned(),
            page,
        })
    }

    /// Returns the `Set-Cookie` values that store this attempt, and that delete the browser's
    /// oldest attempts if it has too many.
    pub(super) fn start_cookie_values(&self, headers: &HeaderMap) -> Vec<String> {
        let earlier = Self::from_cookies(headers);
        let evicted = earlier
            .iter()
            .rev()
            .skip(MAX_ATTEMPTS - 1)
            .take(MAX_ATTEMPTS);
        evicted
            .map(Self::clear_cookie_value)
            .chain([self.set_cookie_value()])
            .collect()
    }

    pub(super) fn set_cookie_value(&self) -> String {
        let max_age = ATTEMPT_LIFETIME.as_secs();
        let page = URL_SAFE_NO_PAD.encode(&self.page);
        format!(
            "{}={}.{page}; Max-Age={max_age}; {COOKIE_ATTRIBUTES}",
            self.cookie_name(),
            self.seed
        )
    }

    pub(super) fn clear_cookie_value(&self) -> String {
        format!("{}=; Max-Age=0; {COOKIE_ATTRIBUTES}", self.cookie_name())
    }

    fn cookie_name(&self) -> String {
        format!("{COOKIE_PREFIX}{:.8}", self.derive_value("cookie"))
    }

    /// The `state` parameter, which binds the callback to this browser (RFC 6749, section 10.12).
    pub(super) fn state(&self) -> String {
        self.derive_value("state")
    }

    pub(super) fn matches_state(&self, received: &str) -> bool {
        bearer_secret::matches_hash(received, &bearer_secret::hash_secret(&self.state()))
    }

    /// The nonce that the ID token must contain.
    pub(super) fn nonce(&self) -> String {
        self.derive_value("nonce")
    }

    /// The PKCE code verifier (RFC 7636, section 4.1).
    pub(super) fn pkce_verifier(&self) -> String {
        self.derive_value("verifier")
    }

    pub(super) fn pkce_challenge(&self) -> String {
        URL_SAFE_NO_PAD.encode(bearer_secret::hash_secret(&self.pkce_verifier()))
    }

    /// Derives a value, such as the nonce, by hashing this sign-in attempt's random seed with
    /// `purpose`.
    fn derive_value(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(bearer_secret::hash_secret(&format!(
            "{purpose} {}",
            self.seed
        )))
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn cookie_header(attempts: &[SignInAttempt]) -> HeaderMap {
        let cookies: Vec<_> = attempts
            .iter()
            .map(|one| one.set_cookie_value().split(';').next().unwrap().to_owned())
            .collect();
        let value = format!("city=Köln; {COOKIE_PREFIX}x=; {}", cookies.join("; "));
        HeaderMap::from_iter([(COOKIE, HeaderValue::from_bytes(value.as_bytes()).unwrap())])
    }

    #[test]
    fn attempt_is_bound_to_its_cookie() {
        let attempts = [
            SignInAttempt::new().returning_to("sessions?search=a;b"),
            SignInAttempt::new(),
        ];
        let [ours, theirs] = &attempts;
        assert_ne!(ours.cookie_name(), theirs.cookie_name());
        let restored = SignInAttempt::from_cookies(&cookie_header(&attempts));
        assert_eq!(
            restored.iter().map(SignInAttempt::page).collect::<Vec<_>>(),
            ["sessions?search=a;b", ""]
        );
        let restored = &restored[0];
        assert!(
            restored.matches_state(&ours.state())
                && !restored.matches_state(&theirs.state())
                && !restored.matches_state("")
        );
        assert_eq!(
            (restored.nonce(), restored.pkce_verifier()),
            (ours.nonce(), ours.pkce_verifier())
        );
        let all = [
            ours.state(),
            ours.nonce(),
            ours.pkce_verifier(),
            ours.pkce_challenge(),
        ];
        assert!(
            all.iter()
                .enumerate()
                .all(|(index, one)| one.len() == 43 && !all[..index].contains(one))
        );
    }

    #[test]
    fn cookies_are_bounded_in_number_and_size() {
        let longest = "x".repeat(MAX_PAGE_BYTES);
        let attempts: Vec<_> = (0..MAX_ATTEMPTS)
            .map(|_| SignInAttempt::new().returning_to(&longest))
            .collect();
        let next = SignInAttempt::new();
        let headers = cookie_header(&attempts);
        assert!(headers[COOKIE].len() < 8_000);
        assert_eq!(
            next.start_cookie_values(&headers),
            [attempts[0].clear_cookie_value(), next.set_cookie_value()]
        );
        assert_eq!(
            next.start_cookie_values(&cookie_header(&attempts[1..])),
            [next.set_cookie_value()]
        );
        assert_eq!(
            SignInAttempt::new()
                .returning_to(&format!("audit?{longest}"))
                .page(),
            "audit"
        );
        assert_eq!(
            SignInAttempt::new()
                .returning_to(&format!("x{longest}"))
                .page(),
            ""
        );
    }
}
