//! Injects the scheduled faults, reverts them when they expire, and records them in the ledger.

use std::time::{Duration, Instant};

use warren_testkit::wait;

use super::{
    admin_worker::{ActionResult, AdminAction, AdminState, AdminWorker},
    cluster::{ChaosCluster, TemporaryAgent},
    schedule::ScheduledFault,
};
use crate::{
    cluster::fault::{Fault, SETTLE_TIME, Victim},
    oracle::ledger::{FaultLedger, REVOCATION_TIMEOUT},
};

mod apply;
mod constraints;

const TICK: Duration = Duration::from_millis(20);
/// How long recovery may take after a fault ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct FaultInjector<'a> {
    cluster: &'a mut ChaosCluster,
    ledger: FaultLedger,
    admin: AdminWorker,
    start: Instant,
    log: &'a mut dyn FnMut(&str),
    active: Vec<ActiveFault>,
    /// For each initial member, the time from which it may be hit by another fault.
    settled_at: Vec<Duration>,
    violations: Vec<String>,
    counts: FaultCounts,
}

/// How many faults were started, and how many were skipped because they conflicted with active
/// ones.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct FaultCounts {
    pub(super) started: usize,
    pub(super) skipped: usize,
}

/// What the injector recorded during a run.
pub(super) struct InjectionResult {
    pub(super) ledger: FaultLedger,
    pub(super) violations: Vec<String>,
    pub(super) counts: FaultCounts,
}

/// A fault in progress.
#[derive(Debug)]
struct ActiveFault {
    number: usize,
    fault: Fault,
    duration: Duration,
    victims: Vec<usize>,
    /// The fault's entry in the ledger, once the fault has taken effect.
    entry: Option<usize>,
    phase: FaultPhase,
    started: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultPhase {
    /// An admin action is in progress.
    AwaitingAdmin,
    /// The fault lasts until this time.
    ActiveUntil(Duration),
    /// Waiting for the victims to restart, or for a temporary agent to join.
    Recovering,
    /// A temporary agent is a member until this time.
    ServingUntil(Duration),
    Finished,
}

impl<'a> FaultInjector<'a> {
    pub(super) fn new(
        cluster: &'a mut ChaosCluster,
        start: Instant,
        log: &'a mut dyn FnMut(&str),
    ) -> Self {
        let admin = AdminWorker::spawn(cluster.site.admin_client(), start);
        let settled_at = vec![Duration::ZERO; cluster.site.agents.len()];
        Self {
            cluster,
            ledger: FaultLedger::default(),
            admin,
            start,
            log,
            active: Vec::new(),
            settled_at,
            violations: Vec::new(),
            counts: FaultCounts::default(),
        }
    }

    /// Runs the schedule until `duration` has passed and no fault is active.
    pub(super) fn run(&mut self, plan: &[ScheduledFault], duration: Duration) {
        let started = self.now();
        let mut due = plan.iter().enumerate().peekable();
        while self.now() < started + duration || !self.active.is_empty() {
            self.handle_admin_results();
            self.advance_faults();
            while let Some((number, planned)) =
                due.next_if(|(_, other)| started + other.at <= self.start.elapsed())
            {
                self.start_fault(number, *planned);
            }
            self.check_unexpected_exits();
            wait::sleep_until(Instant::now() + TICK);
        }
    }

    pub(super) fn finish(self) -> InjectionResult {
        InjectionResult {
            ledger: self.ledger,
            violations: self.violations,
            counts: self.counts,
        }
    }

    fn start_fault(&mut self, number: usize, planned: ScheduledFault) {
        let ScheduledFault {
            fault, duration, ..
        } = planned;
        let Some(victims) = self.choose_victims(fault) else {
            self.counts.skipped += 1;
            return self.log_event(
                number,
                &format!("{fault}: skipped, conflicts with active faults"),
            );
        };
        self.counts.started += 1;
        let names: Vec<_> = victims
            .iter()
            .map(|index| format!("agent-{}", index + 1))
            .collect();
        let time = if fault.is_instant() {
            String::new()
        } else {
            format!(" for {duration:.1?}")
        };
        self.log_event(number, &format!("{fault}{time} {}", names.join(" ")));
        let started = self.now();
        let mut active = ActiveFault {
            number,
            fault,
            duration,
            victims,
            entry: None,
            phase: FaultPhase::AwaitingAdmin,
            started,
        };
        match admin_action_for(fault, self.cluster, &active.victims) {
            Some(action) => self.admin.submit(number, action),
            None => self.apply_fault(&mut active),
        }
        self.active.push(active);
    }

    /// Returns the fault's victims, or `None` if the fault cannot start now.
    fn choose_victims(&mut self, fault: Fault) -> Option<Vec<usize>> {
        let unresponsive = self
            .active
            .iter()
            .filter(|other| other.fault.blocks_voting())
            .flat_map(|other| other.victims.clone());
        let leader = match fault {
            fault if fault == Fault::LoseQuorum || fault.victim() == Some(Victim::Leader) => {
                self.cluster.leader(&unresponsive.collect::<Vec<_>>())?
            }
            _ => 0,
        };
        let members = self.settled_at.len();
        let victims = constraints::select_victims(fault, leader, members);
        let now = self.now();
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
        let active: Vec<_> = self
            .active
            .iter()
            .map(|other| (other.fault, &*other.victims))
            .collect();
        (are_settled && constraints::can_start(fault, &victims, &active, members))
            .then_some(victims)
    }

    /// Handles completed admin actions. A failed action may still have taken effect.
    fn handle_admin_results(&mut self) {
        while let Some(ActionResult {
            fault: number,
            action,
            result,
            at,
        }) = self.admin.try_recv_result()
        {
            let Some(position) = self
                .active
                .iter()
                .position(|active| active.number == number)
            else {
                continue;
            };
            let summary = result.as_ref().map_or_else(
                |failure| format!("not done, {failure}"),
                |_| "done".to_owned(),
            );
            self.log_event(number, &format!("{action:?} {summary}"));
            if matches!(
                action,
                AdminAction::SetAdminState(_, AdminState::Draining | AdminState::Disabled)
            ) {
                self.ledger.admin_state_requests.push(at);
            }
            let active = &mut self.active[position];
            match (action, result) {
                (
                    AdminAction::SetAdminState(id, AdminState::Draining | AdminState::Disabled),
                    Ok(_),
                ) => {
                    active.entry = Some(self.ledger.record_start(active.fault, vec![id], at));
                    active.phase = FaultPhase::ActiveUntil(at + active.duration);
                }
                (AdminAction::SetAdminState(id, _), Err(_)) => self
                    .admin
                    .submit(number, AdminAction::SetAdminState(id, AdminState::Enabled)),
                (AdminAction::CreateToken, Ok(token)) => {
                    active.phase = FaultPhase::Recovering;
                    self.cluster.start_temporary_agent(&token);
                }
                (AdminAction::Revoke(id), Ok(_)) => {
                    self.ledger.record_revocation_ack(&id, at);
                    // The revoked agent still tries to connect for a while.
                    active.phase = FaultPhase::ActiveUntil(at + REVOCATION_TIMEOUT + SETTLE_TIME);
                }
                (action @ AdminAction::Revoke(_), Err(_)) => self.admin.submit(number, action),
                (AdminAction::SetAdminState(..) | AdminAction::RotateTokens, Ok(_))
                | (AdminAction::CreateToken | AdminAction::RotateTokens, Err(_)) => {
                    active.phase = FaultPhase::Finished;
                }
            }
        }
    }

    /// Ends faults whose time is over, and removes finished ones.
    fn advance_faults(&mut self) {
        let now = self.now();
        let mut all = std::mem::take(&mut self.active);
        for active in &mut all {
            match active.phase {
                FaultPhase::ActiveUntil(until) if until <= now => self.revert_fault(active),
                FaultPhase::Recovering => self.poll_recovery(active),
                FaultPhase::ServingUntil(until) if until <= now => {
                    active.phase = FaultPhase::Finished;
                    if let Some(id) = self
                        .cluster
                        .temporary_agent
                        .as_mut()
                        .and_then(TemporaryAgent::id)
                    {
                        active.phase = FaultPhase::AwaitingAdmin;
                        self.ledger.record_revocation_request(&id, now);
                        self.admin.submit(active.number, AdminAction::Revoke(id));
                    }
                }
                _ => {}
            }
            if active.phase != FaultPhase::Finished
                && now > active.started + active.duration + RECOVERY_TIMEOUT
            {
                self.violations.push(format!(
                    "#{} {}: not recovered after {RECOVERY_TIMEOUT:?}, {:?}",
                    active.number, active.fault, active.phase
                ));
                self.record_end(active);
                active.phase = FaultPhase::Finished;
            }
            if active.phase == FaultPhase::Finished {
                active
                    .victims
                    .iter()
                    .for_each(|&index| self.settled_at[index] = now + SETTLE_TIME);
                self.log_event(active.number, &format!("{}: over", active.fault));
            }
        }
        all.retain(|active| active.phase != FaultPhase::Finished);
        self.active = all;
    }

    /// Reports and restarts any process that exited without a fault.
    fn check_unexpected_exits(&mut self) {
        for index in 0..self.settled_at.len() {
            let is_expected = self
                .active
                .iter()
                .any(|active| active.victims.contains(&index));
            let agent = &mut self.cluster.site.agents[index];
            if !is_expected && let Some(status) = agent.process.exit_status() {
                self.violations
                    .push(format!("{} exited unexpectedly with {status}", agent.name));
                agent.restart();
            }
        }
        let is_expected = self
            .active
            .iter()
            .any(|active| active.fault.targets_gateway());
        if !is_expected && let Some(status) = self.cluster.site.gateway.exit_status() {
            self.violations
                .push(format!("the gateway exited unexpectedly with {status}"));
            self.cluster.site.restart_gateway();
        }
    }

    fn record_end(&mut self, active: &ActiveFault) {
        let now = self.now();
        active
            .entry
            .into_iter()
            .for_each(|entry| self.ledger.record_end(entry, now));
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn log_event(&mut self, number: usize, message: &str) {
        let at = self.now().as_secs_f64();
        (self.log)(&format!("{at:9.3} #{number:<4} {}", message.trim_end()));
    }
}

/// Returns the admin action that starts the fault, if any.
fn admin_action_for(
    fault: Fault,
    cluster: &ChaosCluster,
    victims: &[usize],
) -> Option<AdminAction> {
    let id = || cluster.site.agents[victims[0]].id.clone();
    match fault {
        Fault::Drain(_) => Some(AdminAction::SetAdminState(id(), AdminState::Draining)),
        Fault::Disable(_) => Some(AdminAction::SetAdminState(id(), AdminState::Disabled)),
        Fault::RotateTokens => Some(AdminAction::RotateTokens),
        Fault::TemporaryAgent => Some(AdminAction::CreateToken),
        _ => None,
    }
}
