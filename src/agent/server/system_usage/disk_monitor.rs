//! Reports a data directory that cannot be written, and catches up on the skipped writes afterward.

use std::{sync::Arc, time::Duration};

use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use warren_core::{
    group::instance::AgentInstance, message_formatting::error_chain, status::ConditionKind,
};
use warren_net::conditions::ProcessConditions;

use crate::{
    audit_log::AuditLog,
    identity::{AgentIdentity, DataDir},
};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The task that owns [`ConditionKind::DiskUnwritable`] and [`ConditionKind::AuditLogIncomplete`].
#[derive(Debug, Clone)]
pub(crate) struct DiskMonitor {
    pub(crate) data_dir: DataDir,
    pub(crate) identity: Arc<AgentIdentity>,
    pub(crate) instance: AgentInstance,
    pub(crate) audit_log: AuditLog,
    pub(crate) conditions: ProcessConditions,
}

impl DiskMonitor {
    pub(crate) async fn run(self, stop: CancellationToken) {
        let probes = async {
            loop {
                let monitor = self.clone();
                // The task fails only while the runtime shuts down.
                drop(spawn_blocking(move || monitor.probe()).await);
                // This writes the marker for a gap, if the disk allows it again.
                let is_stalled = timeout(PROBE_INTERVAL, self.audit_log.flush())
                    .await
                    .is_err();
                let gap = self
                    .audit_log
                    .describe_gap()
                    .or_else(|| is_stalled.then(|| "the disk does not respond".to_owned()));
                self.conditions
                    .set(ConditionKind::AuditLogIncomplete, gap.as_deref());
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = probes => {}
        }
    }

    fn probe(&self) {
        let error = match self.data_dir.check_writable() {
            Ok(()) => {
                let saved = self
                    .identity
                    .save_certificate()
                    .and_then(|()| self.data_dir.save_instance(&self.instance));
                saved.err().map(|error| error_chain(&error))
            }
            Err(error) => Some(error.to_string()),
        };
        self.conditions
            .set(ConditionKind::DiskUnwritable, error.as_deref());
    }
}
