//! Tests of ID token validation.

use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{EncodingKey, Header};
use serde_json::json;

use super::*;

const NOW: u64 = 1_800_000_000;
const EXPECTED: Expected<'static> =
    Expected { issuer: "https://login.example", client_id: "warren", nonce: "n1" };

struct Login {
    key: EncodingKey,
    jwk: Value,
}

fn login(kid: &str) -> Login {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let (public, pkcs8) = (pair.public_key().as_ref().to_vec(), pair.to_pkcs8v1().unwrap());
    let part = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let jwk = json!({ "kty": "EC", "crv": "P-256", "kid": kid, "x": part(&public[1..33]), "y": part(&public[33..]) });
    Login { key: EncodingKey::from_ec_der(pkcs8.as_ref()), jwk }
}

fn claims() -> Value {
    json!({ "iss": EXPECTED.issuer, "aud": "warren", "nonce": "n1", "sub": "7", "iat": NOW, "exp": NOW + 300 })
}

fn token(login: &Login, kid: &str, claims: &Value) -> String {
    let header = Header { kid: Some(kid.to_owned()), ..Header::new(Algorithm::ES256) };
    jsonwebtoken::encode(&header, claims, &login.key).unwrap()
}

fn check(keys: &[&Login], token: &str, now_s: u64) -> Result<Claims, IdTokenError> {
    let keys = keys.iter().map(|login| login.jwk.clone()).collect::<Vec<_>>();
    LoginKeys::read(&json!({ "keys": keys })).check(token, EXPECTED, UNIX_EPOCH + Duration::from_secs(now_s))
}

#[test]
fn only_what_the_login_says_to_this_gateway_now_counts() {
    let login = login("a");
    let with = |key: &str, value: Value| {
        let mut claims = claims();
        claims[key] = value;
        check(&[&login], &token(&login, "a", &claims), NOW).map(|claims| claims["sub"].clone())
    };
    assert_eq!(with("aud", json!("warren")), Ok(json!("7")));
    assert_eq!(with("aud", json!(["warren"])), Ok(json!("7")));
    for (key, value, expected) in [
        ("iss", json!("https://login.example/"), IdTokenError::Issuer),
        ("aud", json!("other"), IdTokenError::Audience),
        ("aud", json!(["warren", "other"]), IdTokenError::Audience),
        ("azp", json!("other"), IdTokenError::Audience),
        ("nonce", json!("n2"), IdTokenError::Nonce),
        ("nonce", json!(null), IdTokenError::Nonce),
        ("exp", json!(null), IdTokenError::Malformed),
        ("exp", json!(NOW - 90), IdTokenError::Ended(90)),
        ("iat", json!(NOW + 90), IdTokenError::Future(90)),
    ] {
        assert_eq!(with(key, value.clone()), Err(expected), "{key}: {value}");
    }
}

#[test]
fn only_the_logins_own_keys_sign() {
    let (ours, theirs) = (login("a"), login("b"));
    let good = token(&ours, "a", &claims());
    assert!(check(&[&theirs, &ours], &good, NOW).is_ok());
    assert_eq!(check(&[&theirs], &good, NOW), Err(IdTokenError::UnknownKey));
    assert_eq!(check(&[], &good, NOW), Err(IdTokenError::UnknownKey));
    let forged = token(&theirs, "a", &claims());
    assert_eq!(check(&[&ours], &forged, NOW), Err(IdTokenError::BadSignature));
    let (head, _) = good.rsplit_once('.').unwrap();
    assert_eq!(check(&[&ours], &format!("{head}."), NOW), Err(IdTokenError::BadSignature));
    for text in ["", "a.b.c", "..", &good[..40]] {
        assert!(check(&[&ours], text, NOW).is_err(), "{text}");
    }
}

/// The public key must never be accepted as an HMAC secret.
#[test]
fn the_token_does_not_choose_how_it_is_signed() {
    let login = login("a");
    let header = Header { kid: Some("a".into()), ..Header::new(Algorithm::HS256) };
    let public = URL_SAFE_NO_PAD.decode(login.jwk["x"].as_str().unwrap()).unwrap();
    let secret = EncodingKey::from_secret(&public);
    let confused = jsonwebtoken::encode(&header, &claims(), &secret).unwrap();
    assert_eq!(check(&[&login], &confused, NOW), Err(IdTokenError::Algorithm));
    let shared = json!({ "keys": [{ "kty": "oct", "k": login.jwk["x"] }] });
    let now = UNIX_EPOCH + Duration::from_secs(NOW);
    assert_eq!(LoginKeys::read(&shared).check(&confused, EXPECTED, now), Err(IdTokenError::Algorithm));
    let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let unsigned = format!("{none}.{}.", URL_SAFE_NO_PAD.encode(claims().to_string()));
    assert_eq!(check(&[&login], &unsigned, NOW), Err(IdTokenError::Algorithm));
}
