//! Tracks abandoned tunnels, and whether the peer has been told about each.
//!
//! Before a session resumes, the peer must know that all of its earlier tunnels are abandoned.
//! Otherwise, a late frame on one of them could move the session back. An announcement is lost if
//! the tunnel that carries it fails too, so the next tunnel repeats it.

use std::collections::{BTreeSet, VecDeque};

use super::TunnelKey;

/// Maximum number of abandoned tunnels that are remembered for each side. Older ones are forgotten,
/// since the peer has detected their failure by then.
pub(super) const MAX_TRACKED: usize = 32;

/// Tracks which tunnels this side has abandoned, and whether the peer has been notified. Tunnels
/// are identified by their `connection_seq`.
#[derive(Debug, Default)]
pub(super) struct AbandonedTunnels {
    /// The tunnels that have ended on this side, in that order. Their numbers do not give it,
    /// because one tunnel can outlive any number of later ones.
    ended: VecDeque<EndedTunnel>,
    has_forgotten_tunnels: bool,
}

#[derive(Debug)]
struct EndedTunnel {
    connection_seq: u64,
    /// The live tunnel that has carried its `Abandon` frame.
    announced_on: Option<TunnelKey>,
}

impl AbandonedTunnels {
    /// Records that a tunnel has ended. Any `Abandon` frames that it carried may be lost, so they
    /// will be sent again.
    pub(super) fn record_ended(&mut self, key: TunnelKey, connection_seq: u64) {
        for tunnel in &mut self.ended {
            tunnel.announced_on.take_if(|carrier| *carrier == key);
        }

        self.ended.push_back(EndedTunnel {
            connection_seq,
            announced_on: None,
        });
        if self.ended.len() > MAX_TRACKED {
            self.ended.pop_front();
            self.has_forgotten_tunnels = true;
        }
    }

    /// Returns the abandoned tunnels to announce on tunnel `key`, and marks them as announced
    /// there.
    pub(super) fn take_announcements(&mut self, key: TunnelKey) -> BTreeSet<u64> {
        let mut connection_seqs = BTreeSet::new();
        for tunnel in &mut self.ended {
            if tunnel.announced_on.is_none() {
                tunnel.announced_on = Some(key);
                connection_seqs.insert(tunnel.connection_seq);
            }
        }
        connection_seqs
    }

    /// Returns `false` only if the tunnel has certainly not ended in this bundle.
    pub(super) fn may_have_ended(&self, connection_seq: u64) -> bool {
        let mut ended = self.ended.iter();
        self.has_forgotten_tunnels || ended.any(|tunnel| tunnel.connection_seq == connection_seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_tunnel_is_not_taken_for_one_of_another_bundle() {
        let mut abandoned = AbandonedTunnels::default();
        abandoned.record_ended(TunnelKey(1), 1);
        assert!(abandoned.may_have_ended(1) && !abandoned.may_have_ended(2));

        for number in 2..100 {
            abandoned.record_ended(TunnelKey(number), number);
        }
        assert!(abandoned.may_have_ended(1));
        assert_eq!(
            abandoned.take_announcements(TunnelKey(100)).len(),
            MAX_TRACKED
        );
    }
}
