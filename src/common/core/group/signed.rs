//! Statements that a gateway signs, so that agents can keep and forward them without being trusted.

use std::{fmt, ops::Deref, str::FromStr, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, de::DeserializeOwned};
use thiserror::Error;

use crate::id::GroupId;

/// Something that a gateway says about one group.
pub trait Statement: Serialize + DeserializeOwned {
    /// Part of the signed bytes, so that a signature of one kind of statement is no good for
    /// another.
    const PURPOSE: &'static str;
    /// Maximum length of the encoded statement with its signature, in bytes.
    const MAX_BYTES: usize = 16 << 10;

    fn group(&self) -> GroupId;
}

/// The private key that all gateways of a store share.
pub trait SigningKey {
    fn sign(&self, message: &[u8]) -> Vec<u8>;
}

/// The public keys of the gateways.
pub trait VerifyingKey {
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool;

    /// Like [`Self::verify`], with the keys that a rotation has replaced.
    fn verify_retired(&self, _message: &[u8], _signature: &[u8]) -> bool {
        false
    }
}

/// A statement with a signature, which has not necessarily been verified. Cheap to clone.
///
/// Its text form is the signature in hexadecimal, a space, and the statement as JSON.
pub struct Signed<T>(Arc<SignedParts<T>>);

struct SignedParts<T> {
    statement: T,
    /// Kept as it was signed, because another version might serialize the statement differently.
    json: String,
    signature: Vec<u8>,
}

/// The text is not a signed statement of the expected kind.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("malformed signed {0}")]
pub struct MalformedStatement(&'static str);

impl<T: Statement> Signed<T> {
    pub fn new(statement: T, key: &(impl SigningKey + ?Sized)) -> Self {
        let json = serde_json::to_string(&statement)
            .expect("statements have no map keys that JSON cannot represent");
        let signature = key.sign(signing_input::<T>(&json).as_bytes());
        Self(Arc::new(SignedParts {
            statement,
            json,
            signature,
        }))
    }

    /// Returns whether a retired key has signed this statement about `group`. That proves nothing,
    /// because the key may have been stolen.
    pub fn is_retired(&self, group: GroupId, key: &(impl VerifyingKey + ?Sized)) -> bool {
        let message = signing_input::<T>(&self.0.json);
        self.group() == group && key.verify_retired(message.as_bytes(), &self.0.signature)
    }

    /// Returns whether a gateway has made this statement about `group`.
    pub fn is_valid(&self, group: GroupId, key: &(impl VerifyingKey + ?Sized)) -> bool {
        self.group() == group
            && key.verify(
                signing_input::<T>(&self.0.json).as_bytes(),
                &self.0.signature,
            )
    }
}

fn signing_input<T: Statement>(json: &str) -> String {
    format!("warren {}\0{json}", T::PURPOSE)
}

impl<T> Deref for Signed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.statement
    }
}

impl<T> Clone for Signed<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> PartialEq for Signed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.signature == other.0.signature && self.0.json == other.0.json
    }
}

impl<T> Eq for Signed<T> {}

impl<T> fmt::Debug for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.json)
    }
}

impl<T> fmt::Display for Signed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", hex::encode(&self.0.signature), self.0.json)
    }
}

impl<T: Statement> FromStr for Signed<T> {
    type Err = MalformedStatement;

    fn from_str(text: &str) -> Result<Self, MalformedStatement> {
        if text.len() > T::MAX_BYTES {
            return Err(MalformedStatement(T::PURPOSE));
        }

        let (signature, json) = text.split_once(' ').ok_or(MalformedStatement(T::PURPOSE))?;
        let statement = serde_json::from_str(json).map_err(|_| MalformedStatement(T::PURPOSE))?;
        let signature = hex::decode(signature).map_err(|_| MalformedStatement(T::PURPOSE))?;

        Ok(Self(Arc::new(SignedParts {
            statement,
            json: json.to_owned(),
            signature,
        })))
    }
}

impl<T> Serialize for Signed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, T: Statement> Deserialize<'de> for Signed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}
