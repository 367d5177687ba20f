//! Session cookies for browsers.
//!
//! A cookie is `base64url(nonce || AES-256-GCM(token hash || expiration time))`. Its audience
//! (where and by whom it may be used) is the associated data. Nothing is stored, so gateways that
//! share a store accept each other's cookies. The gateway looks up the token on each use, so a
//! cookie stops working when its token does.

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::random::random;

/// Encrypts and decrypts session cookies.
#[derive(Debug, Clone)]
pub struct CookieKey(hmac::Key);

/// The content of a session cookie.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BrowserSession {
    /// Identifies the token that the user signed in with.
    pub token_hash: [u8; 32],
    /// Unix time in seconds from which the cookie is invalid.
    pub expires_s: u64,
}

impl CookieKey {
    pub(crate) fn new(secret: &[u8]) -> Self {
        let derived = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, secret),
            b"warren session cookies 1",
        );
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Returns a cookie value that is valid only for `audience`, or `None` if encryption fails.
    pub fn seal(&self, session: &BrowserSession, audience: &str) -> Option<String> {
        let nonce = random::<NONCE_LEN>();
        let mut content = [
            &session.token_hash[..],
            &session.expires_s.to_be_bytes()[..],
        ]
        .concat();
        self.cipher(&nonce)?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(audience),
                &mut content,
            )
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([&nonce[..], &content[..]].concat()))
    }

    /// Returns the session in a cookie value, or `None` if the value is forged, is for another
    /// audience or has expired at `now_s`.
    pub fn open(&self, value: &str, audience: &str, now_s: u64) -> Option<BrowserSession> {
        let mut bytes = URL_SAFE_NO_PAD.decode(value).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let cipher = self.cipher(nonce)?;
        let content = cipher
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(audience),
                sealed,
            )
            .ok()?;

        let (token_hash, expires_s) = content.split_first_chunk::<32>()?;
        let expires_s = u64::from_be_bytes(expires_s.try_into().ok()?);
        if now_s >= expires_s {
            return None;
        }
        Some(BrowserSession {
            token_hash: *token_hash,
            expires_s,
        })
    }

    /// Derives a separate key for each cookie. Callers can request any number of cookies, and one
    /// key is safe for only 2^32 random nonces (NIST SP 800-38D, section 8.3).
    fn cipher(&self, nonce: &[u8; NONCE_LEN]) -> Option<LessSafeKey> {
        UnboundKey::new(&AES_256_GCM, hmac::sign(&self.0, nonce).as_ref())
            .ok()
            .map(LessSafeKey::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: BrowserSession = BrowserSession {
        token_hash: [7; 32],
        expires_s: 100,
    };

    #[test]
    fn cookie_is_valid_only_for_its_key_audience_and_lifetime() {
        let key = CookieKey::new(b"one store");
        let value = key.seal(&SESSION, "erp").unwrap();
        assert_eq!(
            CookieKey::new(b"one store").open(&value, "erp", 99),
            Some(SESSION)
        );
        assert_eq!(key.open(&value, "erp", 100), None);
        assert_eq!(key.open(&value, "wiki", 99), None);
        assert_eq!(
            CookieKey::new(b"another store").open(&value, "erp", 99),
            None
        );
    }

    #[test]
    fn cookie_hides_its_content_and_cannot_be_modified() {
        let key = CookieKey::new(b"one store");
        let bytes = URL_SAFE_NO_PAD
            .decode(key.seal(&SESSION, "erp").unwrap())
            .unwrap();
        assert!(!bytes.windows(32).any(|window| window == SESSION.token_hash));
        for index in 0..bytes.len() {
            let mut modified = bytes.clone();
            modified[index] ^= 1;
            for forged in [&modified[..], &bytes[..index]] {
                assert_eq!(key.open(&URL_SAFE_NO_PAD.encode(forged), "erp", 0), None);
            }
        }
    }
}
