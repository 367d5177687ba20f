//! Compares throughput and memory use after login between a PostgreSQL resource and a TCP resource.

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use warren_testkit::{Site, assert_holds, eventually};

use super::{DatabaseEndpoint, host_args};
use crate::process::combined_output;

const ROUNDS: usize = 3;
const SECONDS: &str = "5";
const BULK_MB: u32 = 500;
const SESSIONS: u32 = 250;

type Measure = fn(&mut Site, &DatabaseEndpoint) -> f64;

/// Measures both endpoints alternately and prints the medians. No latency is added, so the results
/// are CPU-bound.
pub(super) fn compare_session_costs(site: &mut Site, [plain, login]: [&DatabaseEndpoint; 2]) {
    postgres_command("pgbench", plain, &["-i", "-q"])
        .output()
        .expect("pgbench is installed");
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
        let plain = median(plains);
        let login = median(logins);
        println!(
            "{label}: plain resource {plain:.0}, login {login:.0} {unit}: {:.2} x",
            login / plain
        );
    }
}

fn median(mut all: Vec<f64>) -> f64 {
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn measure_select_rate(_: &mut Site, endpoint: &DatabaseEndpoint) -> f64 {
    let args = ["-n", "-S", "-M", "prepared", "-c", "4", "-T", SECONDS];
    let done = combined_output(
        &postgres_command("pgbench", endpoint, &args)
            .output()
            .expect("pgbench is installed"),
    );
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
    let done = postgres_command("psql", endpoint, &["-X", "-q", "-c", &rows])
        .stdout(Stdio::null())
        .status();
    assert!(done.expect("psql is installed").success());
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
    let sleep = format!("SELECT pg_sleep({SECONDS})");
    let script = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&script, sleep).expect("the temporary file is writable");
    let count = SESSIONS.to_string();
    let file = crate::process::path_str(script.path());
    let args = ["-n", "-f", file, "-t", "1", "-c", &count];
    let mut sleepers = postgres_command("pgbench", endpoint, &args)
        .spawn()
        .expect("pgbench is installed");
    assert_holds("all of them sleep", Duration::from_secs(4), || true);
    let each = held().saturating_sub(before) / u64::from(SESSIONS);
    assert!(
        sleepers
            .wait()
            .expect("the child can be waited for")
            .success()
    );
    each as f64 / 1e3
}

fn postgres_command(program: &str, endpoint: &DatabaseEndpoint, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command
        .env("PGPASSWORD", &endpoint.password)
        .env("PGSSLMODE", "require")
        .args(args);
    command
        .args(host_args(endpoint, "-p"))
        .args(["-U", endpoint.user, "shop"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}
