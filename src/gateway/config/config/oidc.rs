//! The `oidc` section: single sign-on to the console with OpenID Connect.

use std::{path::PathBuf, time::Duration};

use hyper::Uri;
use warren_core::{config_section, settings::config_reader::SectionReader};
use warren_identity::tls::check_ca_file;
use warren_store::UserRole;

const ISSUER_ADVICE: &str =
    "the identity provider's issuer URL, such as https://login.example.com/realms/company";

config_section! {
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct OidcConfig {
        /// Issuer URL of the identity provider for [SSO](../guides/sso.md). The URL must match the
        /// provider's `issuer` value exactly.
        #[key(required = ISSUER_ADVICE, check = check_issuer)]
        pub issuer: String,
        /// OIDC client ID.
        #[key(required = "the client ID registered with the identity provider")]
        pub client_id: String,
        /// File containing the client secret. The file is read at each sign-in.
        pub client_secret_file: Option<PathBuf>,
        /// CA certificate file for verifying the identity provider. Default: System trust store.
        #[key(check = check_ca_file)]
        pub ca: Option<PathBuf>,
        /// Scopes to request in addition to `openid`.
        #[key(default = ["profile", "email"])]
        pub scopes: Vec<String>,
        /// How long an SSO session lasts.
        #[key(default = "8h", range = "1m"..="24h")]
        pub session_ttl: Duration,
        /// List of rules that assign roles. The first matching rule is used, and users who match
        /// none cannot sign in.
        #[key(required = "a list such as [{claim: groups, value: warren-admins, role: admin}]")]
        pub roles: Vec<RoleRule>,
    }
}

config_section! {
    /// Grants a role to users whose `claim` has the given `value`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct RoleRule {
        /// Name of the claim to match.
        #[key(required = "the name of a claim, such as groups")]
        pub claim: String,
        /// Value that the claim must have or, if it is a list, contain.
        #[key(required = "the value that the claim must have")]
        pub value: String,
        /// `viewer`, `operator` or `admin`.
        #[key(required = "viewer, operator or admin")]
        pub role: UserRole,
        /// Limits the role to one customer. Without `customer` and `group`, the role is global.
        pub customer: Option<String>,
        /// Limits the role to one group.
        pub group: Option<String>,
    }
    validate: Self::validate
}

impl RoleRule {
    fn validate(&self, section: &SectionReader<'_>) {
        if self.customer.is_some() && self.group.is_some() {
            section.report("group", "set either `customer` or `group`, not both");
        }
    }
}

impl OidcConfig {
    /// Returns the identity provider's host and port, for display.
    pub fn issuer_host(&self) -> &str {
        let rest = self.issuer.strip_prefix("https://").unwrap_or(&self.issuer);
        rest.split('/').next().unwrap_or(rest)
    }
}

fn check_issuer(text: &str) -> Result<(), String> {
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
        Err(format!("expected {ISSUER_ADVICE}"))
    }
}
