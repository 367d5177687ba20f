//! `e2e thundering_herd --agents 1000`: restarts the gateway so that all agents reconnect at once
//! (a thundering herd).
//!
//! Measures the reconnect time, failed sessions, and the gateway's CPU and memory use.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    process::ExitCode,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, eventually,
    load::SessionLoad,
    target, usage,
    wait::{sleep, uptime},
};

use crate::herd::{self, Herd, HerdCounts};

mod noisy_neighbor;

/// Number of resources that receive sessions, each in its own group.
const ACTIVE_RESOURCES: usize = 10;
const OPEN_INTERVAL: Duration = Duration::from_millis(100);
/// Long, because the gateway rate-limits enrollment.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(600);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(240);
/// Pause between rounds, long enough for tunnels to count as stable and reset their backoff.
const STABILIZE_DELAY: Duration = Duration::from_secs(25);

#[derive(Debug, clap::Args)]
pub(crate) struct StormArgs {
    /// Agents, each with two tunnels
    #[arg(long, default_value_t = 1000)]
    agents: usize,
    /// Members of each group
    #[arg(long, default_value_t = 1)]
    per_group: usize,
    /// Storms of each kind
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Instead of storms: what one group at its limits costs the others, with and without it in
    /// turn
    #[arg(long)]
    greedy: bool,
    /// For how many seconds the gateway is away
    #[arg(long, value_delimiter = ',', default_values_t = [0, 10, 60])]
    away: Vec<u64>,
}

pub(crate) fn run_command(args: &StormArgs) -> ExitCode {
    let mut fleet = AgentFleet::start(args);
    if args.greedy {
        noisy_neighbor::measure_isolation(
            &fleet.site,
            args.agents,
            &fleet.targets,
            &fleet.herds,
            args.rounds,
        );
        return ExitCode::SUCCESS;
    }
    for &downtime in &args.away {
        for round in 1..=args.rounds {
            println!(
                "{}",
                fleet.measure_gateway_restart(Duration::from_secs(downtime), round)
            );
        }
    }
    ExitCode::SUCCESS
}

/// A gateway, its agents, and the addresses of the resources that receive sessions.
struct AgentFleet {
    site: Site,
    herds: Vec<Herd>,
    expected: HerdCounts,
    targets: Vec<SocketAddr>,
}

impl AgentFleet {
    fn start(args: &StormArgs) -> Self {
        let site = Site::builder().start();
        let groups = args.agents.div_ceil(args.per_group);
        let mut tokens = String::new();
        for number in 0..groups {
            let group = format!("site-{number}");
            site.run(&["groups", "create", &group]).assert_success();
            let token = site.create_token_for(&group, &["--max-uses", &args.per_group.to_string()]);
            writeln!(tokens, "{token}").expect("writing to a string succeeds");
        }
        let file = site.write_file("tokens", &tokens);
        let started = Instant::now();
        let herds = Herd::start_all(&site, &file, args.agents);
        let agents = u64::try_from(args.agents).expect("a count");
        let expected = HerdCounts {
            agents,
            connected: agents,
            tunnels: 2 * agents,
        };
        let mut fleet = Self {
            site,
            herds,
            expected,
            targets: Vec::new(),
        };
        eventually("all agents have their tunnels", ENROLL_TIMEOUT, || {
            (fleet.counts() == fleet.expected).then_some(())
        });
        println!(
            "{} agents in {groups} groups, {} processes: enrolled and connected after {:.1?}; gateway {}",
            args.agents,
            fleet.herds.len(),
            started.elapsed(),
            format_mib(fleet.site.gateway.resident_bytes())
        );
        let echo = target::echo().to_string();
        for number in 0..ACTIVE_RESOURCES.min(groups) {
            let group = format!("site-{number}");
            fleet
                .targets
                .push(herd::create_resource(&fleet.site, &group, "echo", &echo));
        }
        fleet
    }

    fn measure_gateway_restart(&mut self, downtime: Duration, round: usize) -> String {
        let idle = usage::cpu_seconds(&[self.site.gateway.pid()]);
        sleep(STABILIZE_DELAY);
        let idle =
            (usage::cpu_seconds(&[self.site.gateway.pid()]) - idle) / STABILIZE_DELAY.as_secs_f64();
        let before = self.site.gateway.resident_bytes();
        let calls: Vec<SessionLoad> = self
            .targets
            .iter()
            .map(|at| SessionLoad::opens(*at, 1, OPEN_INTERVAL))
            .collect();
        sleep(Duration::from_secs(1));
        self.site.kill_gateway();
        eventually(
            "all agents are disconnected",
            Duration::from_secs(10),
            || (self.counts().connected == 0).then_some(()),
        );
        sleep(downtime);
        self.site.restart_gateway();
        let restarted_at = uptime();

        let mut curve = ReconnectCurve::default();
        let mut peak = 0;
        eventually("all agents have reconnected", RECONNECT_TIMEOUT, || {
            let counts = self.counts();
            curve.record(uptime() - restarted_at, counts, self.expected);
            peak = peak.max(self.site.gateway.resident_bytes());
            (counts == self.expected).then_some(())
        });
        let cpu = usage::cpu_seconds(&[self.site.gateway.pid()]);
        sleep(Duration::from_secs(2));
        let opens: Vec<_> = calls
            .into_iter()
            .flat_map(|load| load.finish().since(restarted_at).0)
            .collect();
        let failed = opens.iter().filter(|open| open.outcome.is_err());
        let last = failed
            .clone()
            .map(|open| (open.started - restarted_at).as_secs_f64())
            .fold(0.0, f64::max);
        let rejected = self
            .site
            .gateway
            .metric("warren_gateway_rejected_total", "");
        format!(
            "away {} s, round {round}: agents back 50 % {:.1?}, 99 % {:.1?}, all {:.1?}, all tunnels {:.1?}; most in 1 s {}; \
             opens from the start on {}, failed {}, the last {last:.1} s after it; turned away {:.0}; \
             gateway {cpu:.2} s of CPU for it ({idle:.2} a second before), {} before, {} at most",
            downtime.as_secs(),
            curve.p50,
            curve.p99,
            curve.all,
            curve.tunnels,
            curve.peak_per_second(),
            opens.len(),
            failed.count(),
            rejected.abs(),
            format_mib(before),
            format_mib(peak)
        )
    }

    fn counts(&mut self) -> HerdCounts {
        self.herds
            .iter_mut()
            .map(Herd::counts)
            .fold(HerdCounts::default(), HerdCounts::plus)
    }
}

/// The number of reconnected agents over time, and the times at which it reached 50%, 99% and 100%.
#[derive(Debug, Default)]
struct ReconnectCurve {
    points: Vec<(Duration, u64)>,
    p50: Duration,
    p99: Duration,
    all: Duration,
    tunnels: Duration,
}

impl ReconnectCurve {
    fn record(&mut self, at: Duration, seen: HerdCounts, expected: HerdCounts) {
        self.points.push((at, seen.connected));
        let reached = |mark: &mut Duration, share: u64| {
            if *mark == Duration::ZERO && seen.connected * 100 >= expected.connected * share {
                *mark = at;
            }
        };
        reached(&mut self.p50, 50);
        reached(&mut self.p99, 99);
        reached(&mut self.all, 100);
        self.tunnels = at;
    }

    /// Returns the largest number of agents that reconnected within one second.
    fn peak_per_second(&self) -> u64 {
        let within = |&(at, reached): &(Duration, u64)| {
            let later = self
                .points
                .iter()
                .take_while(|(then, _)| *then <= at + Duration::from_secs(1))
                .last();
            later.map_or(0, |(_, then)| then.saturating_sub(reached))
        };
        self.points.iter().map(within).max().unwrap_or(0)
    }
}

pub(crate) fn format_mib(bytes: u64) -> String {
    format!("{:.0} MiB", bytes as f64 / f64::from(1 << 20))
}
