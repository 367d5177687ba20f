//! Simulation tests: real Raft and gRPC on a simulated network and clock, with in-memory disks.
//!
//! ```text
//!  faults ──▶ turmoil ──▶ host (Group, tonic server and client, disk in memory) × 2, 3 or 5
//!                          │ edits, views                ▲ grants, relay
//!                          ├──────▶ oracle               │
//!                          └──────▶ gateway (the real controller, on a store in memory)
//! ```
//! The test runs `WARREN_SIM_SEEDS` seeds, starting at `WARREN_SIM_FROM`. A seed fixes the
//! [`FaultPlan`], the faults and the network delays, but not the members' random timers or tokio's
//! branch order. A failing seed may therefore need several runs to fail again.
//!
//! Under all faults, no two edits are acknowledged with one revision, and no acknowledged edit is
//! lost. Raft's own guarantees are checked too, until a fault breaks its assumptions: all members
//! or the only voter are rolled back, or a member is cloned.
//!
//! Other tests cover TLS, the writer thread and the real database file (`store/tests/crash.rs`).

#![allow(
    clippy::unwrap_in_result,
    reason = "a simulation that cannot go on has failed"
)]

mod faults;
mod gateway;
mod host;
mod net;
mod oracle;

use std::{sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use turmoil::Sim;

use self::{
    faults::{FaultInjector, FaultPlan},
    gateway::SimGateway,
    host::{SimHost, SimSite},
    net::{RELAY_HOST, RelayedLinks},
    oracle::Oracle,
};

/// Default number of seeds: one for each plan.
const SEEDS: u64 = FaultPlan::ALL.len() as u64;
/// How long the group may take to form, and to converge after the faults.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
const TICK: Duration = Duration::from_millis(5);
/// How often the gateway reads the members' views.
const GATEWAY_INTERVAL: Duration = Duration::from_millis(100);

struct Simulation {
    sim: Sim<'static>,
    site: Arc<SimSite>,
    /// The members, without the clone.
    hosts: Vec<Arc<SimHost>>,
    next_gateway_poll: Duration,
}

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs the simulation for one seed. Returns a summary, or a description of the violation.
fn simulate(seed: u64) -> Result<String, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let (plan, size) = FaultPlan::ALL[(seed % SEEDS) as usize];
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .simulation_duration(CONVERGENCE_TIMEOUT * 3)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(10))
        .tcp_capacity(4_096)
        .build();
    let site = Arc::new(SimSite {
        size,
        oracle: Oracle::default(),
        gateway: SimGateway::new(),
        relayed: RelayedLinks::default(),
    });
    let hosts: Vec<_> = (1..=size)
        .map(|number| SimHost::new(number, rng.random(), site.clone()))
        .collect();
    hosts.iter().for_each(|host| host.add_to(&mut sim));
    if plan == FaultPlan::Relay {
        sim.host(RELAY_HOST, net::run_relay);
    }
    let mut run = Simulation {
        sim,
        site,
        hosts,
        next_gateway_poll: Duration::ZERO,
    };
    run.step_until(Simulation::has_converged)
        .map_err(|error| format!("the group did not form: {error}"))?;

    let mut faults = FaultInjector::new(rng, plan, run.site.clone(), run.hosts.clone());
    let summary = run.inject_and_heal(plan, &mut faults);
    let summary = summary
        .map_err(|error| format!("{plan:?}: {error}\nfaults: {}", faults.describe_history()))?;
    Ok(format!(
        "{plan:?} of {size}, {summary}, {} grants",
        run.site.gateway.grants_issued()
    ))
}

impl Simulation {
    fn inject_and_heal(
        &mut self,
        plan: FaultPlan,
        faults: &mut FaultInjector,
    ) -> Result<String, String> {
        let end = self.sim.elapsed() + plan.duration();
        while self.sim.elapsed() < end {
            faults.inject_if_due(&mut self.sim);
            self.step()?;
        }
        faults.heal_all(&mut self.sim);
        self.site.oracle.record_faults_ended();
        self.step_until(|run| run.site.oracle.has_recovered() && run.has_converged())?;
        self.site
            .oracle
            .check_final_state(&self.hosts[0].view().expect("a running member").state)
    }

    /// Returns whether all members vote, follow one leader in the gateway's epoch and have the same
    /// state.
    fn has_converged(&self) -> bool {
        let Some(first) = self.hosts[0].view() else {
            return false;
        };
        let agrees = |host: &Arc<SimHost>| {
            host.view().is_some_and(|view| {
                (view.epoch, view.leader, view.applied)
                    == (first.epoch, first.leader, first.applied)
                    && view.quorum
                    && view.conditions.is_empty()
                    && view.raft.voters.len() == self.hosts.len()
                    && view.last_log == view.applied
                    && view.state == first.state
            })
        };
        self.site.gateway.has_settled_on(&first) && self.hosts.iter().all(agrees)
    }

    fn step(&mut self) -> Result<(), String> {
        self.sim.step().map_err(|error| error.to_string())?;
        self.hosts.iter().for_each(|host| host.report_to_oracle());
        let now = self.sim.elapsed();
        if now >= self.next_gateway_poll {
            self.next_gateway_poll = now + GATEWAY_INTERVAL;
            let views: Vec<_> = self.hosts.iter().filter_map(|host| host.view()).collect();
            self.site.gateway.poll(now, &views);
        }
        self.site.oracle.violation().map_or(Ok(()), Err)
    }

    fn step_until(&mut self, holds: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.sim.elapsed() + CONVERGENCE_TIMEOUT;
        while !holds(self) {
            if self.sim.elapsed() >= end {
                let hosts: Vec<_> = self.hosts.iter().map(|host| host.describe()).collect();
                return Err(format!(
                    "not settled: {hosts:#?}\n{}",
                    self.site.gateway.describe()
                ));
            }
            self.step()?;
        }
        Ok(())
    }
}

/// Returns whether the seed passed.
fn run_seed(seed: u64) -> bool {
    let result = simulate(seed);
    match &result {
        Ok(summary) => println!("seed {seed}: {summary}"),
        Err(report) => {
            println!(
                "seed {seed} FAILED: {report}\nagain: WARREN_SIM_FROM={seed} WARREN_SIM_SEEDS=1"
            )
        }
    }
    result.is_ok()
}

#[test]
fn random_faults_preserve_safety_and_liveness() {
    let from = env_number("WARREN_SIM_FROM", 1);
    let seeds = env_number("WARREN_SIM_SEEDS", SEEDS);
    let threads = env_number("WARREN_SIM_THREADS", 2);
    let run_share = move |share: u64| {
        (from..from + seeds)
            .filter(|seed| seed % threads == share && !run_seed(*seed))
            .collect::<Vec<_>>()
    };
    let shares: Vec<_> = (0..threads)
        .map(|share| std::thread::spawn(move || run_share(share)))
        .collect();
    let failed: Vec<_> = shares
        .into_iter()
        .flat_map(|share| share.join().unwrap())
        .collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}
