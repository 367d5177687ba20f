//! The client side of SCRAM-SHA-256 (RFC 5802, RFC 7677), with which the agent logs in.
//!
//! Deriving the keys costs more than the rest of a login, so they are cached (RFC 5802, section
//! 5.1). The client of `postgres-protocol` cannot use cached keys.

use std::{collections::VecDeque, num::NonZeroU32, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use warren_core::config::MAX_RESOURCES;
use warren_net::offload;
use zeroize::Zeroizing;

use super::scram_server::{ScramKeys, hmac_sha256, sha256};

/// Bounds the CPU time that a server can demand. pgjdbc and rust-postgres have the same limit.
const MAX_ITERATIONS: u32 = 100_000;
/// Enough for each resource's current and previous password.
const MAX_CACHED_KEYS: usize = 2 * MAX_RESOURCES;

static KEYS: Mutex<KeyCache> = Mutex::new(KeyCache(VecDeque::new()));

/// Concurrent logins wait for the one that fills the slot.
type KeySlot = Arc<OnceCell<Arc<ScramKeys>>>;

/// Keys by a hash of all that they are derived from, most recently used first.
struct KeyCache(VecDeque<([u8; 32], KeySlot)>);

impl KeyCache {
    fn find_or_insert(&mut self, id: [u8; 32]) -> KeySlot {
        let index = self.0.iter().position(|(cached, _)| *cached == id);
        let found = index.and_then(|index| self.0.remove(index));
        let (_, slot) = found.unwrap_or_default();
        self.0.push_front((id, slot.clone()));
        self.0.truncate(MAX_CACHED_KEYS);
        slot
    }
}

/// A parsed `server-first-message` (RFC 5802, section 7).
pub(super) struct ScramChallenge<'a> {
    text: &'a str,
    client_nonce: &'a str,
    nonce: &'a str,
    salt: Vec<u8>,
    pub(super) iterations: NonZeroU32,
}

impl<'a> ScramChallenge<'a> {
    /// Returns `None` if the message is malformed, answers another nonce or demands too many
    /// iterations.
    pub(super) fn parse(message: &'a [u8], client_nonce: &'a str) -> Option<Self> {
        let text = str::from_utf8(message).ok()?;
        let (nonce, rest) = text.strip_prefix("r=")?.split_once(',')?;
        let (salt, digits) = rest.strip_prefix("s=")?.split_once(",i=")?;
        let salt = BASE64_STANDARD.decode(salt).ok()?;
        let iterations: NonZeroU32 = digits.parse().ok()?;

        let is_valid = nonce.starts_with(client_nonce)
            && nonce.bytes().all(|byte| byte.is_ascii_graphic())
            && !digits.starts_with('+')
            && iterations.get() <= MAX_ITERATIONS;
        is_valid.then_some(Self {
            text,
            client_nonce,
            nonce,
            salt,
            iterations,
        })
    }

    /// Returns the cached keys for the password with this fingerprint, or derives them on a
    /// blocking thread.
    pub(super) async fn load_keys(&self, password: &[u8], fingerprint: u64) -> Arc<ScramKeys> {
        let iterations = self.iterations;
        let mut context = self.salt.clone();
        context.extend(iterations.get().to_be_bytes());
        context.extend(fingerprint.to_be_bytes());
        let id = hmac_sha256(&sha256(&context), password);
        let slot = KEYS.lock().find_or_insert(id);

        let keys = slot.get_or_init(|| {
            let password = Zeroizing::new(normalize_password(password));
            let salt = self.salt.clone();
            offload!(Arc::new(ScramKeys::derive(&password, &salt, iterations)))
        });
        keys.await.clone()
    }

    /// Returns the `client-final-message`, and the `server-final-message` that must follow it.
    /// `binding` is the GS2 header followed by the channel binding data.
    pub(super) fn respond(&self, keys: &ScramKeys, binding: &[u8]) -> (String, String) {
        let response = format!("c={},r={}", BASE64_STANDARD.encode(binding), self.nonce);
        let auth_message = format!("n=,r={},{},{response}", self.client_nonce, self.text);
        let mut proof = hmac_sha256(&sha256(keys.client.as_slice()), auth_message.as_bytes());
        for (byte, key) in proof.iter_mut().zip(keys.client.iter()) {
            *byte ^= key;
        }
        let signature = hmac_sha256(keys.server.as_slice(), auth_message.as_bytes());
        (
            format!("{response},p={}", BASE64_STANDARD.encode(proof)),
            format!("v={}", BASE64_STANDARD.encode(signature)),
        )
    }
}

/// Applies SASLprep (RFC 4013). Like PostgreSQL, leaves a password unchanged if that fails.
fn normalize_password(password: &[u8]) -> Vec<u8> {
    match str::from_utf8(password).map(stringprep::saslprep) {
        Ok(Ok(text)) => text.into_owned().into_bytes(),
        _ => password.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use postgres_protocol::authentication::sasl::{ChannelBinding, ScramSha256};

    use super::*;

    #[tokio::test]
    async fn exchange_matches_an_independent_client() {
        // SASLprep changes the second password, and rejects the last two.
        for password in [&b"pencil"[..], b"I\xc2\xadX", b"a\x07", b"K\xf6ln"] {
            let binding = ChannelBinding::tls_server_end_point(b"hash".to_vec());
            let mut reference = ScramSha256::new(password, binding);
            let first = String::from_utf8(reference.message().to_vec()).unwrap();
            let (_, nonce) = first.split_once(",r=").unwrap();
            let text = format!("r={nonce}x,s=c2FsdA==,i=3");
            reference.update(text.as_bytes()).unwrap();

            let challenge = ScramChallenge::parse(text.as_bytes(), nonce).unwrap();
            let keys = challenge.load_keys(password, 0).await;
            let (response, expected) = challenge.respond(&keys, b"p=tls-server-end-point,,hash");
            assert_eq!(response.as_bytes(), reference.message());
            reference.finish(expected.as_bytes()).unwrap();
        }
    }

    #[tokio::test]
    async fn keys_are_derived_once_per_secret_salt_and_iteration_count() {
        async fn load(text: &str, password: &[u8], fingerprint: u64) -> Arc<ScramKeys> {
            let challenge = ScramChallenge::parse(text.as_bytes(), "n").unwrap();
            challenge.load_keys(password, fingerprint).await
        }
        let (first, concurrent) = tokio::join!(
            load("r=n1,s=AAAA,i=4096", b"a", 1),
            load("r=n2,s=AAAA,i=4096", b"a", 1)
        );
        assert!(Arc::ptr_eq(&first, &concurrent));
        for (text, password, fingerprint, is_shared) in [
            ("r=n3,s=BBBB,i=4096", b"a", 1, false),
            ("r=n3,s=AAAA,i=4097", b"a", 1, false),
            ("r=n3,s=AAAA,i=4096", b"b", 1, false),
            ("r=n3,s=AAAA,i=4096", b"a", 2, false),
            ("r=n3,s=AAAA,i=4096", b"a", 1, true),
        ] {
            let keys = load(text, password, fingerprint).await;
            assert_eq!(Arc::ptr_eq(&first, &keys), is_shared);
        }
    }

    #[test]
    fn cache_is_bounded_and_keeps_the_keys_in_use() {
        let mut cache = KeyCache(VecDeque::new());
        let used = cache.find_or_insert([0; 32]);
        for number in 0..MAX_CACHED_KEYS {
            cache.find_or_insert(sha256(&number.to_be_bytes()));
            assert!(Arc::ptr_eq(&used, &cache.find_or_insert([0; 32])));
        }
        assert_eq!(cache.0.len(), MAX_CACHED_KEYS);
    }

    #[test]
    fn hostile_challenge_is_rejected() {
        assert!(ScramChallenge::parse(b"r=nx,s=AAAA,i=100000", "n").is_some());
        for text in [
            "r=nx,s=AAAA,i=100001",
            "r=nx,s=AAAA,i=0",
            "r=nx,s=AAAA,i=4096,i=1",
            "r=other,s=AAAA,i=4096",
        ] {
            assert!(
                ScramChallenge::parse(text.as_bytes(), "n").is_none(),
                "{text}"
            );
        }
    }
}
