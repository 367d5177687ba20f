//! Records what a controller does in the log, the metrics and the audit log.

use tracing::{info, warn};
use warren_core::{
    group::{
        epoch_grant::{EpochGrant, GrantReason},
        signed_config::SignedConfig,
    },
    id::GroupId,
};
use warren_fleet::metrics::{GrantEvent, RestoreTarget, count_config_restore, count_epoch_grant};
use warren_store::{
    AuditRecord, Store,
    audit_writer::{self, Actor},
};

use crate::Notice;

/// Returns the lines that describe a new revision in an audit entry.
pub(crate) fn describe_revision(base: &SignedConfig, next: &SignedConfig) -> Vec<String> {
    [
        vec![audit_writer::revision_line(next.revision())],
        next.diff_from(base),
    ]
    .concat()
}

/// Returns an entry about a group. The store adds the customer.
pub(crate) fn entry(group: GroupId, actor: &Actor, action: &str, outcome: &str) -> AuditRecord {
    AuditRecord {
        // An agent can declare any number of changes.
        source: if matches!(actor, Actor::Agent(_)) {
            group.to_string()
        } else {
            String::new()
        },
        ..audit_writer::group_entry(group, actor, action, &group.to_string(), outcome)
    }
}

pub(super) fn report_grant(
    &EpochGrant {
        group,
        epoch,
        seed,
        reason,
        ..
    }: &EpochGrant,
) {
    if reason != GrantReason::Bootstrap {
        count_epoch_grant(GrantEvent::Issued, reason.into_str());
        warn!(%group, %seed, epoch, reason = reason.into_str(), "epoch grant issued");
    }
}

pub(super) async fn report(store: &Store, group: GroupId, notice: Notice) {
    let (action, subject, change) = match notice {
        Notice::GroupRestored(revision) => {
            count_config_restore(RestoreTarget::Group);
            info!(%group, revision, "restored config changes that the group had lost");
            (
                "config.restore",
                format!("{group} revision {revision}"),
                audit_writer::revision_line(revision),
            )
        }
        // Enrollment audits a bootstrap.
        Notice::EpochStarted(EpochGrant {
            reason: GrantReason::Bootstrap,
            ..
        }) => return,
        Notice::EpochStarted(EpochGrant {
            epoch,
            seed,
            reason,
            ..
        }) => {
            let reason = reason.into_str();
            count_epoch_grant(GrantEvent::Started, reason);
            info!(%group, %seed, epoch, reason, "agent started a new epoch");
            (
                "groups.start-epoch",
                format!("{group} epoch {epoch}"),
                format!("+ only voter {seed} ({reason})"),
            )
        }
        Notice::VotersRestored(epoch) => {
            return info!(%group, epoch, "learned the group's voters from an agent");
        }
    };

    let mut entry = audit_writer::group_entry(group, &Actor::Gateway, action, &subject, "ok");
    entry.changes.push(change);
    audit_writer::append(store, entry).await;
}
