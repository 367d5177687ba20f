//! Tests of the handshake, of opening and closing sessions, and of draining and closing tunnels.

use std::time::Duration;

use super::pair::MachinePair;
use crate::{
    frame::{
        CloseReason, Frame, Hello, OpenRequest, OpenResult, ResetReason, ResumePoint, ResumeResult,
        SessionKind,
    },
    machine::{Config, RecvOutcome, SessionSendError, Tunnel, TunnelEvent, TunnelRole},
};

#[test]
fn both_ends_become_ready() {
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.run_until_idle();
    for end in [&mut pair.gateway, &mut pair.agent] {
        assert!(
            matches!(end.take_events().as_slice(), [TunnelEvent::Ready { peer }] if peer.window == 252 << 10)
        );
        assert!(
            end.tunnel.rtt().is_some(),
            "the first ping is sent immediately"
        );
    }
}

#[test]
fn early_data_is_sent_with_open_and_buffered() {
    let mut pair = MachinePair::new();
    pair.gateway
        .tunnel
        .open(7, OpenRequest::resource("db"), pair.now)
        .unwrap();
    assert_eq!(pair.gateway.send(7, &b"hello"[..]), 5);
    let frames = pair.gateway.next_batch(pair.now);
    assert!(
        matches!(&frames[..], [Frame::Open { .. }, Frame::Data { .. }]),
        "one batch: {frames:?}"
    );
    for frame in &frames {
        pair.inject_to_agent(frame);
    }
    let Some(TunnelEvent::Incoming {
        session: 7,
        request,
    }) = pair.agent.events.pop_front()
    else {
        panic!("no open")
    };
    assert_eq!(
        (request.kind, request.name.as_str()),
        (SessionKind::Resource, "db")
    );
    pair.agent.tunnel.accept(7);
    assert_eq!(pair.agent.read(7, pair.now), b"hello");
}

#[test]
fn half_close_in_both_directions_frees_session() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.gateway.send(1, &b"question"[..]);
    pair.gateway.tunnel.finish(1);
    pair.run_until_idle();
    assert_eq!(pair.agent.read(1, pair.now), b"question");
    assert!(pair.agent.is_finished(1, pair.now));
    assert_eq!(
        pair.gateway.tunnel.send(1, &mut b"x"[..].into()),
        Err(SessionSendError::Finished)
    );

    pair.agent.send(1, vec![3; 100_000]);
    pair.agent.tunnel.finish(1);
    pair.run_until_idle();
    assert_eq!(pair.gateway.read(1, pair.now), vec![3; 100_000]);
    assert!(pair.gateway.is_finished(1, pair.now));

    pair.gateway.tunnel.release(1, pair.now);
    pair.agent.tunnel.release(1, pair.now);
    pair.run_until_idle();
    for end in [&pair.gateway, &pair.agent] {
        assert_eq!(
            (
                end.tunnel.session_count(),
                end.budget.held_bytes(),
                end.budget.window_growth()
            ),
            (0, 0, 0)
        );
    }
}

#[test]
fn released_session_still_delivers_data_and_fin() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.gateway.tunnel.finish(1);
    pair.run_until_idle();
    pair.agent.send(1, vec![9; 120_000]);
    pair.agent.tunnel.finish(1);
    pair.agent.tunnel.release(1, pair.now);
    pair.run_until_idle();
    assert_eq!(
        pair.agent.tunnel.session_count(),
        1,
        "until the gateway has read"
    );
    assert_eq!(pair.gateway.read(1, pair.now).len(), 120_000);
    assert!(pair.gateway.is_finished(1, pair.now));
    pair.run_until_idle();
    assert_eq!(pair.agent.tunnel.session_count(), 0);
}

#[test]
fn every_rejection_code_reaches_gateway() {
    let mut pair = MachinePair::new();
    for (id, result) in (1..).zip(
        OpenResult::ALL
            .iter()
            .copied()
            .filter(|result| *result != OpenResult::Ok),
    ) {
        pair.gateway
            .tunnel
            .open(id, OpenRequest::resource("db"), pair.now)
            .unwrap();
        pair.run_until_idle();
        pair.agent.tunnel.reject(id, result, "because");
        pair.run_until_idle();
        let opened = TunnelEvent::Opened {
            session: id,
            result,
            detail: "because".into(),
        };
        assert_eq!(pair.gateway.take_events(), [opened]);
        assert_eq!(
            pair.gateway.tunnel.recv(id, 10, pair.now),
            RecvOutcome::Gone
        );
    }
    assert_eq!(
        (
            pair.gateway.tunnel.session_count(),
            pair.agent.tunnel.session_count()
        ),
        (0, 0)
    );
}

#[test]
fn open_on_ended_tunnel_is_not_an_internal_error() {
    let mut pair = MachinePair::new();
    let tunnel = &mut pair.gateway.tunnel;
    tunnel.close(CloseReason::Shutdown, "bye");
    let rejection = tunnel.open(1, OpenRequest::resource("db"), pair.now);
    assert_eq!(rejection.unwrap_err().result, OpenResult::TunnelLost);
}

#[test]
fn unanswered_open_times_out() {
    let mut pair = MachinePair::new();
    pair.gateway
        .tunnel
        .open(1, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.advance_time(Duration::from_millis(6400));
    assert_eq!(pair.gateway.take_events(), []);
    pair.advance_time(Duration::from_millis(200));
    let events = pair.gateway.take_events();
    assert!(
        matches!(
            &events[..],
            [TunnelEvent::Opened {
                result: OpenResult::AgentTimeout,
                ..
            }]
        ),
        "{events:?}"
    );
    let events = pair.agent.take_events();
    assert!(
        matches!(
            &events[..],
            [
                TunnelEvent::Incoming { .. },
                TunnelEvent::Reset { by_peer: true, .. }
            ]
        ),
        "{events:?}"
    );
    pair.agent.tunnel.accept(1);
    pair.run_until_idle();
    assert!(
        pair.gateway.tunnel.is_ready(),
        "a late ack is not a violation"
    );
}

#[test]
fn reset_ends_both_sides_and_late_frames_are_ignored() {
    let mut pair = MachinePair::new();
    pair.latency = Duration::from_millis(10);
    pair.gateway
        .tunnel
        .open(1, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.advance_time(Duration::from_millis(15));
    pair.agent.tunnel.accept(1);
    pair.advance_time(Duration::from_millis(15));
    pair.agent.send(1, &b"crossing"[..]);
    pair.gateway
        .tunnel
        .reset(1, ResetReason::CallerDisconnected, "gone");
    pair.advance_time(Duration::from_millis(30));
    let reset = |by_peer| TunnelEvent::Reset {
        session: 1,
        reason: ResetReason::CallerDisconnected,
        detail: "gone".into(),
        by_peer,
    };
    assert!(pair.agent.take_events().contains(&reset(true)));
    assert!(pair.gateway.take_events().contains(&reset(false)));
    assert_eq!(
        pair.agent.tunnel.send(1, &mut b"x"[..].into()),
        Err(SessionSendError::Gone)
    );
    assert!(pair.gateway.tunnel.is_ready() && pair.agent.tunnel.is_ready());
    assert_eq!(pair.agent.budget.held_bytes(), 0);
}

#[test]
fn drain_lets_sessions_finish_and_rejects_new_ones() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.agent
        .tunnel
        .drain(Duration::from_secs(5), "upgrade", pair.now);
    // The open is sent before the drain arrives.
    pair.gateway
        .tunnel
        .open(2, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.run_until_idle();
    let events = pair.gateway.take_events();
    let draining = TunnelEvent::PeerDraining {
        deadline: Duration::from_secs(5),
        detail: "upgrade".into(),
    };
    assert!(events.contains(&draining), "{events:?}");
    assert!(events.iter().any(|event| matches!(
        event,
        TunnelEvent::Opened {
            result: OpenResult::Draining,
            ..
        }
    )));
    let rejection = pair
        .gateway
        .tunnel
        .open(3, OpenRequest::resource("db"), pair.now)
        .unwrap_err();
    assert_eq!(rejection.result, OpenResult::Draining);
    pair.gateway
        .tunnel
        .open(4, OpenRequest::control(), pair.now)
        .unwrap();
    pair.run_until_idle();
    assert!(
        matches!(
            pair.agent.take_events().last(),
            Some(TunnelEvent::Incoming { session: 4, .. })
        ),
        "control still opens"
    );

    for end in [&mut pair.gateway, &mut pair.agent] {
        end.send(1, &b"last words"[..]);
        end.tunnel.finish(1);
    }
    pair.run_until_idle();
    let now = pair.now;
    for end in [&mut pair.gateway, &mut pair.agent] {
        assert_eq!(end.read(1, now), b"last words");
        assert!(end.is_finished(1, now));
        end.tunnel.release(1, now);
    }
    pair.run_until_idle();
    assert!(
        pair.agent
            .take_events()
            .contains(&TunnelEvent::Drained { reset_count: 0 })
    );
}

/// A rejected session is retried elsewhere. One that is lost with its tunnel cannot be, because its
/// data may have reached the target.
#[test]
fn idle_drain_rejects_every_open_that_crosses_it() {
    let mut pair = MachinePair::new();
    let now = pair.now;
    let request = OpenRequest::resource("db");
    pair.gateway.tunnel.open(1, request.clone(), now).unwrap();
    let mut to_agent = pair.gateway.next_batch(now);
    // This one is still queued when the drain and its ping arrive.
    pair.gateway.tunnel.open(2, request, now).unwrap();
    pair.agent.tunnel.drain(Duration::from_secs(5), "", now);
    while pair.agent.tunnel.has_transmit() {
        for frame in pair.agent.next_batch(now) {
            pair.inject_to_gateway(&frame);
        }
    }
    while pair.gateway.tunnel.has_transmit() {
        to_agent.extend(pair.gateway.next_batch(now));
    }

    let drained = TunnelEvent::Drained { reset_count: 0 };
    let mut to_agent = to_agent.iter();
    while !pair.agent.take_events().contains(&drained) {
        pair.inject_to_agent(to_agent.next().expect("the drain completes"));
    }
    pair.agent.tunnel.close(CloseReason::Shutdown, "");
    pair.run_until_idle();
    let events = pair.gateway.take_events();
    for session in [1, 2] {
        let rejected = TunnelEvent::Opened {
            session,
            result: OpenResult::Draining,
            detail: "the agent is draining".into(),
        };
        assert!(events.contains(&rejected), "{session}: {events:?}");
    }
}

#[test]
fn idle_drain_ends_at_its_deadline_if_the_peer_is_silent() {
    let mut pair = MachinePair::new();
    pair.gateway.muted = true;
    let timeout = Duration::from_secs(1);
    pair.agent.tunnel.drain(timeout, "", pair.now);
    pair.advance_time(timeout * 2);
    let drained = TunnelEvent::Drained { reset_count: 0 };
    assert!(pair.agent.take_events().contains(&drained));
}

#[test]
fn drain_resets_remaining_sessions_at_deadline() {
    let mut pair = MachinePair::new();
    (1..=3).for_each(|id| pair.open(id));
    pair.agent
        .tunnel
        .drain(Duration::from_secs(1), "", pair.now);
    pair.advance_time(Duration::from_millis(1100));
    let events = pair.agent.take_events();
    assert_eq!(
        events.last(),
        Some(&TunnelEvent::Drained { reset_count: 3 }),
        "{events:?}"
    );
    assert_eq!(pair.agent.tunnel.session_count(), 0);
    let is_drain_reset = |event: &&TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Reset {
                reason: ResetReason::Draining,
                by_peer: true,
                ..
            }
        )
    };
    assert_eq!(
        pair.gateway
            .take_events()
            .iter()
            .filter(is_drain_reset)
            .count(),
        3
    );
}

#[test]
fn close_reaches_the_peer_and_ends_every_session() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.open(2);
    pair.agent.send(2, &b"all of it"[..]);
    pair.agent.tunnel.finish(2);
    pair.run_until_idle();
    pair.agent.tunnel.close(CloseReason::Shutdown, "bye");
    pair.run_until_idle();
    assert!(pair.agent.tunnel.is_closed() && pair.gateway.tunnel.is_closed());
    let closed = TunnelEvent::Closed {
        reason: CloseReason::Shutdown,
        detail: "bye".into(),
        by_peer: true,
    };
    let events = pair.gateway.take_events();
    assert_eq!(events.last(), Some(&closed));
    let lost = |event: &&TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Reset {
                reason: ResetReason::TunnelLost,
                by_peer: false,
                ..
            }
        )
    };
    assert_eq!(events.iter().filter(lost).count(), 2);
    assert_eq!(pair.gateway.tunnel.recv(1, 10, pair.now), RecvOutcome::Gone);
    assert_eq!(
        pair.gateway.read(2, pair.now),
        b"all of it",
        "fully received data stays readable"
    );
    assert!(pair.gateway.is_finished(2, pair.now));
    pair.gateway.tunnel.release(2, pair.now);
    assert_eq!(
        (
            pair.gateway.budget.held_bytes(),
            pair.agent.budget.held_bytes()
        ),
        (0, 0)
    );
}

#[test]
fn queued_resets_are_sent_before_close() {
    let mut pair = MachinePair::new();
    (1..=2).for_each(|id| pair.open(id));
    let now = pair.now;
    pair.gateway
        .tunnel
        .reset(1, ResetReason::Draining, "drained");
    pair.gateway
        .tunnel
        .open(3, OpenRequest::resource("db"), now)
        .unwrap();
    pair.gateway.tunnel.reset(
        3,
        ResetReason::CallerDisconnected,
        "never sent to the agent",
    );
    pair.gateway.tunnel.close(CloseReason::Shutdown, "bye");
    pair.run_until_idle();
    assert_eq!(pair.agent.violation, None);
    let resets: Vec<_> = pair
        .agent
        .take_events()
        .into_iter()
        .filter_map(|event| match event {
            TunnelEvent::Reset {
                session, reason, ..
            } => Some((session, reason)),
            _ => None,
        })
        .collect();
    assert_eq!(
        resets,
        [(1, ResetReason::Draining), (2, ResetReason::TunnelLost)]
    );
}

#[test]
fn rejections_and_bounded_resets_precede_close() {
    let mut pair = MachinePair::new();
    let now = pair.now;
    for id in 1..=3 {
        pair.gateway
            .tunnel
            .open(id, OpenRequest::resource("db"), now)
            .unwrap();
    }
    pair.run_until_idle();
    pair.agent
        .tunnel
        .reject(1, OpenResult::Refused, "nobody listens");
    pair.agent.tunnel.accept(2);
    pair.agent.tunnel.close(CloseReason::Shutdown, "bye");
    let frames = pair.agent.next_batch(now);
    let kinds: Vec<_> = frames
        .iter()
        .map(|frame| (frame.name(), frame.session()))
        .collect();
    // The successful ack is dropped. The close would void it, and it would prevent a retry on
    // another agent.
    assert_eq!(kinds, [("open_ack", 1), ("close", 0)]);

    let mut pair = MachinePair::new();
    (1..=1500).for_each(|id| pair.open(id));
    for id in 1..=1500 {
        pair.gateway.tunnel.reset(id, ResetReason::Draining, "");
    }
    pair.gateway.tunnel.close(CloseReason::Shutdown, "bye");
    pair.run_until_idle();
    assert_eq!(
        (
            pair.agent.violation.is_none(),
            pair.agent.tunnel.is_closed()
        ),
        (true, true)
    );
    let is_drain_reset = |event: &&TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Reset {
                reason: ResetReason::Draining,
                ..
            }
        )
    };
    assert_eq!(
        pair.agent
            .take_events()
            .iter()
            .filter(is_drain_reset)
            .count(),
        1024
    );
}

#[test]
fn version_mismatch_names_side_to_upgrade() {
    let older = "the gateway supports protocol version 1 and the agent supports versions 2 to 3; upgrade the gateway";
    let newer = "the gateway supports protocol version 0 and the agent supports version 1; upgrade the gateway";
    let gateways = "one gateway supports protocol version 1 and the other supports version 2; upgrade the older one";
    let hello = |version_min, version_max, gateway_id| Hello {
        version_min,
        version_max,
        gateway_id,
        ..Hello::new(1, 1, 0)
    };
    let cases = [
        (TunnelRole::Gateway, hello(2, 3, 0), older),
        (TunnelRole::Agent, hello(0, 0, 5), newer),
        (TunnelRole::Gateway, hello(2, 2, 5), gateways),
    ];
    for (role, hello, detail) in cases {
        let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
        let now = pair.now;
        let end = if role == TunnelRole::Gateway {
            &mut pair.gateway
        } else {
            &mut pair.agent
        };
        end.inject(&Frame::Hello(hello), now);
        let reason = CloseReason::VersionMismatch;
        let detail = detail.to_owned();
        assert_eq!(
            end.take_events(),
            [TunnelEvent::Closed {
                reason,
                detail: detail.clone(),
                by_peer: false
            }]
        );
        let frames = end.next_batch(now);
        assert!(matches!(&frames[..], [Frame::Hello(_), _]), "{frames:?}");
        assert_eq!(frames[1], Frame::Close { reason, detail });
    }
}

#[test]
fn resume_of_unknown_session_is_rejected() {
    let mut pair = MachinePair::new();
    pair.inject_to_agent(&Frame::Resume {
        session: 99,
        point: ResumePoint::default(),
    });
    let frames = pair.agent.next_batch(pair.now);
    assert!(
        matches!(
            &frames[..],
            [Frame::ResumeAck {
                session: 99,
                result: ResumeResult::Unknown,
                ..
            }]
        ),
        "{frames:?}"
    );
}

#[test]
fn session_and_pending_open_limits_reject_as_busy() {
    let config = || Config {
        max_sessions: 3,
        max_pending_opens: 2,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(config(), config());
    let open = |tunnel: &mut Tunnel, id, now| tunnel.open(id, OpenRequest::resource("db"), now);
    pair.open(1);
    let now = pair.now;
    open(&mut pair.gateway.tunnel, 2, now).unwrap();
    open(&mut pair.gateway.tunnel, 3, now).unwrap();
    assert_eq!(
        open(&mut pair.gateway.tunnel, 4, now).unwrap_err().result,
        OpenResult::Busy
    );
    // A gateway without limits of its own reaches the agent's.
    let mut pair = MachinePair::with_configs(Config::default(), config());
    for id in 1..=3 {
        open(&mut pair.gateway.tunnel, id, now).unwrap();
    }
    pair.run_until_idle();
    assert!(
        matches!(
            &pair.gateway.take_events()[..],
            [TunnelEvent::Opened {
                session: 3,
                result: OpenResult::Busy,
                ..
            }]
        ),
        "pending opens"
    );
    pair.agent.tunnel.accept(1);
    pair.agent.tunnel.accept(2);
    pair.gateway
        .tunnel
        .open(4, OpenRequest::resource("db"), now)
        .unwrap();
    pair.gateway
        .tunnel
        .open(5, OpenRequest::resource("db"), now)
        .unwrap();
    pair.run_until_idle();
    assert!(matches!(
        pair.gateway.take_events().last(),
        Some(TunnelEvent::Opened {
            session: 5,
            result: OpenResult::Busy,
            ..
        })
    ));
}
