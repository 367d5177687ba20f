//! Measures the memory use of an idle group and of thousands of idle sessions.

use std::time::{Duration, Instant};

use warren_testkit::{Process, Site, caller, wait::sleep};

use crate::fleet::load::SessionGenerator;

const SESSIONS: usize = 5_000;

pub(crate) fn run_benchmark() {
    let site = Site::with_agents(3);
    sleep(Duration::from_secs(30));
    for agent in &site.agents {
        println!(
            "{}: idle at {}",
            agent.name,
            format_resident_memory(&agent.process)
        );
    }
    println!("gateway: idle at {}", format_resident_memory(&site.gateway));

    let site = Site::with_agents(1);
    // This server holds thousands of connections on one thread.
    let generator = SessionGenerator::new(false);
    let port = site.create_resource("sink", generator.start_echo_server());
    drop(caller::open_echo(port));
    let before = (
        site.gateway.resident_bytes(),
        site.agents[0].process.resident_bytes(),
    );
    let start = Instant::now();
    let mut sessions = Vec::with_capacity(SESSIONS);
    for number in 0..SESSIONS {
        let session = caller::open_echo(port);
        sessions.push(
            session
                .unwrap_or_else(|error| panic!("session {number}: {error}"))
                .0,
        );
    }
    println!(
        "{SESSIONS} sessions opened one after another in {:.1?}",
        start.elapsed()
    );
    sleep(Duration::from_secs(20));
    let per = |now: u64, before: u64| now.saturating_sub(before) as f64 / 1024.0 / SESSIONS as f64;
    println!(
        "gateway: {}, {:.1} KiB a session",
        format_resident_memory(&site.gateway),
        per(site.gateway.resident_bytes(), before.0)
    );
    let agent = &site.agents[0].process;
    println!(
        "agent: {}, {:.1} KiB a session",
        format_resident_memory(agent),
        per(agent.resident_bytes(), before.1)
    );
    let alive = sessions
        .iter_mut()
        .map(|session| caller::round_trip(session, b"awake"))
        .filter(Result::is_ok)
        .count();
    println!("{alive} of {SESSIONS} answer after idling");
    assert_eq!(alive, SESSIONS);
}

fn format_resident_memory(process: &Process) -> String {
    format!(
        "{:.1} MiB resident",
        process.resident_bytes() as f64 / f64::from(1 << 20)
    )
}
