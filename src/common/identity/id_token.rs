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
const BYTES_MAX: usize = 64 << 10;
/// Maximum number of keys read from a JWK set.
const KEYS_MAX: usize = 64;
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
    Algorithm,
    /// The provider may have rotated its keys since they were fetched.
    #[error("the ID token's signing key is not in the identity provider's JWKS")]
    UnknownKey,
    #[error("the ID token has an invalid signature")]
    BadSignature,
    #[error("the ID token's issuer does not match `oidc.issuer`")]
    Issuer,
    #[error("the ID token's audience does not match `oidc.client_id`")]
    Audience,
    #[error("the ID token's nonce does not match this sign-in attempt")]
    Nonce,
    #[error("the ID token expired {0}s ago; check the gateway's clock")]
    Ended(u64),
    #[error("the ID token is dated {0}s in the future; check the gateway's clock")]
    Future(u64),
}

/// The claim values that a token must have.
#[derive(Debug, Clone, Copy)]
pub struct Expected<'a> {
    pub issuer: &'a str,
    pub client_id: &'a str,
    pub nonce: &'a str,
}

/// An identity provider's public signing keys (a JWK set; RFC 7517, section 5).
#[derive(Debug, Clone, Default)]
pub struct LoginKeys(Vec<Jwk>);

impl LoginKeys {
    /// Parses a JWK set, skipping encryption keys and unsupported key types.
    pub fn read(document: &Value) -> Self {
        let keys = document["keys"].as_array().into_iter().flatten().take(KEYS_MAX);
        let read = keys.filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Self(read.filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption)).collect())
    }

    /// Checks the token's signature, issuer, audience, nonce and validity period, and returns its claims.
    ///
    /// # Errors
    ///
    /// Returns the error of the first check that fails, in the order listed.
    pub fn check(
        &self,
        token: &str,
        expected: Expected<'_>,
        now: SystemTime,
    ) -> Result<Claims, IdTokenError> {
        let claims = self.signed(token)?;
        if claims.get("iss").and_then(Value::as_str) != Some(expected.issuer) {
            return Err(IdTokenError::Issuer);
        }
        if !is_for(&claims, expected.client_id) {
            return Err(IdTokenError::Audience);
        }
        if claims.get("nonce").and_then(Value::as_str) != Some(expected.nonce) {
            return Err(IdTokenError::Nonce);
        }
        let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let second = |name: &str| claims.get(name).and_then(Value::as_f64).map(|second| second as u64);
        let ends_s = second("exp").ok_or(IdTokenError::Malformed)?;
        if now_s >= ends_s.saturating_add(LEEWAY_S) {
            return Err(IdTokenError::Ended(now_s - ends_s));
        }
        let begins_s = second("iat").max(second("nbf")).ok_or(IdTokenError::Malformed)?;
        if begins_s > now_s + LEEWAY_S {
            return Err(IdTokenError::Future(begins_s - now_s));
        }
        Ok(claims)
    }

    fn signed(&self, token: &str) -> Result<Claims, IdTokenError> {
        if token.len() > BYTES_MAX {
            return Err(IdTokenError::Malformed);
        }
        let header = jsonwebtoken::decode_header(token).map_err(|error| match error.kind() {
            // The library reports an unknown algorithm, such as `none`, as a JSON error.
            ErrorKind::Json(_) => IdTokenError::Algorithm,
            _ => IdTokenError::Malformed,
        })?;
        let mut fitting = self.0.iter().filter(|key| {
            header.kid.is_none() || key.common.key_id.is_none() || key.common.key_id == header.kid
        });
        // The key type limits the allowed algorithms. The token's header alone never selects one.
        let mut seen = IdTokenError::UnknownKey;
        let found = fitting.find_map(|key| {
            if !algorithms(key).contains(&header.alg) {
                return None;
            }
            match verify(token, key, header.alg) {
                Ok(claims) => Some(claims),
                Err(error) => {
                    seen = error;
                    None
                }
            }
        });
        if found.is_none() && !KNOWN.contains(&header.alg) {
            return Err(IdTokenError::Algorithm);
        }
        found.ok_or(seen)
    }
}

const KNOWN: [Algorithm; 9] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
    Algorithm::ES256,
    Algorithm::ES384,
    Algorithm::EdDSA,
];

/// Returns the signature algorithms allowed for `key`. Symmetric algorithms are never allowed.
fn algorithms(key: &Jwk) -> &'static [Algorithm] {
    match &key.algorithm {
        AlgorithmParameters::RSA(_) => &KNOWN[..6],
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P256 => &KNOWN[6..7],
        AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P384 => &KNOWN[7..8],
        AlgorithmParameters::OctetKeyPair(_) => &KNOWN[8..],
        _ => &[],
    }
}

fn verify(token: &str, key: &Jwk, algorithm: Algorithm) -> Result<Claims, IdTokenError> {
    let key = DecodingKey::from_jwk(key).map_err(|_| IdTokenError::UnknownKey)?;
    // `jsonwebtoken` would use the system clock instead of `now`, so let it check only the signature.
    let mut validation = Validation::new(algorithm);
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    jsonwebtoken::decode(token, &key, &validation).map(|token| token.claims).map_err(|error| {
        match error.kind() {
            ErrorKind::InvalidSignature => IdTokenError::BadSignature,
            _ => IdTokenError::Malformed,
        }
    })
}

/// Returns whether the token was issued to `client_id`. A token with several audiences must also name the
/// client in `azp`.
fn is_for(claims: &Claims, client_id: &str) -> bool {
    let asked_by = claims.get("azp").map(|azp| azp.as_str() == Some(client_id));
    match claims.get("aud") {
        Some(Value::String(one)) => one == client_id && asked_by != Some(false),
        Some(Value::Array(all)) => {
            let has = all.iter().any(|one| one.as_str() == Some(client_id));
            has && asked_by.unwrap_or(all.len() == 1)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
