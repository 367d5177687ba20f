//! Session resumption: when tunnels fail, callers and targets still receive every byte exactly
//! once.

use std::time::{Duration, Instant};

use warren_testkit::{
    Site, caller, eventually,
    faults::relay::{CloseMode, CutScope},
    http,
    load::{self, BulkLoad, BulkSession, BulkTarget, SessionLoad, TransferSizes},
    target::{self, CountingEcho},
};

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Well below the default resume timeout of 30 s, after which sessions end in any case.
const TIMEOUT: Duration = Duration::from_secs(10);
const MIB: u64 = 1 << 20;

/// Running bulk and interactive sessions.
struct Load {
    exchange: BulkTarget,
    bulks: BulkLoad,
    interactive: SessionLoad,
}

/// Starts 20 interactive sessions, and 4 bulk sessions that transfer up to `mib` MiB each way in
/// about 8 s.
fn start_load(site: &Site, mib: u64, seed: u64) -> Load {
    let rate = mib * MIB / 8;
    let exchange = BulkTarget::start(rate);
    let bulk = site.create_resource("bulk", exchange.address);
    let answers = site.create_resource("answers", target::echo());
    // In some sessions one direction finishes early, so that half-closed sessions are migrated too.
    let sizes = |number| match number {
        0 => TransferSizes {
            up: mib * MIB,
            down: 3,
        },
        1 => TransferSizes {
            up: 0,
            down: mib * MIB,
        },
        _ => TransferSizes {
            up: mib * MIB,
            down: mib * MIB,
        },
    };
    let sessions = (0..4).map(|number| BulkSession {
        seed: seed + number,
        sizes: sizes(number),
        rate,
    });
    let bulks = BulkLoad::start(bulk, sessions);
    let interactive = SessionLoad::interactive(answers, 20, REQUEST_INTERVAL, seed);
    Load {
        exchange,
        bulks,
        interactive,
    }
}

impl Load {
    /// Waits for all sessions to finish, and asserts that none failed or was corrupted.
    fn finish(self, site: &Site, seed: u64) {
        let lost = self.bulks.finish(&self.exchange);
        let summary = self.interactive.finish();
        assert!(
            lost.is_empty() && summary.failures().is_empty(),
            "SEED={seed}: {lost:?} {summary:?}"
        );
        for resource in ["bulk", "answers"] {
            eventually(
                "each session is recorded as closed",
                Duration::from_secs(10),
                || {
                    site.sessions(resource)
                        .iter()
                        .all(|session| session["outcome"] == "closed")
                        .then_some(())
                },
            );
        }
    }
}

/// Returns the number of sessions that ended with the result `reason`, from the gateway's metrics.
fn session_count_with_result(site: &mut Site, reason: &str) -> f64 {
    let metrics = http::metrics(site.gateway.address("metrics"));
    http::sum_samples(
        &metrics,
        "warren_gateway_sessions_total",
        &format!("result=\"{reason}\""),
    )
}

#[test]
fn no_data_is_lost_when_tunnels_are_reset_at_random_offsets() {
    let seed = load::seed_from_env(1);
    let (mut site, relay) = Site::builder().start_behind_relay(2, "");
    let load = start_load(&site, 24, seed);
    let cutter = relay.cut_every(Duration::from_millis(300), CutScope::One, seed);
    eventually("the bulk sessions end", Duration::from_secs(120), || {
        load.bulks.is_finished().then_some(())
    });
    let inside = cutter.mid_transfer_cuts();
    let cuts = cutter.stop();
    load.finish(&site, seed);
    assert!(
        cuts >= 8 && inside >= 4,
        "{cuts} cuts, {inside} of them in the midst of data"
    );
    assert_eq!(session_count_with_result(&mut site, "tunnel_lost"), 0.0);
}

#[test]
fn no_data_is_lost_when_middlebox_closes_tunnels_with_fin() {
    let seed = load::seed_from_env(2);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let load = start_load(&site, 8, seed);
    for _ in 0..3 {
        let before = load.interactive.response_count();
        relay.cut(CloseMode::Fin);
        eventually("sessions make progress", Duration::from_secs(20), || {
            (load.interactive.response_count() > before + 100).then_some(())
        });
    }
    load.finish(&site, seed);
}

#[test]
fn sessions_resume_after_ten_second_outage() {
    let seed = load::seed_from_env(3);
    let (site, relay) = Site::builder().start_behind_relay(1, "");
    let load = start_load(&site, 8, seed);
    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    let start = Instant::now();
    eventually("ten seconds have passed", Duration::from_secs(11), || {
        (start.elapsed() >= Duration::from_secs(10)).then_some(())
    });
    assert_eq!(
        load.interactive.live_sessions(),
        20,
        "no session was closed"
    );
    let before = load.interactive.response_count();
    relay.heal();
    eventually("sessions make progress", Duration::from_secs(20), || {
        (load.interactive.response_count() > before + 100).then_some(())
    });
    load.finish(&site, seed);
}

#[test]
fn outage_beyond_resume_timeout_resets_sessions_with_reason() {
    let builder = Site::builder().gateway_config("tunnel: {resume_timeout: 2s}\n");
    let (mut site, relay) = builder.start_behind_relay(1, "resume_timeout: 2s\n");
    let echo = CountingEcho::new();
    let port = site.create_resource("echo", echo.address);
    let mut sessions: Vec<_> = (0..5).map(|_| caller::open_echo(port).unwrap().0).collect();
    relay.refuse_connections();
    let start = Instant::now();
    relay.cut(CloseMode::Reset);
    sessions
        .iter_mut()
        .for_each(|session| caller::wait_for_close(session, TIMEOUT).unwrap());
    let elapsed = start.elapsed();
    assert!(
        elapsed > Duration::from_secs(1),
        "they waited for a tunnel: {elapsed:?}"
    );
    eventually(
        "the agent closes its target connections",
        Duration::from_secs(15),
        || (echo.open_connections() == 0).then_some(()),
    );
    // The gateway resets the caller first, then records the outcome, and then counts it.
    eventually("the lost sessions are counted", TIMEOUT, || {
        (session_count_with_result(&mut site, "tunnel_lost") == 5.0).then_some(())
    });
    for session in site.sessions("echo") {
        assert_eq!(session["outcome"], "tunnel_lost", "{session}");
        assert!(
            session["message"].as_str().unwrap().contains("2s"),
            "it says how long it waited: {session}"
        );
    }
    relay.heal();
    eventually("the agent is back", Duration::from_secs(20), || {
        caller::open_echo(port).ok()
    });
}

#[test(quick)]
fn sessions_are_reset_as_soon_as_agent_restarts() {
    let (mut site, _relay) = Site::builder().start_behind_relay(2, "");
    let port = site.create_resource("echo", CountingEcho::new().address);
    let mut sessions: Vec<_> = (0..5).map(|_| caller::open_echo(port).unwrap().0).collect();
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    sessions
        .iter_mut()
        .for_each(|session| caller::wait_for_close(session, TIMEOUT).unwrap());
    eventually("the reason is recorded", TIMEOUT, || {
        let sessions = site.sessions("echo");
        sessions
            .iter()
            .all(|session| session["outcome"] == "peer_restarted")
            .then_some(())
    });
    eventually("the reset sessions are counted", TIMEOUT, || {
        (session_count_with_result(&mut site, "peer_restarted") == 5.0).then_some(())
    });
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
}

#[test]
fn agent_closes_target_connections_as_soon_as_gateway_restarts() {
    let (mut site, _relay) = Site::builder().start_behind_relay(2, "");
    let echo = CountingEcho::new();
    let port = site.create_resource("echo", echo.address);
    let sessions: Vec<_> = (0..5).map(|_| caller::open_echo(port).unwrap().0).collect();
    // A health check may have a connection open too.
    eventually("five targets are open", TIMEOUT, || {
        (echo.open_connections() == 5).then_some(())
    });
    site.kill_gateway();
    drop(sessions);
    site.restart_gateway();
    site.wait_for_members(1);
    eventually("no target is held open", TIMEOUT, || {
        (echo.open_connections() == 0).then_some(())
    });
    eventually("the same port serves again", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
}
