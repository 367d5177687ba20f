//! The rules by which the pods of a Kubernetes ServiceAccount may enroll in a group.

use std::fmt;

use serde::{Deserialize, Serialize};
use tonic::Code;
use warren_identity::{bearer_secret::hash_secret, service_account_token::parse_cluster_keys};
use warren_problem::Problem;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAccountRule {
    /// `NAMESPACE/NAME`.
    pub account: String,
    pub audience: String,
    /// `None` is the cluster that the gateway runs in.
    pub cluster: Option<RemoteCluster>,
    pub allow_relay: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RemoteCluster {
    pub issuer: String,
    /// The public keys, as a JWK set or PEM.
    pub keys: String,
}

impl ServiceAccountRule {
    /// Decodes a group's rules from the store.
    pub fn decode_all(stored: &str) -> Result<Vec<Self>, Problem> {
        serde_json::from_str(stored).map_err(|_| {
            let message = "a group's service accounts are corrupt";
            Problem::new(Code::Internal, "store_failed", message)
        })
    }

    /// Encodes a group's rules for the store.
    pub fn encode_all(rules: &[Self]) -> Result<Vec<serde_json::Value>, Problem> {
        rules
            .iter()
            .map(|rule| serde_json::to_value(rule).map_err(Problem::invalid))
            .collect()
    }

    /// Returns whether a token can match both rules.
    pub fn overlaps(&self, other: &Self) -> bool {
        if self.account != other.account || self.audience != other.audience {
            return false;
        }

        match (&self.cluster, &other.cluster) {
            (Some(own), Some(other)) if own.issuer == other.issuer => {
                let own_keys = parse_cluster_keys(&own.keys).unwrap_or_default();
                let other_keys = parse_cluster_keys(&other.keys).unwrap_or_default();
                own_keys.shares_key_with(&other_keys)
            }
            (None, None) => true,
            _ => false,
        }
    }
}

impl fmt::Display for ServiceAccountRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "service account {}, audience {}, ",
            self.account, self.audience
        )?;

        match &self.cluster {
            None => f.write_str("local cluster")?,
            Some(RemoteCluster { issuer, keys }) => {
                let [a, b, c, d, ..] = hash_secret(keys);
                write!(
                    f,
                    "issuer {issuer}, keys {:08x}",
                    u32::from_be_bytes([a, b, c, d])
                )?;
            }
        }

        if self.allow_relay {
            f.write_str(", relay allowed")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rules_overlap_if_they_share_a_key_however_it_is_written() {
        let rule = |id: &str, moduli: &[&str]| {
            let keys: Vec<_> = moduli
                .iter()
                .map(|n| json!({"kty": "RSA", "kid": id, "n": n, "e": "AQAB"}))
                .collect();
            let cluster = Some(RemoteCluster {
                issuer: "one".into(),
                keys: json!({"keys": keys}).to_string(),
            });
            ServiceAccountRule {
                account: "a/b".into(),
                audience: "warren".into(),
                cluster,
                allow_relay: false,
            }
        };
        assert!(rule("x", &["AAAB"]).overlaps(&rule("y", &["AAAC", "AAAB"])));
        assert!(!rule("x", &["AAAB"]).overlaps(&rule("x", &["AAAC"])));
    }
}
