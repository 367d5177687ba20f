//! Validates the ID tokens of an identity provider (OpenID Connect Core 1.0, section 3.1.3.7).

use std::time::{SystemTime, UNIX_EPOCH};

use jsonwebtoken::{
    Algorithm, DecodingKey, Validation,
    errors::ErrorKind,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse},
};
use serde_json::{Map, Value};
use thiserror::Error;

/// Maximum size of a token, in bytes. Group claims can be large.
const MAX_TOKEN_BYTES: usize = 64 << 10;
/// Maximum number of keys read from a JWK set.
const MAX_KEYS: usize = 64;
/// Tolerated clock skew, in seconds.
const LEEWAY_S: u64 = 60;

/// The claims of an ID token.
pub type Claims = Map<String, Value>;

/// The reason an ID token was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum IdTokenError {
    #[error("the ID token is malformed")]
    Malformed,
    #[error(
        "the ID token uses an unsupported signing algorithm; expected RS256, PS256, ES256, ES384 or EdDSA"
    )]
    UnsupportedAlgorithm,
    /// The token's signing key is unknown. The provider may have rotated its keys since they were
    /// fetched.
    #[error("the ID token's signing key is not in the identity provider's JWKS")]
    UnknownKey,
    #[error("the ID token has an invalid signature")]
    BadSignature,
    #[error("the ID token's issuer does not match `oidc.issuer`")]
    WrongIssuer,
    #[error("the ID token's audience does not match `oidc.client_id`")]
    WrongAudience,
    #[error("the ID token's nonce does not match this sign-in attempt")]
    WrongNonce,
    #[error("the ID token expired {0}s ago; check the gateway's clock")]
    Expired(u64),
    #[error("the ID token is dated {0}s in the future; check the gateway's clock")]
    NotYetValid(u64),
}

/// The claim values that a token must have.
#[derive(Debug, Clone, Copy)]
pub struct ExpectedClaims<'a> {
    pub issuer: &'a str,
    pub client_id: &'a str,
    pub nonce: &'a str,
}

/// An identity provider's public signing keys (a JWK set; RFC 7517, section 5).
#[derive(Debug, Clone, Default)]
pub struct Jwks(Vec<Jwk>);

impl Jwks {
    /// Parses a JWK set, skipping encryption keys and unsupported key types.
    pub fn from_json(document: &Value) -> Self {
        let keys = document["keys"]
            .as_array()
            .into_iter()
            .flatten()
            .take(MAX_KEYS);
        let parsed = keys.filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Self(
            parsed
                .filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption))
                .collect(),
        )
    }

    /// Checks the token's signature, issuer, audience, nonce and validity period, and returns its
    /// claims.
    ///
    /// # Errors
    ///
    /// Returns the error of the first check that fails, in the order listed.
    pub fn validate(
        &self,
        token: &str,
        expected: ExpectedClaims<'_>,
        now: SystemTime,
    ) -> Result<Claims, IdTokenError> {
        let claims = self.verify_signature(token)?;

        if claims.get("iss").and_then(Value::as_str) != Some(expected.issuer) {
            return Err(IdTokenError::WrongIssuer);
        }
        if !has_audience(&claims, expected.client_id) {
            return Err(IdTokenError::WrongAudience);
        }
        if claims.get("nonce").and_then(Value::as_str) != Some(expected.nonce) {
            return Err(IdTokenError::WrongNonce);
        }

        let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let expires_s = read_timestamp(&claims, "exp").ok_or(IdTokenError::Malformed)?;
        if now_s >= expires_s.saturating_add(LEEWAY_S) {
            return Err(IdTokenError::Expired(now_s - expires_s));
        }

        let not_before_s = read_timestamp(&claims, "iat")
            .max(read_timestamp(&claims, "nbf"))
            .ok_or(IdTokenError::Malformed)?;
        if not_before_s > now_s + LEEWAY_S {
            return Err(IdTokenError::NotYetValid(not_before_s - now_s));
        }
        Ok(claims)
    }

    /// Returns whether both sets contain the same public key, whatever its ID.
    pub fn shares_key_with(&self, other: &Self) -> bool {
        self.0.iter().any(|key| {
            other
                .0
                .iter()
                .any(|candidate| key.algorithm == candidate.algorithm)
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|key| allowed_algorithms(key).is_empty())
    }

    pub(crate) fn verify_signature(&self, token: &str) -> Result<Claims, IdTokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(IdTokenError::Malformed);
        }

        let header = jsonwebtoken::decode_header(token).map_err(|error| match error.kind() {
            // The library reports an unknown algorithm, such as `none`, as a JSON error.
            ErrorKind::Json(_) => IdTokenError::UnsupportedAlgorithm,
            _ => IdTokenError::Malformed,
        })?;
        if !is_supported(header.alg) {
            return Err(IdTokenError::UnsupportedAlgorithm);
        }

        let candidates = self.0.iter().filter(|key| {
            header.kid.is_none() || key.common.key_id.is_none() || key.common.key_id == header.kid
        });
        // The key type limits the allowed algorithms. The token's header alone never selects one.
        let mut last_error = IdTokenError::UnknownKey;
        for key in candidates.filter(|key| allowed_algorithms(key).contains(&header.alg)) {
            match verify_with_key(token, key, header.alg) {
                Ok(claims) => return Ok(claims),
                Err(error) => last_error = error,
            }
        }

        Err(last_error)
    }
}

/// Returns a claim that is a time, in whole Unix seconds.
fn read_timestamp(claims: &Claims, name: &str) -> Option<u64> {
    Some(claims.get(name)?.as_f64()? as u64)
}

const RSA_ALGORITHMS: &[Algorithm] = &[
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];

fn is_supported(algorithm: Algorithm) -> bool {
    RSA_ALGORITHMS.contains(&algorithm)
        || matches!(
            algorithm,
            Algorithm::ES256 | Algorithm::ES384 | Algorithm::EdDSA
        )
}

/// Returns the signature algorithms allowed for `key`. Symmetric algorithms are never allowed.
fn allowed_algorithms(key: &Jwk) -> &'static [Algorithm] {
    match &key.algorithm {
        AlgorithmParameters::RSA(_) => RSA_ALGORITHMS,
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P256 => {
            &[Algorithm::ES256]
        }
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P384 => {
            &[Algorithm::ES384]
        }
        AlgorithmParameters::OctetKeyPair(_) => &[Algorithm::EdDSA],
        _ => &[],
    }
}

fn verify_with_key(token: &str, key: &Jwk, algorithm: Algorithm) -> Result<Claims, IdTokenError> {
    let key = DecodingKey::from_jwk(key).map_err(|_| IdTokenError::UnknownKey)?;
    // `jsonwebtoken` would use the system clock instead of `now`, so let it check only the
    // signature.
    let mut validation = Validation::new(algorithm);
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    jsonwebtoken::decode(token, &key, &validation)
        .map(|token| token.claims)
        .map_err(|error| match error.kind() {
            ErrorKind::InvalidSignature => IdTokenError::BadSignature,
            _ => IdTokenError::Malformed,
        })
}

/// Returns whether the token was issued to `client_id`. A token with several audiences must also
/// name the client in `azp`.
fn has_audience(claims: &Claims, client_id: &str) -> bool {
    let azp_matches = claims.get("azp").map(|azp| azp.as_str() == Some(client_id));
    match claims.get("aud") {
        Some(Value::String(audience)) => audience == client_id && azp_matches != Some(false),
        Some(Value::Array(audiences)) => {
            let is_listed = audiences
                .iter()
                .any(|audience| audience.as_str() == Some(client_id));
            is_listed && azp_matches.unwrap_or(audiences.len() == 1)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
