//! Encrypts secrets for the agents of one site, so that the gateway that relays them cannot read
//! them.
//!
//! All agents of a site share one **site key**. Its public key is enough to seal a secret with HPKE
//! (RFC 9180, base mode). The secret's policy and its path, `GROUP_ID/NAME`, are authenticated as
//! associated data. `docs/reference/sealed-secrets.md` is the specification.

use std::{fmt, str::FromStr};

use aws_lc_rs::{
    agreement, digest,
    error::Unspecified,
    hkdf, hmac,
    signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::crypto::{
    aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256,
    hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey},
};
use thiserror::Error;
use warren_core::{
    id::{AgentId, GroupId},
    secret_policy::{
        PolicyError, SecretPolicy,
        sealed_secret_format::{
            ENCAPSULATED_KEY_BYTES, MAX_SEALED_VALUE_LEN, SealedFormatError, SealedSecret,
            format_header,
        },
    },
};
use zeroize::Zeroizing;

use crate::random::random;

/// Minimum length of a site key's text, in bytes.
pub const MIN_SITE_KEY_BYTES: usize = 32;

/// Prefix of generated site keys, so that users and secret scanners can recognize them.
const PREFIX: &str = "wsk_";
const PUBLIC_PREFIX: &str = "wsp_";
const KEY_BYTES: usize = 32;
const HPKE_INFO: &[u8] = b"warren secret 1";

/// An error in parsing a site key, or in encrypting or decrypting a secret.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SiteKeyError {
    #[error(
        "the site key is too short ({length} characters); use at least {MIN_SITE_KEY_BYTES} random characters"
    )]
    ShortKey { length: usize },
    #[error("expected a site key, but found a public key")]
    NotPrivate,
    #[error("the site's public key is invalid: expected {PUBLIC_PREFIX}…")]
    InvalidPublicKey,
    #[error("not a sealed secret: {0}")]
    NotSealed(SealedFormatError),
    #[error("invalid secret policy: {0}")]
    Policy(PolicyError),
    #[error("the secret must be 1 to {MAX_SEALED_VALUE_LEN} bytes long")]
    ValueLength,
    #[error(
        "the secret was encrypted for site key {sealed_for}, but the configured site key is {configured}"
    )]
    WrongKey {
        sealed_for: String,
        configured: String,
    },
    #[error(
        "the secret or its policy was modified, or it was encrypted for a different group or under a different name"
    )]
    AuthenticationFailed,
    #[error("failed to encrypt the secret")]
    EncryptionFailed,
}

/// The secret that a site's agents share. Each purpose has its own key, which HKDF (RFC 5869) derives
/// from that secret, so that no use of one can reveal anything about another.
pub struct SiteKey {
    /// Decrypts the site's secrets.
    private: HpkePrivateKey,
    public: SitePublicKey,
    pause_key: KeyBytes,
    peer_key: KeyBytes,
    possession_key: Ed25519KeyPair,
}

type KeyBytes = Zeroizing<[u8; KEY_BYTES]>;

/// The public half of a [`SiteKey`], which encrypts secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SitePublicKey([u8; KEY_BYTES]);

/// A decrypted secret with its authenticated policy.
#[derive(PartialEq, Eq)]
pub struct OpenedSecret {
    pub value: Zeroizing<Vec<u8>>,
    pub policy: SecretPolicy,
}

impl SiteKey {
    /// Prefix of a generated key's text form.
    pub const PREFIX: &str = PREFIX;

    /// Generates a key and returns its 47-character text form.
    pub fn generate() -> Zeroizing<String> {
        Zeroizing::new(format!(
            "{PREFIX}{}",
            URL_SAFE_NO_PAD.encode(random::<KEY_BYTES>())
        ))
    }

    /// Derives a key from any sufficiently long random text. Surrounding whitespace is ignored.
    ///
    /// # Errors
    ///
    /// Fails if the text is shorter than [`MIN_SITE_KEY_BYTES`] or is a public key.
    pub fn from_text(text: &str) -> Result<Self, SiteKeyError> {
        let text = text.trim();
        if text.len() < MIN_SITE_KEY_BYTES {
            return Err(SiteKeyError::ShortKey { length: text.len() });
        }
        // A key derived from the public key would be known to the gateway.
        if text.starts_with(PUBLIC_PREFIX) {
            return Err(SiteKeyError::NotPrivate);
        }

        Self::derive(text).map_err(|Unspecified| SiteKeyError::EncryptionFailed)
    }

    fn derive(text: &str) -> Result<Self, Unspecified> {
        let secret =
            hkdf::Salt::new(hkdf::HKDF_SHA256, b"warren site key 1").extract(text.as_bytes());

        let private = expand(&secret, "x25519")?;
        let public = agreement::PrivateKey::from_private_key(&agreement::X25519, &*private)?
            .compute_public_key()?;

        Ok(Self {
            private: HpkePrivateKey::from(private.to_vec()),
            public: SitePublicKey(public.as_ref().try_into()?),
            pause_key: expand(&secret, "pause")?,
            peer_key: expand(&secret, "peer")?,
            possession_key: Ed25519KeyPair::from_seed_unchecked(&*expand(&secret, "ed25519")?)?,
        })
    }

    pub fn public(&self) -> &SitePublicKey {
        &self.public
    }

    /// Derives the key that ends the pause with this nonce, so that any agent of the site can
    /// resume.
    pub fn derive_pause_key(&self, group: GroupId, nonce: &str) -> String {
        hex_mac(&self.pause_key, &format!("{group} {nonce}"))
    }

    /// Proves that `agent` has this key: an Ed25519 public key that is derived from it, then a
    /// signature of the ID (RFC 8032). [`verify_site_key_proof`] checks the result.
    pub fn prove_possession(&self, agent: AgentId) -> Vec<u8> {
        let public_key = self.possession_key.public_key();
        let signature = self.possession_key.sign(agent.to_string().as_bytes());
        [public_key.as_ref(), signature.as_ref()].concat()
    }

    /// Proves to a peer that this agent has this key, on the TLS connection that has exported
    /// `binding` (RFC 8446, section 7.5).
    pub fn prove_to_peer(&self, is_client: bool, binding: &[u8]) -> String {
        hex_mac(
            &self.peer_key,
            &format!("{is_client} {}", hex::encode(binding)),
        )
    }

    /// Decrypts the output of [`SitePublicKey::seal`] for the same `secret_path`.
    ///
    /// # Errors
    ///
    /// Fails if `sealed` is malformed, was sealed for another key or path, or was modified.
    pub fn open(&self, secret_path: &str, sealed: &str) -> Result<OpenedSecret, SiteKeyError> {
        let SealedSecret {
            fingerprint,
            policy,
            header,
            body,
            ..
        } = SealedSecret::parse(sealed).map_err(SiteKeyError::NotSealed)?;

        let configured = self.public.fingerprint();
        if fingerprint != configured {
            return Err(SiteKeyError::WrongKey {
                sealed_for: fingerprint.to_owned(),
                configured,
            });
        }

        let (key, ciphertext) = body
            .split_at_checked(ENCAPSULATED_KEY_BYTES)
            .ok_or(SiteKeyError::AuthenticationFailed)?;
        let key = EncapsulatedSecret(key.to_vec());
        let aad = associated_data(header, secret_path);
        let value = hpke_suite().open(&key, HPKE_INFO, &aad, ciphertext, &self.private);
        let value = Zeroizing::new(value.map_err(|_| SiteKeyError::AuthenticationFailed)?);
        Ok(OpenedSecret { value, policy })
    }
}

impl SitePublicKey {
    /// Prefix of a public key's text form.
    pub const PREFIX: &str = PUBLIC_PREFIX;

    /// Encrypts `value` for `secret_path` (`GROUP_ID/NAME`). The policy stays readable but cannot
    /// be changed.
    ///
    /// # Errors
    ///
    /// Fails if the policy is invalid, or if the value is empty or exceeds [`MAX_SEALED_VALUE_LEN`]
    /// bytes.
    pub fn seal(
        &self,
        secret_path: &str,
        value: &[u8],
        policy: &SecretPolicy,
    ) -> Result<String, SiteKeyError> {
        if !(1..=MAX_SEALED_VALUE_LEN).contains(&value.len()) {
            return Err(SiteKeyError::ValueLength);
        }

        let header = format_header(&self.fingerprint(), policy).map_err(SiteKeyError::Policy)?;
        let counter = std::time::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_millis();
        let header = format!("{header}.{counter}");

        let aad = associated_data(&header, secret_path);
        let sealed = hpke_suite().seal(HPKE_INFO, &aad, value, &HpkePublicKey(self.0.to_vec()));
        let (encapsulated_key, ciphertext) = sealed.map_err(|_| SiteKeyError::EncryptionFailed)?;
        Ok(format!(
            "{header}.{}",
            URL_SAFE_NO_PAD.encode([encapsulated_key.0, ciphertext].concat())
        ))
    }

    /// The first 128 bits of the key's SHA-256 digest, as eight groups of four hexadecimal digits.
    pub fn fingerprint(&self) -> String {
        let digest = digest::digest(&digest::SHA256, &self.0);
        digest
            .as_ref()
            .chunks(2)
            .take(8)
            .map(hex::encode)
            .collect::<Vec<_>>()
            .join("-")
    }
}

/// Checks the output of [`SiteKey::prove_possession`]. Returns a text that is the same for all
/// agents with that site key.
pub fn verify_site_key_proof(proof: &[u8], agent: AgentId) -> Option<String> {
    let (key, signature) = proof.split_at_checked(KEY_BYTES)?;
    UnparsedPublicKey::new(&ED25519, key)
        .verify(agent.to_string().as_bytes(), signature)
        .ok()?;
    Some(hex::encode(key))
}

fn expand(secret: &hkdf::Prk, purpose: &str) -> Result<KeyBytes, Unspecified> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    secret
        .expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256)?
        .fill(&mut *key)?;
    Ok(key)
}

fn hex_mac(key: &KeyBytes, message: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &**key);
    hex::encode(hmac::sign(&key, message.as_bytes()))
}

fn associated_data(header: &str, secret_path: &str) -> Vec<u8> {
    format!("{header}.{secret_path}").into_bytes()
}

fn hpke_suite() -> &'static dyn Hpke {
    DH_KEM_X25519_HKDF_SHA256_AES_256
}

/// Compares the public keys, which determine the private keys.
impl PartialEq for SiteKey {
    fn eq(&self, other: &Self) -> bool {
        self.public == other.public
    }
}

impl Eq for SiteKey {}

impl fmt::Debug for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SiteKey")
            .field(&self.public.fingerprint())
            .finish()
    }
}

impl fmt::Debug for OpenedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedSecret")
            .field("policy", &self.policy)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for SitePublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PUBLIC_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl FromStr for SitePublicKey {
    type Err = SiteKeyError;

    fn from_str(text: &str) -> Result<Self, SiteKeyError> {
        let body = text
            .trim()
            .strip_prefix(PUBLIC_PREFIX)
            .ok_or(SiteKeyError::InvalidPublicKey)?;
        let bytes = URL_SAFE_NO_PAD
            .decode(body)
            .map_err(|_| SiteKeyError::InvalidPublicKey)?;
        bytes
            .try_into()
            .map(Self)
            .map_err(|_| SiteKeyError::InvalidPublicKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(server: &str) -> SecretPolicy {
        SecretPolicy::from_json(format!(r#"{{"for":["{server}"],"use":["database"]}}"#).as_bytes())
            .unwrap()
    }

    fn new_key() -> SiteKey {
        SiteKey::from_text(&SiteKey::generate()).unwrap()
    }

    #[test]
    fn proof_identifies_the_key_and_is_valid_for_one_agent() {
        let [site, other] = [(); 2].map(|()| SiteKey::from_text(&SiteKey::generate()).unwrap());
        let [first, second] = [1, 2].map(AgentId::from_random);
        let proven = |key: &SiteKey, agent| {
            verify_site_key_proof(&key.prove_possession(agent), agent).unwrap()
        };
        assert_eq!(proven(&site, first), proven(&site, second));
        assert_ne!(proven(&site, first), proven(&other, first));
        assert_eq!(
            verify_site_key_proof(&site.prove_possession(first), second),
            None
        );
        assert_eq!(verify_site_key_proof(b"", first), None);
    }

    #[test]
    fn secret_opens_only_with_its_key_and_path() {
        let site = new_key();
        let policy = policy("db.corp:5432");
        let public: SitePublicKey = site.public().to_string().parse().unwrap();
        let sealed = public.seal("site-1/db", b"hunter2", &policy).unwrap();
        assert_ne!(
            sealed,
            public.seal("site-1/db", b"hunter2", &policy).unwrap()
        );
        let opened = site.open("site-1/db", &sealed).unwrap();
        assert_eq!(
            (opened.value.as_slice(), &opened.policy),
            (&b"hunter2"[..], &policy)
        );
        assert!(!format!("{opened:?}").contains("value"));
        assert_eq!(
            site.open("site-1/other", &sealed),
            Err(SiteKeyError::AuthenticationFailed)
        );
        assert!(matches!(
            new_key().open("site-1/db", &sealed),
            Err(SiteKeyError::WrongKey { .. })
        ));
    }

    #[test]
    fn specification_test_vectors_pass() {
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/sealed-secrets.md"
        );
        let page = std::fs::read_to_string(page).unwrap();
        let block = page
            .split_once("```json")
            .unwrap()
            .1
            .split_once("```")
            .unwrap()
            .0;
        let vectors: serde_json::Value = serde_json::from_str(block).unwrap();
        let text =
            |vector: &serde_json::Value, field: &str| vector[field].as_str().unwrap().to_owned();
        let secret_path = |vector: &serde_json::Value| {
            format!("{}/{}", text(&vectors, "group_id"), text(vector, "name"))
        };

        let key = SiteKey::from_text(&text(&vectors, "site_key")).unwrap();
        assert_eq!(
            hex::encode(key.private.secret_bytes()),
            text(&vectors, "private_key")
        );
        assert_eq!(key.public().to_string(), text(&vectors, "public_key"));
        assert_eq!(key.public().fingerprint(), text(&vectors, "fingerprint"));
        let [valid, invalid] = ["valid", "invalid"].map(|list| vectors[list].as_array().unwrap());
        assert!(!valid.is_empty() && !invalid.is_empty());
        for vector in valid {
            let sealed = text(vector, "sealed");
            let opened = key.open(&secret_path(vector), &sealed).unwrap();
            assert_eq!(opened.value.as_slice(), text(vector, "value").as_bytes());
            assert_eq!(
                Ok(opened.policy),
                SecretPolicy::from_json(text(vector, "policy").as_bytes())
            );
            let header = SealedSecret::parse(&sealed).unwrap().header;
            assert_eq!(
                associated_data(header, &secret_path(vector)),
                text(vector, "aad").into_bytes()
            );
        }
        for vector in invalid {
            assert!(
                key.open(&secret_path(vector), &text(vector, "sealed"))
                    .is_err(),
                "{}",
                vector["reason"]
            );
        }
    }

    #[test]
    fn policy_cannot_be_replaced() {
        let site = new_key();
        let sealed = site
            .public()
            .seal("site-1/db", b"hunter2", &policy("db.corp:5432"))
            .unwrap();
        let header =
            format_header(&site.public().fingerprint(), &policy("evil.corp:5432")).unwrap();
        let forged = format!("{header}.{}", sealed.rsplit_once('.').unwrap().1);
        assert_eq!(
            site.open("site-1/db", &forged),
            Err(SiteKeyError::AuthenticationFailed)
        );
    }

    #[test]
    fn every_character_is_authenticated() {
        let site = new_key();
        let sealed = site
            .public()
            .seal("site-1/db", b"hunter2", &policy("db.corp:5432"))
            .unwrap();
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed.replace_range(at..=at, if &sealed[at..=at] == "a" { "b" } else { "a" });
            assert!(site.open("site-1/db", &changed).is_err(), "changed at {at}");
            assert!(
                site.open("site-1/db", &sealed[..at]).is_err(),
                "cut at {at}"
            );
        }
    }

    #[test]
    fn sealing_needs_a_valid_policy_and_a_bounded_value() {
        let site = new_key();
        let seal = |bytes: usize, policy: &SecretPolicy| {
            site.public().seal("site-1/db", &vec![1; bytes], policy)
        };
        let valid = policy("db.corp:5432");
        assert_eq!(
            seal(1, &SecretPolicy::default()),
            Err(SiteKeyError::Policy(PolicyError::NoServers))
        );
        assert_eq!(seal(0, &valid), Err(SiteKeyError::ValueLength));
        assert_eq!(
            seal(MAX_SEALED_VALUE_LEN + 1, &valid),
            Err(SiteKeyError::ValueLength)
        );
        assert!(
            site.open("site-1/db", &seal(MAX_SEALED_VALUE_LEN, &valid).unwrap())
                .is_ok()
        );
    }

    #[test]
    fn key_derivation_is_deterministic() {
        let text = "0123456789abcdef0123456789abcdef";
        let key = SiteKey::from_text(text).unwrap();
        assert_eq!(
            key.public(),
            SiteKey::from_text(&format!(" {text}\n")).unwrap().public()
        );
        assert_eq!(key.public().fingerprint().len(), 39);
        assert_eq!(
            SiteKey::from_text("short").unwrap_err(),
            SiteKeyError::ShortKey { length: 5 }
        );
        assert_eq!(
            SiteKey::from_text(&key.public().to_string()).unwrap_err(),
            SiteKeyError::NotPrivate
        );
        assert!("wsk_AAAA".parse::<SitePublicKey>().is_err());
        assert!(!format!("{key:?}").contains(text));
    }

    /// Agents of different versions must derive the same keys. The values are from another
    /// implementation of HKDF, HMAC and Ed25519.
    #[test]
    fn derived_keys_match_known_answers() {
        let key = SiteKey::from_text("0123456789abcdef0123456789abcdef").unwrap();
        let group = "grp-n5wqaahkx0".parse().unwrap();
        let agent = AgentId::from_random(1);

        assert_eq!(
            key.derive_pause_key(group, "nonce"),
            "ee7f9b9450386e7b817476a4e4a3b2810565d228c1c9e5e4cb256a0dcfb38823"
        );
        assert_eq!(
            key.prove_to_peer(true, &[1]),
            "d23cf8e5b30eaa26ca6fc3f5d60510985a71cbefaceb6399fb851f21ee590e9a"
        );
        assert_eq!(
            verify_site_key_proof(&key.prove_possession(agent), agent).unwrap(),
            "313f8a4265be7b67dbd03987b08b75d3eef8e7b212b8af4f8f6042381e2a5e71"
        );
    }
}
