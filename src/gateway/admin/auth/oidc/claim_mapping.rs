//! Maps OIDC claims to a user identity and a role.

use serde_json::Value;
use warren_core::id::UserId;
use warren_gateway_config::config::{OidcConfig, RoleRule};
use warren_identity::{bearer_secret, oidc_token_validation::Claims};
use warren_store::{Scope, UserRecord, UserRole, UserToken};

/// Maximum length of a user name, in characters.
const MAX_NAME_CHARS: usize = 100;
/// The suffix of the claims `email_verified` and `phone_number_verified` (OpenID Connect Core 1.0,
/// section 5.1).
const VERIFIED_SUFFIX: &str = "_verified";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SsoIdentity {
    pub(super) id: UserId,
    /// `ISSUER_HOST:NAME`. The colon keeps it from colliding with the name of a user who has an API
    /// token.
    pub(super) name: String,
}

impl SsoIdentity {
    /// Derives the ID from the issuer and `sub`, which are stable even if the user's name changes.
    /// Returns `None` if `sub` is missing.
    pub(super) fn from_claims(claims: &Claims, config: &OidcConfig) -> Option<Self> {
        let subject = string_claim(claims, "sub")?;
        let email = if is_unverified(claims, "email") {
            None
        } else {
            string_claim(claims, "email")
        };

        let name: String = email
            .or_else(|| string_claim(claims, "preferred_username"))
            .unwrap_or(subject)
            .chars()
            .filter(|c| !c.is_control() && !c.is_whitespace())
            .take(MAX_NAME_CHARS)
            .collect();

        let hash = bearer_secret::hash_secret(&format!("{}\n{subject}", config.issuer));
        let number = hash
            .iter()
            .take(8)
            .fold(0, |number, byte| number << 8 | u64::from(*byte));

        Some(Self {
            id: UserId::from_random(number),
            name: format!("{}:{name}", config.issuer_host()),
        })
    }

    pub(super) fn to_user_record(
        &self,
        role: UserRole,
        scope: Scope,
        token: UserToken,
    ) -> UserRecord {
        UserRecord {
            id: self.id,
            name: self
                .id
                .to_string()
                .parse()
                .expect("a user ID is always a valid name"),
            sso_name: Some(self.name.clone()),
            role,
            scope,
            created_s: token.created_s,
            token,
            previous_token: None,
            creator: None,
        }
    }
}

/// Returns the first role rule that matches the claims.
pub(super) fn find_role_rule<'a>(claims: &Claims, rules: &'a [RoleRule]) -> Option<&'a RoleRule> {
    rules.iter().find(|rule| {
        !is_unverified(claims, &rule.claim)
            && find_claim(claims, &rule.claim)
                .is_some_and(|found| claim_matches(found, &rule.value))
    })
}

/// Adds the claims of a userinfo response to those of the ID token. A claim that either of them
/// marks as unverified stays unverified.
pub(super) fn merge_userinfo(claims: &mut Claims, userinfo: Claims) {
    for (name, value) in userinfo {
        if !claims.contains_key(&name)
            || name.ends_with(VERIFIED_SUFFIX) && !claim_matches(&value, "true")
        {
            claims.insert(name, value);
        }
    }
}

/// Whether the provider marks a claim as unverified, meaning that the user may have chosen it. Some
/// providers send the flag as a string.
fn is_unverified(claims: &Claims, name: &str) -> bool {
    claims
        .get(&format!("{name}{VERIFIED_SUFFIX}"))
        .is_some_and(|flag| !claim_matches(flag, "true"))
}

/// Finds a claim by name, or by a dotted path such as `realm_access.roles`.
pub(super) fn find_claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| {
        let (first, rest) = name.split_once('.')?;
        find_claim(claims.get(first)?.as_object()?, rest)
    })
}

fn claim_matches(found: &Value, expected: &str) -> bool {
    match found {
        Value::Array(all) => all.iter().any(|one| one.as_str() == Some(expected)),
        Value::String(one) => one == expected,
        Value::Bool(one) => one.to_string() == expected,
        _ => false,
    }
}

fn string_claim<'a>(claims: &'a Claims, name: &str) -> Option<&'a str> {
    claims.get(name)?.as_str().filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::tests::test_config, *};

    fn claims(value: Value) -> Claims {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn first_matching_rule_assigns_role() {
        let make_rule = |claim: &str, value: &str, role| RoleRule {
            claim: claim.into(),
            value: value.into(),
            role,
            customer: None,
            group: None,
        };
        let rules = [
            make_rule("groups", "admins", UserRole::Admin),
            make_rule("realm_access.roles", "ops", UserRole::Operator),
            make_rule("https://a.example/team", "site", UserRole::Viewer),
        ];
        for (json, role) in [
            (
                json!({ "groups": ["x", "admins"], "realm_access": { "roles": ["ops"] } }),
                Some(UserRole::Admin),
            ),
            (json!({ "groups": "admins" }), Some(UserRole::Admin)),
            (
                json!({ "groups": "not-admins", "realm_access": { "roles": ["ops"] } }),
                Some(UserRole::Operator),
            ),
            (
                json!({ "https://a.example/team": "site" }),
                Some(UserRole::Viewer),
            ),
            (
                json!({ "groups": ["Admins", ["admins"]], "realm_access": "ops" }),
                None,
            ),
            (json!({}), None),
        ] {
            assert_eq!(
                find_role_rule(&claims(json.clone()), &rules).map(|rule| rule.role),
                role,
                "{json}"
            );
        }
    }

    #[test]
    fn unverified_email_gives_neither_role_nor_name() {
        let email = "ann@example.com";
        let rules = [RoleRule {
            claim: "email".into(),
            value: email.into(),
            role: UserRole::Admin,
            customer: None,
            group: None,
        }];
        for (id_token, userinfo, is_trusted) in [
            (json!({ "email": email }), json!({}), true),
            (
                json!({ "email": email, "email_verified": true }),
                json!({ "email": "x@y" }),
                true,
            ),
            (
                json!({}),
                json!({ "email": email, "email_verified": "true" }),
                true,
            ),
            (
                json!({ "email": email, "email_verified": false }),
                json!({ "email_verified": true }),
                false,
            ),
            (
                json!({ "email": email, "email_verified": "false" }),
                json!({}),
                false,
            ),
            (
                json!({ "email_verified": true }),
                json!({ "email": email, "email_verified": false }),
                false,
            ),
        ] {
            let mut merged = claims(id_token);
            merged.insert("sub".into(), json!("7"));
            merge_userinfo(&mut merged, claims(userinfo));
            assert_eq!(
                find_role_rule(&merged, &rules).is_some(),
                is_trusted,
                "{merged:?}"
            );
            let name = SsoIdentity::from_claims(&merged, &test_config())
                .unwrap()
                .name;
            assert_eq!(name.ends_with(email), is_trusted, "{merged:?}");
        }
    }

    #[test]
    fn sso_user_has_stable_id_and_host_prefixed_name() {
        let config = test_config();
        let identity = |json: Value| SsoIdentity::from_claims(&claims(json), &config);
        let ann = identity(json!({ "sub": "7", "email": "ann@example.com" })).unwrap();
        assert_eq!(ann.name, "login.example:ann@example.com");
        let renamed = identity(
            json!({ "sub": "7", "email": "x@y", "email_verified": false, "preferred_username": "a\n b" }),
        );
        let renamed = renamed.unwrap();
        assert_eq!(
            (renamed.id, renamed.name.as_str()),
            (ann.id, "login.example:ab")
        );
        assert_ne!(identity(json!({ "sub": "8" })).unwrap().id, ann.id);
        assert_eq!(identity(json!({ "email": "ann@example.com" })), None);
        let token = UserToken {
            hash: [0; 32],
            created_s: 0,
            expires_s: Some(1),
        };
        assert_eq!(
            ann.to_user_record(UserRole::Viewer, Scope::All, token)
                .label(),
            ann.name
        );
    }
}
