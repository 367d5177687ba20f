//! Webhook signatures as specified by Standard Webhooks: HMAC-SHA256 over the ID, timestamp and
//! body.

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::STANDARD};
use rand::RngExt;
use thiserror::Error;

const SECRET_PREFIX: &str = "whsec_";
/// Allowed length of a decoded secret, in bytes.
const SECRET_LENGTHS: std::ops::RangeInclusive<usize> = 24..=64;

/// The error for a malformed webhook secret. The message never includes the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected `whsec_` followed by 24 to 64 base64-encoded bytes")]
pub struct InvalidWebhookSecret;

/// Returns a new secret with 256 random bits.
pub(crate) fn generate_secret() -> String {
    format!(
        "{SECRET_PREFIX}{}",
        STANDARD.encode(rand::rng().random::<[u8; 32]>())
    )
}

/// Checks a secret that a user has chosen.
///
/// # Errors
///
/// Fails unless it has the format of Standard Webhooks.
pub fn check_secret(secret: &str) -> Result<(), InvalidWebhookSecret> {
    WebhookSigner::new(secret).map(drop)
}

pub(crate) struct WebhookSigner(hmac::Key);

impl WebhookSigner {
    pub(crate) fn new(secret: &str) -> Result<Self, InvalidWebhookSecret> {
        let secret = secret.trim();
        let bytes = STANDARD
            .decode(secret.strip_prefix(SECRET_PREFIX).unwrap_or(secret))
            .map_err(|_| InvalidWebhookSecret)?;
        if !SECRET_LENGTHS.contains(&bytes.len()) {
            return Err(InvalidWebhookSecret);
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    /// Returns the value of the `webhook-signature` header. `timestamp_s` is in Unix seconds.
    pub(crate) fn sign(&self, id: &str, timestamp_s: u64, body: &[u8]) -> String {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(format!("{id}.{timestamp_s}.").as_bytes());
        context.update(body);
        format!("v1,{}", STANDARD.encode(context.sign()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_matches_standard_webhooks_test_vector() {
        // The test vector of the Standard Webhooks reference libraries.
        let signer = WebhookSigner::new("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
        let signature = signer.sign(
            "msg_p5jXN8AQM9LWM0D4loKWxJek",
            1_614_265_330,
            b"{\"test\": 2432232314}",
        );
        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }

    #[test]
    fn malformed_secret_is_rejected() {
        for text in [
            "",
            "whsec_",
            "whsec_c2hvcnQ=",
            "not base64, but long enough to be a secret",
        ] {
            assert!(WebhookSigner::new(text).is_err(), "{text}");
        }
    }
}
