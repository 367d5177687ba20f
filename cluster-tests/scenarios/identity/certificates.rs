//! Certificates are renewed halfway through their lifetime without interrupting sessions.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_testkit::{Site, assert_holds, caller, eventually, target};

/// The shortest lifetime that the gateway accepts with short timers.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(20);

fn certificate_expiries(status: &Value) -> Vec<String> {
    let members = status["members"].as_array().unwrap();
    members
        .iter()
        .map(|member| {
            member["certificate_expire_time"]
                .as_str()
                .unwrap()
                .to_owned()
        })
        .collect()
}

#[test]
fn certificate_renewal_does_not_interrupt_sessions() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("gateway.yaml");
    fs::write(&file, "certificate_lifetime: 20s\n").unwrap();
    let mut site = Site::builder()
        .gateway_args(&["--config", file.to_str().unwrap()])
        .start();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &[]);
    }
    let enrolled = Instant::now();
    site.wait_for_members(2);
    let echo = site.create_resource("echo", target::echo());
    let first = certificate_expiries(&site.status());
    let mut sessions: Vec<_> = (0..8).map(|_| caller::open_echo(echo).unwrap().0).collect();
    let mut all_sessions_work = || {
        sessions
            .iter_mut()
            .all(|session| caller::round_trip(session, b"without a break").is_ok())
    };

    // RFC 3339 times in UTC can be compared as text.
    let (renewed, _) = eventually(
        "all certificates are renewed",
        CERTIFICATE_LIFETIME * 3 / 4,
        || {
            assert!(all_sessions_work(), "a session broke before the renewal");
            let now = certificate_expiries(&site.status());
            now.iter()
                .zip(&first)
                .all(|(now, first)| now > first)
                .then_some(enrolled.elapsed())
        },
    );
    assert!(
        renewed > CERTIFICATE_LIFETIME / 4,
        "renewed too early, after {renewed:?}"
    );

    let rest = (CERTIFICATE_LIFETIME + Duration::from_secs(2)).saturating_sub(enrolled.elapsed());
    assert_holds(
        "sessions outlive the first certificates",
        rest,
        &mut all_sessions_work,
    );
    let log = site.gateway.log();
    assert!(!log.contains("tunnel closed"), "a tunnel was closed: {log}");

    // The first certificates have expired by now, so an agent that reconnects must have a renewed
    // one.
    site.kill_gateway();
    site.restart_gateway();
    site.wait_for_members(2);
    eventually("sessions are opened", Duration::from_secs(10), || {
        caller::open_echo(echo).ok()
    });
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    site.wait_for_members(2);
}
