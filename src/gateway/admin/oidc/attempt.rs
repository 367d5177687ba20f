//! A sign-in attempt. The browser holds a random seed in a cookie, from which the `state`, the nonce and the
//! PKCE verifier are derived.

use std::time::Duration;

use axum::http::{HeaderMap, header::COOKIE};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use warren_identity::secret;

/// The `__Host-` prefix stops other hosts, such as a resource under the gateway's domain, from setting it.
const NAME: &str = "__Host-warren-login";
const SEED_BYTES_MAX: usize = 64;
pub(super) const ATTEMPT_LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct Attempt {
    seed: String,
}

impl Attempt {
    pub(super) fn new() -> Self {
        Self { seed: secret::new_secret() }
    }

    /// Reads the attempt from the browser's cookie.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
        let mut pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|one| one.split_once('='));
        let (_, seed) = pairs.find(|(name, _)| name.trim() == NAME)?;
        let is_seed = seed.starts_with(secret::PREFIX) && seed.len() <= SEED_BYTES_MAX;
        is_seed.then(|| Self { seed: seed.trim().to_owned() })
    }

    /// Returns the `Set-Cookie` value. It is `SameSite=Lax` because the browser returns from another site.
    pub(super) fn cookie(&self) -> String {
        let max_age = ATTEMPT_LIFETIME.as_secs();
        format!("{NAME}={}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Lax", self.seed)
    }

    pub(super) fn no_cookie() -> String {
        format!("{NAME}=; Path=/; Max-Age=0; Secure; HttpOnly; SameSite=Lax")
    }

    /// The `state` parameter, which binds the callback to this browser (RFC 6749, section 10.12).
    pub(super) fn state(&self) -> String {
        self.derived("state")
    }

    pub(super) fn has_state(&self, said: &str) -> bool {
        secret::matches(said, &secret::hash_secret(&self.state()))
    }

    /// The nonce that the ID token must contain.
    pub(super) fn nonce(&self) -> String {
        self.derived("nonce")
    }

    /// The PKCE code verifier (RFC 7636, section 4.1).
    pub(super) fn verifier(&self) -> String {
        self.derived("verifier")
    }

    pub(super) fn challenge(&self) -> String {
        URL_SAFE_NO_PAD.encode(secret::hash_secret(&self.verifier()))
    }

    /// Derives a value from the seed with a one-way hash.
    fn derived(&self, purpose: &str) -> String {
        URL_SAFE_NO_PAD.encode(secret::hash_secret(&format!("{purpose} {}", self.seed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_browser_that_began_can_end_it() {
        let (ours, theirs) = (Attempt::new(), Attempt::new());
        let mut headers = HeaderMap::new();
        assert!(Attempt::of(&headers).is_none());
        let cookie = ours.cookie();
        let sent = format!("other=1; {}", cookie.split(';').next().unwrap());
        headers.insert(COOKIE, sent.parse().unwrap());
        let back = Attempt::of(&headers).unwrap();
        assert!(back.has_state(&ours.state()) && !back.has_state(&theirs.state()) && !back.has_state(""));
        assert_eq!((back.nonce(), back.verifier()), (ours.nonce(), ours.verifier()));
        let all = [ours.state(), ours.nonce(), ours.verifier(), ours.challenge()];
        assert!(all.iter().enumerate().all(|(index, one)| one.len() == 43 && !all[..index].contains(one)));
        headers.insert(COOKIE, format!("{NAME}=").parse().unwrap());
        assert!(Attempt::of(&headers).is_none());
    }
}
