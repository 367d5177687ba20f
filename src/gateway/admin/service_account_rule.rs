//! The rules by which the pods of a Kubernetes ServiceAccount may enroll in a group.

use std::fmt;

use serde::{Deserialize, Serialize};
use tonic::Code;
use warren_identity::bearer_secret::hash_secret;

use crate::error::Problem;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceAccountRule {
    /// `NAMESPACE/NAME`.
    pub(crate) account: String,
    pub(crate) audience: String,
    /// `None` is the cluster that the gateway runs in.
    pub(crate) cluster: Option<RemoteCluster>,
    pub(crate) allow_relay: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RemoteCluster {
    pub(crate) issuer: String,
    /// The public keys, as a JWK set or PEM.
    pub(crate) keys: String,
}

impl ServiceAccountRule {
    /// Decodes a group's rules from the store.
    pub(crate) fn decode_all(stored: &str) -> Result<Vec<Self>, Problem> {
        let corrupt =
            |_| Problem::new(Code::Internal, "store_failed", "a group's service accounts are corrupt");
        serde_json::from_str(stored).map_err(corrupt)
    }

    /// Encodes a group's rules for the store.
    pub(crate) fn encode_all(rules: &[Self]) -> Result<String, Problem> {
        if rules.is_empty() {
            Ok(String::new())
        } else {
            serde_json::to_string(rules).map_err(Problem::invalid)
        }
    }

    /// Returns whether both rules accept the same tokens.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        (&self.account, &self.audience, &self.cluster) == (&other.account, &other.audience, &other.cluster)
    }
}

impl fmt::Display for ServiceAccountRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service account {}, audience {}, ", self.account, self.audience)?;
        match &self.cluster {
            None => f.write_str("local cluster")?,
            Some(RemoteCluster { issuer, keys }) => {
                let [a, b, c, d, ..] = hash_secret(keys);
                write!(f, "issuer {issuer}, keys {:08x}", u32::from_be_bytes([a, b, c, d]))?;
            }
        }
        f.write_str(if self.allow_relay { ", relay allowed" } else { "" })
    }
}
