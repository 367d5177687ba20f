//! One deterministic run of a site's agents, gateways and targets on a simulated network.
//!
//! Core's real code makes all decisions. The simulation delivers messages, injects faults and
//! checks the invariants. The first violation ends the run.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Write as _,
    time::{Duration, Instant},
};

use warren_agent_reconnect::Uplink;
use warren_core::{
    config::Resource,
    group::{
        signed_config::{Setting, testing},
        state::GroupCommand,
    },
    id::{AgentId, Name},
};

use super::{
    active_faults::ActiveFaults,
    agent::{SLOTS, SimAgent},
    event::SimEvent,
    faults::{self, ScheduledFault},
    gateway::SimGateway,
    invariants::{self, RunLog},
    net::SimNetwork,
    queue::{EventQueue, Ms},
    replicated_log::ReplicatedLog,
    rng::SimRng,
    session::SimSession,
    setup::RunConfig,
    tunnel::{Side, TunnelId, TunnelMessage},
};

/// How many events are printed for a failed run, unless `WARREN_WORLD_TRACE_LEN` sets another
/// number.
const DEFAULT_TRACE_LEN: u64 = 60;
pub(crate) const GROUP_TICK_INTERVAL: Ms = 250;

pub(crate) type Action = Box<dyn FnOnce(&mut Simulation)>;

pub(crate) struct Simulation {
    pub(crate) setup: RunConfig,
    pub(crate) now: Ms,
    base: Instant,
    pub(crate) rng: SimRng,
    pub(crate) queue: EventQueue<SimEvent>,
    pub(crate) net: SimNetwork,
    /// Messages sent while the path was cut.
    pub(crate) held: BTreeMap<(TunnelId, Side), VecDeque<TunnelMessage>>,
    /// The next message of a stream arrives no earlier.
    pub(crate) arrived: BTreeMap<(TunnelId, Side), Ms>,
    pub(crate) raft: ReplicatedLog,
    pub(crate) agents: Vec<SimAgent>,
    pub(crate) gateways: Vec<SimGateway>,
    pub(crate) ids: Vec<AgentId>,
    pub(crate) resources: Vec<Name>,
    pub(crate) active_faults: ActiveFaults,
    pub(crate) faults: Vec<ScheduledFault>,
    pub(crate) sessions: BTreeMap<u64, SimSession>,
    pub(crate) last_session: u64,
    pub(crate) last_request: u128,
    pub(crate) peers: super::group::PeerContacts,
    pub(crate) run_log: RunLog,
    pub(crate) actions: Vec<Option<Action>>,
    is_recovered: bool,
    trace: VecDeque<String>,
    trace_len: usize,
    violation: Option<String>,
}

impl Simulation {
    pub(crate) fn new(seed: u64, setup: impl FnOnce(&mut SimRng) -> RunConfig) -> Self {
        let mut rng = SimRng::new(seed);
        let setup = setup(&mut rng);
        let base = Instant::now();
        let mut faults = setup.scheduled_faults.clone();
        let sizes = (setup.agents, setup.gateways, setup.policies.len());
        faults.extend(faults::random_faults(
            &mut rng,
            sizes,
            setup.fault_window,
            setup.faults,
        ));
        let uplink = || Uplink::new(SLOTS, setup.gateways, base);
        let agents: Vec<_> = (0..setup.agents)
            .map(|number| SimAgent::new(number, uplink()))
            .collect();
        let mut world = Self {
            now: 0,
            base,
            rng,
            queue: EventQueue::default(),
            net: SimNetwork::default(),
            held: BTreeMap::new(),
            arrived: BTreeMap::new(),
            raft: ReplicatedLog::default(),
            ids: agents.iter().map(|agent| agent.id).collect(),
            agents,
            gateways: (0..setup.gateways)
                .map(|number| SimGateway::new(number, 1))
                .collect(),
            resources: (0..setup.policies.len())
                .map(|n| format!("r{n}").parse().unwrap())
                .collect(),
            active_faults: ActiveFaults::default(),
            faults,
            sessions: BTreeMap::new(),
            last_session: 0,
            last_request: 0,
            peers: Default::default(),
            run_log: RunLog::default(),
            actions: Vec::new(),
            is_recovered: false,
            trace: VecDeque::new(),
            trace_len: usize::try_from(crate::env_number(
                "WARREN_WORLD_TRACE_LEN",
                DEFAULT_TRACE_LEN,
            ))
            .unwrap(),
            violation: None,
            setup,
        };
        world.bootstrap();
        world
    }

    /// Bootstraps the group and schedules the first events.
    fn bootstrap(&mut self) {
        self.raft.elect(&[0], 0);
        self.raft.elect(&[0], 1_000);
        for number in 0..self.agents.len() {
            let name = format!("a{number}");
            let peer_address = format!("10.0.0.{number}:7400");
            let command = GroupCommand::Join {
                member: self.ids[number],
                name,
                peer_address,
                version: "1".to_owned(),
            };
            self.append(command).unwrap();
        }
        for number in 0..self.resources.len() {
            let settings = vec![self.resource_setting(number, "db:1")];
            let update =
                testing::update(&self.raft.latest_state().signed_config, settings).unwrap();
            self.append(GroupCommand::Install { update }).unwrap();
        }
        for agent in 0..self.agents.len() {
            self.catch_up(agent);
            self.run_uplink_commands(agent);
            self.queue
                .schedule(7 * agent as Ms, SimEvent::AgentPings { agent, boot: 1 });
        }
        for gateway in 0..self.gateways.len() {
            self.queue.schedule(
                3 + gateway as Ms,
                SimEvent::GatewayPings { gateway, boot: 1 },
            );
        }
        self.queue.schedule(0, SimEvent::GroupTick);
        self.queue.schedule(1_500, SimEvent::NewSession);
        for (number, planned) in self.faults.iter().enumerate() {
            self.queue
                .schedule(planned.at, SimEvent::FaultStarts(number));
            self.queue
                .schedule(planned.at + planned.duration, SimEvent::FaultEnds(number));
        }
        for _ in 0..self.setup.edits {
            let at = self
                .rng
                .between(self.setup.fault_window.0, self.setup.fault_window.1);
            self.queue.schedule(at, SimEvent::Edit);
        }
    }

    /// Runs until the end, or until an invariant is broken. The error contains the last events.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        self.run_until(self.setup.end)?;
        self.check(invariants::bounds::check_final_counters);
        self.result()
    }

    /// Runs until this time.
    pub(crate) fn run_until(&mut self, until: Ms) -> Result<(), String> {
        while self.violation.is_none()
            && let Some((at, event)) = self.queue.pop_before(until)
        {
            if !self.is_recovered && at >= self.setup.recovered_at {
                self.is_recovered = true;
                self.now = self.setup.recovered_at;
                self.check(invariants::recovery::check_recovered);
            }
            self.now = at;
            match self.frozen_until_for(&event) {
                Some(until) => self.queue.schedule(until, event),
                None => self.handle_event(event),
            }
        }
        if self.violation.is_none() {
            self.now = until;
        }
        self.result()
    }

    /// Schedules a test's own action at time `at`.
    pub(crate) fn schedule_action(&mut self, at: Ms, action: impl FnOnce(&mut Self) + 'static) {
        self.actions.push(Some(Box::new(action)));
        self.queue
            .schedule(at, SimEvent::RunAction(self.actions.len() - 1));
    }

    fn result(&self) -> Result<(), String> {
        self.violation
            .as_ref()
            .map_or(Ok(()), |violation| Err(self.failure_report(violation)))
    }

    /// The current time, for core's code.
    pub(crate) fn instant(&self) -> Instant {
        self.base + Duration::from_millis(self.now)
    }

    pub(crate) fn check(&mut self, invariant: impl FnOnce(&Self) -> Result<(), String>) {
        if let Err(violation) = invariant(self) {
            self.report_violation(violation);
        }
    }

    pub(crate) fn report_violation(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    pub(crate) fn trace_event(&mut self, line: impl FnOnce() -> String) {
        if self.trace.len() == self.trace_len {
            self.trace.pop_front();
        }
        self.trace
            .push_back(format!("{:>8.3} {}", self.now as f64 / 1e3, line()));
    }

    /// A fingerprint of the whole run.
    pub(crate) fn digest(&self) -> String {
        let sessions = self
            .sessions
            .values()
            .map(|session| (&session.tried, session.outcome));
        format!(
            "{:?} {:?} {:?}",
            self.trace,
            sessions.collect::<Vec<_>>(),
            self.raft.log.len()
        )
    }

    fn failure_report(&self, violation: &str) -> String {
        let mut failure_report = format!("at {} ms: {violation}\nthe last events:\n", self.now);
        self.trace
            .iter()
            .for_each(|line| _ = writeln!(failure_report, "  {line}"));
        let _ = writeln!(failure_report, "faults:");
        for ScheduledFault {
            at,
            duration,
            fault,
        } in &self.faults
        {
            let _ = writeln!(
                failure_report,
                "  {at:>6} to {:>6}: {fault:?}",
                at + duration
            );
        }
        failure_report
    }

    pub(crate) fn resource_setting(&self, resource: usize, target: &str) -> Setting {
        let policy = self.setup.policies[resource];
        let target = target.parse().unwrap();
        testing::resource(
            self.resources[resource].clone(),
            Resource {
                policy,
                ..Resource::new(target)
            },
        )
    }
}
