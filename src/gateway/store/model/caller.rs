//! Callers, which are the clients that may use resources.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use warren_core::{
    config::SourceAcl,
    id::{CallerId, GroupId, Name},
};

use super::{Creator, Scope};

/// The start of a lease's name.
const LEASE_PREFIX: &str = "lease-";
const MAX_LEASE_LIFETIME_S: u64 = 86_400;

/// A client that has its own token and may use the resources it was granted. Gateways send
/// these to each other as JSON, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerRecord {
    pub id: CallerId,
    /// The caller's name, which is unique within its scope.
    pub name: Name,
    /// The scope that owns the caller.
    pub scope: Scope,
    /// The caller's grants. Empty only if a restored store had none but revoked ones.
    pub allow: Vec<ResourceGrant>,
    /// When its current token was issued.
    pub created_s: u64,
    /// SHA-256 of the token, which itself is not stored.
    pub token_hash: [u8; 32],
    /// Whether the token came from a setup file, instead of being generated.
    pub is_token_declared: bool,
    /// The token's SCRAM verifier, for logins that do not send the token itself.
    pub scram_verifier: Option<String>,
    /// When the caller's token expires, in Unix seconds. `None` means never.
    pub expires_s: Option<u64>,
    /// Who created the caller or last rotated its token.
    pub creator: Option<Creator>,
    /// Who may connect to the caller's dedicated ports. `None` if it does not use dedicated ports.
    pub dedicated_port: Option<SourceAcl>,
}

/// Permission to use one resource, or all present and future resources of a group. Written as
/// `grp-0123456789/orders` or `grp-0123456789/*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResourceGrant {
    pub group: GroupId,
    /// The granted resource. `None` means all of the group's resources.
    pub resource: Option<Name>,
}

impl CallerRecord {
    /// Returns `NAME` or `SCOPE/NAME`.
    pub fn label(&self) -> String {
        match self.scope.label() {
            Some(scope) => format!("{scope}/{}", self.name),
            None => self.name.to_string(),
        }
    }

    /// Returns whether this is a *lease*: a caller for one execution, as the SDKs create. Its name
    /// starts with `lease-`, and it expires within a day. Its records are kept only briefly.
    pub fn is_lease(&self) -> bool {
        let lifetime_s = self
            .expires_s
            .map(|at_s| at_s.saturating_sub(self.created_s));
        self.name.as_str().starts_with(LEASE_PREFIX)
            && !self.is_token_declared
            && lifetime_s.is_some_and(|lifetime_s| lifetime_s <= MAX_LEASE_LIFETIME_S)
    }

    /// Returns [`Self::is_lease`] as an SQL condition on the table `callers`.
    pub(crate) fn is_lease_sql() -> String {
        format!(
            "name LIKE '{LEASE_PREFIX}%' AND token_declared = 0 AND expires_s - created_s <= {MAX_LEASE_LIFETIME_S}"
        )
    }

    pub fn is_expired(&self, now_s: u64) -> bool {
        self.expires_s.is_some_and(|expires_s| expires_s <= now_s)
    }
}

impl ResourceGrant {
    pub fn covers(&self, group: GroupId, resource: &Name) -> bool {
        self.group == group
            && self
                .resource
                .as_ref()
                .is_none_or(|granted| granted == resource)
    }

    /// Whether this grant allows everything that `other` does.
    pub fn includes(&self, other: &Self) -> bool {
        self.group == other.group && (self.resource.is_none() || self.resource == other.resource)
    }
}

impl fmt::Display for ResourceGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}",
            self.group,
            self.resource.as_ref().map_or("*", Name::as_str)
        )
    }
}

impl FromStr for ResourceGrant {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (group, resource) = text.split_once('/').ok_or(())?;
        let resource = match resource {
            "*" => None,
            name => Some(name.parse().map_err(|_| ())?),
        };
        Ok(Self {
            group: group.parse().map_err(|_| ())?,
            resource,
        })
    }
}
