//! Seals secrets for the agents of one site, so that nobody between them and the person who types a secret can
//! read it.
//!
//! Each agent of a site has the same **site key**. Its public half is enough to seal, by HPKE (RFC 9180). Sealed
//! text is `warren-secret-1.KEY.BODY`. KEY is the site key's fingerprint. BODY is url-safe base64 of the sender's
//! fresh public key and the ciphertext. Where the secret belongs, such as its name, is authenticated with it.

use std::{fmt, str::FromStr};

use aws_lc_rs::{agreement, digest, hkdf};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use rustls::crypto::{
    aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256,
    hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey},
};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::random::random;

/// The shortest site key, in bytes of text.
pub const SITE_KEY_BYTES_MIN: usize = 32;

/// Start of a new site key, so that people and scanners know it.
const PREFIX: &str = "wsk_";
const PUBLIC_PREFIX: &str = "wsp_";
const FORMAT: &str = "warren-secret-1";
const KEY_BYTES: usize = 32;
const INFO: &[u8] = b"warren secret 1";

/// Why something cannot be sealed or opened.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EnvelopeError {
    #[error(
        "the site key is too short ({length} characters); use at least {SITE_KEY_BYTES_MIN} random characters"
    )]
    ShortKey { length: usize },
    #[error("the site's public key is invalid: expected {PUBLIC_PREFIX}…")]
    PublicKey,
    #[error("unrecognized encrypted secret format")]
    NotSealed,
    #[error("the secret was encrypted for site key {sealed_for}, but the configured site key is {given}")]
    OtherKey { sealed_for: String, given: String },
    #[error("the secret is corrupt, or was encrypted for a different group or under a different name")]
    Damaged,
    #[error("failed to encrypt the secret")]
    Refused,
}

/// What the agents of a site share, and nobody else has.
pub struct SiteKey {
    private: HpkePrivateKey,
    public: SitePublicKey,
}

/// The half that seals. It is no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SitePublicKey([u8; KEY_BYTES]);

impl SiteKey {
    /// A new key as text, 47 characters.
    pub fn generate() -> Zeroizing<String> {
        Zeroizing::new(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<KEY_BYTES>())))
    }

    /// Reads a key. Any random text of sufficient length is one. White space around it is ignored.
    pub fn from_text(text: &str) -> Result<Self, EnvelopeError> {
        let text = text.trim();
        if text.len() < SITE_KEY_BYTES_MIN {
            return Err(EnvelopeError::ShortKey { length: text.len() });
        }
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"warren site key 1");
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        salt.extract(text.as_bytes())
            .expand(&[b"x25519"], hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut *bytes))
            .map_err(|_| EnvelopeError::Refused)?;
        let key = agreement::PrivateKey::from_private_key(&agreement::X25519, &*bytes);
        let public = key.map_err(|_| EnvelopeError::Refused)?.compute_public_key();
        let public = public.map_err(|_| EnvelopeError::Refused)?.as_ref().try_into();
        let public = SitePublicKey(public.map_err(|_| EnvelopeError::Refused)?);
        Ok(Self { private: HpkePrivateKey::from(bytes.to_vec()), public })
    }

    pub fn public(&self) -> &SitePublicKey {
        &self.public
    }

    /// Opens what [`SitePublicKey::seal`] has made for the same `place`.
    pub fn open(&self, place: &str, sealed: &str) -> Result<Zeroizing<Vec<u8>>, EnvelopeError> {
        let (sealed_for, body) = parts(sealed)?;
        let given = self.public.fingerprint();
        if sealed_for != given {
            return Err(EnvelopeError::OtherKey { sealed_for: sealed_for.to_owned(), given });
        }
        let body = URL_SAFE_NO_PAD.decode(body).map_err(|_| EnvelopeError::NotSealed)?;
        let (sender, ciphertext) = body.split_at_checked(KEY_BYTES).ok_or(EnvelopeError::NotSealed)?;
        let sender = EncapsulatedSecret(sender.to_vec());
        let opened = suite().open(&sender, INFO, place.as_bytes(), ciphertext, &self.private);
        opened.map(Zeroizing::new).map_err(|_| EnvelopeError::Damaged)
    }
}

impl SitePublicKey {
    /// Seals `secret` for `place`, such as `group/name`: it opens nowhere else.
    pub fn seal(&self, place: &str, secret: &[u8]) -> Result<String, EnvelopeError> {
        let sealed = suite().seal(INFO, place.as_bytes(), secret, &HpkePublicKey(self.0.to_vec()));
        let (sender, ciphertext) = sealed.map_err(|_| EnvelopeError::Refused)?;
        let body = URL_SAFE_NO_PAD.encode([sender.0, ciphertext].concat());
        Ok(format!("{FORMAT}.{}.{body}", self.fingerprint()))
    }

    /// Names the key for people to compare: 16 hexadecimal digits in groups of four.
    pub fn fingerprint(&self) -> String {
        let digest = digest::digest(&digest::SHA256, &self.0);
        let groups = digest.as_ref().chunks(2).take(4);
        groups
            .map(|pair| pair.iter().map(|byte| format!("{byte:02x}")).collect())
            .collect::<Vec<String>>()
            .join("-")
    }
}

/// The fingerprint of the site key that a text was sealed for.
pub fn sealed_for(sealed: &str) -> Result<&str, EnvelopeError> {
    parts(sealed).map(|(key, _)| key)
}

fn parts(sealed: &str) -> Result<(&str, &str), EnvelopeError> {
    let rest = sealed.strip_prefix(FORMAT).and_then(|rest| rest.strip_prefix('.'));
    rest.and_then(|rest| rest.split_once('.')).ok_or(EnvelopeError::NotSealed)
}

fn suite() -> &'static dyn Hpke {
    DH_KEM_X25519_HKDF_SHA256_AES_256
}

impl fmt::Debug for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SiteKey").field(&self.public.fingerprint()).finish()
    }
}

impl fmt::Display for SitePublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PUBLIC_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl FromStr for SitePublicKey {
    type Err = EnvelopeError;

    fn from_str(text: &str) -> Result<Self, EnvelopeError> {
        let body = text.trim().strip_prefix(PUBLIC_PREFIX).ok_or(EnvelopeError::PublicKey)?;
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| EnvelopeError::PublicKey)?;
        bytes.try_into().map(Self).map_err(|_| EnvelopeError::PublicKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sites_key_opens_a_secret_and_only_in_its_place() {
        let (site, other) = (SiteKey::generate(), SiteKey::generate());
        let (site, other) = (SiteKey::from_text(&site).unwrap(), SiteKey::from_text(&other).unwrap());
        let public: SitePublicKey = site.public().to_string().parse().unwrap();
        let sealed = public.seal("site-1/db", b"hunter2").unwrap();
        assert_ne!(
            sealed,
            public.seal("site-1/db", b"hunter2").unwrap(),
            "the same secret looks different each time"
        );
        assert!(!sealed.contains("hunter2"));
        assert_eq!(sealed_for(&sealed), Ok(&*public.fingerprint()));
        assert_eq!(site.open("site-1/db", &sealed).unwrap().as_slice(), b"hunter2");
        assert_eq!(site.open("site-1/other", &sealed), Err(EnvelopeError::Damaged));
        assert!(matches!(other.open("site-1/db", &sealed), Err(EnvelopeError::OtherKey { .. })));
        let mut changed = sealed.clone();
        changed.replace_range(sealed.len() - 4.., "AAAA");
        assert_eq!(site.open("site-1/db", &changed), Err(EnvelopeError::Damaged));
        for broken in ["", "warren-secret-1", "warren-secret-1.x", "warren-secret-2.a.b"] {
            assert_eq!(site.open("site-1/db", broken), Err(EnvelopeError::NotSealed), "{broken}");
        }
    }

    #[test]
    fn the_same_text_is_the_same_key_everywhere() {
        let text = "0123456789abcdef0123456789abcdef";
        let key = SiteKey::from_text(text).unwrap();
        assert_eq!(key.public(), SiteKey::from_text(&format!(" {text}\n")).unwrap().public());
        assert_eq!(key.public().fingerprint().len(), 19);
        assert_eq!(SiteKey::from_text("short").unwrap_err(), EnvelopeError::ShortKey { length: 5 });
        assert!("wsk_AAAA".parse::<SitePublicKey>().is_err());
        assert!(!format!("{key:?}").contains(text));
    }
}
