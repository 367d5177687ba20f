//! Tracks which process holds each agent's identity, and tells a restore from a clone.
//!
//! Every tunnel request and enrollment call names the agent's process and certificate. The
//! `classify` module compares them with the store's record. This module gathers the evidence, and
//! saves and reports the result. It also records every other [`IdentityEvent`].

use std::{error::Error, net::SocketAddr, time::UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::time::timeout;
use tracing::{debug, warn};
use warren_core::{condition::ConditionKind, group::instance::AgentInstance, id::AgentId};
use warren_identity::{
    PeerIdentity,
    ca::{is_unrecorded_serial, serial_sequence},
};
use warren_store::{AgentRecord, Result, Store, audit_writer, clock::now_s};
use warren_tunnel::{CloseReason, echo::check_echo};

use super::identity_event::{IdentityEvent, Subject};
use crate::{
    registry::{AgentTunnel, Registry},
    timeouts::CloneCheckTimeouts,
};

mod classify;

pub use classify::IdentityAccess;
use classify::{IdentityAnomaly, PresentedIdentity, classify_identity};

/// Maximum number of compare-and-swap attempts when several requests of one agent arrive at once.
const MAX_SWAP_ATTEMPTS: usize = 4;

/// Checks agents' requests against the store, and reports [`IdentityEvent`]s. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IdentityTracker {
    registry: Registry,
    store: Store,
    timeouts: CloneCheckTimeouts,
}

impl IdentityTracker {
    pub const fn new(registry: Registry, store: Store) -> Self {
        Self {
            registry,
            store,
            timeouts: CloneCheckTimeouts::DEFAULT,
        }
    }

    /// Returns a tracker whose audit entries have this client address.
    #[must_use]
    pub fn for_client(&self, address: SocketAddr) -> Self {
        Self::new(self.registry.clone(), self.store.for_client(address))
    }

    /// Records that a process presented `agent`'s identity, and returns what that process may do.
    /// Takes at most three seconds. A store failure is only logged, because a later request brings
    /// the same evidence.
    pub async fn observe(
        &self,
        agent: &AgentRecord,
        instance: Option<AgentInstance>,
        certificate: Option<&PeerIdentity>,
    ) -> IdentityAccess {
        let incumbent = match &instance {
            Some(instance) => self.find_other_live_process(agent, instance.boot_id).await,
            None => None,
        };
        let serial = certificate.map(|certificate| certificate.serial.clone());
        let is_holder_online = self.is_holder_online(agent, instance.as_ref()).await;
        let presented = PresentedIdentity {
            instance,
            serial,
            incumbent,
            is_holder_online,
            is_established: false,
        };

        let decision = classify_identity(agent, &presented, now_s());
        if decision.access == IdentityAccess::Holder && incumbent.is_some() {
            self.registry
                .disconnect_agent(agent.group, agent.id, CloseReason::Fenced);
        }

        let newer_certificate = certificate.filter(|certificate| {
            serial_sequence(&certificate.serial) > serial_sequence(&agent.serial)
        });
        if decision.record != *agent || newer_certificate.is_some() {
            let tracker = self.clone();
            let agent = agent.clone();
            let newer_certificate = newer_certificate.cloned();

            // The save has a task of its own, so that it goes on if the request stops waiting.
            let saving = tokio::spawn(async move {
                let save = Box::pin(tracker.save(&agent, &presented, newer_certificate.as_ref()));
                if let Err(error) = save.await {
                    debug!(agent = %agent.id, error = &error as &dyn Error, "failed to record the agent's process and certificate");
                }
            });
            drop(timeout(self.timeouts.store_wait, saving).await);
        }
        decision.access
    }

    /// Checks a tunnel whose process is not the recorded one. If it still answers, its successor at
    /// another gateway is a clone. Disconnects a known copy if the holder is at another gateway.
    pub(crate) async fn check_established(&self, tunnel: &AgentTunnel) -> Result<()> {
        let Some(agent) = self.store.agents().get(tunnel.agent).await? else {
            return Ok(());
        };

        let boot_id = tunnel.boot_id();
        // The echo comes second, so that an answer shows that both processes ran at the same time.
        if agent.history.boot_id == Some(boot_id)
            || check_echo(&tunnel.handle, self.timeouts.liveness)
                .await
                .is_err()
        {
            return Ok(());
        }

        let instance = Some(AgentInstance {
            boot_id,
            ancestors: Vec::new(),
        });
        let is_holder_online = self.is_holder_online(&agent, instance.as_ref()).await;
        let presented = PresentedIdentity {
            instance,
            is_holder_online,
            is_established: true,
            ..Default::default()
        };

        if classify_identity(&agent, &presented, now_s()).access == IdentityAccess::Refused {
            self.registry
                .disconnect_agent(agent.group, agent.id, CloseReason::Fenced);
        }
        self.try_save(&agent, &presented).await.map(drop)
    }

    /// Makes the `change` that `event` stands for, on a handle that writes its audit entry. Logs and
    /// counts the event if that has changed the store. `detail` says what was observed.
    pub async fn record<F: Future>(
        &self,
        event: IdentityEvent,
        agent: Subject<'_>,
        detail: &str,
        change: impl FnOnce(Store) -> F,
    ) -> F::Output {
        let recorder = audit_writer::AuditRecorder::new(event.to_entry(agent, detail));
        let output = change(self.store.recorded_by(&recorder)).await;
        if recorder.has_commit() {
            self.announce(event, agent, detail);
        }
        output
    }

    /// Like [`Self::record`], for an event that does not change the store.
    pub async fn report(&self, event: IdentityEvent, agent: &AgentRecord, detail: &str) {
        self.announce(event, agent.subject(), detail);
        audit_writer::append(&self.store, event.to_entry(agent.subject(), detail)).await;
    }

    fn announce(&self, event: IdentityEvent, (group, agent, name): Subject<'_>, detail: &str) {
        let label = event.metric_label();
        event.count(1);
        warn!(%agent, %group, %name, event = label, "{detail}");
        if event.shows_store_rollback() {
            let detail = format!("agent {agent}: {detail}");
            self.registry
                .health()
                .gateway_conditions()
                .raise(ConditionKind::StoreRolledBack, &detail);
        }
    }

    /// Returns whether the holder of a cloned identity, if it is not `instance`, has a tunnel to
    /// any gateway of a shared store. Returns `false` if the store does not answer in time.
    async fn is_holder_online(
        &self,
        agent: &AgentRecord,
        instance: Option<&AgentInstance>,
    ) -> bool {
        let Some(holder) = agent.history.boot_id else {
            return false;
        };
        if agent.cloned_s.is_none()
            || !self.store.is_shared()
            || instance.is_some_and(|it| it.boot_id == holder)
        {
            return false;
        }
        let read = self
            .store
            .connected_agents()
            .connected_processes(vec![agent.id]);
        let connected = timeout(self.timeouts.store_wait, read).await;
        matches!(connected, Ok(Ok(processes)) if processes.contains(&(agent.id, holder)))
    }

    /// Returns the boot ID of another process with this identity that answers on a tunnel to this
    /// gateway.
    async fn find_other_live_process(&self, agent: &AgentRecord, boot_id: u64) -> Option<u64> {
        let mut tunnels = self.registry.agent_tunnels(agent.group, agent.id);
        tunnels.retain(|tunnel| tunnel.boot_id() != boot_id);

        // However slow the old path is, the new process must get its response.
        let limit = self.timeouts.liveness;
        let echoes = tunnels
            .iter()
            .map(|tunnel| timeout(limit, check_echo(&tunnel.handle, limit)));
        let echoes = join_all(echoes).await;

        let answered = echoes.iter().position(|echo| matches!(echo, Ok(Ok(_))))?;
        Some(tunnels[answered].boot_id())
    }

    async fn save(
        &self,
        agent: &AgentRecord,
        presented: &PresentedIdentity,
        newer_certificate: Option<&PeerIdentity>,
    ) -> Result<()> {
        if let Some(certificate) = newer_certificate {
            self.adopt_certificate(agent, certificate).await?;
        }

        self.save_decision(agent, presented).await
    }

    /// Records a certificate that is newer than the one in `agent`.
    async fn adopt_certificate(
        &self,
        agent: &AgentRecord,
        certificate: &PeerIdentity,
    ) -> Result<()> {
        let expires = certificate.validity.not_after.duration_since(UNIX_EPOCH);
        let expires_s = expires.unwrap_or_default().as_secs();
        let adopt = |store: Store| async move {
            store
                .agents()
                .adopt_certificate(agent, &certificate.serial, expires_s)
                .await
        };

        // The serial says whether the certificate was issued while the store could not record it.
        // Its absence is then expected. Otherwise the store has lost it, which is a sign of a restore.
        if is_unrecorded_serial(&certificate.serial) {
            adopt(self.store.clone()).await?;
        } else {
            let event = IdentityEvent::CertificateAdopted;
            let detail = "adopted a valid certificate that is newer than the store's record";
            self.record(event, agent.subject(), detail, adopt).await?;
        }

        Ok(())
    }

    /// Saves the decision on a request, and decides again if another request has changed the record
    /// first.
    async fn save_decision(
        &self,
        agent: &AgentRecord,
        presented: &PresentedIdentity,
    ) -> Result<()> {
        let mut agent = agent.clone();
        for _ in 0..MAX_SWAP_ATTEMPTS {
            if self.try_save(&agent, presented).await? {
                return Ok(());
            }

            let Some(latest) = self.store.agents().get(agent.id).await? else {
                return Ok(());
            };
            agent = latest;
        }

        // The request's access does not depend on the save, and the process's next request brings
        // the same evidence.
        debug!(agent = %agent.id, "gave up recording the agent's process after repeated conflicts");
        Ok(())
    }

    /// Saves and reports the decision on a request. Returns `false` if `agent` is out of date.
    async fn try_save(&self, agent: &AgentRecord, presented: &PresentedIdentity) -> Result<bool> {
        let decision = classify_identity(agent, presented, now_s());
        if decision.record == *agent && decision.anomaly.is_none() {
            return Ok(true);
        }

        let record = &decision.record;
        let swap = |store: Store| async move { store.agents().swap_identity(agent, record).await };
        let (event, detail) = match decision.anomaly {
            Some(IdentityAnomaly::Cloned) => {
                (IdentityEvent::Cloned, cloned_identity_message(agent.id))
            }
            Some(IdentityAnomaly::Restored) => {
                let detail = "agent started from an older copy of its data directory; this is expected \
                              after a restore from a backup, or a restart on a full disk";
                (IdentityEvent::Restored, detail.to_owned())
            }
            None => return swap(self.store.clone()).await,
        };
        self.record(event, agent.subject(), &detail, swap).await
    }
}

/// Returns the message that explains a cloned identity and how to fix it.
pub fn cloned_identity_message(agent: AgentId) -> String {
    format!(
        "two agents are using the identity {agent} because its data directory was copied; stop the copy and \
         clear the clone flag, or treat the agent's key as stolen if the copy is not yours"
    )
}
