//! The `oidc` section: single sign-on to the console with OpenID Connect.

use std::{path::PathBuf, time::Duration};

use hyper::Uri;
use serde::Serialize;
use serde_json::Value;
use warren_core::{config_dump, config_reader::SectionReader};
use warren_store::UserRole;

use super::values::parse_ca_file;

const MINUTE: Duration = Duration::from_secs(60);
const DEFAULT_SESSION_TTL: Duration = Duration::from_secs(8 * 3_600);
const MAX_SESSION_TTL: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct OidcConfig {
    /// The issuer URL, `https://HOST[:PORT][/PATH]`, exactly as the identity provider reports it.
    pub issuer: String,
    pub client_id: String,
    /// File with the client secret, read at every login. `None` for a public client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret_file: Option<PathBuf>,
    /// PEM file with the CA certificates that verify the identity provider. `None` uses the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// Scopes to request in addition to `openid`.
    pub scopes: Vec<String>,
    /// How long a user stays signed in, from 1 minute to 24 hours.
    #[serde(serialize_with = "config_dump::duration")]
    pub session_ttl: Duration,
    /// The rules that assign roles to users. The first matching rule applies, and users who match none cannot
    /// sign in.
    pub roles: Vec<RoleRule>,
}

/// Grants a role to users whose `claim` has the given `value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RoleRule {
    pub claim: String,
    pub value: String,
    #[serde(serialize_with = "config_dump::display")]
    pub role: UserRole,
    /// Limits the role to one customer. At most one of `customer` and `group` is set; with neither, the role
    /// is global.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub customer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

impl OidcConfig {
    /// Returns the identity provider's host and port, for display.
    pub fn issuer_host(&self) -> &str {
        let rest = self.issuer.strip_prefix("https://").unwrap_or(&self.issuer);
        rest.split('/').next().unwrap_or(rest)
    }
}

/// Parses the `oidc` section.
pub(super) fn parse_section(mut section: SectionReader<'_>) -> Option<OidcConfig> {
    let issuer = section.string("issuer");
    if !issuer.as_deref().is_some_and(is_valid_issuer) {
        section.report(
            "issuer",
            "expected the identity provider's issuer URL, such as https://login.example.com/realms/company",
        );
    }
    let client_id = section.string("client_id");
    if client_id.is_none() {
        section.report("client_id", "required: the client ID registered with the identity provider");
    }
    let client_secret_file = section.string("client_secret_file").map(PathBuf::from);
    let ca = parse_ca_file(&mut section);
    let scopes = section.list("scopes").unwrap_or_else(|| vec!["profile".to_owned(), "email".to_owned()]);
    let session_ttl = section.duration("session_ttl").unwrap_or(DEFAULT_SESSION_TTL);
    if !(MINUTE..=MAX_SESSION_TTL).contains(&session_ttl) {
        section.report("session_ttl", "must be between 1m and 24h");
    }
    let roles = parse_role_rules(&mut section);
    section.finish();
    Some(OidcConfig {
        issuer: issuer?,
        client_id: client_id?,
        client_secret_file,
        ca,
        scopes,
        session_ttl,
        roles,
    })
}

fn is_valid_issuer(text: &str) -> bool {
    let uri =
        text.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https") && uri.query().is_none());
    uri.and_then(|uri| uri.authority().map(|at| !at.as_str().contains('@'))).unwrap_or(false)
}

fn parse_role_rules(section: &mut SectionReader<'_>) -> Vec<RoleRule> {
    let Some(Value::Array(items)) = section.take("roles") else {
        section
            .report("roles", "expected a list such as [{claim: groups, value: warren-admins, role: admin}]");
        return Vec::new();
    };
    let parse_rule = |(index, item)| {
        let path = format!("{}[{index}]", section.path_of("roles"));
        let mut rule = SectionReader::at_path(path, item, section.problems());
        let (claim, value, role) = (rule.string("claim"), rule.string("value"), rule.parse("role"));
        if claim.is_none() || value.is_none() || role.is_none() {
            rule.report("role", "each rule requires `claim`, `value` and `role` (viewer, operator or admin)");
        }
        let (customer, group) = (rule.string("customer"), rule.string("group"));
        if customer.is_some() && group.is_some() {
            rule.report("group", "set either `customer` or `group`, not both");
        }
        rule.finish();
        Some(RoleRule { claim: claim?, value: value?, role: role?, customer, group })
    };
    items.into_iter().enumerate().filter_map(parse_rule).collect()
}
