//! The keys with which releases must be signed.

use std::str::FromStr;

use minisign_verify::PublicKey;
use warren_core::text_value;

/// A minisign public key: the line of the key file that starts with `RW`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseKey {
    text: String,
    pub key: PublicKey,
}

text_value!(ReleaseKey => |key| key.text);

impl FromStr for ReleaseKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let key = PublicKey::from_base64(text)
            .map_err(|_| "expected a minisign public key: 56 characters that start with RW")?;
        let text = text.to_owned();
        Ok(Self { text, key })
    }
}
