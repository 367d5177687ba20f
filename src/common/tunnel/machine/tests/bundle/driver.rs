//! Simulates the tunnels' drivers, which move frames between the state machines and the network.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;

use super::network::{GATEWAY, LinkStage, SIDES, SimNetwork};
use crate::{
    frame::{CloseReason, Frame},
    machine::{ProtocolError, Tunnel},
};

impl SimNetwork {
    /// Runs everything that is due now. Returns whether anything happened.
    pub(super) fn run_round(&mut self) -> bool {
        let mut moved = false;
        for link in 0..self.links.len() {
            for side in SIDES {
                if self.is_attached(side, link) {
                    moved |= self.run_driver(side, link);
                }
            }
        }
        let now = self.now;
        for side in SIDES {
            let bundle = &mut self.hosts[side].bundle;
            if bundle.next_parked_deadline().is_some_and(|at| at <= now) {
                bundle.expire_parked(now);
                moved = true;
            }
            // Every driver runs in every round, so none needs to be woken.
            bundle.take_modified_tunnels();
            self.collect_parked_events(side);
        }
        moved
    }

    /// Runs one side's driver for one link.
    fn run_driver(&mut self, side: usize, link: usize) -> bool {
        // The hello is sent before anything is received.
        let is_handshaking = matches!(self.links[link].ends[side].stage, LinkStage::Handshaking(_));
        let mut moved = is_handshaking && self.transmit(side, link);
        moved |= self.receive(side, link);
        moved |= self.detect_disconnect(side, link);
        moved |= self.join_bundle(side, link);
        moved |= self.handle_timeout(side, link);
        self.collect_events(side, link);
        moved |= self.transmit(side, link);
        moved |= self.stop_driver_if_closed(side, link);
        self.collect_events(side, link);
        moved
    }

    fn receive(&mut self, side: usize, link: usize) -> bool {
        let now = self.now;
        let mut moved = false;
        // Bytes after the hello are read by the driver, once the tunnel has joined.
        if matches!(self.links[link].ends[side].stage, LinkStage::Negotiated(..)) {
            return false;
        }
        while let Some(chunk) = self.links[link].pipes[1 - side].poll_delivery(now) {
            moved = true;
            let Some(bytes) = chunk else {
                self.handle_connection_lost(side, link, "the peer closed the connection");
                break;
            };
            self.links[link].ends[side].decoder.push(bytes);
            while let Some(frame) = self.links[link].ends[side]
                .decoder
                .next_frame()
                .expect("the network changes no bytes")
            {
                self.handle_frame(side, link, frame);
            }
        }
        moved
    }

    fn handle_frame(&mut self, side: usize, link: usize, frame: Frame) {
        let now = self.now;
        let label = &self.label;
        let assert_ok = |result: Result<(), ProtocolError>| {
            assert_eq!(
                result,
                Ok(()),
                "{label}: side {side} reported a protocol violation"
            );
        };
        let joins_after = self.links[link].pipes[1 - side].joins_after();
        let end = &mut self.links[link].ends[side];
        match &mut end.stage {
            LinkStage::Handshaking(tunnel) => {
                assert_ok(tunnel.handle_frame(frame, now));
                if tunnel.is_ready()
                    && let LinkStage::Handshaking(tunnel) =
                        std::mem::replace(&mut end.stage, LinkStage::Stopped)
                {
                    end.stage = LinkStage::Negotiated(tunnel, Vec::new(), now + joins_after);
                }
            }
            LinkStage::Negotiated(_, frames, _) => frames.push(frame),
            LinkStage::Joined(key) => {
                assert_ok(self.hosts[side].bundle.handle_frame(*key, frame, now))
            }
            LinkStage::Stopped => {}
        }
    }

    fn detect_disconnect(&mut self, side: usize, link: usize) -> bool {
        let detected = self.links[link].ends[side]
            .detects_loss_at
            .is_some_and(|at| at <= self.now);
        if detected {
            self.handle_connection_lost(side, link, "connection reset");
        }
        detected
    }

    /// Tells this side that its connection is lost.
    fn handle_connection_lost(&mut self, side: usize, link: usize, detail: &str) {
        self.links[link].ends[side].detects_loss_at = None;
        self.with_tunnel(side, link, |tunnel| tunnel.handle_connection_lost(detail));
        self.stop_driver(side, link);
    }

    fn stop_driver(&mut self, side: usize, link: usize) {
        self.collect_events(side, link);
        let stage = std::mem::replace(&mut self.links[link].ends[side].stage, LinkStage::Stopped);
        if let LinkStage::Joined(key) = stage {
            self.hosts[side].bundle.handle_driver_stopped(key);
        }
        let now = self.now;
        self.links[link].pipes[side].close(now);
    }

    fn join_bundle(&mut self, side: usize, link: usize) -> bool {
        let now = self.now;
        let end = &mut self.links[link].ends[side];
        if !matches!(&end.stage, LinkStage::Negotiated(_, _, at) if *at <= now) {
            return false;
        }
        let LinkStage::Negotiated(tunnel, frames, _) =
            std::mem::replace(&mut end.stage, LinkStage::Stopped)
        else {
            return false;
        };
        let key = self.hosts[side].bundle.join(*tunnel, now);
        self.links[link].ends[side].stage = LinkStage::Joined(key);
        if SIDES.iter().all(|side| self.key(*side, link).is_some()) {
            self.links[link].joined_at = Some(now);
        }
        for frame in frames {
            self.handle_frame(side, link, frame);
        }
        if side == GATEWAY {
            self.fence_older_tunnels(link);
        }
        true
    }

    /// The gateway closes the older tunnels of the same slot, as its registry does.
    fn fence_older_tunnels(&mut self, joined: usize) {
        let same = |link: &usize| self.links[*link].slot == self.links[joined].slot;
        let mut same: Vec<usize> = (0..self.links.len()).filter(same).collect();
        same.retain(|link| self.key(GATEWAY, *link).is_some());
        same.pop();
        for link in same {
            self.with_tunnel(GATEWAY, link, |tunnel| {
                tunnel.close(CloseReason::Fenced, "superseded")
            });
        }
    }

    fn handle_timeout(&mut self, side: usize, link: usize) -> bool {
        let now = self.now;
        let due = |tunnel: &Tunnel| tunnel.poll_timeout().is_some_and(|at| at <= now);
        match &mut self.links[link].ends[side].stage {
            LinkStage::Handshaking(tunnel) if due(tunnel) => {
                tunnel.handle_timeout(now);
                self.stop_driver(side, link);
                true
            }
            LinkStage::Joined(key) if self.hosts[side].bundle.tunnel(*key).is_some_and(due) => {
                self.hosts[side].bundle.handle_timeout(*key, now);
                true
            }
            _ => false,
        }
    }

    fn transmit(&mut self, side: usize, link: usize) -> bool {
        let Self {
            now, shape, rng, ..
        } = self;
        let now = *now;
        let shape = *shape;
        if self.links[link].pipes[side].bytes_in_flight() >= shape.max_in_flight {
            return false;
        }
        let mut out = Vec::new();
        match &mut self.links[link].ends[side].stage {
            LinkStage::Handshaking(tunnel) => tunnel.poll_transmit(now, 4096, &mut out),
            LinkStage::Joined(key) => {
                let max = rng.random_range(shape.max_batch / 8..=shape.max_batch);
                self.hosts[side]
                    .bundle
                    .poll_transmit(*key, now, max, &mut out)
            }
            LinkStage::Negotiated(..) | LinkStage::Stopped => 0,
        };
        let moved = !out.is_empty();
        for mut bytes in out {
            while !bytes.is_empty() {
                let whole = bytes.len() <= shape.max_chunk && shape.max_chunk == usize::MAX;
                let max = shape.max_chunk.min(bytes.len());
                let len = if whole {
                    max
                } else {
                    self.rng.random_range(1..=max)
                };
                let chunk: Bytes = bytes.split_to(len);
                let late = if self.rng.random_bool(shape.delay_probability) {
                    self.rng.random_range(0..20)
                } else {
                    0
                };
                self.links[link].pipes[side].push(chunk, now + Duration::from_millis(late));
            }
        }
        moved
    }

    /// Stops the driver of an ended tunnel once its last frame is sent or the close timeout has
    /// passed.
    fn stop_driver_if_closed(&mut self, side: usize, link: usize) -> bool {
        let Some(key) = self.key(side, link) else {
            return false;
        };
        let Some(tunnel) = self.hosts[side].bundle.tunnel(key) else {
            panic!(
                "{}: side {side} removed a tunnel whose driver is running",
                self.label
            );
        };
        if !tunnel.is_ended() {
            return false;
        }
        let closed = tunnel.is_closed();
        let now = self.now;
        let close_timeout = self.hosts[side].config.close_timeout;
        let deadline = *self.links[link].ends[side]
            .stop_deadline
            .get_or_insert(now + close_timeout);
        let stops = closed || deadline <= now;
        if stops {
            self.stop_driver(side, link);
        }
        stops
    }
}
