//! A simulated connection between a gateway and an agent.

use std::{collections::VecDeque, time::Instant};

use bytes::Bytes;
use warren_tunnel::{frame::Decoder, machine::TunnelKey};

use super::ends::{BATCH, End};

/// Maximum number of bytes in flight in one direction. Beyond that, the sender is blocked.
const IN_FLIGHT_MAX: usize = 256 * 1024;

/// One tunnel's connection, as a pipe to the gateway and a pipe to the agent.
pub(crate) struct Line {
    pub(crate) gateway: Inlet,
    pub(crate) agent: Inlet,
}

/// One direction of a connection, with the receiver's decoder.
pub(crate) struct Inlet {
    pub(crate) key: TunnelKey,
    decoder: Decoder,
    pieces: VecDeque<Bytes>,
    in_flight: usize,
    /// Whether newly sent bytes are dropped.
    pub(crate) broken: bool,
}

impl Inlet {
    pub(crate) fn new(key: TunnelKey) -> Self {
        Self { key, decoder: Decoder::new(), pieces: VecDeque::new(), in_flight: 0, broken: false }
    }

    /// Drops the bytes in flight and all that are sent later.
    pub(crate) fn break_off(&mut self) {
        self.pieces.clear();
        (self.in_flight, self.broken) = (0, true);
    }

    /// Collects the output of `from`, and delivers up to `max` bytes to `to`. Returns whether anything was
    /// sent or delivered. Panics on a protocol error.
    pub(crate) fn carry(
        &mut self,
        from: &mut End,
        from_key: TunnelKey,
        to: &mut End,
        max: usize,
        now: Instant,
    ) -> bool {
        let mut moved = false;
        if self.in_flight < IN_FLIGHT_MAX {
            let mut batch = Vec::new();
            let count = from.bundle.poll_transmit(from_key, now, BATCH, &mut batch);
            assert_eq!(count, batch.iter().map(Bytes::len).sum::<usize>());
            moved |= count > 0;
            if !self.broken {
                self.in_flight += count;
                self.pieces.extend(batch);
            }
        }
        let mut left = max;
        while left > 0
            && let Some(front) = self.pieces.front_mut()
        {
            let piece = front.split_to(front.len().min(left));
            if front.is_empty() {
                self.pieces.pop_front();
            }
            left -= piece.len();
            self.in_flight -= piece.len();
            moved = true;
            self.decoder.push(piece);
            while let Some(frame) = self.decoder.next_frame().expect("the peer's bytes are frames") {
                to.bundle.handle_frame(self.key, frame, now).expect("the peer follows the protocol");
            }
        }
        moved
    }
}
