//! Runs the selected measurements in rounds. Every round includes all peers, so that background load affects
//! them equally.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Error, Result};
use serde_json::{Value, json};

use crate::{
    measure::{Bed, Sample, Scale, named},
    peers::{Peer, Place, Running, Tool},
    plan::{FAR, Group, Setting},
    quiet::{self, Others},
    servers::{Protocol, Server},
    tools::Tools,
};

/// A peer whose binaries were found.
pub(crate) struct Contender {
    pub(crate) peer: &'static Peer,
    pub(crate) tool: Tool,
}

/// Results of all rounds: values by metric and peer, failures by group and peer, and the raw output.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) values: BTreeMap<(&'static str, &'static str), Vec<f64>>,
    pub(crate) failures: BTreeMap<(&'static str, &'static str), String>,
    /// Background load during each measurement, in CPUs.
    pub(crate) others: Vec<f64>,
    pub(crate) raw: Vec<Value>,
}

/// The options of a run.
pub(crate) struct Run<'a> {
    pub(crate) contenders: &'a [Contender],
    pub(crate) groups: &'a [&'static Group],
    pub(crate) rounds: usize,
    pub(crate) scale: Scale,
    pub(crate) tools: &'a Tools,
    /// How long each measurement may wait for other programs to become idle, including repeats.
    pub(crate) wait_quiet: Duration,
}

type Started = (Running, Place);

impl Run<'_> {
    pub(crate) fn results(&self) -> Results {
        let mut results = Results::default();
        for round in 1..=self.rounds {
            for contender in self.contenders {
                let start = Instant::now();
                eprintln!("round {round} of {}: {}", self.rounds, contender.peer.name);
                for setting in [
                    Setting::Near,
                    Setting::Fresh,
                    Setting::Far,
                    Setting::Before(Protocol::Http),
                    Setting::Before(Protocol::Postgres),
                ] {
                    self.in_setting(round, contender, setting, &mut results);
                }
                eprintln!("  {:.0} s", start.elapsed().as_secs_f64());
            }
        }
        results
    }

    /// Measures all groups that use this topology. The peer is started once, and restarted after a failure.
    fn in_setting(&self, round: usize, contender: &Contender, setting: Setting, results: &mut Results) {
        let mut started = None;
        for group in self.groups.iter().filter(|group| group.setting == setting) {
            let running = match started.take() {
                Some(running) => Ok(running),
                None => self.start(contender, setting),
            };
            let measured = running.and_then(|running| {
                let (sample, others) = self.measure(group, &running)?;
                Ok((sample, others, running))
            });
            match measured {
                Ok((sample, others, running)) => {
                    started = Some(running);
                    results.add(round, contender.peer.name, group, sample, others);
                }
                Err(error) => results.add_failure(round, contender.peer.name, group, &error),
            }
        }
    }

    /// Starts a peer, retrying once because startup can time out on a busy machine.
    fn start(&self, contender: &Contender, setting: Setting) -> Result<Started> {
        self.try_start(contender, setting).or_else(|error| {
            eprintln!("  {} failed to start, retrying: {error:#}", contender.peer.name);
            self.try_start(contender, setting)
        })
    }

    fn try_start(&self, contender: &Contender, setting: Setting) -> Result<Started> {
        let mut place = Place::new(self.tools, (setting == Setting::Far).then_some(FAR))?;
        if let Setting::Before(protocol) = setting {
            place.server = Some(Server::start(protocol, self.tools, &place)?);
        }
        let running = (contender.peer.start)(&contender.tool, &place)?;
        Ok((running, place))
    }

    /// Measures until the machine is quiet or time runs out. Returns the least disturbed sample and its
    /// background load.
    fn measure(&self, group: &Group, (running, place): &Started) -> Result<(Sample, f64)> {
        let deadline = Instant::now() + self.wait_quiet;
        let mut best: Option<(Sample, f64)> = None;
        loop {
            quiet::wait(deadline);
            let watched = Others::watch();
            let sample = (group.measure)(&Bed { running, place, scale: &self.scale });
            let others = watched.cpus();
            let sample = sample.with_context(|| format!("background load was {others:.2} CPUs"))?;
            if best.as_ref().is_none_or(|(_, least)| others < *least) {
                best = Some((sample, others));
            }
            // A group that needs a fresh start can be measured only once per start.
            let again = others > quiet::QUIET && group.setting != Setting::Fresh && Instant::now() < deadline;
            if !again && let Some(best) = best.take() {
                return Ok(best);
            }
        }
    }
}

impl Results {
    fn add(&mut self, round: usize, peer: &'static str, group: &Group, sample: Sample, others: f64) {
        let named = named(group.rows, &sample.values);
        eprintln!("  {:8} {} (others: {others:.2} CPUs)", group.name, json!(named));
        for (row, value) in group.rows.iter().zip(&sample.values) {
            self.values.entry((row.name, peer)).or_default().push(*value);
        }
        self.others.push(others);
        self.raw.push(json!({
            "round": round,
            "peer": peer,
            "group": group.name,
            "rows": named,
            "others_cpus": others,
            "detail": sample.detail,
        }));
    }

    fn add_failure(&mut self, round: usize, peer: &'static str, group: &Group, error: &Error) {
        // Flatten the error, which may include several lines of a process's output.
        let reason = format!("round {round}: {error:#}").split_whitespace().collect::<Vec<_>>().join(" ");
        eprintln!("  {:8} failed: {reason}", group.name);
        self.raw.push(json!({"round": round, "peer": peer, "group": group.name, "failed": reason}));
        self.failures.entry((group.name, peer)).or_insert(reason);
    }
}
