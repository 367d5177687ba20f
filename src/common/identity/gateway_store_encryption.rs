//! Encrypts the secrets in the gateway's store with the operator key.
//!
//! The sealed form is `warren-sealed-1.KEY.BODY`. KEY is the operator key's fingerprint, which
//! distinguishes a wrong key from corrupt data. BODY is the URL-safe base64 of a 12-byte random
//! nonce, the AES-256-GCM ciphertext and its tag. Each purpose has its own AES key, derived with
//! HKDF-SHA256 (RFC 5869). The version, KEY and purpose are the associated data.

use std::{fmt, io, path::Path};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    error::Unspecified,
    hkdf, hmac,
};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD},
};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::{
    owner_only_file::{self, KeyFileError},
    random::random,
};

/// Minimum length of an operator key's text, in bytes.
pub const MIN_OPERATOR_KEY_BYTES: usize = 32;

const FORMAT: &str = "warren-sealed-1";
const SALT: &[u8] = b"warren operator key 1";
const FINGERPRINT_BYTES: usize = 6;
/// Maximum length of another key's fingerprint in an error, in characters.
const MAX_QUOTED_FINGERPRINT_LEN: usize = 16;

/// An error in loading the operator key, or in encrypting or decrypting with it.
#[derive(Debug, Error)]
pub enum SealError {
    #[error(
        "the operator key is too short ({length} characters); use at least {MIN_OPERATOR_KEY_BYTES} random \
         characters, for example from `openssl rand -base64 32`"
    )]
    ShortKey { length: usize },
    #[error("the operator key file is not valid UTF-8")]
    NotUtf8,
    #[error(
        "the {purpose} was encrypted with operator key {sealed_under}, but the configured operator key is {configured}"
    )]
    WrongKey {
        purpose: String,
        sealed_under: String,
        configured: String,
    },
    #[error("the encrypted {purpose} has an unrecognized format")]
    NotSealed { purpose: String },
    #[error(
        "failed to decrypt the {purpose}: the data is corrupt or was encrypted for a different purpose"
    )]
    AuthenticationFailed { purpose: String },
    #[error("failed to encrypt the {purpose}")]
    EncryptionFailed { purpose: String },
    #[error(transparent)]
    File(#[from] KeyFileError),
}

/// The operator's master secret, from which all keys for data at rest are derived.
pub struct OperatorKey {
    text: Zeroizing<String>,
}

impl OperatorKey {
    /// Creates a key from text, ignoring surrounding whitespace. The text must be random rather
    /// than a password, because no key stretching is applied.
    ///
    /// # Errors
    ///
    /// Fails if the text is shorter than [`MIN_OPERATOR_KEY_BYTES`].
    pub fn from_text(text: &str) -> Result<Self, SealError> {
        let text = text.trim();
        if text.len() < MIN_OPERATOR_KEY_BYTES {
            return Err(SealError::ShortKey { length: text.len() });
        }
        Ok(Self {
            text: Zeroizing::new(text.to_owned()),
        })
    }

    /// Loads the key at `path`, or creates the file with 32 random bytes and mode 0600. Processes
    /// that start concurrently get the same key.
    pub fn load_or_create(path: &Path) -> Result<Self, SealError> {
        if let Some(bytes) = owner_only_file::read_private(path)? {
            return Self::from_bytes(&bytes);
        }

        let secret = Zeroizing::new(random::<32>());
        let text = Zeroizing::new(STANDARD_NO_PAD.encode(&secret[..]) + "\n");
        if owner_only_file::create_private(path, text.as_bytes())? {
            return Self::from_text(&text);
        }

        // Another process has created the file, or `path` is a link whose target is missing.
        let bytes = owner_only_file::read_private(path)?.ok_or_else(|| KeyFileError::Io {
            operation: "open",
            path: path.to_owned(),
            source: io::ErrorKind::NotFound.into(),
        })?;
        Self::from_bytes(&bytes)
    }

    /// Returns a short, non-secret identifier of the key. Every sealed value includes it.
    pub fn fingerprint(&self) -> String {
        let mut bytes = [0; FINGERPRINT_BYTES];
        self.root_key()
            .expand(&[b"fingerprint"], FingerprintLength)
            .and_then(|okm| okm.fill(&mut bytes))
            .expect("six bytes is within the HKDF output limit");
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Encrypts `plaintext`. Decryption requires the same key and `purpose`.
    pub fn seal(&self, purpose: &str, plaintext: &[u8]) -> Result<String, SealError> {
        let fingerprint = self.fingerprint();
        let nonce = random::<NONCE_LEN>();

        // Encrypt in place, so that no copy of the plaintext remains.
        let mut sealed =
            Zeroizing::new(Vec::with_capacity(plaintext.len() + AES_256_GCM.tag_len()));
        sealed.extend_from_slice(plaintext);
        self.cipher(purpose)
            .and_then(|key| {
                let aad = Aad::from(associated_data(&fingerprint, purpose));
                key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut *sealed)
            })
            .map_err(|_| SealError::EncryptionFailed {
                purpose: purpose.to_owned(),
            })?;

        let body = URL_SAFE_NO_PAD.encode([&nonce[..], &sealed[..]].concat());
        Ok(format!("{FORMAT}.{fingerprint}.{body}"))
    }

    /// Returns this key's entry in `sealed`, a whitespace-separated list of values sealed with
    /// different keys.
    pub fn find_own_ciphertext<'s>(&self, sealed: &'s str) -> Option<&'s str> {
        let prefix = format!("{FORMAT}.{}.", self.fingerprint());
        sealed
            .split_whitespace()
            .find(|part| part.starts_with(&prefix))
    }

    /// Decrypts the output of [`Self::seal`]. `sealed` may also list values sealed with other keys.
    ///
    /// # Errors
    ///
    /// Fails if the value is malformed, was sealed with another key or for another purpose, or was
    /// modified.
    pub fn open(&self, purpose: &str, sealed: &str) -> Result<Zeroizing<Vec<u8>>, SealError> {
        // Without a value for this key, the checks below report which key the text was sealed with.
        let sealed = self.find_own_ciphertext(sealed).unwrap_or(sealed);

        let mut parts = sealed.trim().splitn(3, '.');
        let (Some(FORMAT), Some(sealed_under), Some(body)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(SealError::NotSealed {
                purpose: purpose.to_owned(),
            });
        };

        let configured = self.fingerprint();
        if sealed_under != configured {
            let sealed_under = sealed_under
                .chars()
                .take(MAX_QUOTED_FINGERPRINT_LEN)
                .collect();
            return Err(SealError::WrongKey {
                purpose: purpose.to_owned(),
                sealed_under,
                configured,
            });
        }

        self.decrypt(&configured, purpose, body)
            .ok_or_else(|| SealError::AuthenticationFailed {
                purpose: purpose.to_owned(),
            })
    }

    /// Decrypts the encoded nonce and ciphertext in `body`. `fingerprint` is that of this key.
    fn decrypt(&self, fingerprint: &str, purpose: &str, body: &str) -> Option<Zeroizing<Vec<u8>>> {
        let mut body = Zeroizing::new(URL_SAFE_NO_PAD.decode(body).ok()?);
        let (nonce, rest) = body.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let aad = Aad::from(associated_data(fingerprint, purpose));

        let key = self.cipher(purpose).ok()?;
        let plaintext = key.open_in_place(nonce, aad, rest).ok()?;
        Some(Zeroizing::new(plaintext.to_vec()))
    }

    /// Derives a key from another uniformly random secret.
    pub(crate) fn derive(secret: &[u8], label: &str) -> Self {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label.as_bytes());
        Self {
            text: Zeroizing::new(STANDARD_NO_PAD.encode(derived)),
        }
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, SealError> {
        let text = warren_core::settings::text_file::decode(bytes.to_vec())
            .map_err(|_| SealError::NotUtf8)?;
        Self::from_text(&Zeroizing::new(text))
    }

    fn cipher(&self, purpose: &str) -> Result<LessSafeKey, Unspecified> {
        let info: [&[u8]; 2] = [b"seal ", purpose.as_bytes()];
        let key = UnboundKey::from(self.root_key().expand(&info, &AES_256_GCM)?);
        Ok(LessSafeKey::new(key))
    }

    fn root_key(&self) -> hkdf::Prk {
        hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(self.text.as_bytes())
    }
}

impl fmt::Debug for OperatorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OperatorKey({})", self.fingerprint())
    }
}

struct FingerprintLength;

impl hkdf::KeyType for FingerprintLength {
    fn len(&self) -> usize {
        FINGERPRINT_BYTES
    }
}

fn associated_data(fingerprint: &str, purpose: &str) -> Vec<u8> {
    format!("{FORMAT}.{fingerprint}.{purpose}").into_bytes()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    fn key(letter: char) -> OperatorKey {
        OperatorKey::from_text(&letter.to_string().repeat(32)).unwrap()
    }

    #[test]
    fn seal_and_open_round_trip() {
        let sealed = key('a').seal("ca key", b"plain").unwrap();
        assert_eq!(
            key('a').open("ca key", &sealed).unwrap().as_slice(),
            b"plain"
        );
        assert_ne!(
            sealed,
            key('a').seal("ca key", b"plain").unwrap(),
            "the nonce is new each time"
        );
        assert!(
            key('a')
                .open("ca key", &key('a').seal("ca key", b"").unwrap())
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn wrong_key_error_names_both_fingerprints() {
        let sealed = key('a').seal("ca key", b"plain").unwrap();
        let error = key('b').open("ca key", &sealed).unwrap_err();
        assert!(matches!(error, SealError::WrongKey { .. }));
        assert!(
            error.to_string().contains(&key('b').fingerprint()),
            "{error}"
        );
        assert!(
            error.to_string().contains(&key('a').fingerprint()),
            "{error}"
        );
    }

    #[test]
    fn open_selects_ciphertext_by_fingerprint() {
        let [a, b] = ['a', 'b'].map(|letter| key(letter).seal("ca key", b"plain").unwrap());
        let both = format!("{a} {b}");
        for letter in ['a', 'b'] {
            assert_eq!(
                key(letter).open("ca key", &both).unwrap().as_slice(),
                b"plain"
            );
        }
        assert_eq!(
            (
                key('a').find_own_ciphertext(&both),
                key('b').find_own_ciphertext(&a)
            ),
            (Some(a.as_str()), None)
        );
        assert!(matches!(
            key('c').open("ca key", &both),
            Err(SealError::WrongKey { .. })
        ));
    }

    #[test]
    fn tampering_or_wrong_purpose_is_rejected() {
        let operator = key('a');
        let sealed = operator.seal("ca key", b"plain").unwrap();
        assert!(matches!(
            operator.open("token key", &sealed),
            Err(SealError::AuthenticationFailed { .. })
        ));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone().into_bytes();
            changed[at] = if changed[at] == b'x' { b'y' } else { b'x' };
            let changed = String::from_utf8(changed).unwrap();
            assert!(operator.open("ca key", &changed).is_err(), "byte {at}");
        }
        for len in 0..sealed.len() {
            assert!(
                operator.open("ca key", &sealed[..len]).is_err(),
                "cut at {len}"
            );
        }
        assert!(matches!(
            operator.open("ca key", "hello"),
            Err(SealError::NotSealed { .. })
        ));
    }

    #[cfg(unix)]
    #[test]
    fn dangling_link_is_reported_as_a_missing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("operator.key");
        std::os::unix::fs::symlink("unmounted", &path).unwrap();

        let error = OperatorKey::load_or_create(&path).unwrap_err();
        let message = warren_core::message_formatting::error_chain(&error);
        assert!(message.contains("operator.key"), "{message}");
    }

    #[test]
    fn short_key_is_rejected() {
        let error = OperatorKey::from_text(&format!("  {}\n", "a".repeat(31))).unwrap_err();
        assert!(matches!(error, SealError::ShortKey { length: 31 }));
    }

    #[test]
    fn key_file_is_created_once_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("operator.key");
        let created = OperatorKey::load_or_create(&path).unwrap();
        let loaded = OperatorKey::load_or_create(&path).unwrap();
        assert_eq!(created.fingerprint(), loaded.fingerprint());
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = OperatorKey::load_or_create(&path).unwrap_err();
        assert!(
            matches!(
                error,
                SealError::File(KeyFileError::InsecurePermissions { mode: 0o644, .. })
            ),
            "{error}"
        );
    }

    #[test]
    fn debug_output_shows_only_fingerprint() {
        assert_eq!(
            format!("{:?}", key('a')),
            format!("OperatorKey({})", key('a').fingerprint())
        );
    }
}
