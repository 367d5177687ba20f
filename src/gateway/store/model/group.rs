//! Groups, and the customers that own them.

use serde::{Deserialize, Serialize};
use warren_core::{
    id::{CustomerId, GroupId, Name},
    limits::quota::Quotas,
    metadata::Metadata,
};

/// A tenant, which owns groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerRecord {
    pub id: CustomerId,
    pub name: Name,
    pub created_s: u64,
    pub metadata: Metadata,
    pub quotas: Quotas,
}

impl CustomerRecord {
    /// Creates a customer without metadata.
    pub fn new(id: CustomerId, name: Name, created_s: u64) -> Self {
        Self {
            id,
            name,
            created_s,
            metadata: Metadata::default(),
            quotas: Quotas::default(),
        }
    }
}

/// A group of agents that serve one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    pub id: GroupId,
    pub name: Name,
    /// The customer that owns the group, if any.
    pub customer: Option<CustomerRef>,
    pub created_s: u64,
    /// Whether a restored store had forgotten the group, and recreated it from an agent's
    /// certificate.
    pub is_adopted: bool,
    /// The current token generation. Tokens of earlier generations cannot enroll agents.
    pub generation: u32,
    /// The number of agents that the group should have, or 0 if that is not set.
    pub expected_agents: u32,
    pub metadata: Metadata,
}

/// A customer's ID and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerRef {
    pub id: CustomerId,
    pub name: Name,
}

impl From<CustomerRecord> for CustomerRef {
    fn from(customer: CustomerRecord) -> Self {
        Self {
            id: customer.id,
            name: customer.name,
        }
    }
}

impl GroupRecord {
    /// Creates a group in its first token generation, without metadata.
    pub fn new(id: GroupId, name: Name, customer: Option<CustomerRef>, created_s: u64) -> Self {
        Self {
            id,
            name,
            customer,
            created_s,
            is_adopted: false,
            generation: 1,
            expected_agents: 0,
            metadata: Metadata::default(),
        }
    }

    /// Describes the changes to the metadata and expected size. `old` is `None` for a new group.
    pub fn diff_from(&self, old: Option<&Self>) -> Vec<String> {
        let mut lines = old
            .map_or(&Metadata::default(), |old| &old.metadata)
            .diff(&self.metadata);

        let before = old.map_or(0, |old| old.expected_agents);
        let after = self.expected_agents;
        if before != after {
            if before > 0 {
                lines.push(format!("- expected_agents {before}"));
            }
            if after > 0 {
                lines.push(format!("+ expected_agents {after}"));
            }
        }
        lines
    }

    /// Returns `NAME` or `CUSTOMER/NAME`, which is unique among existing groups. Used in messages
    /// and metrics.
    pub fn label(&self) -> String {
        match &self.customer {
            Some(customer) => format!("{}/{}", customer.name, self.name),
            None => self.name.to_string(),
        }
    }
}
