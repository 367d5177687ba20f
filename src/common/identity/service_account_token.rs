//! Verifies the projected ServiceAccount tokens of Kubernetes pods, which are JWTs (RFC 7519) that
//! their cluster signs.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use thiserror::Error;
use warren_core::message_formatting::display_timestamp;
use x509_parser::{
    pem::Pem,
    prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate},
    public_key::PublicKey,
};

use crate::Jwks;

const SUBJECT_PREFIX: &str = "system:serviceaccount:";
/// How far a cluster's clock may be ahead. Expiry has no leeway, because the kubelet renews tokens
/// early.
const NOT_BEFORE_LEEWAY: Duration = Duration::from_secs(60);
/// The start of the year 9999. Later times are clamped to it, so that every platform can represent
/// them.
const LAST_TIME_S: u64 = 253_370_764_800;

/// A cluster's keys cannot be used. The messages never quote the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ClusterKeysError {
    #[error("contains a private key; provide only the cluster's public keys")]
    PrivateKey,
    #[error(
        "expected a JWKS document or PEM public keys, with at least one RSA, P-256 or P-384 key"
    )]
    NoKeys,
}

/// A correctly signed token is outside its validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum TokenLifetimeError {
    #[error("the ServiceAccount token does not expire; use a projected token")]
    NoExpiry,
    #[error("the ServiceAccount token expired at {}", display_timestamp(*.0))]
    Expired(SystemTime),
    #[error("the ServiceAccount token is not valid until {}; check for clock skew", display_timestamp(*.0))]
    NotYetValid(SystemTime),
}

/// Parses a cluster's public keys: a JWK set (RFC 7517, section 5), or PEM public keys and
/// certificates.
///
/// # Errors
///
/// Fails if the text has a private key or no usable public key.
pub fn parse_cluster_keys(text: &str) -> Result<Jwks, ClusterKeysError> {
    let document = serde_json::from_str(text).unwrap_or_else(|_| {
        let blocks = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
        json!({"keys": blocks.filter_map(|block| pem_to_jwk(&block)).collect::<Vec<_>>()})
    });
    let mut listed = document["keys"].as_array().into_iter().flatten();
    if text.contains("PRIVATE KEY") || listed.any(|key| key.get("d").is_some()) {
        return Err(ClusterKeysError::PrivateKey);
    }
    Some(Jwks::from_json(&document))
        .filter(|keys| !keys.is_empty())
        .ok_or(ClusterKeysError::NoKeys)
}

/// Converts a public key or certificate to a JWK (RFC 7518, section 6).
fn pem_to_jwk(block: &Pem) -> Option<Value> {
    let info = match block.label.as_str() {
        "CERTIFICATE" => {
            let (_, certificate) = X509Certificate::from_der(&block.contents).ok()?;
            certificate.tbs_certificate.subject_pki
        }
        _ => SubjectPublicKeyInfo::from_der(&block.contents).ok()?.1,
    };

    match info.parsed().ok()? {
        PublicKey::RSA(key) => {
            // A DER integer starts with a zero byte if its top bit is set.
            let modulus = key.modulus.strip_prefix(&[0]).unwrap_or(key.modulus);
            let n = URL_SAFE_NO_PAD.encode(modulus);
            let e = URL_SAFE_NO_PAD.encode(key.exponent);
            Some(json!({"kty": "RSA", "n": n, "e": e}))
        }
        PublicKey::EC(point) => {
            // An uncompressed point starts with the byte 4 (SEC 1, section 2.3.3).
            let coordinates = point.data().strip_prefix(&[4])?;
            let curve = match coordinates.len() {
                64 => "P-256",
                96 => "P-384",
                _ => return None,
            };
            let (x, y) = coordinates.split_at(coordinates.len() / 2);
            let x = URL_SAFE_NO_PAD.encode(x);
            let y = URL_SAFE_NO_PAD.encode(y);
            Some(json!({"kty": "EC", "crv": curve, "x": x, "y": y}))
        }
        _ => None,
    }
}

/// A token that claims to belong to a ServiceAccount. Its claims mean nothing until
/// [`is_signed_by`](Self::is_signed_by) has returned `true`.
pub struct ServiceAccountToken<'a> {
    text: &'a str,
    claims: Value,
    /// `NAMESPACE/NAME`.
    account: String,
}

impl<'a> ServiceAccountToken<'a> {
    /// Returns `None` if `text` is any other kind of token.
    pub fn parse(text: &'a str) -> Option<Self> {
        let text = text.trim();
        let claims: Value =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text.split('.').nth(1)?).ok()?).ok()?;
        let (namespace, name) = claims["sub"]
            .as_str()?
            .strip_prefix(SUBJECT_PREFIX)?
            .split_once(':')?;
        let account = format!("{namespace}/{name}");
        Some(Self {
            text,
            claims,
            account,
        })
    }

    /// Returns the ServiceAccount, as `NAMESPACE/NAME`.
    pub fn account(&self) -> &str {
        &self.account
    }

    /// Returns the name of the pod that the token is bound to, if any.
    pub fn pod(&self) -> Option<&str> {
        self.claims["kubernetes.io"]["pod"]["name"].as_str()
    }

    /// Returns whether the cluster with this issuer and these keys issued the token.
    pub fn is_signed_by(&self, issuer: &str, keys: &Jwks) -> bool {
        self.claims["iss"] == issuer && keys.verify_signature(self.text).is_ok()
    }

    /// Returns whether `audience` is one of the token's audiences.
    pub fn has_audience(&self, audience: &str) -> bool {
        match &self.claims["aud"] {
            Value::Array(audiences) => audiences.iter().any(|listed| listed == audience),
            single => single == audience,
        }
    }

    /// Checks the validity period.
    ///
    /// # Errors
    ///
    /// Fails if the token has no expiry, has expired or is not valid yet.
    pub fn check_lifetime(&self, now: SystemTime) -> Result<(), TokenLifetimeError> {
        let end = self.read_time("exp").ok_or(TokenLifetimeError::NoExpiry)?;
        if now >= end {
            return Err(TokenLifetimeError::Expired(end));
        }

        if let Some(start) = self.read_time("nbf")
            && now + NOT_BEFORE_LEEWAY < start
        {
            return Err(TokenLifetimeError::NotYetValid(start));
        }
        Ok(())
    }

    fn read_time(&self, claim: &str) -> Option<SystemTime> {
        // A NumericDate may have a fraction (RFC 7519, section 2).
        let seconds = self.claims[claim].as_f64()? as u64;
        UNIX_EPOCH.checked_add(Duration::from_secs(seconds.min(LAST_TIME_S)))
    }
}

impl std::fmt::Debug for ServiceAccountToken<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServiceAccountToken")
            .field("account", &self.account)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::{
        encoding::{AsDer, PublicKeyX509Der},
        rand::SystemRandom,
        rsa::{KeyPair as RsaKeyPair, KeySize},
        signature::{KeyPair, RSA_PKCS1_SHA256},
    };
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn encode_token(algorithm: &str, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let [header, claims] = [&json!({"alg": algorithm, "kid": "k"}), claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = format!("{header}.{claims}");
        format!(
            "{signed}.{}",
            URL_SAFE_NO_PAD.encode(sign(signed.as_bytes()))
        )
    }

    #[test]
    fn only_the_clusters_key_and_issuer_verify_a_token() {
        let key = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        let der: PublicKeyX509Der<'_> = key.public_key().as_der().unwrap();
        let pem = format!(
            "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n",
            STANDARD.encode(der.as_ref())
        );
        let keys = parse_cluster_keys(&pem).unwrap();
        let claims =
            json!({"iss": "one", "sub": "system:serviceaccount:site:agent", "aud": ["warren"]});
        let text = encode_token("RS256", &claims, |message| {
            let mut signature = vec![0; key.public_modulus_len()];
            key.sign(
                &RSA_PKCS1_SHA256,
                &SystemRandom::new(),
                message,
                &mut signature,
            )
            .unwrap();
            signature
        });
        let token = ServiceAccountToken::parse(&text).unwrap();
        assert_eq!(token.account(), "site/agent");
        assert!(token.is_signed_by("one", &keys) && !token.is_signed_by("other", &keys));
        assert!(token.has_audience("warren") && !token.has_audience("war"));
        for algorithm in ["none", "HS256", "RS256"] {
            let forged = encode_token(algorithm, &claims, |_| vec![1; 256]);
            assert!(
                !ServiceAccountToken::parse(&forged)
                    .unwrap()
                    .is_signed_by("one", &keys),
                "{algorithm}"
            );
        }
    }

    #[test]
    fn token_must_expire_and_be_current() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        for (mut claims, expected) in [
            (json!({"exp": 1_001, "nbf": 1_060}), Ok(())),
            (
                json!({"exp": 1_000}),
                Err(TokenLifetimeError::Expired(at(1_000))),
            ),
            (
                json!({"exp": 2_000, "nbf": 1_061}),
                Err(TokenLifetimeError::NotYetValid(at(1_061))),
            ),
            (
                json!({"exp": 2_000.5, "nbf": 1_061.5}),
                Err(TokenLifetimeError::NotYetValid(at(1_061))),
            ),
            (
                json!({"exp": 2_000, "nbf": u64::MAX}),
                Err(TokenLifetimeError::NotYetValid(at(LAST_TIME_S))),
            ),
            (json!({}), Err(TokenLifetimeError::NoExpiry)),
        ] {
            claims["sub"] = "system:serviceaccount:a:b".into();
            let text = encode_token("RS256", &claims, |_| Vec::new());
            assert_eq!(
                ServiceAccountToken::parse(&text)
                    .unwrap()
                    .check_lifetime(at(1_000)),
                expected
            );
        }
    }

    #[test]
    fn private_and_symmetric_keys_are_rejected() {
        for (text, expected) in [
            (
                "-----BEGIN RSA PRIVATE KEY-----",
                ClusterKeysError::PrivateKey,
            ),
            (
                r#"{"keys": [{"kty": "RSA", "n": "AQAB", "e": "AQAB", "d": "AQAB"}]}"#,
                ClusterKeysError::PrivateKey,
            ),
            (
                r#"{"keys": [{"kty": "oct", "k": "AQAB"}]}"#,
                ClusterKeysError::NoKeys,
            ),
            ("jwks.json", ClusterKeysError::NoKeys),
        ] {
            assert_eq!(parse_cluster_keys(text).unwrap_err(), expected, "{text}");
        }
    }
}
