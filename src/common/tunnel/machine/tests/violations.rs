//! Protocol violations by the peer. Each must close the tunnel with a specific error.

use bytes::Bytes;

use super::pair::MachinePair;
use crate::{
    frame::{CloseReason, Frame, Hello, OpenRequest, OpenResult, ResetReason},
    machine::{Config, ProtocolError, TunnelEvent},
    session::SessionViolation,
};

fn data(session: u64, offset: u64, len: usize) -> Frame {
    Frame::Data {
        session,
        offset,
        bytes: Bytes::from(vec![0; len]),
    }
}

fn open_ack(session: u64) -> Frame {
    Frame::OpenAck {
        session,
        result: OpenResult::Ok,
        window: 1000,
        detail: String::new(),
        preface: 0,
    }
}

fn open(session: u64) -> Frame {
    Frame::Open {
        session,
        request: OpenRequest::resource("db"),
    }
}

#[track_caller]
fn assert_agent_rejects(pair: &mut MachinePair, frame: Frame, expected: ProtocolError) {
    pair.inject_to_agent(&frame);
    assert_eq!(pair.agent.violation, Some(expected));
    pair.run_until_idle();
    let is_protocol_close = |event: &TunnelEvent| matches!(event, TunnelEvent::Closed { reason: CloseReason::ProtocolError, by_peer: true, detail } if !detail.is_empty());
    assert!(
        pair.gateway.take_events().iter().any(is_protocol_close),
        "the peer learns why"
    );
    assert!(pair.agent.tunnel.is_closed());
    assert_eq!(pair.agent.budget.held_bytes(), 0);
}

#[test]
fn data_at_wrong_offset_is_a_violation() {
    let mut pair = MachinePair::new();
    pair.open(5);
    let source = SessionViolation::Offset {
        offset: 1,
        expected: 0,
    };
    assert_agent_rejects(
        &mut pair,
        data(5, 1, 10),
        ProtocolError::Session { session: 5, source },
    );
}

#[test]
fn data_beyond_window_is_a_violation() {
    let config = Config {
        initial_window: 5000,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config);
    pair.open(5);
    pair.inject_to_agent(&data(5, 0, 5000));
    assert_eq!(pair.agent.violation, None);
    let source = SessionViolation::OverWindow {
        end: 5001,
        limit: 5000,
    };
    assert_agent_rejects(
        &mut pair,
        data(5, 5000, 1),
        ProtocolError::Session { session: 5, source },
    );
}

#[test]
fn data_after_fin_is_a_violation() {
    let mut pair = MachinePair::new();
    pair.open(5);
    pair.inject_to_agent(&Frame::Fin {
        session: 5,
        offset: 0,
    });
    let source = SessionViolation::AfterFin { fin: 0 };
    assert_agent_rejects(
        &mut pair,
        data(5, 0, 1),
        ProtocolError::Session { session: 5, source },
    );
}

#[test]
fn credit_for_unsent_bytes_is_a_violation() {
    let mut pair = MachinePair::new();
    pair.open(5);
    let source = SessionViolation::Credit {
        consumed: 1,
        acked: 0,
        sent: 0,
    };
    let frame = Frame::Credit {
        session: 5,
        consumed: 1,
        window: 0,
    };
    assert_agent_rejects(
        &mut pair,
        frame,
        ProtocolError::Session { session: 5, source },
    );
}

#[test]
fn reused_session_id_is_a_violation() {
    let mut pair = MachinePair::new();
    pair.open(5);
    assert_agent_rejects(
        &mut pair,
        open(5),
        ProtocolError::SessionReused { session: 5 },
    );
    let mut pair = MachinePair::new();
    pair.open(5);
    assert_agent_rejects(
        &mut pair,
        open(4),
        ProtocolError::SessionReused { session: 4 },
    );
}

#[test]
fn frame_for_unopened_session_is_a_violation() {
    for frame in [
        data(6, 0, 1),
        Frame::Fin {
            session: 6,
            offset: 0,
        },
        Frame::Credit {
            session: 6,
            consumed: 0,
            window: 1,
        },
        Frame::Reset {
            session: 6,
            reason: ResetReason::Internal,
            detail: String::new(),
        },
    ] {
        let mut pair = MachinePair::new();
        pair.open(5);
        let error = ProtocolError::NeverOpened {
            frame: frame.name(),
            session: 6,
        };
        assert_agent_rejects(&mut pair, frame, error);
    }
}

#[test]
fn frame_in_wrong_direction_is_a_violation() {
    let mut pair = MachinePair::new();
    assert_agent_rejects(&mut pair, open_ack(1), ProtocolError::Direction("open_ack"));
    let mut pair = MachinePair::new();
    pair.inject_to_gateway(&open(1));
    assert_eq!(
        pair.gateway.violation,
        Some(ProtocolError::Direction("open"))
    );
}

#[test]
fn duplicate_ack_or_data_before_ack_is_a_violation() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.inject_to_gateway(&open_ack(1));
    assert_eq!(
        pair.gateway.violation,
        Some(ProtocolError::DuplicateAck { session: 1 })
    );
    let mut pair = MachinePair::new();
    pair.gateway
        .tunnel
        .open(1, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.inject_to_gateway(&data(1, 0, 1));
    assert_eq!(
        pair.gateway.violation,
        Some(ProtocolError::NotAccepted {
            frame: "data",
            session: 1
        })
    );
}

#[test]
fn missing_duplicate_or_invalid_hello_is_a_violation() {
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.inject_to_agent(&Frame::Ping { nonce: 1 });
    assert_eq!(
        pair.agent.violation,
        Some(ProtocolError::BeforeHello("ping"))
    );
    let mut pair = MachinePair::new();
    assert_agent_rejects(
        &mut pair,
        Frame::Hello(Hello::new(1, 1, 1)),
        ProtocolError::SecondHello,
    );
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.inject_to_agent(&Frame::Hello(Hello {
        window: 10,
        ..Hello::new(1, 1, 1)
    }));
    assert_eq!(
        pair.agent.violation,
        Some(ProtocolError::Hello {
            field: "window",
            value: 10,
            min: 4096
        })
    );
}

#[test]
fn reset_flood_is_a_violation() {
    let config = Config {
        max_premature_resets: 50,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config.clone());
    for id in 1..=51 {
        assert_eq!(pair.agent.violation, None, "{id}");
        pair.inject_to_agent(&open(id));
        pair.inject_to_agent(&Frame::Reset {
            session: id,
            reason: ResetReason::CallerDisconnected,
            detail: String::new(),
        });
    }
    let window = config.premature_resets_window;
    assert_eq!(
        pair.agent.violation,
        Some(ProtocolError::ResetFlood { count: 51, window })
    );
}

#[test]
fn control_queue_overflow_is_a_violation() {
    let config = Config {
        max_pending_opens: 1,
        max_control_queue: 20,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config);
    for id in 1..=30 {
        pair.agent.inject(&open(id), pair.now);
    }
    assert_eq!(
        pair.agent.violation,
        Some(ProtocolError::ControlQueueFull { count: 21 })
    );
}

#[test]
fn ping_flood_gets_bounded_pongs() {
    let mut pair = MachinePair::new();
    for nonce in 0..1000 {
        pair.inject_to_agent(&Frame::Ping { nonce });
    }
    assert!(pair.agent.next_batch(pair.now).len() <= 20);
}
