//! Sealed secrets and their policies, which the gateway and the agents parse before anything is
//! authenticated.

use std::sync::LazyLock;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use serde_json::json;
use warren_core::secret_policy::{SecretPolicy, sealed_secret_format::SealedSecret};
use warren_identity::{SiteKey, SitePublicKey};

use crate::{
    Target,
    input::{Input, join_parts},
};

/// Input: one part that is a sealed secret, or two parts that are a policy in JSON and a value.
pub(super) const TARGET: Target = Target {
    name: "sealed_secret",
    check,
    seeds,
};

const SECRET_CONTEXT: &str = "group/db";
const VALUE: &[u8] = b"password";
const MINIMAL_POLICY: &[u8] = br#"{"for":["db.corp:5432"],"use":["database"]}"#;

static KEY: LazyLock<SiteKey> =
    LazyLock::new(|| SiteKey::from_text(&"k".repeat(32)).expect("a valid key"));

fn check(input: &[u8]) -> bool {
    let mut input = Input(input);
    let first = input.part();
    match input.0 {
        [] => check_text(&String::from_utf8_lossy(first)),
        value => check_round_trip(first, value),
    }
}

fn check_text(text: &str) -> bool {
    if let Ok(key) = text.parse::<SitePublicKey>() {
        assert_eq!(key.to_string(), text.trim());
    }
    let is_well_formed = SealedSecret::parse(text).is_ok();
    let Ok(opened) = KEY
        .open(SECRET_CONTEXT, text)
        .map_err(|error| error.to_string())
    else {
        return false;
    };
    // The fuzzer cannot encrypt, so only the seed opens.
    assert!(
        is_well_formed && *opened.value == VALUE,
        "opened a modified secret"
    );
    assert_eq!(
        Ok(opened.policy),
        SecretPolicy::from_json(MINIMAL_POLICY),
        "opened a secret with another policy"
    );
    true
}

fn check_round_trip(json: &[u8], value: &[u8]) -> bool {
    let Ok(policy) = SecretPolicy::from_json(json) else {
        return false;
    };
    // The policy appears in terminals and logs.
    assert!(
        !policy.to_string().contains(char::is_control),
        "control character in {policy:?}"
    );
    let Ok(sealed) = KEY.public().seal(SECRET_CONTEXT, value, &policy) else {
        return false;
    };
    let opened = KEY
        .open(SECRET_CONTEXT, &sealed)
        .expect("open what was sealed");
    assert_eq!((&opened.policy, &opened.value[..]), (&policy, value));
    let mut fields: Vec<_> = sealed.split('.').map(str::to_owned).collect();
    fields[2] = BASE64_URL_SAFE_NO_PAD.encode(MINIMAL_POLICY);
    let swapped = fields.join(".");
    assert!(
        swapped == sealed || KEY.open(SECRET_CONTEXT, &swapped).is_err(),
        "opened a secret with another policy"
    );
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let minimal = SecretPolicy::from_json(MINIMAL_POLICY).expect("a valid policy");
    let full = json!({
        "for": ["*.corp:443", "10.0.0.0/8:5432", "[::1]:80"],
        "use": ["authorization", "header:x-api-key", "oauth-client", "client-certificate", "ca-bundle"],
        "virtual_hosts": ["erp.corp"],
        "token_url": "https://sso.corp:8443/token",
        "min_tls": "verify",
        "server_ca": "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        "server_pin": [format!("sha256:{}", "ab".repeat(32))],
        "allow_weak_auth": true,
    });
    vec![
        KEY.public()
            .seal(SECRET_CONTEXT, VALUE, &minimal)
            .expect("seal a secret")
            .into_bytes(),
        join_parts(&[full.to_string().as_bytes(), VALUE]),
    ]
}
