//! Compares throughput and memory use after login between a PostgreSQL resource and a TCP resource.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use warren_testkit::{ChildGuard, Site, eventually, load::median, wait::sleep};

use super::{DatabaseEndpoint, postgres_command};
use crate::process::run_checked;

const ROUNDS: usize = 3;
const SECONDS: &str = "5";
const BULK_MB: u32 = 500;
const SESSIONS: u32 = 250;

type Measure = fn(&mut Site, &DatabaseEndpoint) -> f64;

/// Measures both endpoints alternately and prints the medians. No latency is added, so the results
/// are CPU-bound.
pub(super) fn compare_session_costs(site: &mut Site, [plain, login]: [&DatabaseEndpoint; 2]) {
    run_checked(&mut postgres_command("pgbench", plain, &["-i", "-q"]));
    let measures: [(&str, &str, Measure); 3] = [
        (
            "pgbench -S -M prepared -c 4",
            "transactions a second",
            measure_select_rate,
        ),
        ("COPY TO STDOUT", "MB/s", measure_copy_throughput),
        (
            "memory of gateway and agent",
            "KB a session",
            measure_session_memory,
        ),
    ];
    for (label, unit, measure) in measures {
        let mut plains = Vec::new();
        let mut logins = Vec::new();
        for _ in 0..ROUNDS {
            plains.push(measure(site, plain));
            logins.push(measure(site, login));
        }
        let plain = median(&plains).unwrap_or_default();
        let login = median(&logins).unwrap_or_default();
        println!(
            "{label}: plain resource {plain:.0}, login {login:.0} {unit}: {:.2} x",
            login / plain
        );
    }
}

fn measure_select_rate(_: &mut Site, endpoint: &DatabaseEndpoint) -> f64 {
    let args = ["-n", "-S", "-M", "prepared", "-c", "4", "-T", SECONDS];
    let done = run_checked(&mut postgres_command("pgbench", endpoint, &args));
    let tps = done
        .split("tps = ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next()?.parse().ok());
    tps.unwrap_or_else(|| panic!("no figure: {done}"))
}

fn measure_copy_throughput(_: &mut Site, endpoint: &DatabaseEndpoint) -> f64 {
    let rows = format!(
        "COPY (SELECT repeat('x', 1000) FROM generate_series(1, {})) TO STDOUT",
        BULK_MB * 1_000
    );
    let started = Instant::now();
    run_checked(
        postgres_command("psql", endpoint, &["-X", "-q", "-c", &rows]).stdout(Stdio::null()),
    );
    f64::from(BULK_MB) / started.elapsed().as_secs_f64()
}

/// Returns the combined gateway and agent memory per idle session, in kB. Restarts both first,
/// because a process reuses memory that it has freed.
fn measure_session_memory(site: &mut Site, endpoint: &DatabaseEndpoint) -> f64 {
    site.kill_gateway();
    site.restart_gateway();
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    site.wait_for_members(1);
    let first = || {
        postgres_command("psql", endpoint, &["-X", "-q", "-c", "SELECT 1"])
            .output()
            .is_ok_and(|done| done.status.success())
    };
    eventually("sessions are served again", Duration::from_secs(30), || {
        first().then_some(())
    });
    let held = || site.gateway.anonymous_rss_bytes() + site.agents[0].process.anonymous_rss_bytes();
    let before = held();
    let script = site.write_file("sleep.sql", &format!("SELECT pg_sleep({SECONDS})"));
    let args = ["-n", "-f", &script, "-t", "1", "-c", &SESSIONS.to_string()];
    let mut sleepers =
        ChildGuard::spawn(postgres_command("pgbench", endpoint, &args).stdout(Stdio::null()))
            .expect("pgbench is installed");
    sleep(Duration::from_secs(4));
    let each = held().saturating_sub(before) / u64::from(SESSIONS);
    assert!(
        sleepers
            .wait()
            .expect("the child can be waited for")
            .success()
    );
    each as f64 / 1e3
}
