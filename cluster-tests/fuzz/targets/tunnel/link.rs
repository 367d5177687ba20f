//! A simulated connection between a gateway and an agent.

use std::{collections::VecDeque, time::Instant};

use bytes::Bytes;
use warren_tunnel::{frame::FrameDecoder, machine::TunnelKey};

use super::endpoint::{Endpoint, MAX_BATCH_BYTES};

/// Maximum number of bytes in flight in one direction. Beyond that, the sender is blocked.
const MAX_IN_FLIGHT_BYTES: usize = 256 * 1024;

/// One tunnel's connection, as a pipe to the gateway and a pipe to the agent.
pub(crate) struct Link {
    pub(crate) gateway: Pipe,
    pub(crate) agent: Pipe,
}

/// One direction of a connection, with the receiver's decoder.
pub(crate) struct Pipe {
    pub(crate) key: TunnelKey,
    decoder: FrameDecoder,
    chunks: VecDeque<Bytes>,
    in_flight: usize,
    /// Whether newly sent bytes are dropped.
    pub(crate) broken: bool,
}

impl Pipe {
    pub(crate) fn new(key: TunnelKey) -> Self {
        Self {
            key,
            decoder: FrameDecoder::new(),
            chunks: VecDeque::new(),
            in_flight: 0,
            broken: false,
        }
    }

    /// Drops the bytes in flight and all that are sent later.
    pub(crate) fn sever(&mut self) {
        self.chunks.clear();
        self.in_flight = 0;
        self.broken = true;
    }

    /// Collects the output of `from`, and delivers up to `max` bytes to `to`. Returns whether
    /// anything was sent or delivered. Panics on a protocol error.
    pub(crate) fn deliver(
        &mut self,
        from: &mut Endpoint,
        from_key: TunnelKey,
        to: &mut Endpoint,
        max: usize,
        now: Instant,
    ) -> bool {
        let mut moved = false;
        if self.in_flight < MAX_IN_FLIGHT_BYTES {
            let mut batch = Vec::new();
            let count = from
                .bundle
                .poll_transmit(from_key, now, MAX_BATCH_BYTES, &mut batch);
            assert_eq!(count, batch.iter().map(Bytes::len).sum::<usize>());
            moved |= count > 0;
            if !self.broken {
                self.in_flight += count;
                self.chunks.extend(batch);
            }
        }
        let mut remaining = max;
        while remaining > 0
            && let Some(front) = self.chunks.front_mut()
        {
            let chunk = front.split_to(front.len().min(remaining));
            if front.is_empty() {
                self.chunks.pop_front();
            }
            remaining -= chunk.len();
            self.in_flight -= chunk.len();
            moved = true;
            self.decoder.push(chunk);
            while let Some(frame) = self
                .decoder
                .next_frame()
                .expect("the peer's bytes are frames")
            {
                to.bundle
                    .handle_frame(self.key, frame, now)
                    .expect("the peer follows the protocol");
            }
        }
        moved
    }
}
