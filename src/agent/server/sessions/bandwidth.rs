//! Applies bandwidth limits to sessions: the resource's, the group's and the agent's own.
//!
//! The agent enforces both directions, so the limits hold across any number of gateways. The
//! group's and the resources' limits are shared with the other agents, as [`fair_share`] describes.
//! After a hot restart, the current process divides the agent's rates among itself and the
//! lingering ones.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ::metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use warren_agent_config::ReloadableConfig;
use warren_agent_records::metrics;
use warren_core::{
    bandwidth::{
        BandwidthLimit, Demand, DemandReport, LimitKey, TrafficDirection, fair_share, process_share,
    },
    group::view::GroupView,
    id::Name,
};
use warren_group::{Group, PeerDemands};
use warren_tunnel::{
    SessionStream,
    shaper::{Shaper, ShaperPair},
};

use crate::timeouts::BandwidthTimeouts;

/// The lowest share of a limit, in wire bytes per second. With less, the gateways' echo checks
/// would time out.
const MIN_SHARE: u64 = 1_000;

/// The shapers that an agent's sessions pass through.
#[derive(Debug, Default)]
pub(crate) struct SessionShapers {
    /// Enforces the lower of the agent's own limit and its share of the group's.
    agent: ShaperPair,
    resources: Mutex<BTreeMap<Name, ShaperPair>>,
    processes: Mutex<AgentProcesses>,
    /// The rates that a successor has assigned to this process. They replace its config.
    pub(super) assigned: watch::Sender<Option<Rates>>,
}

/// The rate of each limit, in wire bytes per second.
pub(super) type Rates = Vec<(LimitKey, u64)>;

/// What the processes of one agent may use together, and what each needs.
#[derive(Debug, Default)]
struct AgentProcesses {
    rates: Rates,
    demands: BTreeMap<Process, DemandReport>,
}

/// One of the processes that an agent has after a hot restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Process {
    This,
    /// A lingering process, by its generation.
    Predecessor(u32),
}

impl AgentProcesses {
    fn rates_of(&self, process: Process) -> Rates {
        self.rates
            .iter()
            .map(|(key, rate)| (key.clone(), self.share_of(process, key, *rate)))
            .collect()
    }

    /// Returns the part of `rate` that `process` gets, given the demands of all processes.
    fn share_of(&self, process: Process, key: &LimitKey, rate: u64) -> u64 {
        let own = self
            .demands
            .get(&process)
            .and_then(|report| report.get(key))
            .copied()
            .unwrap_or_default();
        let others = self
            .demands
            .iter()
            .filter(|(id, _)| **id != process)
            .map(|(_, report)| report.get(key).copied().unwrap_or_default());

        process_share(rate, own, others).max(MIN_SHARE)
    }

    /// Returns the demand of all processes, for a limit of `ceiling` wire bytes per second.
    fn total_demand(&self, key: &LimitKey, ceiling: u64) -> Demand {
        let all = self.demands.values().filter_map(|report| report.get(key));
        let sessions = all.clone().map(|demand| demand.sessions).sum();
        let rate = match sessions {
            0 => ceiling.min(all.map(|demand| demand.rate).sum()),
            _ => ceiling,
        };
        Demand { rate, sessions }
    }
}

/// A lingering process's claim to the agent's bandwidth, until it is dropped.
pub(super) struct PredecessorShare<'a> {
    pub(super) shapers: &'a SessionShapers,
    pub(super) generation: u32,
}

impl PredecessorShare<'_> {
    /// Records what the process needs, and returns what it may use.
    pub(super) fn update(&self, demand: DemandReport) -> Rates {
        let process = Process::Predecessor(self.generation);
        let mut processes = self.shapers.processes.lock();
        processes.demands.insert(process, demand);
        processes.rates_of(process)
    }
}

impl Drop for PredecessorShare<'_> {
    fn drop(&mut self) {
        let mut processes = self.shapers.processes.lock();
        processes
            .demands
            .remove(&Process::Predecessor(self.generation));
    }
}

impl SessionShapers {
    /// Returns the shaper for everything that the agent receives.
    pub(crate) fn inbound(&self) -> Arc<Shaper> {
        self.agent.recv.clone()
    }

    pub(super) fn own_demand(&self) -> DemandReport {
        let processes = self.processes.lock();
        processes
            .demands
            .get(&Process::This)
            .cloned()
            .unwrap_or_default()
    }

    /// Subjects a session to the current limits, and to any that are set later.
    pub(crate) fn attach(&self, session: SessionStream, resource: Option<&Name>) -> SessionStream {
        let own = resource
            .map(|name| self.for_resource(name))
            .unwrap_or_default();
        session.with_shapers(own, self.agent.clone())
    }

    fn for_resource(&self, name: &Name) -> ShaperPair {
        self.resources
            .lock()
            .entry(name.clone())
            .or_default()
            .clone()
    }

    fn for_limit(&self, key: &LimitKey) -> Arc<Shaper> {
        let pair = key
            .resource
            .as_ref()
            .map_or_else(|| self.agent.clone(), |name| self.for_resource(name));
        match key.direction {
            TrafficDirection::Outbound => pair.send,
            TrafficDirection::Inbound => pair.recv,
        }
    }

    /// Removes the shapers of resources that no session and no limit refers to.
    fn remove_unused(&self) {
        self.resources.lock().retain(|_, pair| {
            Arc::strong_count(&pair.send) > 1 || Arc::strong_count(&pair.recv) > 1
        });
    }
}

/// Keeps the shapers' rates in line with the config and with the other agents' demand.
#[derive(Debug)]
pub(crate) struct BandwidthTask {
    pub(crate) shapers: Arc<SessionShapers>,
    pub(crate) group: Group,
    pub(crate) view: watch::Receiver<Arc<GroupView>>,
    pub(crate) config: watch::Receiver<Arc<ReloadableConfig>>,
    pub(crate) timeouts: BandwidthTimeouts,
}

type ActiveLimits = BTreeMap<LimitKey, ActiveLimit>;

/// The rates that apply to one shaper, in wire bytes per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct ConfiguredRates {
    /// For all agents together.
    shared: Option<u64>,
    /// For this agent alone.
    local: Option<u64>,
}

/// A limit that is in effect. Dropping it lifts the limit.
#[derive(Debug)]
struct ActiveLimit {
    shaper: Arc<Shaper>,
    rates: ConfiguredRates,
    /// The demand of all of the agent's processes, if the limit is shared.
    measured: Demand,
    /// What the other agents know. Shares are computed from this, so that all agents agree.
    reported: Demand,
    share: Gauge,
    waiting: Gauge,
    bytes: Counter,
}

impl BandwidthTask {
    /// The task has no timer while there is no limit.
    pub(crate) async fn run(mut self) {
        let mut limits = ActiveLimits::new();
        let mut peers = self.group.watch_bandwidth_demands();
        let mut assigned = self.shapers.assigned.subscribe();
        let mut measured_at = Instant::now();
        let mut reported_at = Instant::now();
        self.apply_config(&mut limits);

        loop {
            apply_shares(
                &limits,
                &peers.borrow_and_update(),
                &mut self.shapers.processes.lock(),
                self.timeouts.report_lifetime,
            );

            let is_idle = limits.is_empty();
            tokio::select! {
                Ok(()) = self.view.changed() => self.apply_config(&mut limits),
                Ok(()) = self.config.changed() => self.apply_config(&mut limits),
                Ok(()) = assigned.changed() => self.apply_config(&mut limits),
                Ok(()) = peers.changed() => {}
                () = sleep_until(measured_at + self.timeouts.measurement_interval), if !is_idle => {
                    let period = std::mem::replace(&mut measured_at, Instant::now()).elapsed();
                    self.measure(&mut limits, period);
                    let is_due = reported_at.elapsed() >= self.timeouts.report_interval;
                    if let Some(report) = next_report(&mut limits, is_due) {
                        self.group.report_bandwidth_demand(&report);
                        reported_at = measured_at;
                    }
                }
                else => return,
            }

            // Otherwise, the first measurement after a limit appears would cover all of the idle
            // time.
            if is_idle {
                measured_at = Instant::now();
            }
        }
    }

    fn measure(&self, limits: &mut ActiveLimits, period: Duration) {
        let own = limits
            .iter()
            .map(|(key, limit)| (key.clone(), limit.measure(period)));
        let mut processes = self.shapers.processes.lock();
        processes.demands.insert(Process::This, own.collect());

        for (key, limit) in limits {
            limit.measured = match limit.rates.shared {
                Some(_) => processes.total_demand(key, limit.ceiling()),
                None => Demand::default(),
            };
        }
    }

    fn apply_assigned_rates(&self, limits: &mut ActiveLimits, rates: &Rates) {
        let mut previous = std::mem::take(limits);
        for (key, rate) in rates {
            let limit = previous.remove(key);
            let mut limit = limit.unwrap_or_else(|| ActiveLimit::new(key, &self.shapers));
            limit.rates.shared = None;
            limit.rates.local = Some(*rate);
            limits.insert(key.clone(), limit);
        }
    }

    fn apply_config(&self, limits: &mut ActiveLimits) {
        if let Some(rates) = &*self.shapers.assigned.borrow() {
            return self.apply_assigned_rates(limits, rates);
        }

        let view = self.view.borrow().clone();
        let local = self.config.borrow().bandwidth;
        let config = &view.state.config;
        let resources = config
            .resources
            .iter()
            .map(|(name, resource)| (Some(name), resource.bandwidth, BandwidthLimit::default()));

        let mut previous = std::mem::take(limits);
        for (resource, shared, local) in resources.chain([(None, config.bandwidth, local)]) {
            for direction in TrafficDirection::ALL {
                let rates = ConfiguredRates {
                    shared: shared.bytes_per_second(direction),
                    local: local.bytes_per_second(direction),
                };
                if rates == ConfiguredRates::default() {
                    continue;
                }

                let key = LimitKey {
                    resource: resource.cloned(),
                    direction,
                };
                let mut limit = previous
                    .remove(&key)
                    .unwrap_or_else(|| ActiveLimit::new(&key, &self.shapers));
                if std::mem::replace(&mut limit.rates, rates) != rates {
                    log_limit(&key, rates);
                }
                limits.insert(key, limit);
            }
        }

        for removed in previous.into_keys() {
            log_limit(&removed, ConfiguredRates::default());
        }
        self.shapers.remove_unused();
    }
}

fn log_limit(key: &LimitKey, rates: ConfiguredRates) {
    tracing::info!(
        resource = key.resource.as_ref().map(Name::as_str),
        direction = key.direction.into_str(),
        group_bits_per_second = rates.shared.map(|rate| rate * 8),
        agent_bits_per_second = rates.local.map(|rate| rate * 8),
        "bandwidth limit {}",
        if rates == ConfiguredRates::default() {
            "removed"
        } else {
            "set"
        }
    );
}

fn apply_shares(
    limits: &ActiveLimits,
    peers: &PeerDemands,
    processes: &mut AgentProcesses,
    report_lifetime: Duration,
) {
    let current = peers
        .values()
        .filter(|(received_at, _)| received_at.elapsed() < report_lifetime);

    processes.rates.clear();
    for (key, limit) in limits {
        let others = current
            .clone()
            .filter_map(|(_, report)| report.get(key).copied());
        let share = limit
            .rates
            .shared
            .map(|shared| fair_share(shared, limit.reported, others).max(MIN_SHARE));
        let rate = share.unwrap_or(u64::MAX).min(limit.ceiling());
        processes.rates.push((key.clone(), rate));
    }

    for (key, rate) in processes.rates_of(Process::This) {
        limits[&key].shaper.set_rate(Some(rate));
        limits[&key].share.set(rate as f64);
    }
}

/// Returns the report to send, if the demand has changed or a refresh is due and the agent is not
/// idle.
fn next_report(limits: &mut ActiveLimits, is_refresh_due: bool) -> Option<DemandReport> {
    if !limits
        .values()
        .any(|limit| needs_report(limit, is_refresh_due))
    {
        return None;
    }

    let mut report = DemandReport::default();
    for (key, limit) in limits {
        limit.reported = limit.measured;
        if limit.reported != Demand::default() {
            report.insert(key.clone(), limit.reported);
        }
    }
    Some(report)
}

fn needs_report(limit: &ActiveLimit, is_refresh_due: bool) -> bool {
    if let Some(shared) = limit.rates.shared
        && limit.measured.differs_from(limit.reported, shared)
    {
        return true;
    }

    is_refresh_due && limit.measured != Demand::default()
}

impl ActiveLimit {
    fn new(key: &LimitKey, shapers: &SessionShapers) -> Self {
        let resource = key
            .resource
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let labels = [
            ("resource", resource),
            ("direction", key.direction.into_str().to_owned()),
        ];
        Self {
            shaper: shapers.for_limit(key),
            rates: ConfiguredRates::default(),
            measured: Demand::default(),
            reported: Demand::default(),
            share: ::metrics::gauge!(metrics::BANDWIDTH_SHARE, &labels),
            waiting: ::metrics::gauge!(metrics::BANDWIDTH_WAITING_SESSIONS, &labels),
            bytes: ::metrics::counter!(metrics::BANDWIDTH_BYTES_TOTAL, &labels),
        }
    }

    /// Returns the most that the agent could use, in wire bytes per second.
    fn ceiling(&self) -> u64 {
        let ConfiguredRates { shared, local } = self.rates;
        shared.into_iter().chain(local).min().unwrap_or_default()
    }

    /// Returns this process's demand.
    fn measure(&self, period: Duration) -> Demand {
        let usage = self.shaper.take_usage();
        self.bytes.increment(usage.wire_bytes);
        self.waiting.set(usage.waited.div_duration_f64(period));
        Demand::from_usage(usage, period, self.ceiling())
    }
}

impl Drop for ActiveLimit {
    fn drop(&mut self) {
        self.shaper.set_rate(None);
        // A gauge cannot be removed.
        self.share.set(f64::NAN);
        self.waiting.set(0.0);
    }
}
