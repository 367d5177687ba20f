//! The gateways that share the store.

use serde::{Deserialize, Serialize};
use warren_core::id::GatewayId;

/// A gateway that uses this store, as described by its heartbeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRecord {
    pub id: GatewayId,
    /// The public URL for agents and users.
    pub url: String,
    /// The listen address that it reports.
    pub address: String,
    pub version: String,
    /// Seconds since its last heartbeat, by the database's clock.
    pub heartbeat_age_s: u64,
}

impl GatewayRecord {
    /// A gateway counts as dead after this many seconds without a heartbeat.
    pub const MAX_HEARTBEAT_AGE_S: u64 = 10;

    pub fn is_alive(&self) -> bool {
        self.heartbeat_age_s <= Self::MAX_HEARTBEAT_AGE_S
    }
}

/// The version of a live gateway's observations, or `None` if it has never saved any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservationSummary {
    pub gateway: GatewayId,
    pub version: Option<ObservationVersion>,
}

/// Identifies one save of a gateway's observations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservationVersion {
    /// A random number below 2^63. Observations of different epochs are unrelated.
    pub epoch: u64,
    /// Counts the saves of the epoch, from 1.
    pub number: u64,
}
