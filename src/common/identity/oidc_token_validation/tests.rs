//! Tests of ID token validation.

use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{EncodingKey, Header};
use serde_json::json;

use super::*;

const NOW: u64 = 1_800_000_000;
const EXPECTED: ExpectedClaims<'static> = ExpectedClaims {
    issuer: "https://login.example",
    client_id: "warren",
    nonce: "n1",
};

struct TestProvider {
    key: EncodingKey,
    jwk: Value,
}

fn provider(kid: &str) -> TestProvider {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let public = pair.public_key().as_ref().to_vec();
    let pkcs8 = pair.to_pkcs8v1().unwrap();
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let jwk = json!({ "kty": "EC", "crv": "P-256", "kid": kid, "x": encode(&public[1..33]), "y": encode(&public[33..]) });
    TestProvider {
        key: EncodingKey::from_ec_der(pkcs8.as_ref()),
        jwk,
    }
}

fn claims() -> Value {
    json!({ "iss": EXPECTED.issuer, "aud": "warren", "nonce": "n1", "sub": "7", "iat": NOW, "exp": NOW + 300 })
}

fn token(provider: &TestProvider, kid: &str, claims: &Value) -> String {
    let header = Header {
        kid: Some(kid.to_owned()),
        ..Header::new(Algorithm::ES256)
    };
    jsonwebtoken::encode(&header, claims, &provider.key).unwrap()
}

fn validate(keys: &[&TestProvider], token: &str, now_s: u64) -> Result<Claims, IdTokenError> {
    let keys = keys
        .iter()
        .map(|provider| provider.jwk.clone())
        .collect::<Vec<_>>();
    Jwks::from_json(&json!({ "keys": keys })).validate(
        token,
        EXPECTED,
        UNIX_EPOCH + Duration::from_secs(now_s),
    )
}

#[test]
fn invalid_claims_are_rejected() {
    let provider = provider("a");
    let validate_with = |key: &str, value: Value| {
        let mut claims = claims();
        claims[key] = value;
        validate(&[&provider], &token(&provider, "a", &claims), NOW)
            .map(|claims| claims["sub"].clone())
    };
    assert_eq!(validate_with("aud", json!("warren")), Ok(json!("7")));
    assert_eq!(validate_with("aud", json!(["warren"])), Ok(json!("7")));
    for (key, value, expected) in [
        (
            "iss",
            json!("https://login.example/"),
            IdTokenError::WrongIssuer,
        ),
        ("aud", json!("other"), IdTokenError::WrongAudience),
        (
            "aud",
            json!(["warren", "other"]),
            IdTokenError::WrongAudience,
        ),
        ("azp", json!("other"), IdTokenError::WrongAudience),
        ("nonce", json!("n2"), IdTokenError::WrongNonce),
        ("nonce", json!(null), IdTokenError::WrongNonce),
        ("exp", json!(null), IdTokenError::Malformed),
        ("exp", json!(NOW - 90), IdTokenError::Expired(90)),
        ("iat", json!(NOW + 90), IdTokenError::NotYetValid(90)),
    ] {
        assert_eq!(
            validate_with(key, value.clone()),
            Err(expected),
            "{key}: {value}"
        );
    }
}

#[test]
fn signature_must_match_a_provider_key() {
    let ours = provider("a");
    let theirs = provider("b");
    let good = token(&ours, "a", &claims());
    assert!(validate(&[&theirs, &ours], &good, NOW).is_ok());
    assert_eq!(
        validate(&[&theirs], &good, NOW),
        Err(IdTokenError::UnknownKey)
    );
    assert_eq!(validate(&[], &good, NOW), Err(IdTokenError::UnknownKey));
    let forged = token(&theirs, "a", &claims());
    assert_eq!(
        validate(&[&ours], &forged, NOW),
        Err(IdTokenError::BadSignature)
    );
    let (head, _) = good.rsplit_once('.').unwrap();
    assert_eq!(
        validate(&[&ours], &format!("{head}."), NOW),
        Err(IdTokenError::BadSignature)
    );
    for text in ["", "a.b.c", "..", &good[..40]] {
        assert!(validate(&[&ours], text, NOW).is_err(), "{text}");
    }
}

/// The public key must never be accepted as an HMAC secret.
#[test]
fn algorithm_confusion_is_rejected() {
    let provider = provider("a");
    let header = Header {
        kid: Some("a".into()),
        ..Header::new(Algorithm::HS256)
    };
    let public = URL_SAFE_NO_PAD
        .decode(provider.jwk["x"].as_str().unwrap())
        .unwrap();
    let secret = EncodingKey::from_secret(&public).unwrap();
    let confused = jsonwebtoken::encode(&header, &claims(), &secret).unwrap();
    assert_eq!(
        validate(&[&provider], &confused, NOW),
        Err(IdTokenError::UnsupportedAlgorithm)
    );
    let shared = json!({ "keys": [{ "kty": "oct", "k": provider.jwk["x"] }] });
    let now = UNIX_EPOCH + Duration::from_secs(NOW);
    assert_eq!(
        Jwks::from_json(&shared).validate(&confused, EXPECTED, now),
        Err(IdTokenError::UnsupportedAlgorithm)
    );
    let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let unsigned = format!("{none}.{}.", URL_SAFE_NO_PAD.encode(claims().to_string()));
    assert_eq!(
        validate(&[&provider], &unsigned, NOW),
        Err(IdTokenError::UnsupportedAlgorithm)
    );
}
