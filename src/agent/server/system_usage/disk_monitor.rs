//! Reports a data directory that cannot be written, and catches up on the skipped writes afterward.

use std::{pin::pin, sync::Arc, time::Instant};

use tokio::time::{sleep, timeout};
use warren_agent_records::audit_log::AuditLog;
use warren_core::{
    condition::ConditionKind, group::instance::AgentInstance, message_formatting::error_chain,
};
use warren_net::{conditions::ProcessConditions, descriptors, offload};

use super::DiskSpace;
use crate::{
    identity::{AgentIdentity, DataDir},
    timeouts::DiskTimeouts,
};

/// With less free space than this, every probe writes.
const LOW_SPACE_BYTES: u64 = 64 << 20;

/// The task that owns [`ConditionKind::DiskUnwritable`] and [`ConditionKind::AuditLogIncomplete`].
#[derive(Debug, Clone)]
pub(crate) struct DiskMonitor {
    pub(crate) data_dir: DataDir,
    pub(crate) identity: Arc<AgentIdentity>,
    pub(crate) instance: AgentInstance,
    pub(crate) audit_log: AuditLog,
    pub(crate) conditions: ProcessConditions,
    pub(crate) timeouts: DiskTimeouts,
}

impl DiskMonitor {
    pub(crate) async fn run(self) {
        let mut written_at = None;
        loop {
            let monitor = self.clone();
            let mut probing = pin!(offload!(monitor.probe(written_at)));
            written_at = match timeout(self.timeouts.probe_interval, &mut probing).await {
                Ok(probed) => probed,
                Err(_) => {
                    // Wait for this probe instead of starting another, which would block one more
                    // thread.
                    self.conditions
                        .raise(ConditionKind::DiskUnwritable, "the disk does not respond");
                    probing.await
                }
            };

            // This syncs the log, and writes the marker for a gap if the disk allows it again.
            let is_stalled = timeout(self.timeouts.probe_interval, self.audit_log.flush(false))
                .await
                .is_err();
            let mut gap = self.audit_log.describe_gap();
            if gap.is_none() && is_stalled {
                gap = Some("the disk does not respond".to_owned());
            }
            self.conditions
                .set(ConditionKind::AuditLogIncomplete, gap.as_deref());

            sleep(self.timeouts.probe_interval).await;
        }
    }

    /// Takes and returns the time of the last test write, or `None` if the last probe failed.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn probe(&self, written_at: Option<Instant>) -> Option<Instant> {
        let space = DiskSpace::of(self.data_dir.root());
        let is_low = space.is_some_and(|space| space.available_bytes < LOW_SPACE_BYTES);
        let written = match written_at {
            Some(at) if !is_low && at.elapsed() < self.timeouts.healthy_write_interval => Ok(at),
            _ => self.data_dir.check_writable().map(|()| Instant::now()),
        };

        let error = match &written {
            Ok(_) => {
                let saved = self
                    .identity
                    .save_certificate()
                    .and_then(|()| self.data_dir.save_instance(&self.instance));
                match saved {
                    Err(error) if descriptors::check_available().is_ok() => {
                        Some(error_chain(&error))
                    }
                    _ => None,
                }
            }

            // A lack of file descriptors says nothing about the disk, and has its own condition.
            Err(error) if descriptors::is_exhausted(error) => return None,
            Err(error) => Some(error.to_string()),
        };
        self.conditions
            .set(ConditionKind::DiskUnwritable, error.as_deref());

        if error.is_some() {
            return None;
        }
        written.ok()
    }
}
