//! The text form of a sealed secret: `warren-secret-1.KEY.POLICY.COUNTER.BODY`.
//!
//! Parsing needs no key, so gateways and Raft leaders can reject anything else before it is stored.
//! It does not authenticate: only an agent with the site key can do that.
//! `docs/reference/sealed-secrets.md` is the specification, and `warren_identity::site_key` does
//! the encryption.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use thiserror::Error;

use crate::secret_policy::{MAX_POLICY_JSON_LEN, PolicyError, SecretPolicy};

/// Maximum size of a secret's value, in bytes.
pub const MAX_SEALED_VALUE_LEN: usize = 16 * 1024;
/// Maximum length of a sealed secret, in bytes. The largest value fits together with the largest
/// policy.
pub const MAX_SEALED_TEXT_LEN: usize = 44 * 1024;
/// Size of the encapsulated key at the start of the body, in bytes (`Nenc` in RFC 9180, section
/// 7.1).
pub const ENCAPSULATED_KEY_BYTES: usize = 32;

const FORMAT: &str = "warren-secret-1";
/// Size of the AEAD tag at the end of the body, in bytes.
const TAG_BYTES: usize = 16;

// 256 bytes cover the format name, the fingerprint, the encapsulated key and the tag.
const _: () =
    assert!((MAX_SEALED_VALUE_LEN + MAX_POLICY_JSON_LEN) * 4 / 3 + 256 <= MAX_SEALED_TEXT_LEN);

/// A structurally valid sealed secret. Nothing in it has been authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedSecret<'a> {
    /// Fingerprint of the site key that the secret claims to be sealed for.
    pub fingerprint: &'a str,
    /// The policy that the secret claims to have.
    pub policy: SecretPolicy,
    /// Orders the values of one secret: the Unix time of sealing in milliseconds, or 0 if omitted.
    pub counter: u64,
    /// The text before the last period, which is part of the associated data.
    pub header: &'a str,
    /// The encapsulated key, followed by the ciphertext.
    pub body: Vec<u8>,
}

/// Why a text is not a sealed secret. The text may be a password, so no message quotes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SealedFormatError {
    #[error("expected {FORMAT}.KEY.POLICY.COUNTER.BODY")]
    Layout,
    #[error("it exceeds {MAX_SEALED_TEXT_LEN} bytes")]
    TooLong,
    #[error("KEY is not a site key fingerprint")]
    Fingerprint,
    #[error("POLICY and BODY must be base64url without padding")]
    Encoding,
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error(
        "BODY must hold an encapsulated key and an encrypted value of 1 to {MAX_SEALED_VALUE_LEN} bytes"
    )]
    BodyLength,
}

impl<'a> SealedSecret<'a> {
    /// Checks the structure of `text`, including its policy.
    ///
    /// # Errors
    ///
    /// Returns the first part of `text` that does not follow the specification.
    pub fn parse(text: &'a str) -> Result<Self, SealedFormatError> {
        if text.len() > MAX_SEALED_TEXT_LEN {
            return Err(SealedFormatError::TooLong);
        }

        let (header, body) = text.rsplit_once('.').ok_or(SealedFormatError::Layout)?;
        let fields: Vec<_> = header.splitn(4, '.').collect();
        let (fingerprint, policy, counter) = match fields[..] {
            [FORMAT, fingerprint, policy] => (fingerprint, policy, "0"),
            [FORMAT, fingerprint, policy, counter] => (fingerprint, policy, counter),
            _ => return Err(SealedFormatError::Layout),
        };

        let counter = counter.parse().map_err(|_| SealedFormatError::Layout)?;
        if !is_fingerprint(fingerprint) {
            return Err(SealedFormatError::Fingerprint);
        }

        let policy = SecretPolicy::from_json(&decode_field(policy)?)?;

        let body = decode_field(body)?;
        let value_bytes = body
            .len()
            .saturating_sub(ENCAPSULATED_KEY_BYTES + TAG_BYTES);
        if !(1..=MAX_SEALED_VALUE_LEN).contains(&value_bytes) {
            return Err(SealedFormatError::BodyLength);
        }

        Ok(Self {
            fingerprint,
            policy,
            counter,
            header,
            body,
        })
    }
}

/// Returns `warren-secret-1.KEY.POLICY`.
///
/// # Errors
///
/// Fails if the policy is invalid or too large.
pub fn format_header(fingerprint: &str, policy: &SecretPolicy) -> Result<String, PolicyError> {
    Ok(format!(
        "{FORMAT}.{fingerprint}.{}",
        URL_SAFE_NO_PAD.encode(policy.to_json()?)
    ))
}

/// Whether `text` is eight groups of four lowercase hexadecimal digits, separated by hyphens.
fn is_fingerprint(text: &str) -> bool {
    text.split('-').count() == 8
        && text.split('-').all(|group| {
            group.len() == 4
                && group
                    .bytes()
                    .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        })
}

fn decode_field(field: &str) -> Result<Vec<u8>, SealedFormatError> {
    URL_SAFE_NO_PAD
        .decode(field)
        .map_err(|_| SealedFormatError::Encoding)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "0123-4567-89ab-cdef-0123-4567-89ab-cdef";
    const POLICY: &str = r#"{"for":["db.corp:5432"],"use":["database"]}"#;

    fn sealed_text(key: &str, policy: &str, body_bytes: usize) -> String {
        let policy = URL_SAFE_NO_PAD.encode(policy);
        let body = URL_SAFE_NO_PAD.encode(vec![0_u8; body_bytes]);
        format!("{FORMAT}.{key}.{policy}.{body}")
    }

    #[test]
    fn valid_text_is_split_into_its_fields() {
        let text = sealed_text(KEY, POLICY, 49);
        let sealed = SealedSecret::parse(&text).unwrap();
        assert_eq!((sealed.fingerprint, sealed.body.len()), (KEY, 49));
        assert_eq!(sealed.header, format_header(KEY, &sealed.policy).unwrap());
    }

    #[test]
    fn every_field_is_checked() {
        use SealedFormatError::{BodyLength, Encoding, Fingerprint, Layout, Policy, TooLong};
        let valid = sealed_text(KEY, POLICY, 49);
        for (text, error) in [
            ("hunter2".to_owned(), Layout),
            (format!("{FORMAT}.{KEY}.hunter2"), Layout),
            (format!("{valid}.hunter2"), Layout),
            (format!(" {valid}"), Layout),
            (valid.replace(FORMAT, "warren-secret-2"), Layout),
            (sealed_text("hunter2", POLICY, 49), Fingerprint),
            (sealed_text(&KEY[..19], POLICY, 49), Fingerprint),
            (sealed_text(&KEY.to_uppercase(), POLICY, 49), Fingerprint),
            (format!("{valid}\n"), Encoding),
            (format!("{valid}=="), Encoding),
            (sealed_text(KEY, "", 49), Policy(PolicyError::Malformed)),
            (
                sealed_text(KEY, r#"{"for":[],"use":["database"]}"#, 49),
                Policy(PolicyError::NoServers),
            ),
            (sealed_text(KEY, POLICY, 48), BodyLength),
            (
                sealed_text(KEY, POLICY, 49 + MAX_SEALED_VALUE_LEN),
                BodyLength,
            ),
            (sealed_text(KEY, POLICY, MAX_SEALED_TEXT_LEN), TooLong),
        ] {
            assert_eq!(SealedSecret::parse(&text), Err(error), "{text}");
        }
    }
}
