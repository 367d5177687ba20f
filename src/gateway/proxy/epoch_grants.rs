//! Issues, activates and withdraws [epoch grants](warren_core::epoch_grant). Every gateway runs this.
//!
//! ```text
//! contacts of all gateways ─▶ Arbiter::decide ─▶ compare-and-swap in the store ─▶ registry ─▶ trust update
//! ```
//!
//! A gateway that sees a group without quorum publishes an inquiry in the store, and every other gateway
//! answers with the agents that it can reach. Nothing is granted until all live gateways have answered. A
//! gateway that cannot reach the store neither grants an epoch nor acknowledges a change.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    time::Duration,
};

use thiserror::Error;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{info, warn};
use warren_core::{
    arbiter::{Arbiter, GrantAction, GroupEvidence},
    epoch_grant::{EpochGrant, GrantReason},
    id::{AgentId, GatewayId, GroupId},
    timing::Timing,
};
use warren_identity::gateway_request_signing::is_valid_grant;
use warren_store::{Store, StoreError, audit_writer, clock::now_ms, repository::epoch_grants::GrantRecord};

use crate::{metrics, registry::Registry};

mod peer_contacts;

use peer_contacts::PeerContacts;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The actor in the audit log.
const ACTOR: &str = "gateway";

/// Why a grant was not issued.
#[derive(Debug, Error)]
pub enum GrantError {
    #[error("another recovery of the group is in progress")]
    Pending,
    #[error("agent {0} is not connected")]
    NotConnected(AgentId),
    #[error("the group changed while its recovery was being prepared")]
    Conflict,
    #[error("the gateway has not loaded its signing key yet")]
    NoSigningKey,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The evidence about one group, with the stored record that it is based on.
#[derive(Debug, Clone)]
pub struct GrantCase {
    pub evidence: GroupEvidence,
    group: GroupId,
    record: GrantRecord,
}

impl GrantCase {
    /// Gathers the evidence about `group` from this gateway (`me`) and its peers.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn load(
        registry: &Registry,
        store: &Store,
        me: GatewayId,
        group: GroupId,
    ) -> Result<Self, StoreError> {
        Self::with_peers(registry, store, &PeerContacts::read(store, me).await?, group).await
    }

    async fn with_peers(
        registry: &Registry,
        store: &Store,
        peers: &PeerContacts,
        group: GroupId,
    ) -> Result<Self, StoreError> {
        let record = store.epoch_grants().get(group).await?;
        registry.set_grants(group, record.ledger);
        let mut agreed = registry.agreed_membership(group);
        if record.acknowledged_epoch >= agreed.epoch {
            agreed.revision = agreed.revision.max(record.acknowledged_revision);
        }
        let mut contacts = registry.local_contacts(group);
        let is_complete = peers.merge_into(group, &mut contacts);
        contacts.retain(|agent, _| !registry.is_revoked(*agent));
        let key = registry.signer_public_key();
        for report in contacts.values_mut().filter_map(|contact| contact.report.as_mut()) {
            let presented = report.raft.grant;
            report.raft.grant = presented.filter(|signed| {
                signed.grant.group == group && key.is_some_and(|key| is_valid_grant(signed, &key))
            });
        }
        let survivor = record.ledger.active.map(|signed| signed.grant.survivor);
        let members = agreed.members.iter().copied().chain(survivor);
        let revoked = members.filter(|agent| registry.is_revoked(*agent)).collect();
        let evidence = GroupEvidence { ledger: record.ledger, agreed, revoked, contacts, is_complete };
        Ok(Self { evidence, group, record })
    }

    /// Issues a pending grant for an epoch later than `min_epoch`. [`run`] activates or withdraws it.
    ///
    /// # Errors
    ///
    /// Fails if another grant is pending, the survivor has not reported, the record has changed since the
    /// evidence was gathered, or the store cannot be written.
    pub async fn issue(
        &self,
        registry: &Registry,
        store: &Store,
        survivor: AgentId,
        reason: GrantReason,
        min_epoch: u64,
    ) -> Result<EpochGrant, GrantError> {
        if self.record.ledger.pending.is_some() {
            return Err(GrantError::Pending);
        }
        let grant = self.evidence.grant_for(self.group, survivor, reason, min_epoch, now_ms());
        let grant = grant.ok_or(GrantError::NotConnected(survivor))?;
        self.apply(registry, store, GrantAction::Issue(grant)).await?;
        Ok(grant)
    }

    async fn apply(&self, registry: &Registry, store: &Store, action: GrantAction) -> Result<(), GrantError> {
        let (group, ledger) = (self.group, self.record.ledger);
        let next = match action {
            GrantAction::Issue(grant) => {
                ledger.with_pending(registry.sign_grant(grant).ok_or(GrantError::NoSigningKey)?)
            }
            GrantAction::Activate(signed) => ledger.with_active(signed),
            GrantAction::Withdraw(_) => ledger.without_pending(),
        };
        if !store.epoch_grants().compare_and_swap(group, &self.record, &next).await? {
            return Err(GrantError::Conflict);
        }
        registry.set_grants(group, next);
        match action {
            GrantAction::Issue(EpochGrant { epoch, survivor, reason, .. }) => {
                metrics::count_epoch_grant("issued", reason.as_str());
                warn!(%group, %survivor, epoch, reason = reason.as_str(), "epoch grant issued");
            }
            GrantAction::Activate(signed) => {
                let EpochGrant { epoch, survivor, reason, .. } = signed.grant;
                let reason = reason.as_str();
                if ledger.pending == Some(signed) {
                    metrics::count_epoch_grant("activated", reason);
                    info!(%group, %survivor, epoch, reason, "survivor started a new epoch");
                } else {
                    metrics::count_epoch_grant("adopted", reason);
                    warn!(%group, %survivor, epoch, reason, "adopted an epoch grant that the store had lost");
                }
                let (subject, change) =
                    (format!("{group} epoch {epoch}"), format!("+ only voter {survivor} ({reason})"));
                audit_writer::write_entry_with_changes(
                    store,
                    ACTOR,
                    "groups.start-epoch",
                    &subject,
                    "ok",
                    vec![change],
                )
                .await;
            }
            GrantAction::Withdraw(reason) => {
                metrics::count_epoch_grant("withdrawn", reason.as_str());
                let epoch = ledger.pending.map_or(0, |signed| signed.grant.epoch);
                warn!(%group, epoch, reason = reason.as_str(), "epoch grant withdrawn");
            }
        }
        Ok(())
    }
}

/// Issues a grant to an agent that is connected to this gateway, without consulting other gateways.
///
/// # Errors
///
/// Fails like [`GrantCase::issue`].
pub async fn request_grant(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    survivor: AgentId,
    reason: GrantReason,
    min_epoch: u64,
) -> Result<EpochGrant, GrantError> {
    let case = GrantCase::with_peers(registry, store, &PeerContacts::default(), group).await?;
    case.issue(registry, store, survivor, reason, min_epoch).await
}

/// Arbitrates every group that has lost its quorum. `me` is this gateway. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store, me: GatewayId) {
    let started = Instant::now();
    let mut task =
        ArbiterTask { registry, store, me, started, last_round: started, arbiters: BTreeMap::new() };
    let (mut ticks, mut is_failing) = (interval(POLL_INTERVAL), false);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let result = task.run_round().await;
        if let Err(error) = &result {
            metrics::count_epoch_grant("failed", "store");
            task.arbiters.clear();
            if !is_failing {
                warn!(error = error as &dyn Error, "failed to arbitrate groups without quorum, retrying");
            }
        }
        is_failing = result.is_err();
    }
}

struct ArbiterTask {
    registry: Registry,
    store: Store,
    me: GatewayId,
    started: Instant,
    last_round: Instant,
    arbiters: BTreeMap<GroupId, Arbiter>,
}

impl ArbiterTask {
    async fn run_round(&mut self) -> Result<(), GrantError> {
        let (registry, store) = (&self.registry, &self.store);
        let troubled: BTreeSet<_> = registry.groups_to_arbitrate().into_iter().collect();
        let peers = PeerContacts::read(store, self.me).await?;
        peers.publish(registry, store, self.me, &troubled).await?;
        // After a stall of this process or of the store, the other gateways only seem to be dead.
        let was_stalled = self.last_round.elapsed() > Timing::current().grant_delay;
        self.arbiters.retain(|group, _| !was_stalled && troubled.contains(group));
        for group in troubled {
            let case = GrantCase::with_peers(registry, store, &peers, group).await?;
            let elapsed_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let action =
                self.arbiters.entry(group).or_default().decide(group, &case.evidence, elapsed_ms, now_ms());
            let Some(action) = action else { continue };
            match case.apply(registry, store, action).await {
                // Another gateway was faster, or has just acknowledged a change.
                Ok(()) | Err(GrantError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        self.last_round = Instant::now();
        Ok(())
    }
}
