//! `e2e fleet`: a scale test with many groups on one gateway.
//!
//! Measures API latency and console page loads while many sessions are open and callers open more. Set
//! `WARREN_BIN` and `WARREN_HERD` to use prebuilt binaries.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use clap::Parser;
use warren_testkit::{Site, hold};

use crate::storm::mib;

pub(crate) mod holder;
mod load;
mod people;
mod sites;

use holder::Holder;
use load::Load;
use people::{Call, Tab};

/// Number of resources for short sessions. A single one would exhaust the ephemeral ports.
const PORTS: usize = 20;
const TABS: usize = 12;
/// How long the baseline open rate is measured. Covers one cycle of the gateway's periodic tasks.
const ALONE: Duration = Duration::from_secs(5);
/// Number of times each API call is made per round.
const ROUND: usize = 6;
const CALL_MS_MAX: f64 = 300.0;
const LOSS_MAX: f64 = 0.03;

#[derive(Debug, Parser)]
#[command(name = "e2e fleet", about = "The API and the console with many groups, agents and sessions")]
struct Args {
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
    /// Callers and targets send their ends along with their bytes. That saves packets on a machine that cannot reach --opens otherwise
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

pub(crate) fn prove(args: impl Iterator<Item = String>) -> ExitCode {
    let args = Args::parse_from(["e2e fleet".to_owned()].into_iter().chain(args));
    let ((site, _herds), load) = (sites::start(&args), Load::new(args.brief));
    let port = |number| {
        let (group, name) = (format!("site-{}", number % args.called), format!("echo-{number}"));
        sites::resource(&site, &group, &name, &load.echo().to_string())
    };
    let ports: Vec<_> = (0..PORTS).map(port).collect();
    let (_holders, held) = hold_sessions(&site, &args);
    let text = |value: &serde_json::Value| value.as_str().expect("a string").to_owned();
    let group = text(&site.json(&["groups", "show", &format!("site-{}", args.called)])["id"]);
    let session = text(&site.json(&["sessions", "list", "--limit", "1"])[0]["trace_id"]);
    let viewer =
        text(&site.json(&["users", "create", "ann", "--role", "viewer", "--group", &group])["token"]);
    let calls = if args.calls.is_empty() { people::usual(&group, &session) } else { args.calls.clone() };

    let admin = site.admin_token();
    let mut calls: Vec<_> = calls.into_iter().map(|call| Call::new(&admin, call)).collect();
    calls.push(Call::new(&viewer, "sessions?include_closed=true&omit_attempts=true".to_owned()));
    let (alone, beside) =
        in_turn(&site, &args, &mut calls, |name, work| load.rate(name, &ports, args.opens, work));
    let mut whole = people::WHOLE.map(|call| Call::new(&admin, call.to_owned()));
    load.rate("beside whole lists", &ports, args.opens, || {
        for call in whole.chunks_mut(1) {
            people::measure(&site, call, args.times, args.pace);
        }
    });
    let slowest = calls.iter_mut().chain(&mut whole).map(Call::tell).fold(0.0, f64::max);
    let (open, loss) = (people::open_sessions(&site), 1.0 - beside / alone);
    println!("calls: p99 {slowest:.0} ms at most; the gateway counts {open} open sessions");
    println!("opens: {alone:.0} a second alone, {beside:.0} beside people; they lose {:.1} %", loss * 100.0);
    people::look(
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
    let has_size = held.min(open) >= args.sessions && alone >= f64::from(args.opens) * (1.0 - LOSS_MAX);
    let is_met = has_size && slowest <= CALL_MS_MAX && loss <= LOSS_MAX;
    println!("size, calls and opens: {}", if is_met { "met" } else { "NOT met" });
    ExitCode::from(u8::from(!is_met))
}

/// Returns session opens per second without and with console load. The two are measured alternately, because
/// the machine's speed varies.
fn in_turn(
    site: &Site,
    args: &Args,
    calls: &mut [Call],
    rate: impl Fn(&str, &mut dyn FnMut()) -> f64,
) -> (f64, f64) {
    let mut wait = || hold("callers open sessions", ALONE, || true);
    rate("to warm up", &mut wait);
    let (rounds, mut alone, mut beside) = (args.times.div_ceil(ROUND), 0.0, 0.0);
    for _ in 0..rounds {
        alone += rate("alone", &mut wait);
        let mut tabs: Vec<_> = calls.iter().cycle().take(TABS).map(|call| Tab::open(site, call)).collect();
        beside += rate("beside people", &mut || people::measure(site, calls, ROUND, args.pace));
        assert!(tabs.iter_mut().all(Tab::is_open), "a stream of events has ended");
    }
    (alone / rounds as f64, beside / rounds as f64)
}

/// Opens the idle sessions. Returns the processes that hold them and the number of sessions opened.
fn hold_sessions(site: &Site, args: &Args) -> (Vec<Holder>, usize) {
    let begun = Instant::now();
    // Start all listeners before the sessions use up the ephemeral ports.
    let start = |number| Holder::start(site, &format!("site-{}", args.called + number));
    let mut holders: Vec<_> = (0..args.holding).map(start).collect();
    holders.iter_mut().for_each(|holder| holder.open(args.sessions.div_ceil(args.holding)));
    let held = holders.iter_mut().map(Holder::opened).sum();
    println!(
        "{held} sessions stay open after {:.0?}; gateway {}",
        begun.elapsed(),
        mib(site.gateway.resident_bytes())
    );
    (holders, held)
}
