//! The hello frame, which identifies the sender and its supported protocol versions.

use std::fmt;

use warren_net::handover::Generation;

use super::MAX_DATA_LEN;

/// The protocol version of this release.
pub const VERSION: u16 = 1;

/// The first frame in each direction: the sender's identity, versions and limits.
///
/// `version_min`, `version_max` and `gateway_id` are decoded for any version. The other fields are
/// 0 if the two sides have no version in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// Oldest protocol version supported.
    pub version_min: u16,
    /// Newest protocol version supported.
    pub version_max: u16,
    /// The sending gateway's ID, which is stable across restarts. Agents send 0, since their
    /// certificate identifies them.
    pub gateway_id: u64,
    /// Optional feature bits. A feature is used if both sides set its bit. Unknown bits are
    /// ignored.
    pub features: u64,
    /// Identifies this run of the sender. It increases with each start that is not a hot restart.
    pub boot_id: u64,
    /// Tells apart the processes that hot restarts have started since then. Several may run at
    /// once.
    pub generation: u32,
    /// The sequence number of this connection within the sending process. A connection with a
    /// higher number supersedes one with a lower number.
    pub connection_seq: u64,
    /// The index of this tunnel among the agent's parallel tunnels.
    pub slot: u16,
    /// The initial window: bytes that a new session may send before it receives credit.
    pub window: u32,
    /// Maximum data accepted in one data frame, in bytes.
    pub max_frame: u32,
}

impl Hello {
    /// The feature bit of a process that accepts bulk connections, and therefore data that is out
    /// of order.
    pub const BULK_SUPPORT: u64 = 1 << 2;
    /// The feature bit with which the dialing side marks a bulk connection. `connection_seq` then
    /// identifies a tunnel between the same two processes.
    pub const BULK_CONNECTION: u64 = 1 << 3;

    /// Whether the sender opened this connection as a bulk connection rather than as a tunnel.
    pub fn is_bulk_connection(&self) -> bool {
        self.features & Self::BULK_CONNECTION != 0
    }

    /// Creates a hello for this release. The state machine overwrites `window` and `max_frame` from
    /// its configuration.
    pub fn new(boot_id: u64, connection_seq: u64, slot: u16) -> Self {
        Self {
            version_min: VERSION,
            version_max: VERSION,
            gateway_id: 0,
            features: 0,
            boot_id,
            generation: 0,
            connection_seq,
            slot,
            window: 256 * 1024,
            max_frame: MAX_DATA_LEN as u32,
        }
    }

    /// Like [`Self::new`], for a process that hot restarts may replace.
    pub fn for_generation(generation: Generation, connection_seq: u64, slot: u16) -> Self {
        Self {
            generation: generation.number,
            ..Self::new(generation.boot_id, connection_seq, slot)
        }
    }

    /// Identifies the sending process among those of its agent or gateway.
    pub const fn process(&self) -> Generation {
        Generation {
            boot_id: self.boot_id,
            number: self.generation,
        }
    }

    /// Whether the sender's version range includes this release's version.
    pub fn is_version_supported(&self) -> bool {
        self.version_min <= VERSION && VERSION <= self.version_max
    }

    /// Describes both sides' versions and says which one to upgrade. `agent` may be a peer gateway.
    pub(crate) fn version_mismatch_message(gateway: &Self, agent: &Self) -> String {
        let ours = VersionRange(gateway);
        let theirs = VersionRange(agent);
        if agent.gateway_id != 0 {
            return format!(
                "one gateway supports protocol {ours} and the other supports {theirs}; upgrade the older one"
            );
        }
        let older = if gateway.version_max < agent.version_min {
            "gateway"
        } else {
            "agent"
        };
        format!(
            "the gateway supports protocol {ours} and the agent supports {theirs}; upgrade the {older}"
        )
    }
}

struct VersionRange<'a>(&'a Hello);

impl fmt::Display for VersionRange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.version_min, self.0.version_max) {
            (min, max) if min == max => write!(f, "version {min}"),
            (min, max) => write!(f, "versions {min} to {max}"),
        }
    }
}
