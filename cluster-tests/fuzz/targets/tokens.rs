//! Caller and API tokens, session cookies, registration tokens and OpenID Connect ID tokens.
//!
//! A fuzzer cannot forge a signature, so each JWT target also signs the fuzzer's header and claims
//! to reach the checks behind it.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use hyper::header::HeaderValue;
use serde_json::{Value, json};
use warren_core::id::{CustomerId, GroupId, TokenId};
use warren_identity::{
    Jwks, KeyRing, TokenKey, bearer_secret,
    cookie::{BrowserSession, CookieKey},
    oidc_token_validation::ExpectedClaims,
};
use warren_protocols::http::parse_token;

use crate::{
    Target,
    input::{Input, join_parts},
};

/// Input: the value of an `Authorization` header or of a session cookie.
pub(super) const CALLER_TOKEN: Target = Target {
    name: "caller_token",
    check: check_caller,
    seeds: caller_seeds,
};
/// Input: see [`build_token`].
pub(super) const REGISTRATION_TOKEN: Target = Target {
    name: "registration_token",
    check: check_registration,
    seeds: registration_seeds,
};
/// Input: a JWK set as the first part, then see [`build_token`].
pub(super) const ID_TOKEN: Target = Target {
    name: "id_token",
    check: check_id,
    seeds: id_seeds,
};

const NOW_S: u64 = 1_800_000_000;
const HEADER: &[u8] = br#"{"alg":"EdDSA","typ":"JWT","kid":"a"}"#;
const EXPECTED: ExpectedClaims<'static> = ExpectedClaims {
    issuer: "https://sso.example",
    client_id: "warren",
    nonce: "n",
};

static KEY: LazyLock<Ed25519KeyPair> =
    LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("a valid seed"));

fn check_caller(input: &[u8]) -> bool {
    static COOKIE_KEY: LazyLock<CookieKey> =
        LazyLock::new(|| KeyRing::generate().expect("create a key").cookie_key());
    let Ok(header) = HeaderValue::from_bytes(input) else {
        return false;
    };
    let text = String::from_utf8_lossy(input);
    assert_eq!(
        COOKIE_KEY.open(&text, "shop", NOW_S),
        None,
        "accepted a forged cookie"
    );
    let session = BrowserSession {
        token_hash: bearer_secret::hash_secret(&text),
        expires_s: NOW_S + 1,
    };
    let cookie = COOKIE_KEY.seal(&session, "shop").expect("encrypt a cookie");
    assert_eq!(
        COOKIE_KEY.open(&cookie, &text, NOW_S),
        (text == "shop").then_some(session)
    );
    assert_eq!(
        COOKIE_KEY
            .open(&format!("{cookie}{text}"), "shop", NOW_S)
            .is_some(),
        text.is_empty()
    );

    let Some(token) = parse_token(&header) else {
        return false;
    };
    assert!(!bearer_secret::matches_hash(&token, &[0; 32]));
    if !token.is_empty() {
        let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("user:{token}")));
        assert_eq!(
            parse_token(&basic.parse().expect("a valid header")),
            Some(token)
        );
    }
    true
}

fn caller_seeds() -> Vec<Vec<u8>> {
    ["Bearer wrn_token", "basic YTp3cm5fYQ==", "Basic d3JuX2E="]
        .map(Vec::from)
        .into()
}

fn check_registration(input: &[u8]) -> bool {
    static TOKEN_KEY: LazyLock<TokenKey> =
        LazyLock::new(|| TokenKey::new(&KEY).expect("a valid key"));
    let (token, is_signed) = build_token(Input(input));
    // The gateway formats the error for its response.
    let Ok(claims) = TOKEN_KEY
        .verify(&token, now())
        .map_err(|error| error.to_string())
    else {
        return false;
    };
    assert!(is_signed, "accepted a token without a valid signature");
    assert!(claims.expires_at > NOW_S && claims.not_before <= Some(NOW_S));
    assert!(!(claims.org_only && claims.customer.is_some()));
    true
}

fn registration_seeds() -> Vec<Vec<u8>> {
    let claims = json!({
        "iss": "warren-gateway", "aud": "warren-enroll", "iat": NOW_S, "nbf": NOW_S, "exp": NOW_S + 60,
        "jti": TokenId::from_random(1), "sub": GroupId::from_random(2), "cus": CustomerId::from_random(3),
        "org_only": false, "max_uses": 3, "gen": 1,
    });
    vec![join_parts(&[HEADER, claims.to_string().as_bytes()])]
}

fn check_id(input: &[u8]) -> bool {
    let mut input = Input(input);
    let Ok(jwks) = serde_json::from_slice::<Value>(input.part()) else {
        return false;
    };
    let (token, is_signed) = build_token(input);
    let result = Jwks::from_json(&jwks).validate(&token, EXPECTED, now());
    let Ok(claims) = result.map_err(|error| error.to_string()) else {
        return false;
    };
    // The fuzzer also chooses the keys, and a low-order Ed25519 key accepts trivial signatures.
    assert!(
        is_signed || !token.ends_with('.'),
        "accepted a token without a signature"
    );
    assert!(claims["iss"] == EXPECTED.issuer && claims["nonce"] == EXPECTED.nonce);
    assert!(claims["aud"].to_string().contains(EXPECTED.client_id));
    assert!(claims["exp"].as_f64() >= Some((NOW_S - 60) as f64));
    true
}

fn id_seeds() -> Vec<Vec<u8>> {
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let jwks = json!({ "keys": [
        { "kty": "RSA", "n": encode(&[0xc1; 16]), "e": "AQAB", "use": "sig", "alg": "RS256" },
        { "kty": "EC", "crv": "P-256", "x": encode(&[1; 32]), "y": encode(&[2; 32]) },
        { "kty": "oct", "k": "AQAB" },
        { "kty": "OKP", "crv": "Ed25519", "kid": "a", "x": encode(KEY.public_key().as_ref()) },
    ]});
    let claims = json!({
        "iss": EXPECTED.issuer, "aud": ["warren", "other"], "azp": "warren", "nonce": "n", "iat": NOW_S, "exp": NOW_S + 60,
    });
    vec![join_parts(&[
        jwks.to_string().as_bytes(),
        HEADER,
        claims.to_string().as_bytes(),
    ])]
}

/// Builds a token and returns whether it has a valid signature.
///
/// An input with one part is the token itself. Otherwise the parts are the header, the claims and,
/// optionally, a signature to use instead of the valid one.
fn build_token(mut input: Input<'_>) -> (String, bool) {
    let header = input.part();
    if input.0.is_empty() {
        return (String::from_utf8_lossy(header).into_owned(), false);
    }
    let message = [header, input.part()]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
        .join(".");
    let valid = KEY.sign(message.as_bytes());
    let signature = if input.0.is_empty() {
        valid.as_ref()
    } else {
        input.part()
    };
    (
        format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)),
        signature == valid.as_ref(),
    )
}

fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(NOW_S)
}
