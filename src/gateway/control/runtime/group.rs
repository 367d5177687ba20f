//! Runs the controller of one group: feeds it the agents' reports, carries out its tasks, and
//! applies its decisions.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    error::Error,
    sync::{
        Arc,
        atomic::{
            AtomicBool,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, futures::Notified},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::{debug, warn};
use warren_api::{
    convert::{self, Snapshot},
    v1::{self, propose_response::Outcome},
};
use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    group::{
        epoch_grant::{EpochGrant, GrantReason},
        signed_config::{ConfigUpdate, ConfigVersion, SignedConfig},
        state::AppliedProposal,
        timing::millis,
    },
    id::{AgentId, GroupId},
    limits::keyed_rate_limit::RateLimit,
    message_formatting::truncate,
};
use warren_fleet::{
    metrics::{ConfigOperation, count_config_failure},
    registry::{AgentObservation, ConditionSubject, report_budget::wait_for_fetch_permit},
};
use warren_net::sampled;
use warren_store::{
    Store, StoreError,
    repository::group_states::{CommitOutcome, StoredGroup},
};
use warren_tunnel::Liveness;

use super::{Services, audit, editor, first_join};
use crate::{
    AgentContact, AgentReport, CommitResult, Evidence, GroupController, InstallResult, Now,
    ReportedMembers, SiteRecord, SiteWrite, StoredState, Surroundings, Task,
};

const MAX_REJECTION_BYTES: usize = 500;
/// Agents may cause this many config changes of one group at once, and then one per interval.
const DECLARATION_BURST: u32 = 100;
const DECLARATION_INTERVAL: Duration = Duration::from_secs(60);

/// The controller of one group, and its task.
#[derive(Debug)]
pub struct GroupHandle {
    pub(crate) id: GroupId,
    pub(super) services: Arc<Services>,
    state: Mutex<HandleState>,
    /// Wakes the task after an input.
    wake: Notify,
    /// Notified after every input.
    changed: Notify,
    /// Held from the read of the store to the write, so that this gateway's requests do not
    /// conflict.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Limits the config changes that agents cause, since each is written to the store and read by
    /// every gateway.
    pub(super) declarations: Mutex<RateLimit<()>>,
    is_stopped: AtomicBool,
    started: Instant,
    has_existed: AtomicBool,
    /// The [`StoredGroup::change`] that was last read, and the version of its config.
    last_load: Mutex<Option<(u64, ConfigVersion)>>,
}

#[derive(Debug)]
struct HandleState {
    controller: GroupController,
    /// The last decision that was applied.
    decision: Arc<RoutingInputs>,
    /// Each agent's last members with their digest, which is worth computing only once.
    members: BTreeMap<AgentId, ReportedMembers>,
}

impl GroupHandle {
    pub(super) fn start(id: GroupId, services: Arc<Services>) -> Arc<Self> {
        let controller = GroupController::new(id, services.key.clone());
        let state = HandleState {
            controller,
            decision: Arc::default(),
            members: BTreeMap::new(),
        };
        let handle = Arc::new(Self {
            id,
            services,
            state: Mutex::new(state),
            wake: Notify::new(),
            changed: Notify::new(),
            turn: tokio::sync::Mutex::new(()),
            declarations: Mutex::new(RateLimit::new(DECLARATION_INTERVAL, DECLARATION_BURST)),
            is_stopped: AtomicBool::new(false),
            started: Instant::now(),
            has_existed: AtomicBool::new(false),
            last_load: Mutex::default(),
        });

        tokio::spawn(handle.clone().run());
        handle
    }

    /// Reads the controller's state.
    pub fn read<T>(&self, read: impl FnOnce(&GroupController) -> T) -> T {
        read(&self.state.lock().controller)
    }

    /// Reads the group's row from the store, so that this gateway has every change that was
    /// committed before the call. Returns the stored config.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable.
    pub async fn refresh(&self) -> Result<Arc<SignedConfig>, StoreError> {
        // Starting from the view's config shares its memory, and often leaves nothing to parse.
        let own = self.read(|controller| controller.config().clone());
        let viewed = self.store().view().read(|records| records.config(self.id));
        let known = if viewed.includes(&own) { viewed } else { own };

        let change = self.services.stale.lock().get(&self.id).copied();
        let loaded = self.on_loaded(self.store().group_states().load(self.id, &known).await?);
        if let Entry::Occupied(latest) = self.services.stale.lock().entry(self.id)
            && Some(*latest.get()) == change
        {
            latest.remove();
        }
        loaded
    }

    /// Returns whether the group's row was last read at this [`StoredGroup::change`], and the
    /// controller still has that config.
    pub fn has_loaded(&self, change: u64) -> bool {
        self.read(|controller| {
            *self.last_load.lock() == Some((change, controller.config().version()))
        })
    }

    /// Waits until `condition` holds, and returns `false` if `deadline` comes first.
    pub async fn wait_until(
        &self,
        deadline: Instant,
        condition: impl Fn(&GroupController) -> bool,
    ) -> bool {
        loop {
            let changed = self.changed();
            if self.read(&condition) {
                return true;
            }
            if timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
    }

    /// Grants a new epoch to `seed`, with the request's handle to the store. Returns `None` if the
    /// group has had another grant or epoch since `evidence` was gathered, or if another gateway has
    /// changed the site record.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written. The grant may have been recorded all the same.
    pub async fn grant(
        &self,
        store: &Store,
        seed: AgentId,
        reason: GrantReason,
        evidence: &Evidence,
    ) -> Result<Option<EpochGrant>, StoreError> {
        let write = self.update(|controller, now| {
            let write = controller.grant(seed, reason, now)?;
            let current = controller.site();
            let seen = &evidence.site;
            if current.membership.set.epoch != seen.membership.set.epoch
                || current.granted_epoch() != seen.granted_epoch()
            {
                return None;
            }
            Some(write)
        });
        let Some(write) = write else { return Ok(None) };

        if reason == GrantReason::Admin
            && let Some(grant) = &write.grant
        {
            let line = format!("+ epoch {}, only voter {seed}", grant.epoch);
            store.amend_audit_entry(|entry| entry.changes.push(line));
        }

        if !self.save_site(store, &write).await? {
            return Ok(None);
        }
        Ok(write.grant.as_deref().copied())
    }

    /// Gives the controller an input, and applies what it decides.
    pub(crate) fn update<T>(&self, input: impl FnOnce(&mut GroupController, Now) -> T) -> T {
        let mut state = self.state.lock();
        let now = self.services.now();
        let output = input(&mut state.controller, now);
        self.observe_and_apply(&mut state, now);
        self.wake.notify_one();
        output
    }

    /// Completes after the first input that follows this call, even if it is polled later.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    pub(crate) fn store(&self) -> &Store {
        &self.services.store
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(SeqCst)
    }

    /// Records that the registry has the group.
    pub(super) fn mark_existing(&self) {
        self.has_existed.store(true, Relaxed);
    }

    /// Returns whether the group is deleted if the registry lacks it. A new group takes a moment to
    /// get there.
    pub(super) fn may_be_deleted(&self) -> bool {
        self.has_existed.load(Relaxed)
            || self.started.elapsed() >= self.services.timeouts.unknown_group
    }

    /// Stops the task and closes the group's ports.
    pub(super) fn stop(&self) {
        let _state = self.state.lock();
        self.is_stopped.store(true, SeqCst);
        self.wake.notify_one();
        self.services.stale.lock().remove(&self.id);
        self.services.inquiring.lock().remove(&self.id);
        self.services
            .ingress
            .close_stale_ports(self.id, &SignedConfig::default());
    }

    async fn run(self: Arc<Self>) {
        // Watching a deleted group would add it to the registry again.
        if self.is_stopped() {
            return;
        }

        let mut reports = self.services.registry.watch_group(self.id);
        let mut running = JoinSet::new();
        while !self.is_stopped() {
            reports.mark_unchanged();
            let next_poll_ms = self.poll_controller(&mut running);
            tokio::select! {
                changed = reports.changed() => if changed.is_err() {
                    // The registry has removed the group.
                    return self.stop();
                },
                () = self.wake.notified() => {}
                Some(_) = running.join_next() => {}
                () = sleep_or_wait_forever(next_poll_ms.map(Duration::from_millis)) => {}
            }
        }
    }

    /// Feeds the controller, and spawns its tasks and notices in `running`. Returns the time until
    /// it has to be polled again.
    fn poll_controller(self: &Arc<Self>, running: &mut JoinSet<()>) -> Option<u64> {
        let mut state = self.state.lock();
        let now = self.services.now();
        self.observe_and_apply(&mut state, now);

        for task in state.controller.poll(now) {
            running.spawn(Box::pin(self.clone().carry_out(task)));
        }
        for notice in state.controller.take_notices() {
            let handle = self.clone();
            running.spawn(async move { audit::report(handle.store(), handle.id, notice).await });
        }

        if state.controller.needs_peer_contacts() {
            self.services.inquiring.lock().insert(self.id);
        } else {
            self.services.inquiring.lock().remove(&self.id);
        }
        state.controller.next_poll_ms(now)
    }

    fn observe_and_apply(&self, state: &mut HandleState, now: Now) {
        let Services {
            registry,
            ingress,
            store,
            drain,
            ..
        } = &*self.services;
        if self.is_stopped() {
            return;
        }

        let agents = registry
            .observe_group(self.id)
            .map(|group| group.members.clone())
            .unwrap_or_default();
        state.members.retain(|agent, _| agents.contains_key(agent));
        let connected = agents.iter().filter(|(_, agent)| !agent.tunnels.is_empty());
        let surroundings = Surroundings {
            local: connected
                .map(|(id, agent)| (*id, contact(agent, state.members.entry(*id).or_default())))
                .collect(),
            revoked: state
                .controller
                .known_agents()
                .filter(|agent| registry.is_revoked(*agent))
                .collect(),
            is_standalone: !store.is_shared(),
            has_member_at_peer: registry.has_member_at_peer(self.id),
            is_draining: drain.is_cancelled(),
        };
        state.controller.observe(surroundings, now);

        let decision = state.controller.decision(now);
        if decision != *state.decision {
            let decision = Arc::new(decision);
            let is_new_config = decision.config.version() != state.decision.config.version();
            // In this order, no port ever serves under the access rule of another.
            if is_new_config {
                ingress.close_stale_ports(self.id, &decision.config);
            }
            registry.set_routing_inputs(self.id, decision.clone());
            if is_new_config {
                ingress.open_ports(self.id, &decision.config);
            }
            state.decision = decision;
        }

        for (kind, detail) in state.controller.conditions(now) {
            registry.health().set_condition(
                self.id,
                &ConditionSubject::Group,
                kind,
                detail.as_deref(),
            );
        }
        self.changed.notify_waiters();
    }

    async fn carry_out(self: Arc<Self>, task: Task) {
        let uptime = self.services.started.elapsed();
        match task {
            Task::Load => {
                self.finish_store_task(ConfigOperation::Load, self.refresh().await.map(drop))
            }
            Task::SaveConfig(write) => self.finish_store_task(
                ConfigOperation::Save,
                self.save_repair(&write, uptime).await,
            ),
            Task::SaveSite(write) => {
                let result = self.save_site(self.store(), &write).await;
                self.finish_store_task(ConfigOperation::Save, result.map(drop));
            }
            Task::Fetch { agent, version } => {
                let config = self.fetch(agent, version).await.inspect_err(|error| {
                    count_config_failure(ConfigOperation::Fetch);
                    sampled!(warn, group = %self.id, %agent, error, "failed to read an agent's config, retrying");
                });
                self.update(|controller, now| controller.finish_fetch(agent, config.ok(), now));
            }
            Task::Install {
                agent,
                update,
                is_catch_up,
            } => {
                let installed = self.read(GroupController::installed_revision);
                let result = self.install(agent, &update, is_catch_up).await;
                self.update(|controller, now| {
                    controller.finish_install(agent, &result, installed, now)
                });
            }
            Task::Edit => {
                let has_changed = editor::make_automatic_edit(&self).await;
                self.update(|controller, now| controller.finish_automatic_edit(has_changed, now));
            }
            Task::ListReplacements => {
                // The store's monitor reports an outage, and the controller asks again.
                let replacements = first_join::list_replacements(&self)
                    .await
                    .unwrap_or_default();
                self.update(|controller, now| {
                    controller.finish_listing_replacements(replacements, now)
                });
            }
        }
    }

    /// Reports the result of a read or write of the store to the controller, and logs a failure.
    fn finish_store_task(&self, operation: ConfigOperation, result: Result<(), StoreError>) {
        if let Err(error) = &result {
            count_config_failure(operation);
            sampled!(warn, group = %self.id, operation = operation.into_str(), error = error as &dyn Error, "failed to sync a group with the store, retrying");
        }
        self.update(|controller, now| controller.finish_store_task(result.is_ok(), now));
    }

    pub(super) fn on_loaded(
        &self,
        StoredGroup {
            config,
            site,
            site_version,
            change,
            awaits_report,
        }: StoredGroup,
    ) -> Result<Arc<SignedConfig>, StoreError> {
        let site: SiteRecord = if site.is_empty() {
            SiteRecord::default()
        } else {
            serde_json::from_str(&site).map_err(|error| StoreError::Corrupt {
                what: "site",
                found: error.to_string(),
            })?
        };

        self.update(|controller, _| {
            *self.last_load.lock() = Some((change, config.version()));
            controller.on_loaded(StoredState {
                config: config.clone(),
                site,
                site_version,
                awaits_report,
            })
        });
        Ok(config)
    }

    async fn save_site(&self, store: &Store, write: &SiteWrite) -> Result<bool, StoreError> {
        let site = serde_json::to_string(&write.site).expect("all map keys serialize as strings");
        let was_saved = store
            .group_states()
            .replace_site(self.id, write.version, &site, write.awaits_report)
            .await?;

        if was_saved && let Some(grant) = &write.grant {
            audit::report_grant(grant);
        }
        self.update(|controller, _| controller.on_site_saved(write, was_saved));
        Ok(was_saved)
    }

    async fn fetch(&self, agent: AgentId, version: ConfigVersion) -> Result<SignedConfig, String> {
        let _permit = wait_for_fetch_permit(&self.services.registry, self.id).await;
        let client = self
            .services
            .registry
            .control_client(self.id, agent)
            .ok_or("the agent is not connected")?;

        let mut client = client.max_decoding_message_size(
            warren_fleet::tunnels::agent_control_client::MAX_AGENT_MESSAGE_BYTES,
        );
        let request = v1::ExportConfigRequest {
            version: Some(convert::config_version_to_proto(version)),
        };

        let response = timeout(self.services.timeouts.fetch, client.export_config(request))
            .await
            .map_err(|error| error.to_string())?;
        let bytes = response
            .map_err(|status| status.message().to_owned())?
            .into_inner()
            .config;

        let config = spawn_blocking(move || serde_json::from_slice(&bytes))
            .await
            .map_err(|error| error.to_string())?;
        config.map_err(|error| truncate(&error.to_string(), MAX_REJECTION_BYTES).into_owned())
    }

    async fn install(
        &self,
        agent: AgentId,
        update: &ConfigUpdate,
        is_catch_up: bool,
    ) -> InstallResult {
        let Some(mut client) = self.services.registry.control_client(self.id, agent) else {
            return InstallResult::Failed;
        };

        let update = serde_json::to_vec(update).expect("all map keys serialize as strings");
        let timeouts = &self.services.timeouts;
        let size_kib = u32::try_from(update.len() >> 10).unwrap_or(u32::MAX);
        let limit = timeouts.install + timeouts.install_per_kib * size_kib;

        let request = v1::InstallConfigRequest {
            update: update.into(),
            is_catch_up,
        };
        let outcome = timeout(limit, client.install_config(request))
            .await
            .map(|response| response.map(|response| response.into_inner().outcome));

        match outcome {
            Ok(Ok(Some(Outcome::Applied(applied)))) => InstallResult::Applied(AppliedProposal {
                config: convert::config_version_from_proto(applied.config),
                previous_revision: applied.previous_revision,
            }),
            Ok(Ok(Some(Outcome::Refused(refused)))) => {
                count_config_failure(ConfigOperation::Install);
                let reason =
                    truncate(&refused.message, MAX_REJECTION_BYTES).replace(char::is_control, " ");
                warn!(group = %self.id, %agent, reason, "group rejected its config, retrying");
                InstallResult::Rejected(reason)
            }
            outcome => {
                count_config_failure(ConfigOperation::Install);
                debug!(group = %self.id, %agent, ?outcome, "failed to install a config, retrying");
                InstallResult::Failed
            }
        }
    }
}

async fn sleep_or_wait_forever(duration: Option<Duration>) {
    match duration {
        Some(duration) => sleep(duration).await,
        None => std::future::pending().await,
    }
}

pub(crate) fn commit_result(outcome: &CommitOutcome) -> CommitResult {
    match outcome {
        CommitOutcome::Committed { .. } => CommitResult::Committed,
        CommitOutcome::Conflict => CommitResult::Conflict,
        CommitOutcome::AddressesTaken(names) => CommitResult::AddressesTaken(names.clone()),
    }
}

/// `members` has the agent's previous members, and is updated.
fn contact(agent: &AgentObservation, members: &mut ReportedMembers) -> AgentContact {
    let mut alive = agent
        .tunnels
        .iter()
        .filter(|tunnel| tunnel.liveness == Liveness::Alive);
    AgentContact {
        responding_ms: alive
            .clone()
            .map(|tunnel| millis(tunnel.since.elapsed()))
            .max(),
        arrival: agent.arrival,
        is_stopping: alive.all(|tunnel| tunnel.draining),
        report: agent
            .snapshot
            .as_deref()
            .map(|snapshot| report(snapshot, members)),
    }
}

fn report(snapshot: &Snapshot, members: &mut ReportedMembers) -> AgentReport {
    if members.members != snapshot.members {
        *members = ReportedMembers::new(snapshot.members.clone());
    }
    AgentReport {
        epoch: snapshot.epoch,
        applied: snapshot.applied,
        has_quorum: snapshot.quorum,
        leader: snapshot.leader,
        raft: snapshot.raft.clone(),
        members: members.clone(),
        config: snapshot.config,
        replicated_config: snapshot.replicated_config,
        feature_level: snapshot.feature_level,
        reachable_peers: snapshot.reachable_peers.clone().unwrap_or_default(),
        known_voters: snapshot.known_voters.clone(),
    }
}
