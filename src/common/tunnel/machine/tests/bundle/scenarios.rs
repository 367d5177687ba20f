//! Handwritten failure scenarios, each with one loss at the worst possible moment.

use std::time::Duration;

use super::{
    helpers::{REQUEST_LEN, RESPONSE_LEN, default_network},
    network::{AGENT, GATEWAY, SIDES, SimNetwork},
    session_record::pattern,
};
use crate::{
    frame::{CloseReason, OpenResult, ResetReason},
    machine::{Bundle, Config, Liveness, RecvOutcome, Tunnel, TunnelEvent, TunnelRole},
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

/// Opens session 1 and lets the agent read the request, so that only the closing frames remain.
fn open_and_deliver_request(net: &mut SimNetwork, link: usize) {
    net.open_and_accept(link, 1);
    assert_eq!(net.send(GATEWAY, 1, 0, REQUEST_LEN), REQUEST_LEN);
    net.run_until_idle();
    assert_eq!(net.read(AGENT, 1), pattern(1, GATEWAY, 0, REQUEST_LEN));
    net.advance_time(S);
}

/// Opens session 1 with its own resume timeout.
fn open_with_resume_timeout(net: &mut SimNetwork, link: usize, timeout: Duration) {
    net.open_and_accept(link, 1);
    for side in SIDES {
        assert!(net.hosts[side].bundle.set_resume_timeout(1, timeout));
    }
}

#[test]
fn zero_resume_timeout_resets_both_sides_although_another_tunnel_is_up() {
    let mut net = default_network();
    let link = net.connect(0);
    net.connect(1);
    open_with_resume_timeout(&mut net, link, Duration::ZERO);
    net.disconnect(link);
    for side in SIDES {
        assert_eq!(net.take_resets(side), [ResetReason::TunnelLost]);
    }
}

#[test]
fn zero_resume_timeout_drops_data_and_opens_that_a_stall_has_delayed() {
    let mut net = default_network();
    let link = net.connect(0);
    open_with_resume_timeout(&mut net, link, Duration::ZERO);
    SIDES
        .into_iter()
        .for_each(|writer| net.links[link].pipes[writer].stall());
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    net.open(link, 2);
    net.advance_time(5 * S);
    let now = net.now;
    SIDES
        .into_iter()
        .for_each(|writer| net.links[link].pipes[writer].unstall(now));
    net.advance_time(10 * MS);
    assert_eq!(net.recv(AGENT, 1), RecvOutcome::Gone);
    assert_eq!(net.take_resets(GATEWAY), [ResetReason::TunnelLost]);
    assert!(
        !net.hosts[AGENT]
            .bundle
            .set_resume_timeout(2, Duration::ZERO)
    );
    net.advance_time(3 * S);
    net.open_and_accept(link, 3);
    assert!(
        net.hosts[AGENT]
            .bundle
            .set_resume_timeout(3, Duration::ZERO)
    );
}

#[test]
fn session_resume_timeout_replaces_the_configured_one() {
    for timeout in [2 * S, 100 * S] {
        let mut net = default_network();
        let link = net.connect(0);
        open_with_resume_timeout(&mut net, link, timeout);
        net.disconnect(link);
        net.advance_time(timeout - S);
        assert_eq!(
            SIDES.map(|side| net.hosts[side].bundle.parked_count()),
            [1, 1]
        );
        net.advance_time(2 * S);
        assert_eq!(net.take_resets(GATEWAY), [ResetReason::TunnelLost]);
    }
}

#[test]
fn lost_fins_are_retransmitted() {
    for first in SIDES {
        let mut net = default_network();
        let link = net.connect(0);
        open_and_deliver_request(&mut net, link);
        SIDES
            .into_iter()
            .for_each(|writer| net.links[link].pipes[writer].stall());
        for side in [first, 1 - first] {
            net.finish(side, 1);
            net.run_until_idle();
        }
        net.disconnect(link);
        assert_eq!(
            SIDES.map(|side| net.hosts[side].bundle.parked_count()),
            [1, 1]
        );
        net.connect(1);
        for side in SIDES {
            assert_eq!(net.recv(side, 1), RecvOutcome::Finished);
            assert_eq!(net.take_resets(side), []);
            net.release(side, 1);
        }
        net.run_until_idle();
        net.assert_no_leaks();
    }
}

#[test]
fn lost_fin_of_released_session_is_retransmitted() {
    for last in SIDES {
        let mut net = default_network();
        let link = net.connect(0);
        open_and_deliver_request(&mut net, link);
        net.finish(1 - last, 1);
        net.run_until_idle();
        assert_eq!(net.recv(last, 1), RecvOutcome::Finished);
        net.links[link].pipes[last].stall();
        net.finish(last, 1);
        net.release(last, 1);
        net.run_until_idle();
        net.disconnect(link);
        net.connect(1);
        assert_eq!(
            net.recv(1 - last, 1),
            RecvOutcome::Finished,
            "side {last}'s fin arrives without a reset"
        );
        assert_eq!(net.take_resets(1 - last), []);
        net.release(1 - last, 1);
        net.run_until_idle();
        net.assert_no_leaks();
    }
}

#[test]
fn lost_final_credit_does_not_reset_session() {
    // The side that misses the credit still has the session. The other only remembers that it
    // completed.
    for misses in SIDES {
        for releases in [true, false] {
            let mut net = default_network();
            let link = net.connect(0);
            net.open_and_accept(link, 1);
            for side in SIDES {
                net.send(side, 1, 0, RESPONSE_LEN);
                net.finish(side, 1);
            }
            net.run_until_idle();
            assert_eq!(net.read(misses, 1).len(), RESPONSE_LEN);
            if releases {
                net.release(misses, 1);
            }
            net.advance_time(S);
            net.links[link].pipes[1 - misses].stall();
            assert_eq!(net.read(1 - misses, 1).len(), RESPONSE_LEN);
            net.release(1 - misses, 1);
            net.run_until_idle();
            let count = |side: usize| {
                net.leaked_resources(side)
                    .get("sessions")
                    .copied()
                    .unwrap_or(0)
            };
            assert_eq!((count(misses), count(1 - misses)), (1, 0));
            net.disconnect(link);
            net.connect(1);
            assert_eq!(net.take_resets(misses), []);
            if !releases {
                net.close(misses, 1, CloseReason::Shutdown);
                net.run_until_idle();
                assert_eq!(net.take_resets(misses), []);
                assert_eq!(
                    net.recv(misses, 1),
                    RecvOutcome::Finished,
                    "the end can still be read"
                );
                net.release(misses, 1);
            }
            net.assert_no_leaks();
        }
    }
}

#[test]
fn lost_open_ack_is_resolved_on_resume() {
    for accepted in [true, false] {
        let mut net = default_network();
        let link = net.connect(0);
        net.open(link, 1);
        net.send(GATEWAY, 1, 0, REQUEST_LEN);
        net.run_until_idle();
        net.links[link].pipes[AGENT].stall();
        if accepted {
            net.hosts[AGENT].bundle.accept(1);
        } else {
            net.hosts[AGENT]
                .bundle
                .reject(1, OpenResult::Refused, "nobody listens");
        }
        net.run_until_idle();
        net.disconnect(link);
        net.take_events(GATEWAY);
        net.connect(1);
        let events = net.take_events(GATEWAY);
        if accepted {
            assert!(events.iter().any(|event| matches!(
                event,
                TunnelEvent::Opened {
                    result: OpenResult::Ok,
                    ..
                }
            )));
            assert_eq!(net.read(AGENT, 1).len(), REQUEST_LEN);
        } else {
            let unknown = |event: &TunnelEvent| {
                matches!(
                    event,
                    TunnelEvent::Reset {
                        reason: ResetReason::Unknown,
                        ..
                    }
                )
            };
            assert!(events.iter().any(unknown), "{events:?}");
            assert!(
                !events
                    .iter()
                    .any(|event| matches!(event, TunnelEvent::Opened { .. })),
                "{events:?}"
            );
        }
        net.release(GATEWAY, 1);
        net.run_until_idle();
        net.release(AGENT, 1);
        net.run_until_idle();
        net.assert_no_leaks();
    }
}

#[test]
fn open_without_data_fails_unless_spare_tunnel_exists() {
    for spare in [false, true] {
        let mut net = default_network();
        let link = net.connect(0);
        if spare {
            net.connect(1);
        }
        net.open(link, 1);
        net.run_until_idle();
        net.events.clear();
        net.disconnect(link);
        let lost: &[ResetReason] = if spare {
            &[]
        } else {
            &[ResetReason::TunnelLost]
        };
        assert_eq!(net.take_resets(GATEWAY), lost);
        if !spare {
            net.connect(1);
            assert_eq!(net.take_resets(AGENT), [ResetReason::Unknown]);
        }
        net.hosts[AGENT].bundle.accept(1);
        net.run_until_idle();
        let opened = net
            .take_events(GATEWAY)
            .iter()
            .any(|event| matches!(event, TunnelEvent::Opened { .. }));
        assert_eq!(opened, spare);
    }
}

#[test]
fn sessions_migrate_off_suspect_tunnel() {
    let mut net = default_network();
    let silent = net.connect(0);
    let other = net.connect(1);
    net.open_and_accept(silent, 1);
    net.advance_time(10 * S);
    net.events.clear();
    SIDES
        .into_iter()
        .for_each(|writer| net.links[silent].pipes[writer].stall());
    // The last frame arrived less than one ping interval ago.
    let since = net.now;
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    let mut read = Vec::new();
    while read.len() < REQUEST_LEN {
        assert!(
            net.now < since + 4 * S + 100 * MS,
            "the session did not migrate"
        );
        net.advance_time(10 * MS);
        read.extend(net.read(AGENT, 1));
    }
    assert!(net.now > since + S, "not before the tunnel was suspect");
    for side in SIDES {
        assert_eq!(net.hosts[side].bundle.tunnel_of(1), net.key(side, other));
        assert_eq!(net.take_resets(side), []);
    }
}

#[test]
fn sole_suspect_tunnel_keeps_its_sessions() {
    let mut net = default_network();
    let link = net.connect(0);
    net.open_and_accept(link, 1);
    SIDES
        .into_iter()
        .for_each(|writer| net.links[link].pipes[writer].stall());
    net.advance_time(6 * S);
    let key = net.key(GATEWAY, link).unwrap();
    assert_eq!(
        net.hosts[GATEWAY].bundle.tunnel(key).unwrap().liveness(),
        Liveness::Suspect
    );
    SIDES
        .into_iter()
        .for_each(|writer| net.links[link].pipes[writer].unstall(net.now));
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    net.run_until_idle();
    assert_eq!(net.read(AGENT, 1).len(), REQUEST_LEN);
}

#[test]
fn sessions_are_not_parked_while_a_tunnel_remains() {
    // Two tunnels stall together. One is abandoned for the other, which carries all sessions once
    // it recovers.
    let mut net = default_network();
    let links = [net.connect(0), net.connect(1)];
    net.open_and_accept(links[0], 1);
    for link in links {
        SIDES
            .into_iter()
            .for_each(|writer| net.links[link].pipes[writer].stall());
    }
    net.advance_time(5 * S);
    for side in SIDES {
        assert_eq!(
            net.hosts[side]
                .bundle
                .tunnels()
                .filter(|(_, tunnel)| tunnel.is_ready())
                .count(),
            1
        );
        assert_eq!(
            net.hosts[side].bundle.parked_count(),
            usize::from(side == AGENT)
        );
    }
    for link in links {
        SIDES
            .into_iter()
            .for_each(|writer| net.links[link].pipes[writer].unstall(net.now));
    }
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    net.advance_time(S);
    assert_eq!(net.read(AGENT, 1).len(), REQUEST_LEN);
}

#[test]
fn lost_abandon_is_repeated_on_next_tunnel() {
    let mut net = default_network();
    let first = net.connect(0);
    net.open_and_accept(first, 1);
    net.open_and_accept(first, 2);
    // The agent does not notice for some seconds.
    net.break_link(first, [Some(Duration::ZERO), None]);
    net.run_until_idle();
    let second = net.connect_gateway_side_only(1);
    net.hosts[GATEWAY]
        .bundle
        .reset(2, ResetReason::CallerDisconnected, "gone");
    net.disconnect(second);
    net.events.clear();
    net.connect(2);
    assert_eq!(
        net.take_resets(AGENT),
        [ResetReason::Unknown],
        "session 2, at once"
    );
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    net.run_until_idle();
    assert_eq!(net.read(AGENT, 1).len(), REQUEST_LEN);
}

#[test]
fn tunnel_that_has_outlived_many_others_is_abandoned_like_any() {
    for noticing in SIDES {
        let mut net = default_network();
        let oldest = net.connect(0);
        net.open_and_accept(oldest, 1);
        for _ in 0..100 {
            let flapping = net.connect(1);
            net.disconnect(flapping);
        }
        let spare = net.connect(1);

        let mut detected_after = [None; 2];
        detected_after[noticing] = Some(Duration::ZERO);
        net.break_link(oldest, detected_after);
        net.run_until_idle();

        for side in SIDES {
            let bundle = &net.hosts[side].bundle;
            assert_eq!(bundle.tunnel_of(1), net.key(side, spare));
            let is_open = |(_, tunnel): &(_, &Tunnel)| !tunnel.is_ended();
            assert_eq!(bundle.tunnels().filter(is_open).count(), 1);
        }
    }
}

#[test]
fn tunnel_abandoned_before_joining_closes_immediately() {
    let mut net = default_network();
    net.connect(0);
    let late = net.dial(1, [Duration::ZERO; 2], [Duration::ZERO, S]);
    net.run_until_idle();
    net.open(late, 1);
    net.run_until_idle();
    net.with_tunnel(GATEWAY, late, |tunnel| {
        tunnel.handle_connection_lost("reset")
    });
    net.run_until_idle();
    let events = net.take_events(GATEWAY);
    let is_not_received = |event: &TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Opened {
                result: OpenResult::TunnelLost,
                ..
            }
        )
    };
    assert!(
        events.iter().any(is_not_received),
        "the open can be retried on another agent: {events:?}"
    );
    assert!(
        !events
            .iter()
            .any(|event| matches!(event, TunnelEvent::Reset { .. })),
        "{events:?}"
    );
    net.advance_time(2 * S);
    let offered = net
        .take_events(AGENT)
        .iter()
        .any(|event| matches!(event, TunnelEvent::Incoming { .. }));
    assert!(!offered && net.key(AGENT, late).is_none());
}

#[test]
fn agent_resets_sessions_of_a_bundle_that_the_gateway_has_dropped() {
    let mut net = default_network();
    let link = net.connect(0);
    net.open_and_accept(link, 1);
    net.disconnect(link);
    net.hosts[GATEWAY].bundle = Bundle::new(Config::default(), TunnelRole::Gateway);
    net.connect(0);
    assert_eq!(net.take_resets(AGENT), [ResetReason::Unknown]);
}

#[test]
fn reset_of_parked_session_reaches_peer() {
    for side in SIDES {
        let mut net = default_network();
        let link = net.connect(0);
        net.open_and_accept(link, 1);
        net.open_and_accept(link, 2);
        net.disconnect(link);
        net.hosts[side]
            .bundle
            .reset(1, ResetReason::Internal, "unwanted");
        net.release(side, 1);
        net.connect(1);
        assert_eq!(net.take_resets(1 - side), [ResetReason::Unknown]);
        net.send(GATEWAY, 2, 0, REQUEST_LEN);
        net.run_until_idle();
        assert_eq!(
            net.read(AGENT, 2).len(),
            REQUEST_LEN,
            "the other session continues"
        );
        net.release(1 - side, 1);
        SIDES.into_iter().for_each(|side| net.release(side, 2));
        net.run_until_idle();
        net.assert_no_leaks();
    }
}

#[test]
fn window_drained_while_parked_reopens_on_resume() {
    let config = || Config {
        initial_window: 5000,
        ..Config::default()
    };
    for writer in SIDES {
        let mut net = SimNetwork::deterministic(config(), config());
        let link = net.connect(0);
        net.open_and_accept(link, 1);
        assert_eq!(net.send(writer, 1, 0, 20_000), 20_000);
        net.run_until_idle();
        net.disconnect(link);
        assert_eq!(net.read(1 - writer, 1).len(), 5000);
        net.connect(1);
        let mut read = 5000;
        while read < 20_000 {
            let bytes = net.read(1 - writer, 1);
            assert!(!bytes.is_empty(), "stalled at {read}");
            read += bytes.len();
            net.advance_time(200 * MS);
        }
    }
}

#[test]
fn resume_point_that_frees_the_send_queue_wakes_the_writer() {
    for writer in SIDES {
        let mut net = default_network();
        let link = net.connect(0);
        net.open_and_accept(link, 1);
        // While memory is exhausted, unacknowledged bytes count against the send queue.
        net.hosts[writer].budget.charge(usize::MAX / 4);
        let sent = net.send(writer, 1, 0, 20_000);
        net.run_until_idle();
        assert_eq!(net.send(writer, 1, sent as u64, 1), 0);
        net.disconnect(link);
        assert_eq!(net.read(1 - writer, 1).len(), sent);
        net.connect(1);
        net.advance_time(S);
        let events = net.take_events(writer);
        assert!(
            events
                .iter()
                .any(|event| matches!(event, TunnelEvent::Writable { session: 1 })),
            "{events:?}"
        );
    }
}

#[test]
fn sessions_resume_after_unknown_close_reason() {
    for side in SIDES {
        let mut net = default_network();
        let link = net.connect(0);
        let _ = net.connect(1);
        net.open_and_accept(link, 1);
        net.close(side, link, CloseReason::Other(200));
        net.run_until_idle();
        net.send(GATEWAY, 1, 0, REQUEST_LEN);
        net.run_until_idle();
        assert_eq!(net.read(AGENT, 1).len(), REQUEST_LEN);
        assert_eq!(SIDES.map(|side| net.take_resets(side)), [[], []]);
    }
}

#[test]
fn zero_resume_timeout_resets_sessions_with_tunnel() {
    let config = || Config {
        resume_timeout: Duration::ZERO,
        ..Config::default()
    };
    let mut net = SimNetwork::deterministic(config(), config());
    let link = net.connect(0);
    let _ = net.connect(1);
    net.open_and_accept(link, 1);
    net.disconnect(link);
    for side in SIDES {
        assert_eq!(net.take_resets(side), [ResetReason::TunnelLost]);
        assert_eq!(net.recv(side, 1), RecvOutcome::Gone);
        net.release(side, 1);
    }
    net.assert_no_leaks();
}

#[test]
fn parked_sessions_expire_after_resume_timeout() {
    let mut net = default_network();
    let link = net.connect(0);
    net.open_and_accept(link, 1);
    net.disconnect(link);
    net.advance_time(29 * S);
    assert_eq!(net.take_resets(GATEWAY), []);
    net.advance_time(2 * S);
    assert_eq!(
        (net.take_resets(GATEWAY), net.take_resets(AGENT)),
        (vec![ResetReason::TunnelLost], vec![])
    );
    net.advance_time(5 * S);
    assert_eq!(
        net.take_resets(AGENT),
        [ResetReason::TunnelLost],
        "the agent waits longer than the gateway"
    );
    SIDES.into_iter().for_each(|side| net.release(side, 1));
    net.assert_no_leaks();
}

#[test]
fn closed_tunnel_is_retained_until_driver_stops() {
    let mut net = default_network();
    let link = net.connect(0);
    net.open_and_accept(link, 1);
    let key = net.key(GATEWAY, link).unwrap();
    net.close(GATEWAY, link, CloseReason::Shutdown);
    net.release(GATEWAY, 1);
    assert!(
        net.hosts[GATEWAY].bundle.tunnel(key).is_some(),
        "its close frame is unsent"
    );
    net.run_until_idle();
    let events = net.take_events(AGENT);
    let closed = |event: &TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Closed {
                reason: CloseReason::Shutdown,
                by_peer: true,
                ..
            }
        )
    };
    assert!(events.iter().any(closed), "{events:?}");
    assert!(net.hosts[GATEWAY].bundle.tunnel(key).is_none());
}

#[test]
fn late_resume_on_abandoned_tunnel_is_ignored() {
    // The session moves from the first tunnel to the second, whose frames are delayed, and then to
    // the third. The delayed frames arrive after each possible byte of the third tunnel.
    for delivered_bytes in 0..400 {
        let mut net = default_network();
        let [first, second, third] = [0, 1, 2].map(|slot| net.connect(slot));
        net.open_and_accept(first, 1);
        net.links[second].pipes[GATEWAY].stall();
        net.with_tunnel(GATEWAY, first, |tunnel| {
            tunnel.handle_connection_lost("reset")
        });
        assert_eq!(
            net.hosts[GATEWAY].bundle.tunnel_of(1),
            net.key(GATEWAY, second)
        );
        net.run_round();
        net.links[third].pipes[GATEWAY].stall_after(delivered_bytes);
        net.with_tunnel(GATEWAY, second, |tunnel| {
            tunnel.handle_connection_lost("reset")
        });
        assert_eq!(
            net.hosts[GATEWAY].bundle.tunnel_of(1),
            net.key(GATEWAY, third)
        );
        net.run_until_idle();
        net.links[second].pipes[GATEWAY].unstall(net.now);
        net.run_until_idle();
        net.links[third].pipes[GATEWAY].unstall(net.now);
        net.run_until_idle();
        net.send(GATEWAY, 1, 0, REQUEST_LEN);
        net.send(AGENT, 1, 0, RESPONSE_LEN);
        net.run_until_idle();
        assert_eq!(
            (net.read(AGENT, 1).len(), net.read(GATEWAY, 1).len()),
            (REQUEST_LEN, RESPONSE_LEN),
            "after {delivered_bytes}"
        );
        assert_eq!(
            net.hosts[AGENT].bundle.tunnel_of(1),
            net.key(AGENT, third),
            "after {delivered_bytes}"
        );
    }
}

#[test]
fn sessions_do_not_resume_after_agent_shutdown() {
    let mut net = default_network();
    let link = net.connect(0);
    net.open_and_accept(link, 1);
    net.send(GATEWAY, 1, 0, REQUEST_LEN);
    net.finish(GATEWAY, 1);
    net.run_until_idle();
    net.links[link].pipes[AGENT].stall();
    net.close(AGENT, link, CloseReason::Shutdown);
    net.run_until_idle();
    assert_eq!(net.take_resets(AGENT), [ResetReason::TunnelLost]);
    net.disconnect(link);
    net.events.clear();
    net.connect(1);
    assert_eq!(net.take_resets(GATEWAY), [ResetReason::Unknown]);
    assert_eq!(
        net.read(AGENT, 1).len(),
        REQUEST_LEN,
        "fully received data stays readable"
    );
    assert_eq!(net.recv(AGENT, 1), RecvOutcome::Finished);
    SIDES.into_iter().for_each(|side| net.release(side, 1));
    net.assert_no_leaks();
}

#[test]
fn unaccepted_session_is_reset_with_its_tunnel() {
    // All bytes of the caller have arrived, but the session is not accepted yet.
    for parked in [false, true] {
        let mut net = default_network();
        let link = net.connect(0);
        net.open(link, 1);
        net.send(GATEWAY, 1, 0, REQUEST_LEN);
        net.finish(GATEWAY, 1);
        net.run_until_idle();
        if parked {
            net.disconnect(link);
            net.advance_time(40 * S);
        } else {
            net.close(AGENT, link, CloseReason::Shutdown);
            net.run_until_idle();
        }
        assert_eq!(net.take_resets(AGENT), [ResetReason::TunnelLost]);
        assert_eq!(net.recv(AGENT, 1), RecvOutcome::Gone);
        net.hosts[AGENT]
            .bundle
            .reject(1, OpenResult::Refused, "too late");
        net.release(GATEWAY, 1);
        net.assert_no_leaks();
    }
}
