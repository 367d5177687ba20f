//! Callers, which are the clients that may use resources.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use warren_core::{
    config::SourceAcl,
    id::{CallerId, GroupId, Name},
};

use super::{Creator, Scope};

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
    /// Whether this is a *lease*: access to one resource for one execution. It is never changed,
    /// and its records are kept only briefly.
    pub is_lease: bool,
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
