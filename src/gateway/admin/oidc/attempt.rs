//! A sign-in attempt. The browser holds a random seed in a cookie, from which the `state`, the nonce and the
//! PKCE verifier are derived.

use std::time::Duration;

use axum::http::{HeaderMap, header::COOKIE};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::bearer_secret;

/// The sign-in cookie. Its `__Host-` prefix stops other hosts, such as a resource's, from setting it.
const COOKIE_NAME: &str = "__Host-warren-login";
const MAX_SEED_BYTES: usize = 64;
pub(super) const ATTEMPT_LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct SignInAttempt {
    seed: String,
}

impl SignInAttempt {
    pub(super) fn new() -> Self {
        Self { seed: bearer_secret::generate_secret() }
    }

    /// Reads the attempt from the browser's cookie.
    pub(super) fn from_cookie(headers: &HeaderMap) -> Option<Self> {
        let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
        let mut pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|one| one.split_once('='));
        let (_, seed) = pairs.find(|(name, _)| name.trim() == COOKIE_NAME)?;
        let is_seed = seed.starts_with(bearer_secret::PREFIX) && seed.len() <= MAX_SEED_BYTES;
        is_seed.then(|| Self { seed: seed.trim().to_owned() })
    }

    /// Returns the `Set-Cookie` value. It is `SameSite=Lax` because the browser returns from another site.
    pub(super) fn set_cookie_value(&self) -> String {
        let max_age = ATTEMPT_LIFETIME.as_secs();
        format!("{COOKIE_NAME}={}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Lax", self.seed)
    }

    pub(super) fn clear_cookie_value() -> String {
        format!("{COOKIE_NAME}=; Path=/; Max-Age=0; Secure; HttpOnly; SameSite=Lax")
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

    /// Derives a value, such as the nonce, by hashing this sign-in attempt's random seed with `purpose`.
    fn derive_value(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(bearer_secret::hash_secret(&format!("{purpose} {}", self.seed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_is_bound_to_its_cookie() {
        let (ours, theirs) = (SignInAttempt::new(), SignInAttempt::new());
        let mut headers = HeaderMap::new();
        assert!(SignInAttempt::from_cookie(&headers).is_none());
        let cookie = ours.set_cookie_value();
        let sent = format!("other=1; {}", cookie.split(';').next().unwrap());
        headers.insert(COOKIE, sent.parse().unwrap());
        let restored = SignInAttempt::from_cookie(&headers).unwrap();
        assert!(
            restored.matches_state(&ours.state())
                && !restored.matches_state(&theirs.state())
                && !restored.matches_state("")
        );
        assert_eq!((restored.nonce(), restored.pkce_verifier()), (ours.nonce(), ours.pkce_verifier()));
        let all = [ours.state(), ours.nonce(), ours.pkce_verifier(), ours.pkce_challenge()];
        assert!(all.iter().enumerate().all(|(index, one)| one.len() == 43 && !all[..index].contains(one)));
        headers.insert(COOKIE, format!("{COOKIE_NAME}=").parse().unwrap());
        assert!(SignInAttempt::from_cookie(&headers).is_none());
    }
}
