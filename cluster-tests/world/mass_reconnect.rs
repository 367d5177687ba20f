//! Simulates up to 100,000 agents reconnecting after a gateway outage.
//!
//! Each agent is a real [`Uplink`](warren_agent_reconnect::Uplink) with two tunnels. The gateway is a
//! queue in front of a few cores, and each handshake costs the measured CPU time. The results are
//! in `cluster-tests/reconnect-simulation.md`.

#![allow(clippy::disallowed_methods, reason = "updates a document")]

mod fleet;
mod listener;

use fleet::{Fleet, ReconnectStats};

/// Virtual time, in microseconds.
type Us = u64;

const SECOND: Us = 1_000_000;

#[derive(Debug, Clone, Copy)]
struct Outage {
    agents: usize,
    /// The number of CPU cores of the gateway.
    cores: usize,
    /// The time until the gateway accepts connections again.
    duration: Us,
}

impl Outage {
    fn simulate(self) -> ReconnectStats {
        Fleet::new(self, 1).run_until_reconnected()
    }
}

#[test]
fn reconnect_time_is_bounded_by_handshake_capacity() {
    for duration in [0, 10 * SECOND, 60 * SECOND] {
        let outage = Outage {
            agents: 2_000,
            cores: 2,
            duration,
        };
        let result = outage.simulate();
        let work = 2 * outage.agents as u64 * listener::HANDSHAKE_COST / outage.cores as u64;
        assert!(
            result.first < 2 * SECOND,
            "{outage:?}: the first one is back after {} us",
            result.first
        );
        assert!(
            result.all < 35 * SECOND + 2 * work,
            "{outage:?}: all are back after {} us only",
            result.all
        );
        assert!(
            result.wasted * 4 < 2 * outage.agents as u64,
            "{outage:?}: {} handshakes for nothing",
            result.wasted
        );
    }
}

#[test]
fn long_outage_causes_no_thundering_herd() {
    let result = Outage {
        agents: 2_000,
        cores: 2,
        duration: 60 * SECOND,
    }
    .simulate();
    assert!(
        result.peak_dials_per_second < 1_000,
        "{} of 4000 tunnels were dialled within one second",
        result.peak_dials_per_second
    );
}

/// Tests that `.ci/run` skips by this module's name. `just release-check` runs them.
mod manual {
    use super::*;

    /// Checks the table in `cluster-tests/reconnect-simulation.md`; `UPDATE=1` rewrites it.
    #[test]
    #[ignore = "takes a minute; run `just test-slow` when the reconnect delays or the measured costs change"]
    fn published_table_matches_the_simulation() {
        let mut rows = String::new();
        for (agents, cores) in [
            (1_000, 2),
            (10_000, 2),
            (10_000, 8),
            (100_000, 8),
            (100_000, 32),
        ] {
            for away in [0, 60] {
                let result = Outage {
                    agents,
                    cores,
                    duration: away * SECOND,
                }
                .simulate();
                rows += &format!(
                    "| {agents} | {cores} | {away} s | {} | {} | {} | {} | {} | {} |\n",
                    format_seconds(result.p50),
                    format_seconds(result.p99),
                    format_seconds(result.all),
                    result.peak_dials_per_second,
                    result.wasted,
                    result.evicted
                );
            }
        }
        let page = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../cluster-tests/reconnect-simulation.md");
        let text = std::fs::read_to_string(&page).unwrap();
        let (before, rest) = text.split_once("<!-- begin: storms -->\n").unwrap();
        let (_, after) = rest.split_once("<!-- end: storms -->").unwrap();
        let head = "| Agents | Cores | Outage | 50% reconnected | 99% reconnected | All reconnected | Peak dials/s | Wasted handshakes | Evicted handshakes |\n|---|---|---|---|---|---|---|---|---|\n";
        let expected =
            format!("{before}<!-- begin: storms -->\n{head}{rows}<!-- end: storms -->{after}");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&page, expected).unwrap();
        } else {
            assert_eq!(text, expected, "run with UPDATE=1 to regenerate the table");
        }
    }
}

fn format_seconds(us: Us) -> String {
    format!("{:.1} s", us as f64 / SECOND as f64)
}
