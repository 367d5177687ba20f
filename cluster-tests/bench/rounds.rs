//! Runs the selected measurements in rounds. Every round includes all peers, so that background
//! load affects them equally.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Error, Result};
use rustix::process::geteuid;
use serde_json::{Value, json};
use warren_testkit::faults::netns::run_isolated;

use crate::{
    background_load::{self, BackgroundCpuMeter},
    measure::{LoadScale, Sample, Testbed, values_by_metric},
    peers::{BenchEnv, Peer, PeerBinaries, RunningPeer},
    plan::{FAR_LINK, MetricGroup, Topology},
    servers::{ServerProtocol, TargetServer},
    tools::ToolFinder,
};

/// A peer whose binaries were found.
pub(crate) struct Contender {
    pub(crate) peer: &'static Peer,
    pub(crate) tool: PeerBinaries,
}

/// Results of all rounds: values by metric and peer, failures by group and peer, and the raw
/// output.
#[derive(Debug, Default)]
pub(crate) struct BenchResults {
    pub(crate) values: BTreeMap<(&'static str, &'static str), Vec<f64>>,
    pub(crate) failures: BTreeMap<(&'static str, &'static str), String>,
    /// Background load during each measurement, in CPUs.
    pub(crate) background_cpus: Vec<f64>,
    pub(crate) raw: Vec<Value>,
}

/// The options of a run.
pub(crate) struct BenchRun<'a> {
    pub(crate) contenders: &'a [Contender],
    pub(crate) groups: &'a [&'static MetricGroup],
    pub(crate) rounds: usize,
    pub(crate) scale: LoadScale,
    pub(crate) tools: &'a ToolFinder,
    /// How long each measurement may wait for other programs to become idle, including repeats.
    pub(crate) wait_quiet: Duration,
}

type StartedPeer = (RunningPeer, BenchEnv);

impl BenchRun<'_> {
    pub(crate) fn run_rounds(&self) -> BenchResults {
        let mut results = BenchResults::default();
        for round in 1..=self.rounds {
            for contender in self.contenders {
                let start = Instant::now();
                eprintln!("round {round} of {}: {}", self.rounds, contender.peer.name);
                for topology in [
                    Topology::Local,
                    Topology::FreshLocal,
                    Topology::HighLatency,
                    Topology::RealServer(ServerProtocol::Http),
                    Topology::RealServer(ServerProtocol::Postgres),
                ] {
                    let mut run = || self.run_topology(round, contender, topology, &mut results);
                    let is_selected = self.groups.iter().any(|group| group.topology == topology);
                    if topology == Topology::HighLatency && is_selected && geteuid().is_root() {
                        run_isolated(run);
                    } else {
                        run();
                    }
                }
                eprintln!("  {:.0} s", start.elapsed().as_secs_f64());
            }
        }
        results
    }

    /// Measures all groups that use this topology. The peer is started once, and restarted after a
    /// failure.
    fn run_topology(
        &self,
        round: usize,
        contender: &Contender,
        topology: Topology,
        results: &mut BenchResults,
    ) {
        let mut started = None;
        for group in self
            .groups
            .iter()
            .filter(|group| group.topology == topology)
        {
            let running = match started.take() {
                Some(running) => Ok(running),
                None => self.start(contender, topology),
            };
            let measured = running.and_then(|running| {
                let (sample, background_cpus) = self.measure(group, &running)?;
                Ok((sample, background_cpus, running))
            });
            match measured {
                Ok((sample, background_cpus, running)) => {
                    started = Some(running);
                    results.add(round, contender.peer.name, group, sample, background_cpus);
                }
                Err(error) => results.add_failure(round, contender.peer.name, group, &error),
            }
        }
    }

    /// Starts a peer, retrying once because startup can time out on a busy machine.
    fn start(&self, contender: &Contender, topology: Topology) -> Result<StartedPeer> {
        self.try_start(contender, topology).or_else(|error| {
            eprintln!(
                "  {} failed to start, retrying: {error:#}",
                contender.peer.name
            );
            self.try_start(contender, topology)
        })
    }

    fn try_start(&self, contender: &Contender, topology: Topology) -> Result<StartedPeer> {
        let mut env = BenchEnv::new(
            self.tools,
            (topology == Topology::HighLatency).then_some(FAR_LINK),
        )?;
        if let Topology::RealServer(protocol) = topology {
            env.server = Some(TargetServer::start(protocol, self.tools, &env)?);
        }
        let running = (contender.peer.start)(&contender.tool, &env)?;
        Ok((running, env))
    }

    /// Measures until the machine is quiet or time runs out. Returns the least disturbed sample and
    /// its background load.
    fn measure(&self, group: &MetricGroup, (peer, env): &StartedPeer) -> Result<(Sample, f64)> {
        let deadline = Instant::now() + self.wait_quiet;
        let mut best: Option<(Sample, f64)> = None;
        loop {
            background_load::wait_until_idle(deadline);
            let meter = BackgroundCpuMeter::start();
            let sample = (group.measure)(&Testbed {
                peer,
                env,
                scale: &self.scale,
            });
            let background_cpus = meter.average_cpus();
            let sample =
                sample.with_context(|| format!("background load was {background_cpus:.2} CPUs"))?;
            if best
                .as_ref()
                .is_none_or(|(_, lowest)| background_cpus < *lowest)
            {
                best = Some((sample, background_cpus));
            }
            // A group that needs a fresh start can be measured only once per start.
            let retry = background_cpus > background_load::MAX_BACKGROUND_CPUS
                && group.topology != Topology::FreshLocal
                && Instant::now() < deadline;
            if !retry && let Some(best) = best.take() {
                return Ok(best);
            }
        }
    }
}

impl BenchResults {
    fn add(
        &mut self,
        round: usize,
        peer: &'static str,
        group: &MetricGroup,
        sample: Sample,
        background_cpus: f64,
    ) {
        let named = values_by_metric(group.metrics, &sample.values);
        eprintln!(
            "  {:8} {} (others: {background_cpus:.2} CPUs)",
            group.name,
            json!(named)
        );
        for (row, value) in group.metrics.iter().zip(&sample.values) {
            self.values
                .entry((row.name, peer))
                .or_default()
                .push(*value);
        }
        self.background_cpus.push(background_cpus);
        self.raw.push(json!({
            "round": round,
            "peer": peer,
            "group": group.name,
            "rows": named,
            "others_cpus": background_cpus,
            "detail": sample.detail,
        }));
    }

    fn add_failure(
        &mut self,
        round: usize,
        peer: &'static str,
        group: &MetricGroup,
        error: &Error,
    ) {
        // Flatten the error, which may include several lines of a process's output.
        let reason = format!("round {round}: {error:#}")
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        eprintln!("  {:8} failed: {reason}", group.name);
        self.raw
            .push(json!({"round": round, "peer": peer, "group": group.name, "failed": reason}));
        self.failures.entry((group.name, peer)).or_insert(reason);
    }
}
