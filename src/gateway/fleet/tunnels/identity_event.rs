//! What can happen to an agent's identity without an admin: a clone, a restore, an adoption after the
//! store was restored, a late renewal or a sweep.

use strum::{IntoStaticStr, VariantArray};
use warren_core::id::{AgentId, GroupId, Name};
use warren_store::{
    AuditRecord,
    audit_writer::{self, Actor},
};

use crate::metrics;

/// See `AgentRecord::subject`. An agent that is being adopted has no record yet.
pub(crate) type Subject<'a> = (GroupId, AgentId, &'a Name);

/// Something that happened to an agent's identity without an admin's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum IdentityEvent {
    Cloned,
    Restored,
    /// The store did not know the agent's certificate.
    CertificateAdopted,
    /// The store did not know the agent.
    AgentAdopted,
    /// The store did not know the agent's group.
    GroupAdopted,
    /// The store did not know that the agent, or another credential, was revoked.
    RevocationRelearned,
    /// An expired or untrusted certificate was renewed.
    RenewedLate,
    /// An ephemeral agent was revoked because it stayed offline.
    Swept,
}

impl IdentityEvent {
    /// Exports every event's counter as 0, because `rate()` misses the first increment of a new
    /// series.
    pub(crate) fn register_metrics() {
        Self::VARIANTS.iter().for_each(|event| event.count(0));
    }

    /// Adds to the event's metric.
    pub fn count(self, times: u64) {
        metrics::count_identity_events(self.metric_label(), times);
    }

    pub(crate) fn metric_label(self) -> &'static str {
        self.into()
    }

    const fn audit_action(self) -> &'static str {
        match self {
            Self::Cloned => "agents.clone-detected",
            Self::Restored => "agents.restore-detected",
            Self::CertificateAdopted => "agents.adopt-certificate",
            Self::AgentAdopted => "agents.adopt",
            Self::GroupAdopted => "groups.adopt",
            Self::RevocationRelearned => "agents.relearn-revocation",
            Self::RenewedLate => "agents.renew-late",
            Self::Swept => "agents.sweep",
        }
    }

    pub(crate) fn to_entry(self, (group, agent, name): Subject<'_>, detail: &str) -> AuditRecord {
        let subject = format!("{agent} {name}");
        audit_writer::group_entry(
            group,
            &Actor::Gateway,
            self.audit_action(),
            &subject,
            detail,
        )
    }

    pub(crate) const fn shows_store_rollback(self) -> bool {
        matches!(
            self,
            Self::CertificateAdopted
                | Self::AgentAdopted
                | Self::GroupAdopted
                | Self::RevocationRelearned
        )
    }
}
