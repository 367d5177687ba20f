//! Registration tokens, which authorize an agent to enroll in one group.
//!
//! A token is a JWT (RFC 7519) signed with Ed25519. This module verifies the token itself. The
//! gateway's store then checks revocation, the use count and the group's token generation.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, errors::ErrorKind};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::id::{CustomerId, GroupId, TokenId};

use crate::gateway_store_encryption::SealError;

/// Maximum size of a token, in bytes.
pub const MAX_TOKEN_BYTES: usize = 4096;

const ISSUER: &str = "warren-gateway";
const AUDIENCE: &str = "warren-enroll";

/// An error in issuing or verifying a registration token.
#[derive(Debug, Error)]
pub enum TokenError {
    #[error("the registration token is malformed; check that it was copied in full")]
    Malformed,
    #[error(
        "the registration token was not issued by this gateway, or predates a rotation of its keys; create a token on the gateway that the agent connects to"
    )]
    BadSignature,
    #[error("the registration token expired at {}; create a new one", warren_core::message_formatting::display_timestamp(*at))]
    Expired { at: SystemTime },
    #[error("the registration token is not valid until {}; check for clock skew", warren_core::message_formatting::display_timestamp(*at))]
    NotYetValid { at: SystemTime },
    #[error("the token is not a registration token")]
    WrongAudience,
    #[error("a registration token cannot be scoped to both a customer and the organization")]
    ConflictingScope,
    #[error("failed to generate or load the key ring")]
    Key,
    #[error("failed to sign the registration token")]
    Sign { source: jsonwebtoken::errors::Error },
    #[error(transparent)]
    Seal(#[from] SealError),
}

impl TokenError {
    /// Returns a metrics label from a fixed set.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed | Self::ConflictingScope => "token_malformed",
            Self::BadSignature => "token_bad_signature",
            Self::Expired { .. } => "token_expired",
            Self::NotYetValid { .. } => "token_not_yet_valid",
            Self::WrongAudience => "token_wrong_audience",
            Self::Key | Self::Sign { .. } | Self::Seal(_) => "token_key",
        }
    }
}

/// The claims of a registration token. Times are Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenClaims {
    #[serde(rename = "jti")]
    pub id: TokenId,
    #[serde(rename = "sub")]
    pub group: GroupId,
    #[serde(rename = "cus", default, skip_serializing_if = "Option::is_none")]
    pub customer: Option<CustomerId>,
    #[serde(default)]
    pub org_only: bool,
    #[serde(rename = "iat")]
    pub issued_at: u64,
    #[serde(rename = "nbf", default, skip_serializing_if = "Option::is_none")]
    pub not_before: Option<u64>,
    /// The first second at which the token is invalid.
    #[serde(rename = "exp")]
    pub expires_at: u64,
    /// Maximum number of enrollments, enforced by the store. `None` is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_uses: Option<u32>,
    /// The group's token generation at issue time. Incrementing the group's generation invalidates
    /// the token.
    #[serde(rename = "gen")]
    pub generation: u32,
    /// The [`CaFingerprint`](crate::CaFingerprint) of the gateway's CA, which the agent reads to
    /// decide whom it may send the token to.
    #[serde(rename = "ca", default, skip_serializing_if = "Option::is_none")]
    pub ca_fingerprint: Option<String>,
}

#[derive(Serialize)]
struct JwtPayload<'a> {
    iss: &'static str,
    aud: &'static str,
    #[serde(flatten)]
    claims: &'a TokenClaims,
}

/// The key in the [`KeyRing`](crate::KeyRing) that signs registration tokens.
pub struct TokenKey {
    encoding_key: EncodingKey,
    public: Vec<u8>,
}

impl TokenKey {
    /// # Errors
    ///
    /// Fails if the key cannot be encoded.
    pub fn new(pair: &Ed25519KeyPair) -> Result<Self, TokenError> {
        let pkcs8 = pair.to_pkcs8v1().map_err(|_| TokenError::Key)?;
        Ok(Self {
            encoding_key: EncodingKey::from_ed_der(pkcs8.as_ref()),
            public: pair.public_key().as_ref().to_vec(),
        })
    }

    /// Returns a signed token with these claims.
    ///
    /// # Errors
    ///
    /// Fails if the claims set both `customer` and `org_only`, or if signing fails.
    pub fn issue(&self, claims: &TokenClaims) -> Result<String, TokenError> {
        if claims.customer.is_some() && claims.org_only {
            return Err(TokenError::ConflictingScope);
        }
        let payload = JwtPayload {
            iss: ISSUER,
            aud: AUDIENCE,
            claims,
        };
        jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &payload, &self.encoding_key)
            .map_err(|source| TokenError::Sign { source })
    }

    /// Verifies a token and returns its claims. Surrounding whitespace is ignored, and no clock
    /// skew is tolerated.
    ///
    /// # Errors
    ///
    /// Fails if the signature, audience or validity period is wrong. The signature is checked
    /// first, so errors reveal nothing about the claims of a forged token.
    pub fn verify(&self, text: &str, now: SystemTime) -> Result<TokenClaims, TokenError> {
        let text = text.trim();
        if text.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::Malformed);
        }

        let payload = self.verify_signature(text)?;
        if payload["iss"] != ISSUER || payload["aud"] != AUDIENCE {
            return Err(TokenError::WrongAudience);
        }

        let claims: TokenClaims =
            serde_json::from_value(payload).map_err(|_| TokenError::Malformed)?;
        if claims.customer.is_some() && claims.org_only {
            return Err(TokenError::ConflictingScope);
        }

        let expires = to_system_time(claims.expires_at)?;
        if now >= expires {
            return Err(TokenError::Expired { at: expires });
        }
        if let Some(not_before) = claims.not_before {
            let starts = to_system_time(not_before)?;
            if now < starts {
                return Err(TokenError::NotYetValid { at: starts });
            }
        }
        Ok(claims)
    }

    fn verify_signature(&self, text: &str) -> Result<serde_json::Value, TokenError> {
        // `jsonwebtoken` would use the system clock instead of `now`, so let it check only the
        // signature.
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        jsonwebtoken::decode(text, &DecodingKey::from_ed_der(&self.public), &validation)
            .map(|token| token.claims)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => {
                    TokenError::BadSignature
                }
                _ => TokenError::Malformed,
            })
    }
}

fn to_system_time(unix_s: u64) -> Result<SystemTime, TokenError> {
    UNIX_EPOCH
        .checked_add(Duration::from_secs(unix_s))
        .ok_or(TokenError::Malformed)
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey(Ed25519)")
    }
}

#[cfg(test)]
mod tests;
