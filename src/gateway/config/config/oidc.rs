//! The `oidc` section: single sign-on to the console with OpenID Connect.

use std::{path::PathBuf, time::Duration};

use hyper::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_core::settings::{
    config_reader::SectionReader,
    config_schema::{DurationRange, HOUR, MINUTE},
};
use warren_identity::tls::check_ca_file;
use warren_store::UserRole;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "the identity provider's `issuer` URL, a `client_id` and a list of `roles`"
)]
pub struct OidcConfig {
    /// Issuer URL of the identity provider for [SSO](../guides/sso.md). The URL must match the
    /// provider's `issuer` value exactly.
    #[schemars(pattern("^https://"))]
    pub issuer: String,
    /// OIDC client ID.
    pub client_id: String,
    /// File containing the client secret. The file is read at each sign-in.
    #[schemars(extend("format" = "path"))]
    pub client_secret_file: Option<PathBuf>,
    /// CA certificate file for verifying the identity provider. Default: System trust store.
    #[schemars(extend("format" = "path"))]
    pub ca: Option<PathBuf>,
    /// Scopes to request in addition to `openid`.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// How long an SSO session lasts.
    #[serde(
        default = "default_session_ttl",
        with = "DurationRange::<MINUTE, { 24 * HOUR }>"
    )]
    pub session_ttl: Duration,
    /// List of rules that assign roles. The first matching rule is used, and users who match
    /// none cannot sign in.
    pub roles: Vec<RoleRule>,
}

/// Grants a role to users whose `claim` has the given `value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    deny_unknown_fields,
    expecting = "a rule such as {claim: groups, value: warren-admins, role: admin}"
)]
pub struct RoleRule {
    /// Name of the claim to match.
    pub claim: String,
    /// Value that the claim must have or, if it is a list, contain.
    pub value: String,
    /// `viewer`, `operator` or `admin`.
    #[schemars(extend("enum" = UserRole::ALL))]
    pub role: UserRole,
    /// Limits the role to one customer. Without `customer` and `group`, the role is global.
    pub customer: Option<String>,
    /// Limits the role to one group.
    pub group: Option<String>,
}

impl OidcConfig {
    pub(super) fn validate(&self, section: &SectionReader<'_>) {
        section.check("issuer", check_issuer);
        section.check("ca", check_ca_file);
        for (index, rule) in self.roles.iter().enumerate() {
            let keys = section.item("roles", index);
            // Without a scope, the role is global.
            keys.reject_null("customer");
            keys.reject_null("group");
            if rule.customer.is_some() && rule.group.is_some() {
                keys.report("group", "set either `customer` or `group`, not both");
            }
        }
    }

    /// Returns the identity provider's host and port, for display.
    pub fn issuer_host(&self) -> &str {
        let rest = self.issuer.strip_prefix("https://").unwrap_or(&self.issuer);
        rest.split('/').next().unwrap_or(rest)
    }
}

fn default_scopes() -> Vec<String> {
    vec!["profile".to_owned(), "email".to_owned()]
}

fn default_session_ttl() -> Duration {
    Duration::from_hours(8)
}

fn check_issuer(text: &str) -> Result<(), &'static str> {
    let uri = text
        .parse::<Uri>()
        .ok()
        .filter(|uri| uri.scheme_str() == Some("https") && uri.query().is_none());
    let is_valid = uri
        .as_ref()
        .and_then(Uri::authority)
        .is_some_and(|host| !host.as_str().contains('@'));
    if is_valid {
        Ok(())
    } else {
        Err(
            "expected the identity provider's issuer URL, such as https://login.example.com/realms/company",
        )
    }
}
