//! A resource's own `max_sessions` and `resume_timeout`.

use std::{
    io::Write,
    net::Shutdown,
    sync::{Arc, Mutex},
    time::Duration,
};

use warren_testkit::{
    Site, assert_holds, caller, eventually, faults::relay::Direction, http, servers::http_app,
    target,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test(quick)]
fn max_sessions_holds_across_agents() {
    let site = Site::with_agents(2);
    let device = target::CountingEcho::new();
    let address = site.create_resource_with("plc", device.address, &["--health-check", "off"]);
    // A new limit counts the sessions that are already open.
    let (holder, _) = caller::open_echo(address).unwrap();
    site.run_json(&["resources", "update", "plc", "--max-sessions", "1"]);
    assert!(caller::open_echo(address).is_err());
    assert_eq!(device.open_connections(), 1);
    assert!(
        site.sessions("plc")
            .iter()
            .any(|session| session["outcome"] == "max_sessions")
    );

    // A client that reconnects at once gets the slot that it has just released.
    drop(holder);
    for _ in 0..20 {
        let _session = caller::open_echo(address).unwrap();
        assert_eq!(device.open_connections(), 1);
    }
    site.run_json(&["resources", "update", "plc", "--max-sessions", "0"]);
    let _both = [
        caller::open_echo(address).unwrap(),
        caller::open_echo(address).unwrap(),
    ];

    let address = site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--max-sessions", "1"],
    );
    (0..5).for_each(|_| assert_eq!(http::get(address, "/").unwrap().0, 200));
    let mut holder = caller::connect(address).unwrap();
    holder
        .write_all(b"GET /never HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .unwrap();
    let ((_, body), _) = eventually("the resource is full", TIMEOUT, || {
        http::get(address, "/")
            .ok()
            .filter(|(status, _)| *status == 503)
    });
    assert!(body.contains("max_sessions: 1"), "{body}");
}

#[test]
fn zero_resume_timeout_never_delivers_a_write_late() {
    let (mut site, relay) = Site::builder().start_behind_relay(1, "");
    let metrics = site.agents[0].process.address("metrics");
    let [strict_bytes, default_bytes] = [(); 2].map(|()| Arc::new(Mutex::new(Vec::new())));
    let strict = site.create_resource_with(
        "strict",
        target::recorder(strict_bytes.clone()),
        &["--resume-timeout", "0s"],
    );
    let default = site.create_resource("default", target::recorder(default_bytes.clone()));
    let has_late_write = |bytes: &Mutex<Vec<u8>>| bytes.lock().unwrap().ends_with(b"late");

    // The first stall ends before the tunnel is declared dead, and the second after that.
    for outlasts_tunnel in [false, true] {
        let mut sessions = [strict, default].map(|address| caller::open_echo(address).unwrap().0);
        relay.black_hole(&Direction::BOTH);
        // This session's request is delayed too.
        let mut opening = caller::connect(strict).unwrap();
        for session in sessions.iter_mut().chain([&mut opening]) {
            session.write_all(b"late").unwrap();
        }
        opening.shutdown(Shutdown::Write).unwrap();
        let [strict_session, _default_session] = &mut sessions;
        if outlasts_tunnel {
            caller::wait_for_close(strict_session, TIMEOUT).unwrap();
        } else {
            assert_holds(
                "nothing passes the black hole",
                Duration::from_secs(5),
                || !has_late_write(&default_bytes),
            );
            eventually("the agent has noticed the stall", TIMEOUT, || {
                (http::sum_samples(&http::metrics(metrics), "warren_agent_sessions", "") <= 1.0)
                    .then_some(())
            });
        }
        relay.heal();
        eventually("the default resource resumes", TIMEOUT, || {
            has_late_write(&default_bytes).then_some(())
        });
        caller::wait_for_close(strict_session, TIMEOUT).unwrap();
        assert_holds("no late write arrives", Duration::from_secs(1), || {
            !has_late_write(&strict_bytes)
        });
        eventually("new sessions work", TIMEOUT, || {
            caller::open_echo(strict).ok()
        });
    }
}
