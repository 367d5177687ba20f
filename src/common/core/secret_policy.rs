//! The usage policy of a secret: which servers may receive it, for what, and over which transport.
//!
//! The gateway controls resource configuration, so it could point a resource at a server of its
//! own. Only the site writes a secret's policy: it is either authenticated together with the sealed
//! value, or stands beside the secret's source in the agent's config file. [`SecretPolicy::check`]
//! makes the decision.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    config::TokenUrl,
    credential::{Lockout, MAX_FAILED_LOGINS},
    message_formatting::join,
    net::destination::{DestinationPattern, Target},
};

mod account_limits;
mod decision;
mod field_types;
pub mod sealed_secret_format;

pub use account_limits::{AccountLimits, RequestLine, is_form_type};
pub use decision::{AuthMethod, IntendedUse, PolicyRefusal, Recipient, Transport};
pub use field_types::{MinTls, SecretUse, ServerPin, ValueKind, VirtualHost};

/// Maximum number of entries in each list of a policy.
pub const MAX_POLICY_LIST_LEN: usize = 32;
/// Maximum size of a policy's JSON form, in bytes.
pub const MAX_POLICY_JSON_LEN: usize = 16 * 1024;
/// Maximum size of `server_ca`, in bytes. A sealed policy is further limited by
/// [`MAX_POLICY_JSON_LEN`].
pub const MAX_SERVER_CA_LEN: usize = 512 * 1024;

/// Where and how a secret may be used. The default value allows nothing and is not valid.
///
/// Call [`Self::validate`] on a policy that was not read with [`Self::from_json`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretPolicy {
    /// Servers that may receive the secret or anything derived from it. Each pattern has a port.
    #[serde(rename = "for")]
    pub servers: Vec<DestinationPattern>,
    /// What the secret may be used as. If the agent's config file lists nothing, this is empty until
    /// the value has been read, and then has its [`ValueKind::default_uses`].
    #[serde(rename = "use")]
    pub uses: Vec<SecretUse>,
    /// Allowed `Host` and TLS server names. If empty, only the target's own host is allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub virtual_hosts: Vec<VirtualHost>,
    /// The one OAuth token endpoint that may receive the secret as a client secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_url: Option<TokenUrl>,
    /// Minimum transport security for every method. If unset, see [`Self::required_tls`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_tls: Option<MinTls>,
    /// CA certificates (PEM text) against which servers are verified, instead of the system's
    /// roots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_ca: Option<String>,
    /// Fingerprints of trusted server certificates. If any are set, the system's CA certificates
    /// are not trusted.
    #[serde(default, rename = "server_pin", skip_serializing_if = "Vec::is_empty")]
    pub server_pins: Vec<ServerPin>,
    /// Allows [`AuthMethod::Weak`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_weak_auth: bool,
    /// The most consecutive failed logins before a long pause, from 1 to [`MAX_FAILED_LOGINS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_failed_logins: Option<u8>,
    /// The account has no lockout, so logins are never suspended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_lockout: bool,
    /// What may be done with the account.
    #[serde(default, skip_serializing_if = "AccountLimits::is_unlimited")]
    pub limits: AccountLimits,
}

/// Why a policy, or a part of one, is invalid. No message quotes the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PolicyError {
    #[error("the policy is not a JSON object of the expected form")]
    Malformed,
    #[error("the policy exceeds {MAX_POLICY_JSON_LEN} bytes; use fewer CA certificates")]
    TooLarge,
    #[error("the policy must name at least one server that may receive the secret")]
    NoServers,
    #[error("each server in the policy needs a port, as in db.corp:5432")]
    ServerWithoutPort,
    #[error("the policy must name at least one use")]
    NoUses,
    #[error("a list in the policy has more than {MAX_POLICY_LIST_LEN} entries")]
    TooManyEntries,
    #[error("the use `oauth-client` requires a token URL")]
    MissingTokenUrl,
    #[error("a token URL requires the use `oauth-client`")]
    UnusedTokenUrl,
    #[error(
        "the server CA must consist of PEM certificates, without a private key, in at most {MAX_SERVER_CA_LEN} bytes"
    )]
    ServerCa,
    #[error(
        "invalid use: expected database, authorization, header:NAME, oauth-client, client-certificate or \
         ca-bundle"
    )]
    Use,
    #[error("the header name is invalid or reserved")]
    HeaderName,
    #[error("invalid virtual host: expected a host name or IP address without a port")]
    VirtualHost,
    #[error("invalid minimum TLS mode: expected none, require or verify")]
    MinTls,
    #[error("invalid server pin: expected sha256: followed by 64 hexadecimal digits")]
    ServerPin,
    #[error("invalid HTTP method: expected a name in upper case, such as GET")]
    Method,
    #[error(
        "invalid path: expected a prefix such as /api/orders, without a query, wildcard or `..`"
    )]
    Path,
    #[error("the maximum number of failed logins must be from 1 to {MAX_FAILED_LOGINS}")]
    MaxFailedLogins,
    #[error("an account without a lockout cannot have a maximum number of failed logins")]
    LimitWithoutLockout,
}

impl SecretPolicy {
    /// Parses and validates the JSON form.
    ///
    /// # Errors
    ///
    /// Fails if `json` is too large, has an unknown, repeated or invalid field, or fails
    /// [`Self::validate`].
    pub fn from_json(json: &[u8]) -> Result<Self, PolicyError> {
        if json.len() > MAX_POLICY_JSON_LEN {
            return Err(PolicyError::TooLarge);
        }
        // Serde would also read a struct from an array.
        if !json.starts_with(b"{") {
            return Err(PolicyError::Malformed);
        }
        let policy: Self = serde_json::from_slice(json).map_err(|_| PolicyError::Malformed)?;
        policy.validate()?;
        Ok(policy)
    }

    /// Returns the JSON form, which [`Self::from_json`] accepts.
    ///
    /// # Errors
    ///
    /// Fails if the policy is invalid or its JSON form exceeds [`MAX_POLICY_JSON_LEN`].
    pub fn to_json(&self) -> Result<String, PolicyError> {
        self.validate()?;
        let json = serde_json::to_string(self).map_err(|_| PolicyError::Malformed)?;
        if json.len() > MAX_POLICY_JSON_LEN {
            Err(PolicyError::TooLarge)
        } else {
            Ok(json)
        }
    }

    /// Checks that the policy is complete, consistent and within its bounds.
    ///
    /// # Errors
    ///
    /// Returns the first rule that the policy breaks.
    pub fn validate(&self) -> Result<(), PolicyError> {
        if self.servers.is_empty() {
            return Err(PolicyError::NoServers);
        }
        if !self.servers.iter().all(DestinationPattern::restricts_port) {
            return Err(PolicyError::ServerWithoutPort);
        }
        if self.uses.is_empty() {
            return Err(PolicyError::NoUses);
        }

        let lengths = [
            self.servers.len(),
            self.uses.len(),
            self.virtual_hosts.len(),
            self.server_pins.len(),
        ];
        if lengths.iter().any(|length| *length > MAX_POLICY_LIST_LEN) {
            return Err(PolicyError::TooManyEntries);
        }

        let is_oauth = self.uses.contains(&SecretUse::OAuthClient);
        if is_oauth && self.token_url.is_none() {
            return Err(PolicyError::MissingTokenUrl);
        }
        if !is_oauth && self.token_url.is_some() {
            return Err(PolicyError::UnusedTokenUrl);
        }

        // A sealed policy is readable by the gateway, so a key in the CA file must never get into
        // one.
        if let Some(pem) = &self.server_ca
            && (pem.len() > MAX_SERVER_CA_LEN
                || ValueKind::classify(pem.as_bytes()) != ValueKind::Certificates)
        {
            return Err(PolicyError::ServerCa);
        }

        if !matches!(self.max_failed_logins, None | Some(1..=MAX_FAILED_LOGINS)) {
            return Err(PolicyError::MaxFailedLogins);
        }
        if self.no_lockout && self.max_failed_logins.is_some() {
            return Err(PolicyError::LimitWithoutLockout);
        }

        self.limits.validate()
    }

    /// Returns what the site says that its server does about failed logins with this password.
    pub fn lockout(&self) -> Lockout {
        if self.no_lockout {
            return Lockout::None;
        }

        Lockout::Account {
            max_failures: self.max_failed_logins.unwrap_or(MAX_FAILED_LOGINS),
        }
    }

    /// Whether `target` is one of the policy's servers.
    ///
    /// The target is matched as written, never by the address it resolves to. Otherwise the gateway
    /// could point a name of its own at an allowed address, and so choose the virtual host and the
    /// name that TLS verifies.
    ///
    /// An IPv6 address that embeds an IPv4 address never matches, because it is routed differently.
    /// For example, traffic to `64:ff9b::127.0.0.1` leaves the host. A final dot must match too:
    /// with a search list, `orders.prod` is a server at the site, while anyone may own
    /// `orders.prod.`.
    pub fn allows_server(&self, target: &Target) -> bool {
        if target.embeds_ipv4() {
            return false;
        }

        self.servers.iter().any(|server| {
            server.matches(target.host(), None, target.port())
                && server
                    .has_final_dot()
                    .is_none_or(|has_dot| has_dot == target.host().ends_with('.'))
        })
    }

    /// Returns whether a session to `target` that began under the policy `old` may continue under
    /// this one. The requirements for TLS are not compared, since they protect the value, which has
    /// been sent already. `old` must list the uses that the session depends on.
    pub fn still_allows(&self, old: &Self, target: &Target) -> bool {
        old.uses.iter().all(|usage| self.may_allow_use(usage))
            && self.limits.includes(&old.limits)
            && (self.allows_server(target) || !old.allows_server(target))
    }

    /// Returns whether `usage` is listed or, if nothing is, is a default for some kind of value.
    pub fn may_allow_use(&self, usage: &SecretUse) -> bool {
        if !self.uses.is_empty() {
            return self.uses.contains(usage);
        }

        let has_token_url = self.token_url.is_some();
        [
            ValueKind::PrivateKey,
            ValueKind::Certificates,
            ValueKind::Opaque,
        ]
        .into_iter()
        .any(|kind| kind.default_uses(has_token_url).contains(usage))
    }
}

/// Formats the policy as one line, with the keys of the agent's config file. CA certificates are
/// only counted.
impl fmt::Display for SecretPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "for={} use={}",
            join(&self.servers, ","),
            join(&self.uses, ",")
        )?;
        if !self.virtual_hosts.is_empty() {
            write!(f, " virtual_hosts={}", join(&self.virtual_hosts, ","))?;
        }
        if let Some(url) = &self.token_url {
            write!(f, " token_url={url}")?;
        }

        if let Some(min_tls) = self.min_tls {
            write!(f, " min_tls={min_tls}")?;
        }
        if let Some(pem) = &self.server_ca {
            write!(
                f,
                " server_ca=({} in PEM)",
                pem.matches("-----BEGIN ").count()
            )?;
        }
        if !self.server_pins.is_empty() {
            write!(f, " server_pin={}", join(&self.server_pins, ","))?;
        }

        if self.allow_weak_auth {
            f.write_str(" allow_weak_auth")?;
        }
        if let Some(count) = self.max_failed_logins {
            write!(f, " max_failed_logins={count}")?;
        }
        if self.no_lockout {
            f.write_str(" no_lockout")?;
        }

        let AccountLimits {
            users,
            methods,
            paths,
            read_only,
        } = &self.limits;
        for (key, list) in [("users", users), ("methods", methods), ("paths", paths)] {
            if !list.is_empty() {
                write!(f, " {key}={}", join(list, ","))?;
            }
        }
        if *read_only {
            f.write_str(" read_only")?;
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> Result<SecretPolicy, PolicyError> {
        SecretPolicy::from_json(format!("{{{fields}}}").as_bytes())
    }

    #[test]
    fn json_round_trips() {
        let full = format!(
            r#"{{"for":["*.corp:443"],"use":["header:x-key","oauth-client"],"virtual_hosts":["erp.corp"],"token_url":"https://login.corp/token","min_tls":"verify","server_ca":"-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n","server_pin":["sha256:{}"],"allow_weak_auth":true}}"#,
            "ab".repeat(32)
        );
        for json in [
            r#"{"for":["db.corp:5432"],"use":["database"]}"#,
            full.as_str(),
        ] {
            assert_eq!(
                SecretPolicy::from_json(json.as_bytes())
                    .unwrap()
                    .to_json()
                    .unwrap(),
                json
            );
        }
    }

    #[test]
    fn invalid_policies_are_rejected() {
        let base = r#""for":["db:1"],"use":["database"]"#;
        let many = vec![r#""db:1""#; MAX_POLICY_LIST_LEN + 1].join(",");
        for (fields, error) in [
            (String::new(), PolicyError::Malformed),
            (format!(r#"{base},"other":1"#), PolicyError::Malformed),
            (
                format!(r#"{base},"for":["evil:1"]"#),
                PolicyError::Malformed,
            ),
            (
                format!(r#"{base},"min_tls":"maybe""#),
                PolicyError::Malformed,
            ),
            (
                r#""for":[],"use":["database"]"#.to_owned(),
                PolicyError::NoServers,
            ),
            (
                r#""for":["db"],"use":["database"]"#.to_owned(),
                PolicyError::ServerWithoutPort,
            ),
            (r#""for":["db:1"],"use":[]"#.to_owned(), PolicyError::NoUses),
            (
                format!(r#""for":[{many}],"use":["database"]"#),
                PolicyError::TooManyEntries,
            ),
            (
                r#""for":["db:1"],"use":["oauth-client"]"#.to_owned(),
                PolicyError::MissingTokenUrl,
            ),
            (
                format!(r#"{base},"token_url":"https://a/b""#),
                PolicyError::UnusedTokenUrl,
            ),
            (
                format!(r#"{base},"server_ca":"-----BEGIN PRIVATE KEY-----""#),
                PolicyError::ServerCa,
            ),
            (
                format!("{base}{}", " ".repeat(MAX_POLICY_JSON_LEN)),
                PolicyError::TooLarge,
            ),
        ] {
            assert_eq!(parse(&fields), Err(error), "{fields}");
        }
        assert_eq!(
            SecretPolicy::from_json(br#"[["db:1"],["database"]]"#),
            Err(PolicyError::Malformed)
        );
        assert_eq!(
            SecretPolicy::default().to_json(),
            Err(PolicyError::NoServers)
        );
    }

    #[test]
    fn server_must_have_the_same_final_dot() {
        for listed in ["db.corp:1", "db.corp.:1"] {
            let policy = SecretPolicy {
                servers: vec![listed.parse().unwrap()],
                ..SecretPolicy::default()
            };
            for target in ["db.corp:1", "db.corp.:1"] {
                assert_eq!(
                    policy.allows_server(&target.parse().unwrap()),
                    listed == target,
                    "{listed} {target}"
                );
            }
        }
    }
}
