//! Breaks the tunnel at every byte of a short request and response.

use std::time::Duration;

use super::{
    helpers::{REQUEST_LEN, RESPONSE_LEN, default_network},
    network::{AGENT, GATEWAY, ObservedEvent, SIDES, SimNetwork},
    session_record::pattern,
};
use crate::{
    frame::OpenResult,
    machine::{RecvOutcome, TunnelEvent},
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

/// The caller sends a request with the open and finishes, the target responds and finishes, and
/// both release the session.
#[derive(Default)]
struct RequestResponse {
    received: [Vec<u8>; 2],
    ended: [bool; 2],
    answered: bool,
    released: [bool; 2],
}

impl RequestResponse {
    fn start(net: &mut SimNetwork, link: usize) -> Self {
        net.open(link, 1);
        assert_eq!(net.send(GATEWAY, 1, 0, REQUEST_LEN), REQUEST_LEN);
        net.finish(GATEWAY, 1);
        Self::default()
    }

    /// Advances both applications. Returns whether they made progress.
    fn step(&mut self, net: &mut SimNetwork) -> bool {
        let mut done = false;
        while let Some(ObservedEvent { side, event, .. }) = net.events.pop_front() {
            match event {
                TunnelEvent::Incoming { .. } => {
                    assert!(
                        !std::mem::replace(&mut self.answered, true),
                        "offered twice"
                    );
                    net.hosts[AGENT].bundle.accept(1);
                    assert_eq!(net.send(AGENT, 1, 0, RESPONSE_LEN), RESPONSE_LEN);
                    net.finish(AGENT, 1);
                    done = true;
                }
                TunnelEvent::Reset { reason, detail, .. } => {
                    panic!("side {side} is reset: {reason}: {detail}")
                }
                TunnelEvent::Opened { result, .. } => assert_eq!(result, OpenResult::Ok),
                _ => {}
            }
        }
        for side in SIDES {
            if self.released[side] || (side == AGENT && !self.answered) {
                continue;
            }
            let before = self.received[side].len();
            self.received[side].extend(net.read(side, 1));
            done |= self.received[side].len() > before;
            self.ended[side] = net.recv(side, 1) == RecvOutcome::Finished;
            if self.ended[side] {
                net.release(side, 1);
                self.released[side] = true;
                done = true;
            }
        }
        done
    }

    fn run(&mut self, net: &mut SimNetwork) {
        net.run_until_idle();
        while self.step(net) {
            net.run_until_idle();
        }
    }

    fn assert_complete(&self, net: &SimNetwork) {
        assert_eq!(
            self.received,
            [
                pattern(1, AGENT, 0, RESPONSE_LEN),
                pattern(1, GATEWAY, 0, REQUEST_LEN)
            ]
        );
        assert_eq!(self.ended, [true; 2]);
        net.assert_no_leaks();
    }
}

/// The number of bytes in each direction of a complete exchange.
fn wire_lengths() -> [u64; 2] {
    let mut net = default_network();
    let link = net.connect(0);
    let mut exchange = RequestResponse::start(&mut net, link);
    exchange.run(&mut net);
    exchange.assert_complete(&net);
    [0, 1].map(|writer| net.links[link].pipes[writer].arrived())
}

/// Runs an exchange whose first tunnel breaks after `limits` bytes in each direction. Returns
/// `None` if the agent never received the open.
fn run_with_cut(limits: [u64; 2], detected_after: [Duration; 2]) -> Option<()> {
    let mut net = default_network();
    let link = net.connect(0);
    let mut exchange = RequestResponse::start(&mut net, link);
    for (writer, limit) in limits.into_iter().enumerate() {
        net.links[link].pipes[writer].limit_delivery(limit);
    }
    exchange.run(&mut net);
    net.break_link(link, detected_after.map(Some));
    exchange.run(&mut net);
    net.advance_time(20 * MS);
    if !exchange.answered {
        return None;
    }
    net.connect(1);
    exchange.run(&mut net);
    for _ in 0..40 {
        net.advance_time(250 * MS);
        exchange.run(&mut net);
    }
    exchange.assert_complete(&net);
    Some(())
}

#[test]
fn exchange_survives_connection_loss_at_every_byte() {
    let [request_len, answered] = wire_lengths();
    assert!(
        request_len > 100 && answered > 100,
        "{request_len} {answered}"
    );
    let mut survived = 0;
    let delays = [
        [Duration::ZERO; 2],
        [Duration::ZERO, S],
        [S, Duration::ZERO],
        [50 * MS; 2],
    ];
    for detected_after in delays {
        // Breaks one direction at each byte with the other unlimited, then both at the same byte.
        let one_way = (0..=request_len)
            .map(|at| [at, u64::MAX])
            .chain((0..=answered).map(|at| [u64::MAX, at]));
        let both = (0..=request_len.max(answered)).map(|at| [at, at]);
        for limits in one_way.chain(both) {
            let caught = std::panic::catch_unwind(|| run_with_cut(limits, detected_after));
            survived += u64::from(
                caught
                    .unwrap_or_else(|panic| {
                        eprintln!("cut at {limits:?}, detected after {detected_after:?}");
                        std::panic::resume_unwind(panic)
                    })
                    .is_some(),
            );
        }
    }
    // Every exchange survives unless it was cut before the open arrived.
    assert!(
        survived > 4 * (request_len + 2 * answered) - 4 * 2 * 250,
        "{survived} of {request_len}, {answered}"
    );
}
