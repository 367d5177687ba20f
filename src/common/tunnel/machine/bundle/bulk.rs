//! Spreads the data of bulk senders over a bundle's bulk connections.
//!
//! Sessions that share a TCP connection share its congestion window, its queue and every wait for a
//! lost packet. So on a long path, bulk data leaves the tunnels, which stay free for small
//! messages. Sessions do not move: all of their other frames remain on their tunnel, and the
//! receiver reorders the data by offset. When a bulk connection ends, the data that it has not
//! delivered is sent again.
//!
//! A new connection is in slow start, and the tunnel is not. Until it is warm, it gets only what it
//! can deliver at once, and the tunnel carries the rest.
//!
//! Moving whole sessions instead would cost a round trip whenever one changed its behavior, and
//! would strand data in the old socket. Bulk connections belong to the bundle, not to the gateway's
//! registry, so routing, drains and resumption deal with tunnels alone.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tracing::debug;

use super::{
    Bundle, TunnelKey,
    bulk_demand::{BulkLoad, PeerDemand},
    delivery_window::DeliveryWindow,
    queue_limit::{QueueLimit, UpdateOutcome},
};
use crate::{
    frame::{CloseReason, Frame, MAX_DATA_LEN},
    machine::{
        PACKET_PAYLOAD_SIZE, ProtocolError, Tunnel, TunnelRole,
        bulk::{BulkSenders, Offload},
    },
};

/// Time between two reviews of the load.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// A bulk connection that is no longer needed closes after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How many round trips bulk senders wait for the first bulk connection. Opening it takes about
/// five.
const FIRST_CONNECTION_RTTS: u32 = 10;
/// The delivery rate is measured over at least this many round trips, because acknowledgments come
/// in bursts.
const MEASUREMENT_RTTS: f64 = 4.0;
/// A connection takes no more segments while this many bytes wait for its socket.
const MAX_QUEUED_LEN: usize = 2 * PACKET_PAYLOAD_SIZE;

/// The state of a bundle's bulk connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BulkCounts {
    /// The number of connections that either side could use now.
    pub wanted: usize,
    pub open: usize,
}

/// Exists only while a bundle has bulk connections or has recently needed one.
#[derive(Debug)]
pub(super) struct BulkPool {
    connections: BTreeMap<TunnelKey, DeliveryWindow>,
    /// The number of connections that this side sends on.
    demand: usize,
    peer_demand: PeerDemand,
    wanted: usize,
    last_wanted: Instant,
    /// When bulk senders stop waiting for the first connection, and use their tunnels.
    wait_deadline: Option<Instant>,
    /// The tunnels' smoothed RTT, which includes the path's queue but not that of a bulk
    /// connection's socket.
    rtt: Duration,
    /// Set while there are senders and connections.
    measurement: Option<Measurement>,
    bytes_per_rtt: Option<u64>,
    /// Set while this side sends on bulk connections with BBR.
    queue_limit: Option<QueueLimit>,
    last_review: Instant,
    /// The tunnel that supplied the last segment.
    last_source: TunnelKey,
    /// The latest time that the bundle was given. Writes to a session come without one.
    now: Instant,
}

/// A measurement of the delivery rate that is in progress.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    started_at: Instant,
    delivered_bytes: u64,
}

/// The session that supplies the next segment.
#[derive(Debug)]
struct NextSender {
    source: TunnelKey,
    session: u64,
    /// The session is also sending on its tunnel, rather than waiting for a bulk connection.
    is_shared: bool,
}

impl BulkPool {
    fn new(now: Instant) -> Box<Self> {
        Box::new(Self {
            connections: BTreeMap::new(),
            demand: 0,
            peer_demand: PeerDemand::default(),
            wanted: 0,
            last_wanted: now,
            wait_deadline: None,
            rtt: Duration::ZERO,
            measurement: None,
            bytes_per_rtt: None,
            queue_limit: None,
            last_review: now,
            last_source: TunnelKey(0),
            now,
        })
    }

    pub(super) fn next_update(&self) -> Instant {
        self.last_review + UPDATE_INTERVAL
    }

    fn is_warming_up(&self) -> bool {
        self.connections
            .values()
            .next()
            .is_some_and(DeliveryWindow::is_cold)
    }

    /// Returns the length of the next segment that connection `key` may take.
    ///
    /// A segment is a supplement if its sender has another way to send: its tunnel or, with BBR,
    /// the first connection. A cold connection takes only as much of one as slow start allows.
    fn room(&self, key: TunnelKey, is_supplement: bool) -> usize {
        let window = &self.connections[&key];
        let has_room = match &self.queue_limit {
            // BBR keeps the socket's queue short by itself.
            Some(limit) => self.bytes_in_flight() < limit.bytes(),
            // The first connection must leave data for those that are still being opened.
            None => self.demand <= 1 || window.has_room(),
        };

        if !has_room || window.is_full() {
            0
        } else if is_supplement && window.is_cold() {
            window.segment_len().min(window.slow_start_room())
        } else {
            window.segment_len()
        }
    }

    fn bytes_in_flight(&self) -> u64 {
        self.connections
            .values()
            .map(DeliveryWindow::bytes_in_flight)
            .sum()
    }

    fn record_delivered(&mut self, bytes: u64) {
        if let Some(measurement) = &mut self.measurement {
            measurement.delivered_bytes += bytes;
        }
        if let Some(limit) = &mut self.queue_limit {
            limit.record_delivered(bytes);
        }
    }

    /// Updates `bytes_per_rtt` and starts a new measurement, unless the current one is still too
    /// short.
    fn review_measurement(&mut self, now: Instant) {
        if let Some(measurement) = self.measurement {
            let rtts = (now - measurement.started_at).div_duration_f64(self.rtt);
            let is_complete = rtts >= MEASUREMENT_RTTS;
            if !is_complete {
                return;
            }
            self.bytes_per_rtt = Some((measurement.delivered_bytes as f64 / rtts) as u64);
        } else {
            self.bytes_per_rtt = None;
        }

        self.measurement = Some(Measurement {
            started_at: now,
            delivered_bytes: 0,
        });
    }

    /// Senders that wait for a bulk connection come first, and the tunnels take turns.
    fn next_sender<'a>(
        &self,
        tunnels: impl Iterator<Item = (&'a TunnelKey, &'a Tunnel)>,
        may_share: bool,
    ) -> Option<NextSender> {
        tunnels
            .filter(|(_, tunnel)| tunnel.carries_sessions())
            .filter_map(|(source, tunnel)| {
                Some(NextSender {
                    source: *source,
                    session: tunnel.next_bulk_sender(may_share)?,
                    is_shared: tunnel.bulk_senders.waiting.is_empty(),
                })
            })
            .min_by_key(|sender| {
                let has_had_turn = sender.source <= self.last_source;
                (sender.is_shared, has_had_turn, sender.source)
            })
    }
}

impl Bundle {
    /// How many bulk connections the bundle has and needs. A change also modifies its tunnels: see
    /// [`Self::take_modified_tunnels`].
    pub fn bulk_counts(&self) -> BulkCounts {
        let Some(pool) = &self.bulk else {
            return BulkCounts::default();
        };
        BulkCounts {
            wanted: pool.wanted,
            open: pool.connections.len(),
        }
    }

    pub(super) fn join_bulk(&mut self, key: TunnelKey, mut connection: Tunnel, now: Instant) {
        let open = self.bulk_counts().open;
        if connection.supports_bulk() && open < self.config.max_bulk_connections.into() {
            let pool = self.bulk.get_or_insert_with(|| BulkPool::new(now));
            pool.connections.insert(key, DeliveryWindow::new(now));
        } else {
            connection.close(
                CloseReason::Duplicate,
                "the limit on bulk connections has been reached",
            );
        }
        self.tunnels.insert(key, connection);
        self.update_bulk(now);
    }

    pub(super) fn is_bulk_connection(&self, key: TunnelKey) -> bool {
        self.bulk
            .as_ref()
            .is_some_and(|pool| pool.connections.contains_key(&key))
    }

    /// Handles a frame on a bulk connection.
    pub(super) fn handle_bulk_frame(
        &mut self,
        key: TunnelKey,
        frame: Frame,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        self.with_tunnel(key, now, |tunnel| tunnel.handle_frame(frame.clone(), now))
            .unwrap_or(Ok(()))?;

        let Some(pool) = &mut self.bulk else {
            return Ok(());
        };
        let was_warming_up = pool.is_warming_up();
        let Some(window) = pool.connections.get_mut(&key) else {
            return Ok(());
        };

        let result = match frame {
            Frame::Data {
                session,
                offset,
                bytes,
            } => {
                window.last_used = now;
                self.receive_bulk_data(session, offset, bytes)
            }
            Frame::BulkAck { received } => window
                .handle_ack(received, pool.rtt, now)
                .map(|count| pool.record_delivered(count)),
            _ => Ok(()),
        };

        if let Err(error) = &result {
            self.with_tunnel(key, now, |tunnel| tunnel.close_with_protocol_error(error));
        }
        if was_warming_up && self.bulk.as_ref().is_some_and(|pool| !pool.is_warming_up()) {
            self.update_bulk(now);
        }
        result
    }

    /// Data for a session that has ended is ignored. The sender waits until both sides know a
    /// session, so one that was never offered belongs to another bundle. Acknowledging its data
    /// would lose it for good.
    fn receive_bulk_data(
        &mut self,
        session: u64,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), ProtocolError> {
        let key = self.tunnel_of(session);
        if key.is_none()
            && self.role == TunnelRole::Agent
            && self.offered.was_never_inserted(session)
        {
            return Err(ProtocolError::NeverOpened {
                frame: "data",
                session,
            });
        }

        let result = match key.and_then(|key| self.tunnels.get_mut(&key)) {
            Some(tunnel) => tunnel.receive_bulk_data(session, offset, bytes),
            None => match self.parked.get_mut(session) {
                Some(entry) => entry.session.handle_bulk_data(offset, bytes),
                None => Ok(()),
            },
        };
        if let Some(key) = key {
            mark_modified(&mut self.modified, key);
        }
        result.map_err(|source| ProtocolError::Session { session, source })
    }

    pub(super) fn handle_bulk_demand(&mut self, connections: u16, now: Instant) {
        self.bulk
            .get_or_insert_with(|| BulkPool::new(now))
            .peer_demand
            .record(connections.into(), now);
        self.update_bulk(now);
    }

    pub(super) fn handle_queue_delay(&mut self, key: TunnelKey, delay: Duration, now: Instant) {
        let limit = self
            .bulk
            .as_mut()
            .and_then(|pool| pool.queue_limit.as_mut());
        let Some((limit, tunnel)) = limit.zip(self.tunnels.get_mut(&key)) else {
            return;
        };
        let Some(base_rtt) = tunnel.bulk_senders.base_rtt() else {
            return;
        };

        if limit.update(delay, base_rtt, now) == UpdateOutcome::GaveUp {
            tunnel.bulk_senders.queue_delay.reset();
        }
    }

    /// Assigns segments to the bulk connections that have room. The oldest connection is filled
    /// first, so that those that are not needed become idle.
    pub(super) fn distribute_segments(&mut self, now: Option<Instant>) {
        let Some(pool) = &mut self.bulk else { return };
        pool.now = now.unwrap_or(pool.now);
        let used = pool.demand.max(1);
        let may_share = pool.is_warming_up();

        for index in 0..used {
            let Some(pool) = &self.bulk else { return };
            let Some(key) = pool.connections.keys().nth(index).copied() else {
                return;
            };

            // Without BBR, each connection serves senders that have no other.
            let is_extra = index > 0 && pool.queue_limit.is_some();
            while self.assign_segment(key, is_extra, may_share) {}
        }
    }

    /// Gives one segment to connection `key`. Returns `false` if it has no room, or nobody has data.
    fn assign_segment(&mut self, key: TunnelKey, is_extra: bool, may_share: bool) -> bool {
        let Some(pool) = &mut self.bulk else {
            return false;
        };

        let Some(sender) = pool.next_sender(self.tunnels.iter(), may_share) else {
            return false;
        };

        let len = match self.tunnels.get(&key) {
            Some(connection) => pool
                .room(key, is_extra || sender.is_shared)
                .min(max_segment_len(connection)),
            None => 0,
        };
        if len == 0 {
            return false;
        }

        pool.last_source = sender.source;
        mark_modified(&mut self.modified, sender.source);
        let tunnel = self.tunnels.get_mut(&sender.source);
        let Some(segment) = tunnel.and_then(|tunnel| tunnel.take_segment(sender.session, len))
        else {
            return true;
        };

        if let Some(window) = pool.connections.get_mut(&key) {
            window.record_sent(segment.session, segment.offset, segment.len, pool.now);
        }
        let in_flight = pool.bytes_in_flight();
        if let Some(limit) = &mut pool.queue_limit {
            limit.record_in_flight(in_flight);
        }
        if let Some(connection) = self.tunnels.get_mut(&key)
            && let Some(link) = &mut connection.bulk_link
        {
            link.push_segment(segment);
            mark_modified(&mut self.modified, key);
        }
        true
    }

    /// Adapts to a change in the connections or the load. Also due at [`BulkPool::next_update`].
    pub(super) fn update_bulk(&mut self, now: Instant) {
        if self.bulk.is_none() && self.loaded_senders().next().is_none() {
            return;
        }

        let mut pool = self.bulk.take().unwrap_or_else(|| BulkPool::new(now));
        pool.rtt = self
            .session_carriers()
            .filter_map(Tunnel::rtt)
            .min()
            .unwrap_or(pool.rtt);

        let is_review = pool.next_update() <= now;
        if is_review {
            self.review_load(&mut pool, now);
        }
        self.update_demand(&mut pool, is_review, now);
        self.remove_bulk_connections(&mut pool, now);

        let offload = self.choose_offload(&mut pool, now);

        let is_idle = pool.connections.is_empty() && pool.last_wanted + IDLE_TIMEOUT <= now;
        let mut needs_probe = pool.queue_limit.is_some();
        for (key, tunnel) in &mut self.tunnels {
            if !tunnel.carries_sessions() {
                continue;
            }
            // Only the first tunnel probes.
            tunnel.set_probing(std::mem::take(&mut needs_probe));
            tunnel.set_offload(offload);
            tunnel.bulk_senders.next_update = (!is_idle).then(|| pool.next_update());
            mark_modified(&mut self.modified, *key);
        }

        self.bulk = (!is_idle).then_some(pool);
        self.distribute_segments(Some(now));
    }

    /// Decides which bulk senders leave their data to the bulk connections.
    fn choose_offload(&self, pool: &mut BulkPool, now: Instant) -> Offload {
        let first_sender = self
            .session_carriers()
            .filter_map(|tunnel| tunnel.bulk_senders.first_behind_proxy())
            .min();

        if !pool.connections.is_empty() {
            pool.wait_deadline = None;
            return if pool.is_warming_up() {
                Offload::WarmingUp(first_sender)
            } else {
                Offload::All
            };
        }

        let Some(first) = first_sender else {
            return Offload::None;
        };
        // The wait for the first connection is limited, because it may never open.
        let wait = (pool.rtt * FIRST_CONNECTION_RTTS).max(UPDATE_INTERVAL);
        if now < *pool.wait_deadline.get_or_insert(now + wait) {
            Offload::AllExcept(first)
        } else {
            Offload::None
        }
    }

    /// Returns the bulk senders of each tunnel that has any.
    fn loaded_senders(&self) -> impl Iterator<Item = &BulkSenders> {
        self.session_carriers()
            .map(|tunnel| &tunnel.bulk_senders)
            .filter(|senders| senders.count() > 0)
    }

    fn session_carriers(&self) -> impl Iterator<Item = &Tunnel> {
        self.tunnels
            .values()
            .filter(|tunnel| tunnel.carries_sessions())
    }

    fn review_load(&mut self, pool: &mut BulkPool, now: Instant) {
        self.tunnels
            .values_mut()
            .for_each(Tunnel::expire_bulk_senders);
        pool.connections
            .values_mut()
            .for_each(|window| window.expire(pool.rtt, now));
        let is_busy = !pool.connections.is_empty() && self.loaded_senders().next().is_some();
        pool.last_review = now;

        if is_busy {
            pool.review_measurement(now);
        } else {
            pool.bytes_per_rtt = None;
            pool.measurement = None;
        }
    }

    /// Computes the demand, and announces it if it has risen or a review is due.
    fn update_demand(&mut self, pool: &mut BulkPool, is_review: bool, now: Instant) {
        let load = BulkLoad {
            senders: self.loaded_senders().map(BulkSenders::count).sum(),
            tolerates_loss: self.loaded_senders().all(|senders| {
                senders
                    .base_rtt()
                    .is_some_and(|rtt| senders.path.tolerates_loss(rtt))
            }),
            bytes_per_rtt: pool.bytes_per_rtt,
        };

        let max = usize::from(self.config.max_bulk_connections);
        let demand = load.connections().min(max);
        let wanted = demand.max(pool.peer_demand.connections(now).min(max));
        if (demand, wanted) != (pool.demand, pool.wanted) {
            debug!(
                demand,
                wanted,
                open = pool.connections.len(),
                senders = load.senders,
                tolerates_loss = load.tolerates_loss,
                bytes_per_rtt = load.bytes_per_rtt,
                rtt_ms = pool.rtt.as_secs_f64() * 1e3,
                "demand for bulk connections changed"
            );
        }

        if demand > pool.demand || (is_review && demand > 0) {
            self.announce_demand(pool, demand);
        }

        if wanted > 0 {
            pool.last_wanted = now;
        }
        let uses_bbr = demand > 0 && load.tolerates_loss && !pool.connections.is_empty();
        if uses_bbr {
            pool.queue_limit.get_or_insert_default();
        } else {
            pool.queue_limit = None;
        }
        pool.demand = demand;
        pool.wanted = wanted;
    }

    /// Sends the demand on every ready tunnel, and on the first bulk connection.
    fn announce_demand(&mut self, pool: &BulkPool, demand: usize) {
        // The tunnels may still be draining data from before the first bulk connection.
        let first_connection = pool.connections.keys().next().copied();

        for (key, tunnel) in &mut self.tunnels {
            if tunnel.is_ready() && (!tunnel.is_bulk() || Some(*key) == first_connection) {
                tunnel.lanes.push_control(Frame::BulkDemand {
                    connections: demand as u16,
                });
                mark_modified(&mut self.modified, *key);
            }
        }
    }

    /// Closes the connections that are not needed, and retransmits what ended connections may have
    /// lost.
    fn remove_bulk_connections(&mut self, pool: &mut BulkPool, now: Instant) {
        // Only tunnels are subject to revocation and fencing, so no bulk connection may outlive them.
        let has_tunnel = self.session_carriers().next().is_some();
        let keys: Vec<_> = pool.connections.keys().rev().copied().collect();
        for key in keys {
            if let Some(connection) = self.tunnels.get_mut(&key) {
                let is_idle = pool.connections[&key].last_used + IDLE_TIMEOUT <= now;
                if !has_tunnel {
                    connection.close(CloseReason::Recycled, "the last tunnel has closed");
                } else if is_idle && pool.connections.len() > pool.wanted {
                    connection.close(CloseReason::Recycled, "the bulk connection is idle");
                }
                if connection.is_ready() {
                    continue;
                }
                mark_modified(&mut self.modified, key);
            }

            let Some(window) = pool.connections.remove(&key) else {
                continue;
            };
            for (session, offset) in window.undelivered() {
                // A parked session needs nothing: it resumes from the peer's first gap.
                for tunnel in self.tunnels.values_mut() {
                    tunnel.retransmit_from(session, offset);
                }
            }
        }
    }
}

/// Returns the length of the largest segment that a bulk connection can queue now.
fn max_segment_len(connection: &Tunnel) -> usize {
    match (&connection.bulk_link, connection.peer()) {
        (Some(link), Some(peer)) if link.queued_len() < MAX_QUEUED_LEN => {
            (peer.max_frame as usize).min(MAX_DATA_LEN)
        }
        _ => 0,
    }
}

fn mark_modified(modified: &mut Vec<TunnelKey>, key: TunnelKey) {
    if !modified.contains(&key) {
        modified.push(key);
    }
}
