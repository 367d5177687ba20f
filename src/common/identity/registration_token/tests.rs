//! Tests of registration token signing and verification.

use serde_json::json;

use super::*;

const NOW: u64 = 1_800_000_000;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn claims() -> TokenClaims {
    TokenClaims {
        id: TokenId::from_random(1),
        group: GroupId::from_random(2),
        customer: Some(CustomerId::from_random(3)),
        org_only: false,
        issued_at: NOW,
        not_before: None,
        expires_at: NOW + 3600,
        max_uses: Some(3),
        generation: 7,
        ca_fingerprint: None,
    }
}

/// Signs an arbitrary payload without validating it.
fn sign(key: &TokenKey, payload: &serde_json::Value) -> String {
    jsonwebtoken::encode(&Header::new(Algorithm::EdDSA), payload, &key.encoding_key).unwrap()
}

fn payload() -> serde_json::Value {
    let mut payload = serde_json::to_value(claims()).unwrap();
    payload["iss"] = ISSUER.into();
    payload["aud"] = AUDIENCE.into();
    payload
}

#[test]
fn claims_round_trip() {
    let key = generate_key();
    let org_only = TokenClaims {
        customer: None,
        org_only: true,
        max_uses: None,
        ..claims()
    };
    for claims in [claims(), org_only] {
        let text = key.issue(&claims).unwrap();
        assert_eq!(key.verify(&format!(" {text}\n"), at(NOW)).unwrap(), claims);
    }
}

#[test]
fn token_uses_expected_jwt_claim_names() {
    let key = generate_key();
    let token = jsonwebtoken::dangerous::insecure_decode::<serde_json::Value>(
        key.issue(&claims()).unwrap(),
    )
    .unwrap();
    assert_eq!(token.header.alg, Algorithm::EdDSA);
    assert_eq!(
        token.claims,
        json!({
            "iss": "warren-gateway", "aud": "warren-enroll", "jti": "tok-0000000001", "sub": "grp-0000000002",
            "cus": "cus-0000000003", "org_only": false, "iat": NOW, "exp": NOW + 3600, "max_uses": 3, "gen": 7,
        })
    );
}

#[test]
fn validity_period_has_no_leeway() {
    let key = generate_key();
    let text = key
        .issue(&TokenClaims {
            not_before: Some(NOW + 10),
            ..claims()
        })
        .unwrap();
    let verify = |seconds| key.verify(&text, at(seconds));
    assert!(
        matches!(verify(NOW + 9), Err(TokenError::NotYetValid { at: when }) if when == at(NOW + 10))
    );
    assert!(verify(NOW + 10).is_ok());
    assert!(verify(NOW + 3599).is_ok());
    assert!(
        matches!(verify(NOW + 3600), Err(TokenError::Expired { at: when }) if when == at(NOW + 3600))
    );
}

#[test]
fn foreign_or_tampered_token_has_bad_signature() {
    let key = generate_key();
    let theirs = generate_key().issue(&claims()).unwrap();
    assert!(matches!(
        key.verify(&theirs, at(NOW)),
        Err(TokenError::BadSignature)
    ));

    let text = key.issue(&claims()).unwrap();
    let other = key
        .issue(&TokenClaims {
            generation: 8,
            ..claims()
        })
        .unwrap();
    let parts: Vec<_> = text.split('.').zip(other.split('.')).collect();
    let mixed = format!("{}.{}.{}", parts[0].0, parts[1].1, parts[2].0);
    assert!(matches!(
        key.verify(&mixed, at(NOW)),
        Err(TokenError::BadSignature)
    ));
    // The signature is checked before the expiry time.
    assert!(matches!(
        key.verify(&theirs, at(NOW * 2)),
        Err(TokenError::BadSignature)
    ));
}

#[test]
fn other_algorithms_are_rejected() {
    let key = generate_key();
    // Algorithm confusion: the public key is used as an HMAC secret.
    let secret = EncodingKey::from_secret(&key.public).unwrap();
    let forged = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &payload(), &secret).unwrap();
    assert!(matches!(
        key.verify(&forged, at(NOW)),
        Err(TokenError::BadSignature)
    ));
    // {"alg":"none"}
    let body = forged.split('.').nth(1).unwrap();
    let unsigned = format!("eyJhbGciOiJub25lIn0.{body}.");
    assert!(matches!(
        key.verify(&unsigned, at(NOW)),
        Err(TokenError::Malformed)
    ));
}

#[test]
fn wrong_issuer_or_audience_is_rejected() {
    let key = generate_key();
    for (claim, value) in [
        ("aud", json!("warren-admin")),
        ("aud", json!(null)),
        ("iss", json!("somebody")),
    ] {
        let mut payload = payload();
        payload[claim] = value;
        assert!(
            matches!(
                key.verify(&sign(&key, &payload), at(NOW)),
                Err(TokenError::WrongAudience)
            ),
            "{claim}"
        );
    }
}

#[test]
fn unparsable_token_is_malformed() {
    let key = generate_key();
    let text = key.issue(&claims()).unwrap();
    for invalid in [
        "",
        "a.b.c",
        "hello",
        &text[..text.len() / 2],
        &format!("{text}.x"),
        &"x".repeat(5000),
    ] {
        assert!(
            matches!(key.verify(invalid, at(NOW)), Err(TokenError::Malformed)),
            "{invalid}"
        );
    }
    for claim in ["sub", "jti", "exp", "iat", "gen"] {
        let mut payload = payload();
        payload.as_object_mut().unwrap().remove(claim);
        assert!(
            matches!(
                key.verify(&sign(&key, &payload), at(NOW)),
                Err(TokenError::Malformed)
            ),
            "{claim}"
        );
    }
    for (claim, value) in [
        ("exp", json!(-1)),
        ("exp", json!(u64::MAX)),
        ("sub", json!("agt-0000000001")),
    ] {
        let mut payload = payload();
        payload[claim] = value;
        assert!(
            matches!(
                key.verify(&sign(&key, &payload), at(NOW)),
                Err(TokenError::Malformed)
            ),
            "{claim}"
        );
    }
}

#[test]
fn conflicting_scopes_are_rejected() {
    let key = generate_key();
    let both = TokenClaims {
        org_only: true,
        ..claims()
    };
    assert!(matches!(
        key.issue(&both),
        Err(TokenError::ConflictingScope)
    ));
    let mut payload = payload();
    payload["org_only"] = true.into();
    assert!(matches!(
        key.verify(&sign(&key, &payload), at(NOW)),
        Err(TokenError::ConflictingScope)
    ));
}

fn generate_key() -> TokenKey {
    TokenKey::new(&Ed25519KeyPair::generate().unwrap()).unwrap()
}
