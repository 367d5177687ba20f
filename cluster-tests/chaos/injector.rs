//! Runs a fault schedule without blocking: starts each fault that does not conflict with the active
//! ones, and heals it when it expires.

use std::time::{Duration, Instant};

use warren_testkit::wait::{sleep, uptime};

use super::{
    admin_worker::{ActionResult, AdminAction, AdminState, AdminWorker},
    backups,
    schedule::ScheduledFault,
    setup::{self, RelayedAgent},
};
use crate::{
    cluster::{Cluster, Fault, RaftStatus},
    oracle::ledger::REVOCATION_TIMEOUT,
};

mod constraints;

const TICK: Duration = Duration::from_millis(20);
/// How long recovery may take after a fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a member is left alone after a fault, so that its sessions recover before the next
/// fault.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// What happened during a run, besides the faults in the cluster's ledger.
#[derive(Debug, Default)]
pub(super) struct Injection {
    /// How many faults were skipped, because they conflicted with active ones.
    pub(super) skipped: usize,
    pub(super) violations: Vec<String>,
    /// The registration tokens of all agents, beginning with those of the initial members.
    pub(super) tokens: Vec<String>,
    /// The IDs of the agents that were cloned.
    pub(super) cloned: Vec<String>,
    /// When each request to drain or disable an agent ended. One that failed may still have taken
    /// effect.
    pub(super) admin_state_requests: Vec<Duration>,
}

struct Injector<'a> {
    cluster: &'a mut Cluster,
    admin: AdminWorker,
    log: &'a mut dyn FnMut(&str),
    /// For each initial member, the time from which it may be hit by another fault.
    settled_at: Vec<Duration>,
    result: Injection,
}

/// A fault in progress.
#[derive(Debug)]
struct ActiveFault {
    number: usize,
    fault: Fault,
    duration: Duration,
    victims: Vec<usize>,
    /// The fault's entry in the ledger, from when it takes effect until it is healed.
    entry: Option<usize>,
    /// A clone or a temporary agent, which ends with the fault.
    extra: Option<RelayedAgent>,
    phase: Phase,
    started: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// An admin action is in progress.
    AwaitingAdmin,
    /// The fault lasts until this time, and until any process that it stops has exited.
    ActiveUntil(Duration),
    /// Waiting for the restarted victims to become ready.
    Restarting,
    /// Waiting for a temporary agent to become ready.
    Joining,
    /// A temporary agent is a member until this time.
    ServingUntil(Duration),
    Finished,
}

/// Runs the schedule until `duration` has passed and no fault is active. `tokens` are those of the
/// initial members.
pub(super) fn run(
    cluster: &mut Cluster,
    tokens: Vec<String>,
    plan: &[ScheduledFault],
    duration: Duration,
    log: &mut dyn FnMut(&str),
) -> Injection {
    let mut injector = Injector {
        admin: AdminWorker::spawn(cluster.site.admin_client()),
        settled_at: vec![Duration::ZERO; cluster.site.agents.len()],
        cluster,
        log,
        result: Injection {
            tokens,
            ..Injection::default()
        },
    };
    let started = Instant::now();
    let mut due = plan.iter().enumerate().peekable();
    let mut active: Vec<ActiveFault> = Vec::new();
    while started.elapsed() < duration || !active.is_empty() {
        while let Some(done) = injector.admin.try_recv_result() {
            if let Some(fault) = active.iter_mut().find(|fault| fault.number == done.fault) {
                injector.handle_admin_result(fault, done);
            }
        }
        active.retain_mut(|fault| injector.advance(fault));
        while let Some((number, planned)) = due.next_if(|(_, next)| next.at <= started.elapsed()) {
            active.extend(injector.start(number, planned, &active));
        }
        injector.restart_unexpected_exits(&active);
        sleep(TICK);
    }
    injector.result
}

impl Injector<'_> {
    /// Starts a fault, unless it conflicts with the `others`.
    fn start(
        &mut self,
        number: usize,
        planned: &ScheduledFault,
        others: &[ActiveFault],
    ) -> Option<ActiveFault> {
        let ScheduledFault {
            fault, duration, ..
        } = *planned;
        let Some(victims) = self.choose_victims(planned, others) else {
            self.result.skipped += 1;
            self.log_event(
                number,
                &format!("{fault:?}: skipped, conflicts with active or recent faults"),
            );
            return None;
        };
        let agents = &self.cluster.site.agents;
        let id = || agents[victims[0]].id.clone();
        let action = match fault {
            Fault::Drain => Some(AdminAction::SetAdminState(id(), AdminState::Draining)),
            Fault::Disable => Some(AdminAction::SetAdminState(id(), AdminState::Disabled)),
            Fault::RotateTokens => Some(AdminAction::RotateTokens),
            Fault::TemporaryAgent => Some(AdminAction::CreateToken),
            _ => None,
        };
        let names: Vec<_> = victims.iter().map(|&index| &agents[index].name).collect();
        self.log_event(number, &format!("{fault:?} for {duration:.1?} {names:?}"));
        let mut active = ActiveFault {
            number,
            fault,
            duration,
            victims,
            entry: None,
            extra: None,
            phase: Phase::AwaitingAdmin,
            started: uptime(),
        };
        if let Some(action) = action {
            self.admin.submit(number, action);
            return Some(active);
        }
        active.entry = Some(self.cluster.inject(fault, &active.victims));
        if fault == Fault::Duplicate {
            active.extra = Some(self.start_clone(active.victims[0]));
        }
        active.phase = Phase::ActiveUntil(uptime() + duration);
        Some(active)
    }

    /// Returns the fault's victims, or `None` if the fault cannot start now.
    fn choose_victims(
        &mut self,
        planned: &ScheduledFault,
        others: &[ActiveFault],
    ) -> Option<Vec<usize>> {
        let fault = planned.fault;
        let members = self.settled_at.len();
        let victims = constraints::select_victims(fault, planned.victim, members, || {
            self.find_leader(others)
        })?;
        let now = uptime();
        // In a group of two, the other member must have reconnected before it serves alone.
        let must_serve = members == 2 && fault.interrupts_service();
        let are_settled = self
            .settled_at
            .iter()
            .enumerate()
            .all(|(index, settled_at)| {
                if victims.contains(&index) {
                    *settled_at <= now
                } else {
                    !must_serve || *settled_at + SETTLE_TIME <= now
                }
            });
        let others: Vec<_> = others
            .iter()
            .map(|other| (other.fault, &*other.victims))
            .collect();
        let can_start = are_settled && constraints::can_start(fault, &victims, &others, members);
        (can_start && self.is_group_ready_for(fault)).then_some(victims)
    }

    /// Returns whether the group has recovered from earlier restores as far as the invariants
    /// assume for `fault`.
    fn is_group_ready_for(&mut self, fault: Fault) -> bool {
        let members = self.settled_at.len();
        match fault {
            // While one of three members is a learner, the gateway breaks the tie between the other
            // two. Killing two members then need not cost the quorum.
            Fault::LoseQuorum => self.holds_for_members(|raft| raft.voters == members),
            // The other side must have the config, or no copy of its latest changes would survive.
            Fault::RestoreGateway | Fault::RestoreAll => {
                let stored = self.cluster.site.admin_client().get_config();
                stored.is_ok_and(|stored| {
                    !stored.stale && self.holds_for_members(|raft| raft.revision >= stored.revision)
                })
            }
            _ => true,
        }
    }

    fn holds_for_members(&mut self, condition: impl Fn(RaftStatus) -> bool) -> bool {
        let mut members = 0..self.settled_at.len();
        members.all(|index| self.cluster.raft_status(index).is_some_and(&condition))
    }

    /// Returns the member whose metrics say that it leads. Skips those that may not respond.
    fn find_leader(&mut self, active: &[ActiveFault]) -> Option<usize> {
        (0..self.settled_at.len()).find(|index| {
            let process = &mut self.cluster.site.agents[*index].process;
            !active
                .iter()
                .any(|other| other.fault.blocks_voting() && other.victims.contains(index))
                && process.exit_status().is_none()
                && process.is_ready()
                && self
                    .cluster
                    .raft_status(*index)
                    .is_some_and(|raft| raft.is_leader)
        })
    }

    /// Starts a copy of a running member, which listens at another address.
    fn start_clone(&mut self, index: usize) -> RelayedAgent {
        let site = &self.cluster.site;
        let original = &site.agents[index];
        backups::snapshot(
            &original.process,
            &original.data_dir(),
            &site.path("clone/data"),
        );
        self.result.cloned.push(original.id.clone());
        setup::launch_agent(
            self.cluster,
            "clone",
            &original.name,
            &self.result.tokens[index],
        )
    }

    /// Handles a completed admin action. One that failed may still have taken effect.
    fn handle_admin_result(&mut self, active: &mut ActiveFault, done: ActionResult) {
        let ActionResult {
            fault: number,
            action,
            result,
            at,
        } = done;
        self.log_event(
            number,
            &format!("{action:?}: {:?}", result.as_ref().map(drop)),
        );
        if matches!(
            action,
            AdminAction::SetAdminState(_, AdminState::Draining | AdminState::Disabled)
        ) {
            self.result.admin_state_requests.push(at);
        }
        match (action, result) {
            (
                AdminAction::SetAdminState(id, AdminState::Draining | AdminState::Disabled),
                Ok(_),
            ) => {
                active.entry = Some(self.cluster.ledger.record_start(active.fault, vec![id], at));
                active.phase = Phase::ActiveUntil(at + active.duration);
            }
            (AdminAction::SetAdminState(id, _), Err(_)) => self
                .admin
                .submit(number, AdminAction::SetAdminState(id, AdminState::Enabled)),
            (AdminAction::CreateToken, Ok(token)) => {
                let name = format!("newcomer-{number}");
                active.extra = Some(setup::launch_agent(self.cluster, &name, &name, &token));
                active.phase = Phase::Joining;
                self.result.tokens.push(token);
            }
            (AdminAction::Revoke(id), Ok(_)) => {
                self.cluster.ledger.record_revocation_ack(&id, at);
                // The revoked agent still tries to connect for a while.
                active.phase = Phase::ActiveUntil(at + REVOCATION_TIMEOUT + SETTLE_TIME);
            }
            (action @ AdminAction::Revoke(_), Err(_)) => self.admin.submit(number, action),
            _ => active.phase = Phase::Finished,
        }
    }

    /// Moves a fault to its next phase if it is time. Returns whether the fault is still active.
    fn advance(&mut self, active: &mut ActiveFault) -> bool {
        let now = uptime();
        match (active.phase, &mut active.extra) {
            (Phase::ActiveUntil(until), _) if until <= now => self.heal(active),
            (Phase::Restarting, _) => self.poll_restart(active),
            (Phase::Joining, Some(RelayedAgent { agent, .. })) if agent.process.is_ready() => {
                agent.id = agent.process.wait_for_id();
                self.log_event(active.number, &format!("temporary agent is {}", agent.id));
                active.phase = Phase::ServingUntil(now + active.duration);
            }
            (Phase::ServingUntil(until), Some(RelayedAgent { agent, .. })) if until <= now => {
                self.cluster
                    .ledger
                    .record_revocation_request(&agent.id, now);
                self.admin
                    .submit(active.number, AdminAction::Revoke(agent.id.clone()));
                active.phase = Phase::AwaitingAdmin;
            }
            _ => {}
        }
        let ActiveFault {
            number,
            fault,
            phase,
            ..
        } = *active;
        if phase != Phase::Finished {
            if now <= active.started + active.duration + RECOVERY_TIMEOUT {
                return true;
            }
            self.result.violations.push(format!(
                "#{number} {fault:?}: not recovered after {RECOVERY_TIMEOUT:?}, {phase:?}"
            ));
            active
                .entry
                .into_iter()
                .for_each(|entry| self.cluster.heal(entry));
        }
        for &index in &active.victims {
            self.settled_at[index] = now + SETTLE_TIME;
        }
        self.log_event(number, &format!("{fault:?}: over"));
        false
    }

    /// Heals an expired fault, once the processes that it stops have exited.
    fn heal(&mut self, active: &mut ActiveFault) {
        let fault = active.fault;
        let site = &mut self.cluster.site;
        if fault.restarts_gateway() {
            if site.gateway.exit_status().is_none() {
                return;
            }
            backups::back_up_or_restore(fault, &backups::gateway_data_dir(site));
        }
        if fault.stops_members() {
            if active
                .victims
                .iter()
                .any(|&index| site.agents[index].process.exit_status().is_none())
            {
                return;
            }
            for &index in &active.victims {
                backups::back_up_or_restore(fault, &site.agents[index].data_dir());
            }
        }
        active.extra = None;
        if let Some(entry) = active.entry.take() {
            self.cluster.heal(entry);
        }
        active.phase = match fault {
            Fault::Drain | Fault::Disable => {
                let id = self.cluster.site.agents[active.victims[0]].id.clone();
                self.admin.submit(
                    active.number,
                    AdminAction::SetAdminState(id, AdminState::Enabled),
                );
                Phase::AwaitingAdmin
            }
            fault if fault.stops_members() => Phase::Restarting,
            _ => Phase::Finished,
        };
    }

    fn poll_restart(&mut self, active: &mut ActiveFault) {
        active
            .victims
            .iter()
            .for_each(|&index| self.restart_if_exited(index));
        if active
            .victims
            .iter()
            .all(|&index| self.cluster.site.agents[index].process.is_ready())
        {
            active.phase = Phase::Finished;
        }
    }

    /// Reports and restarts any process that exited without a fault.
    fn restart_unexpected_exits(&mut self, active: &[ActiveFault]) {
        for index in 0..self.settled_at.len() {
            if !active.iter().any(|other| other.victims.contains(&index)) {
                self.restart_if_exited(index);
            }
        }
        let is_expected = active.iter().any(|other| other.fault.targets_gateway());
        if !is_expected && let Some(status) = self.cluster.site.gateway.exit_status() {
            self.result
                .violations
                .push(format!("the gateway exited unexpectedly with {status}"));
            self.cluster.site.restart_gateway();
        }
    }

    fn restart_if_exited(&mut self, index: usize) {
        let agent = &mut self.cluster.site.agents[index];
        if let Some(status) = agent.process.exit_status() {
            self.result
                .violations
                .push(format!("{} exited unexpectedly with {status}", agent.name));
            agent.restart();
        }
    }

    fn log_event(&mut self, number: usize, message: &str) {
        (self.log)(&format!(
            "{:9.3} #{number:<4} {message}",
            uptime().as_secs_f64()
        ));
    }
}
