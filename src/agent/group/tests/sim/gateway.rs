//! The product's [`GroupController`] on a store that never fails. It reads the views of the
//! connected members, and leaves its requests for their hosts to pick up. `warren-control` has a
//! simulation with several gateways.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use warren_control::{
    AgentContact, AgentReport, CommitResult, Edit, EditError, EditMode, EditStep, GroupController,
    InstallResult, Now, ReportedMembers, StoredState, Surroundings, Task,
};
use warren_core::{
    config::Resource,
    group::{
        epoch_grant::GrantReason,
        membership::MemberInfo,
        signed_config::{ConfigUpdate, Setting, SignedConfig},
        state::Revision,
        timing::{Timing, millis},
        view::GroupView,
    },
    id::{AgentId, GroupId},
};
use warren_identity::KeyRing;

use crate::TrustUpdate;

pub(super) const GROUP: GroupId = GroupId::from_random(1);

pub(super) struct SimGateway {
    pub(super) public_key: [u8; 32],
    state: Mutex<GatewayState>,
}

#[derive(Debug)]
struct GatewayState {
    controller: GroupController,
    store: StoredState,
    /// Every config that the store has had.
    history: Vec<Arc<SignedConfig>>,
    now: Now,
    /// The agents whose uplink is cut.
    cut_off: BTreeSet<AgentId>,
    connected_at_ms: BTreeMap<AgentId, u64>,
    /// The updates that wait for their agents, and whether each is a catch-up.
    outbox: BTreeMap<AgentId, (ConfigUpdate, bool)>,
    grants_issued: u64,
}

impl SimGateway {
    pub(super) fn new() -> Self {
        let key = KeyRing::generate().unwrap();
        let public_key = *key.public_key();
        let mut controller = GroupController::new(GROUP, Arc::new(key));
        let now = Now {
            ms: 0,
            unix_ms: 0,
            random: 0,
        };
        controller.on_loaded(StoredState::default());
        let bootstrap = controller
            .grant(AgentId::from_random(1), GrantReason::Bootstrap, now)
            .unwrap();
        let store = StoredState {
            site: bootstrap.site,
            ..StoredState::default()
        };
        controller.on_loaded(store.clone());
        let state = GatewayState {
            controller,
            store,
            history: Vec::new(),
            now,
            cut_off: BTreeSet::new(),
            connected_at_ms: BTreeMap::new(),
            outbox: BTreeMap::new(),
            grants_issued: 0,
        };
        Self {
            public_key,
            state: Mutex::new(state),
        }
    }

    pub(super) fn cut_uplink(&self, agent: AgentId) {
        self.state.lock().cut_off.insert(agent);
    }

    pub(super) fn repair_uplinks(&self) {
        self.state.lock().cut_off.clear();
    }

    pub(super) fn grants_issued(&self) -> u64 {
        self.state.lock().grants_issued
    }

    /// Returns whether the gateway agrees with `view`, and has nothing left to repair.
    pub(super) fn has_settled_on(&self, view: &GroupView) -> bool {
        let state = self.state.lock();
        let voters = &state.store.site.membership.set;
        (voters.epoch, &voters.voters) == (view.epoch, &view.raft.voters)
            && state.store.config.version() == view.replicated_config.version()
            && state
                .controller
                .conditions(state.now)
                .iter()
                .all(|(_, detail)| detail.is_none())
    }

    pub(super) fn begin_edit(&self) -> Edit {
        Edit::new(EditMode::Direct, self.state.lock().now)
    }

    /// Runs an edit, which creates a resource named after its `number`, until it has to wait.
    pub(super) fn resume_edit(
        &self,
        edit: &mut Edit,
        number: u64,
    ) -> Option<Result<Revision, EditError>> {
        let GatewayState {
            controller,
            store,
            history,
            now,
            ..
        } = &mut *self.state.lock();
        loop {
            match edit.next(controller, *now) {
                EditStep::Load => edit.on_loaded(Some(&store.config)),
                EditStep::Prepare(base) => {
                    let resource = Resource::new("db:1".parse().unwrap());
                    let setting = Setting::resource(
                        format!("r{number}").parse().unwrap(),
                        resource,
                        ":1".parse().unwrap(),
                    );
                    let write = edit
                        .propose(
                            controller,
                            &base,
                            vec![setting],
                            "test",
                            Now {
                                random: number,
                                ..*now
                            },
                        )
                        .unwrap();
                    store.config = write.next.clone();
                    history.push(write.next.clone());
                    edit.on_saved(controller, &write, &CommitResult::Committed);
                }
                EditStep::Wait => return None,
                EditStep::Done(result) => {
                    return Some(result.map(|outcome| outcome.config.revision()));
                }
            }
        }
    }

    /// Returns the trust update for `agent`, or `None` if its uplink is cut.
    pub(super) fn trust_update(&self, agent: AgentId) -> Option<TrustUpdate> {
        let state = self.state.lock();
        let decision = state.controller.decision(state.now);
        (!state.cut_off.contains(&agent)).then(|| TrustUpdate {
            epoch: decision.voters.epoch,
            committed_index: decision.voters.applied,
            voters: decision.voters.voters,
            signed_voters: decision.signed_voters,
            grant: decision.grant.filter(|grant| grant.seed == agent),
            ..TrustUpdate::default()
        })
    }

    pub(super) fn take_update(&self, agent: AgentId) -> Option<(ConfigUpdate, bool)> {
        self.state.lock().outbox.remove(&agent)
    }

    pub(super) fn finish_install(&self, agent: AgentId, result: &InstallResult) {
        let state = &mut *self.state.lock();
        state.controller.finish_install(agent, result, 0, state.now);
    }

    /// Reads the `views` of the running members, and carries out the controller's tasks.
    pub(super) fn poll(&self, elapsed: Duration, views: &[Arc<GroupView>]) {
        let state = &mut *self.state.lock();
        // The first members count as having been connected for a while.
        let ms = millis(elapsed + Timing::DEFAULT.grant_reconnect_grace);
        state.now = Now {
            ms,
            unix_ms: ms,
            random: 0,
        };
        let views: Vec<_> = views
            .iter()
            .filter(|view| !state.cut_off.contains(&view.me))
            .collect();
        state
            .connected_at_ms
            .retain(|agent, _| views.iter().any(|view| view.me == *agent));
        let connected_ms = if state.store.config.revision() == 0 {
            0
        } else {
            ms
        };
        let local = views.iter().map(|view| {
            let responding_ms =
                Some(ms - *state.connected_at_ms.entry(view.me).or_insert(connected_ms));
            (
                view.me,
                AgentContact {
                    responding_ms,
                    report: Some(report_of(view)),
                    ..AgentContact::default()
                },
            )
        });
        let surroundings = Surroundings {
            local: local.collect(),
            is_standalone: true,
            ..Surroundings::default()
        };
        state.controller.observe(surroundings, state.now);
        for task in state.controller.poll(state.now) {
            state.carry_out(task);
        }
    }

    /// Fails the request that was under way to an agent which has stopped.
    pub(super) fn on_agent_stopped(&self, agent: AgentId) {
        self.take_update(agent);
        self.finish_install(agent, &InstallResult::Failed);
    }

    pub(super) fn describe(&self) -> String {
        let state = self.state.lock();
        format!(
            "{:?}\n{:?}",
            state.store.site,
            state.controller.conditions(state.now)
        )
    }
}

impl GatewayState {
    fn carry_out(&mut self, task: Task) {
        match task {
            Task::SaveSite(write) => {
                self.grants_issued += u64::from(write.grant.is_some());
                self.store.site = write.site.clone();
                self.controller.on_site_saved(&write, true);
                self.controller.finish_store_task(true, self.now);
            }
            Task::Install {
                agent,
                update,
                is_catch_up,
            } => drop(self.outbox.insert(agent, (update, is_catch_up))),
            Task::Fetch { agent, version } => {
                let config = self
                    .history
                    .iter()
                    .find(|config| config.version() == version);
                self.controller.finish_fetch(
                    agent,
                    config.map(|config| SignedConfig::clone(config)),
                    self.now,
                );
            }
            other => panic!("a gateway with a reliable store has no reason for {other:?}"),
        }
    }
}

fn report_of(view: &GroupView) -> AgentReport {
    let members = view.state.members.keys().map(|id| {
        (
            *id,
            Box::new(MemberInfo {
                role: view.roles.get(id).copied(),
                ..MemberInfo::default()
            }),
        )
    });
    AgentReport {
        epoch: view.epoch,
        applied: view.applied,
        has_quorum: view.quorum,
        leader: view.leader,
        raft: view.raft.clone(),
        members: ReportedMembers::new(Arc::new(members.collect())),
        config: view.state.signed_config.version(),
        replicated_config: view.replicated_config.version(),
        feature_level: view.state.level,
        reachable_peers: view.reachable_peers.clone(),
        known_voters: view.known_voters.clone(),
    }
}
