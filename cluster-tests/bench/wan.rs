//! `bench wan`: Warren and direct TCP on an emulated link, with the kernel's TCP end to end.
//!
//! ```text
//! port:     caller ─▶ gateway ══ link ══ agents ─▶ target
//! connect:  caller ─▶ warren connect ══ link ══ gateway ─▶ agents ─▶ target
//! direct:   caller ══ link ══ target
//! ```
//! Each setup has its own namespaces and link, so several can run at the same time.

use std::{panic::catch_unwind, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;
use warren_testkit::{
    faults::netns::{Bbr, LinkProfile},
    load::median,
    requirements::{self, Requirement},
    thread_group::run_parallel,
};

use crate::load::Direction;

mod setup;
mod traffic;
mod workload;

use setup::{Entry, WanSetup, WarrenSetup};
use workload::{Figure, MeasurementWindow, Workload};

#[derive(Args, Debug)]
pub(crate) struct WanArgs {
    /// What to measure
    #[arg(default_values = ["busy", "bulk1", "bulk16", "share"])]
    workloads: Vec<Workload>,
    /// Links, each as MBIT/RTT_MS/LOSS_PERCENT[/QUEUE_MS]
    #[arg(long, value_delimiter = ',', default_value = "100/50/0.5")]
    link: Vec<LinkProfile>,
    /// Numbers of agents
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    agents: Vec<usize>,
    /// Whether the kernel lets Warren select BBR
    #[arg(long, value_delimiter = ',', default_value = "yes,no")]
    bbr: Vec<BbrChoice>,
    /// How callers reach the resource
    #[arg(long, value_delimiter = ',', default_value = "port")]
    entry: Vec<Entry>,
    /// Bandwidth caps of the group, in percent of the link; 0 is no cap
    #[arg(long, value_delimiter = ',', default_value = "0")]
    cap: Vec<u32>,
    /// Directions of the bulk transfers; up is from the caller to the target
    #[arg(long, value_delimiter = ',', default_value = "down")]
    way: Vec<Direction>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// How long the transfers run before each measurement, in seconds
    #[arg(long, default_value_t = 3)]
    warm_up: u64,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// How many links run at the same time
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    /// Write the results, including each round's values, to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BbrChoice {
    Yes,
    No,
}

pub(crate) fn run(args: &WanArgs) -> Result<()> {
    if let Some(missing) = requirements::missing(&[Requirement::Namespaces]) {
        bail!("cannot emulate a link: {missing}");
    }
    let setups = args.setups();
    // The harness panics on errors, as in a test. A setup that failed has no figures.
    let results = run_parallel(args.jobs as usize, setups.len(), |index| {
        catch_unwind(|| measure_setup(&setups[index], args)).unwrap_or_default()
    });
    let mut rows = Vec::new();
    let mut direct = &[][..];
    for (setup, figures) in setups.iter().zip(&results) {
        if setup.warren.is_none() {
            println!("\n{}", setup.link);
            direct = figures.as_slice();
        }
        println!("  {setup}");
        for (name, values) in values_by_name(figures) {
            let value = median(&values).unwrap_or_default();
            let ratio = median(&values_of(direct, name)).map_or(f64::NAN, |direct| value / direct);
            println!("    {name:<38} {value:>8.2} {ratio:>7.2} x direct   {values:.1?}");
            rows.push(json!({
                "link": setup.link.to_string(),
                "setup": setup.to_string(),
                "figure": name,
                "median": value,
                "ratio": ratio,
                "rounds": values,
            }));
        }
    }
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&rows)?;
        std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    }
    let failed = results.iter().filter(|figures| figures.is_empty()).count();
    ensure!(failed == 0, "{failed} of {} setups failed", setups.len());
    Ok(())
}

impl WanArgs {
    /// Returns every combination of the options. Each link starts with its direct baseline.
    fn setups(&self) -> Vec<WanSetup> {
        let mut warren = vec![None];
        for &entry in &self.entry {
            for &cap_percent in &self.cap {
                for &choice in &self.bbr {
                    let bbr = if choice == BbrChoice::Yes {
                        Bbr::Available
                    } else {
                        Bbr::Unavailable
                    };
                    let with_agents = |&agents| {
                        Some(WarrenSetup {
                            entry,
                            agents,
                            bbr,
                            cap_percent,
                        })
                    };
                    warren.extend(self.agents.iter().map(with_agents));
                }
            }
        }
        let warren = &warren;
        self.link
            .iter()
            .flat_map(|&link| warren.iter().map(move |&warren| WanSetup { link, warren }))
            .collect()
    }
}

fn measure_setup(setup: &WanSetup, args: &WanArgs) -> Vec<Figure> {
    let window = MeasurementWindow {
        warm_up: Duration::from_secs(args.warm_up),
        length: Duration::from_secs(args.seconds),
    };
    setup.run(|path| {
        let mut figures = Vec::new();
        for round in 0..args.rounds {
            for &direction in &args.way {
                for workload in &args.workloads {
                    if round > 0 && *workload == Workload::Answers {
                        continue;
                    }
                    for figure in workload.measure(path, direction, window) {
                        eprintln!(
                            "{}; {setup}; {}: {:.2}",
                            setup.link, figure.name, figure.value
                        );
                        figures.push(figure);
                    }
                }
            }
        }
        figures
    })
}

/// Groups the values of all rounds, in the order of the first round.
fn values_by_name(figures: &[Figure]) -> Vec<(&str, Vec<f64>)> {
    let mut groups: Vec<(&str, Vec<f64>)> = Vec::new();
    for figure in figures {
        if groups.iter().all(|(name, _)| *name != figure.name) {
            groups.push((&figure.name, values_of(figures, &figure.name)));
        }
    }
    groups
}

fn values_of(figures: &[Figure], name: &str) -> Vec<f64> {
    figures
        .iter()
        .filter(|figure| figure.name == name)
        .map(|figure| figure.value)
        .collect()
}
