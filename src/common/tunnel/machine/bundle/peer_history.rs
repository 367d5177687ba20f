//! What an agent must remember about a gateway process, even without a bundle for it.
//!
//! A bundle is dropped with its last tunnel and session. If an agent responds to a `Resume` with
//! `NotReceived`, the gateway sends the caller's data elsewhere. That data would reach a target twice
//! if an earlier bundle had received the `Open`, or if a later one accepted the tunnel that carries it.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;

use super::abandoned_tunnels::MAX_TRACKED;

/// The sessions that a peer process may have offered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Offered {
    #[default]
    None,
    /// Any session with this ID or a lower one.
    UpTo(u64),
    Any,
}

impl Offered {
    pub(crate) fn may_include(self, session: u64) -> bool {
        self >= Self::UpTo(session)
    }
}

/// What one peer process has sent to its successive bundles. Clones share the history.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerHistory(Arc<Mutex<History>>);

#[derive(Debug, Default)]
struct History {
    offered: Offered,
    /// The `connection_seq` of the tunnels that the peer has abandoned. Only those that have not
    /// joined yet matter, and they were dialed recently, so the lowest number is forgotten first.
    abandoned: BTreeSet<u64>,
}

impl PeerHistory {
    /// For a peer that may have had earlier bundles under another ID.
    pub(crate) fn unknown() -> Self {
        let history = Self::default();
        history.0.lock().offered = Offered::Any;
        history
    }

    /// Whether a clone exists.
    pub(crate) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub(crate) fn offered(&self) -> Offered {
        self.0.lock().offered
    }

    /// Records an `Open` frame.
    pub(crate) fn record_offered(&self, session: u64) {
        let offered = &mut self.0.lock().offered;
        *offered = Offered::UpTo(session).max(*offered);
    }

    /// Records an `Abandon` frame.
    pub(super) fn record_abandoned(&self, connection_seq: u64) {
        let abandoned = &mut self.0.lock().abandoned;
        abandoned.insert(connection_seq);
        if abandoned.len() > MAX_TRACKED {
            abandoned.pop_first();
        }
    }

    pub(super) fn has_abandoned(&self, connection_seq: u64) -> bool {
        self.0.lock().abandoned.contains(&connection_seq)
    }
}
