//! Registration tokens: a signed permission to enrol an agent in one group.
//!
//! A token is a JWT signed with Ed25519. This module checks the token itself. The gateway's store then checks
//! what only it knows: whether the token was revoked, how often it was used, and the group's generation.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::{
    encoding::AsDer,
    signature::{Ed25519KeyPair, KeyPair},
};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, errors::ErrorKind};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::id::{CustomerId, GroupId, TokenId};
use zeroize::Zeroizing;

use crate::{
    access_key::AccessKeys,
    seal::{OperatorKey, SealError},
};

/// The longest token that is read, in bytes.
pub const TOKEN_BYTES_MAX: usize = 4096;

const ISSUER: &str = "warren-gateway";
const AUDIENCE: &str = "warren-enrol";
const PURPOSE: &str = "registration token key";

/// Why a token is refused, or cannot be made.
#[derive(Debug, Error)]
pub enum TokenError {
    #[error("the registration token is malformed; check that it was copied in full")]
    Malformed,
    #[error(
        "the registration token was not issued by this gateway; create a token on the gateway that the agent connects to"
    )]
    BadSignature,
    #[error("the registration token expired at {}; create a new one", warren_core::text::timestamp(*at))]
    Expired { at: SystemTime },
    #[error("the registration token is not valid until {}; check for clock skew", warren_core::text::timestamp(*at))]
    NotYetValid { at: SystemTime },
    #[error("the token is not a registration token")]
    WrongAudience,
    #[error("a registration token cannot be scoped to both a customer and the organization")]
    TwoOwners,
    #[error("failed to generate or load the token signing key")]
    Key,
    #[error("failed to sign the registration token")]
    Sign { source: jsonwebtoken::errors::Error },
    #[error(transparent)]
    Seal(#[from] SealError),
}

impl TokenError {
    /// A label for metrics; one of a few words.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed | Self::TwoOwners => "token_malformed",
            Self::BadSignature => "token_bad_signature",
            Self::Expired { .. } => "token_expired",
            Self::NotYetValid { .. } => "token_not_yet_valid",
            Self::WrongAudience => "token_wrong_audience",
            Self::Key | Self::Sign { .. } | Self::Seal(_) => "token_key",
        }
    }
}

/// The content of a token. Times are seconds since 1970.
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
    /// The first second at which the token is refused.
    #[serde(rename = "exp")]
    pub expires_at: u64,
    /// How many agents may enrol with it; `None` is any number. Counted by the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_uses: Option<u32>,
    /// The group's generation when the token was made. The store refuses the token once the group has a
    /// higher one.
    #[serde(rename = "gen")]
    pub generation: u32,
}

#[derive(Serialize)]
struct Envelope<'a> {
    iss: &'static str,
    aud: &'static str,
    #[serde(flatten)]
    claims: &'a TokenClaims,
}

/// The gateway's key for signing tokens. Store it [`sealed`](Self::export); all gateways of one store use the
/// same key.
pub struct TokenKey {
    pkcs8: Zeroizing<Vec<u8>>,
    pair: Ed25519KeyPair,
    signing: EncodingKey,
    verifier: TokenVerifier,
}

impl TokenKey {
    pub fn generate() -> Result<Self, TokenError> {
        let pair = Ed25519KeyPair::generate().map_err(|_| TokenError::Key)?;
        let pkcs8 =
            AsDer::<aws_lc_rs::encoding::Pkcs8V1Der<'_>>::as_der(&pair).map_err(|_| TokenError::Key)?;
        Self::from_pkcs8(pkcs8.as_ref())
    }

    /// The key in the form to store, sealed with the operator's key.
    pub fn export(&self, operator: &OperatorKey) -> Result<String, TokenError> {
        Ok(operator.seal(PURPOSE, &self.pkcs8)?)
    }

    /// Restores what [`Self::export`] gave.
    pub fn import(sealed: &str, operator: &OperatorKey) -> Result<Self, TokenError> {
        Self::from_pkcs8(&operator.open(PURPOSE, sealed)?)
    }

    /// Derived from this key, so that all gateways of one store make the same pairs.
    pub fn access_keys(&self) -> AccessKeys {
        AccessKeys::new(&self.pkcs8)
    }

    /// Derives the key for session cookies, which is the same on all gateways of one store.
    pub fn cookie_key(&self) -> crate::CookieKey {
        crate::CookieKey::new(&self.pkcs8)
    }

    pub(crate) const fn pair(&self) -> &Ed25519KeyPair {
        &self.pair
    }

    /// The public half, which can verify but not issue.
    pub fn verifier(&self) -> TokenVerifier {
        self.verifier.clone()
    }

    /// Makes a signed token with these `claims`.
    pub fn issue(&self, claims: &TokenClaims) -> Result<String, TokenError> {
        if claims.customer.is_some() && claims.org_only {
            return Err(TokenError::TwoOwners);
        }
        let envelope = Envelope { iss: ISSUER, aud: AUDIENCE, claims };
        jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), &envelope, &self.signing)
            .map_err(|source| TokenError::Sign { source })
    }

    /// See [`TokenVerifier::verify`].
    pub fn verify(&self, text: &str, now: SystemTime) -> Result<TokenClaims, TokenError> {
        self.verifier.verify(text, now)
    }

    fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, TokenError> {
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8).map_err(|_| TokenError::Key)?;
        let public = pair.public_key().as_ref();
        let verifier = TokenVerifier { public: public.try_into().map_err(|_| TokenError::Key)? };
        let signing = EncodingKey::from_ed_der(pkcs8);
        Ok(Self { pkcs8: Zeroizing::new(pkcs8.to_vec()), pair, signing, verifier })
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenKey").field("verifier", &self.verifier).finish_non_exhaustive()
    }
}

/// The public half of a [`TokenKey`].
#[derive(Clone, PartialEq, Eq)]
pub struct TokenVerifier {
    public: [u8; 32],
}

impl TokenVerifier {
    /// The raw Ed25519 public key.
    pub fn public_key(&self) -> &[u8; 32] {
        &self.public
    }

    pub fn from_public_key(public: [u8; 32]) -> Self {
        Self { public }
    }

    /// Checks signature, purpose and times, in this order, so that errors give details only of a token with a
    /// valid signature. Times have no tolerance. White space around the token is ignored.
    pub fn verify(&self, text: &str, now: SystemTime) -> Result<TokenClaims, TokenError> {
        let text = text.trim();
        if text.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Malformed);
        }
        let said = self.signed(text)?;
        if said["iss"] != ISSUER || said["aud"] != AUDIENCE {
            return Err(TokenError::WrongAudience);
        }
        let claims: TokenClaims = serde_json::from_value(said).map_err(|_| TokenError::Malformed)?;
        if claims.customer.is_some() && claims.org_only {
            return Err(TokenError::TwoOwners);
        }
        let at = |seconds| UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).ok_or(TokenError::Malformed);
        let expires = at(claims.expires_at)?;
        if now >= expires {
            return Err(TokenError::Expired { at: expires });
        }
        if let Some(not_before) = claims.not_before
            && now < at(not_before)?
        {
            return Err(TokenError::NotYetValid { at: at(not_before)? });
        }
        Ok(claims)
    }

    fn signed(&self, text: &str) -> Result<serde_json::Value, TokenError> {
        // `jsonwebtoken` would use the system's clock instead of `now`, so it checks only the signature.
        let mut validation = Validation::new(Algorithm::EdDSA);
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.required_spec_claims.clear();
        jsonwebtoken::decode(text, &DecodingKey::from_ed_der(&self.public), &validation)
            .map(|token| token.claims)
            .map_err(|error| match error.kind() {
                ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm => TokenError::BadSignature,
                _ => TokenError::Malformed,
            })
    }
}

impl fmt::Debug for TokenVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenVerifier(Ed25519)")
    }
}

#[cfg(test)]
mod tests;
