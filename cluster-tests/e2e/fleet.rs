//! `e2e fleet`: a scale test with many groups on one gateway.
//!
//! Measures API latency and console page loads while many sessions are open and callers open more.
//! Set `WARREN_BIN` and `WARREN_HERD` to use prebuilt binaries.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use warren_testkit::{Site, wait::sleep};

use crate::{herd, thundering_herd::format_mib};

pub(crate) mod holder;
pub(crate) mod load;
mod setup;
mod users;

use holder::SessionHolder;
use load::SessionGenerator;
use users::{ApiCall, ConsoleTab};

/// Number of resources for short sessions. A single one would exhaust the ephemeral ports.
const ECHO_RESOURCES: usize = 20;
const CONSOLE_TABS: usize = 12;
/// How long the baseline open rate is measured. Covers one cycle of the gateway's periodic tasks.
const BASELINE_DURATION: Duration = Duration::from_secs(5);
/// Number of times each API call is made per round.
const CALLS_PER_ROUND: usize = 6;
const MAX_CALL_P99_MS: f64 = 300.0;
const MAX_OPEN_RATE_LOSS: f64 = 0.03;

#[derive(Debug, clap::Args)]
pub(crate) struct FleetArgs {
    #[arg(long, default_value_t = 1000)]
    groups: usize,
    /// Agents with tunnels, spread evenly over the groups
    #[arg(long, default_value_t = 3000)]
    agents: usize,
    /// Sessions that stay open. Each takes two open files of its group's holder
    #[arg(long, default_value_t = 50_000)]
    sessions: usize,
    /// Groups that have these sessions
    #[arg(long, default_value_t = 10)]
    holding: usize,
    /// Sessions a second that callers open meanwhile
    #[arg(long, default_value_t = 5000)]
    opens: u32,
    /// Callers and targets send their ends along with their bytes. That saves packets on a machine
    /// that cannot reach --opens otherwise
    #[arg(long)]
    brief: bool,
    /// Groups that get these callers
    #[arg(long, default_value_t = 2)]
    called: usize,
    /// How often each call is made
    #[arg(long, default_value_t = 200)]
    times: usize,
    /// Calls a second at most. Calls without a pause take a core of their own
    #[arg(long, default_value_t = 20)]
    pace: u32,
    /// Calls to measure instead of the usual ones, such as `groups?page_size=50`
    #[arg(long = "call")]
    calls: Vec<String>,
}

pub(crate) fn run_command(args: &FleetArgs) -> ExitCode {
    let (site, _herds) = setup::start_fleet(args);
    let load = SessionGenerator::new(args.brief);
    let port = |number| {
        let group = format!("site-{}", number % args.called);
        let name = format!("echo-{number}");
        herd::create_resource(&site, &group, &name, &load.start_echo_server().to_string())
    };
    let ports: Vec<_> = (0..ECHO_RESOURCES).map(port).collect();
    let (_holders, held) = hold_sessions(&site, args);
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let group = text(&site.run_json(&["groups", "show", &format!("site-{}", args.called)])["id"]);
    let session = text(&site.run_list(&["sessions", "list", "--limit", "1"])[0]["trace_id"]);
    let viewer = text(
        &site.run_json(&[
            "users", "create", "ann", "--role", "viewer", "--group", &group,
        ])["token"],
    );
    let calls = if args.calls.is_empty() {
        users::console_api_paths(&group, &session)
    } else {
        args.calls.clone()
    };

    let admin = site.admin_token();
    let mut calls: Vec<_> = calls
        .into_iter()
        .map(|call| ApiCall::new(&admin, call))
        .collect();
    calls.push(ApiCall::new(
        &viewer,
        "sessions?include_closed=true&omit_attempts=true".to_owned(),
    ));
    let (baseline, with_console) = compare_open_rates(&site, args, &mut calls, |name, work| {
        load.measure_open_rate(name, &ports, args.opens, work)
    });
    let mut large_lists = users::LARGE_LIST_PATHS.map(|call| ApiCall::new(&admin, call.to_owned()));
    load.measure_open_rate("beside whole lists", &ports, args.opens, || {
        for call in large_lists.chunks_mut(1) {
            users::measure_calls(&site, call, args.times, args.pace);
        }
    });
    let slowest = calls
        .iter()
        .chain(&large_lists)
        .map(ApiCall::print_latency)
        .fold(0.0, f64::max);
    let open = users::count_open_sessions(&site);
    let loss = 1.0 - with_console / baseline;
    users::measure_page_loads(
        &site,
        &[
            ("groups", "groups"),
            ("a group", &format!("groups/{group}")),
            ("sessions", "sessions"),
            ("a session", &format!("sessions/{session}")),
            ("callers", "callers"),
            ("audit", "audit"),
        ],
    );
    assert!(
        held.min(open) >= args.sessions,
        "{held} sessions were opened, and {open} are still open"
    );

    let wanted = f64::from(args.opens) * (1.0 - MAX_OPEN_RATE_LOSS);
    println!(
        "Callers opened {baseline:.0} sessions per second (goal: {wanted:.0}), and {:.1}% fewer \
         with the console (goal: {:.0}%). The slowest call's p99 was {slowest:.0} ms (goal: \
         {MAX_CALL_P99_MS} ms).",
        loss * 100.0,
        MAX_OPEN_RATE_LOSS * 100.0
    );
    if baseline < wanted || loss > MAX_OPEN_RATE_LOSS || slowest > MAX_CALL_P99_MS {
        return ExitCode::from(crate::MISSED_GOAL);
    }
    ExitCode::SUCCESS
}

/// Returns session opens per second without and with console load. The two are measured
/// alternately, because the machine's speed varies.
fn compare_open_rates(
    site: &Site,
    args: &FleetArgs,
    calls: &mut [ApiCall],
    rate: impl Fn(&str, &mut dyn FnMut()) -> f64,
) -> (f64, f64) {
    let mut wait = || sleep(BASELINE_DURATION);
    rate("to warm up", &mut wait);
    let rounds = args.times.div_ceil(CALLS_PER_ROUND);
    let mut baseline = 0.0;
    let mut with_console = 0.0;
    for _ in 0..rounds {
        baseline += rate("alone", &mut wait);
        let mut tabs: Vec<_> = calls
            .iter()
            .cycle()
            .take(CONSOLE_TABS)
            .map(|call| ConsoleTab::open(site, call))
            .collect();
        with_console += rate("with the console", &mut || {
            users::measure_calls(site, calls, CALLS_PER_ROUND, args.pace)
        });
        assert!(
            tabs.iter_mut().all(ConsoleTab::is_open),
            "a poll of a console tab has failed"
        );
    }
    (baseline / rounds as f64, with_console / rounds as f64)
}

/// Opens the idle sessions. Returns the processes that hold them and the number of sessions opened.
fn hold_sessions(site: &Site, args: &FleetArgs) -> (Vec<SessionHolder>, usize) {
    let started = Instant::now();
    // Start all listeners before the sessions use up the ephemeral ports.
    let start = |number| SessionHolder::start(site, &format!("site-{}", args.called + number));
    let mut holders: Vec<_> = (0..args.holding).map(start).collect();
    holders
        .iter_mut()
        .for_each(|holder| holder.start_opening(args.sessions.div_ceil(args.holding)));
    let held = holders.iter_mut().map(SessionHolder::wait_until_open).sum();
    println!(
        "{held} sessions stay open after {:.0?}; gateway {}",
        started.elapsed(),
        format_mib(site.gateway.resident_bytes())
    );
    (holders, held)
}
