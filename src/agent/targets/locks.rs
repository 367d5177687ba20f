//! The locks that gateways have reported. They also stop health checks, which no gateway sees.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use warren_agent_records::audit_log::{AuditEntry, AuditLog, entry::LockSet};
use warren_identity::owner_only_file::write_private;
use warren_net::{offload, sampled};

const STATE_FILE: &str = "agent.locks";

/// Combines the gateways' reports. A gateway can be behind, so a lock holds while any of them reports
/// it. While none is connected, the last locks hold. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ReportedLocks {
    by_session: Arc<Mutex<BTreeMap<u64, LockSet>>>,
    pub current: watch::Sender<LockSet>,
}

impl ReportedLocks {
    /// Starts with the saved locks. If they are unreadable, the first gateway restores them.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub fn load(data_dir: &Path) -> Self {
        let saved = std::fs::read(data_dir.join(STATE_FILE)).unwrap_or_default();
        Self {
            by_session: Arc::default(),
            current: watch::Sender::new(serde_json::from_slice(&saved).unwrap_or_default()),
        }
    }

    /// Replaces the report of a control session. `None` means that the session has ended.
    pub fn report(&self, session: u64, locks: Option<LockSet>) {
        let mut reports = self.by_session.lock();
        match locks {
            Some(locks) => reports.insert(session, locks),
            None => reports.remove(&session),
        };
        let combined = LockSet {
            group: reports.values().any(|locks| locks.group),
            resources: reports
                .values()
                .flat_map(|locks| locks.resources.clone())
                .collect(),
        };
        if !reports.is_empty() && *self.current.borrow() != combined {
            self.current.send_replace(combined);
        }
    }
}

/// Audits and saves each change, so that a restart does not start the health checks again.
pub async fn record_lock_changes(
    mut changes: watch::Receiver<LockSet>,
    log: AuditLog,
    data_dir: PathBuf,
) {
    while changes.changed().await.is_ok() {
        let locks = changes.borrow_and_update().clone();
        let text = serde_json::json!(locks).to_string();
        log.record(AuditEntry::LocksChanged(locks));
        let path = data_dir.join(STATE_FILE);
        if let Err(error) = offload!(write_private(&path, text.as_bytes())).await {
            sampled!(warn, %error, "failed to save the locks");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_holds_until_no_connected_gateway_reports_it() {
        let locks = ReportedLocks::default();
        for (session, report, is_locked) in [
            (1, Some(true), true),
            (2, Some(false), true),
            (1, None, false),
            (2, Some(true), true),
            (2, None, true),
            (3, Some(false), false),
        ] {
            locks.report(
                session,
                report.map(|group| LockSet {
                    group,
                    ..LockSet::default()
                }),
            );
            assert_eq!(locks.current.borrow().group, is_locked);
        }
    }
}
