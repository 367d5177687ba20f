//! Who the sender is, and which versions of the protocol it supports.

use std::fmt;

use super::DATA_MAX;

/// The protocol version of this release.
pub const VERSION: u16 = 1;

/// Who the sender is and what it accepts. The first frame in each direction.
///
/// `version_min`, `version_max` and `place` are read in a hello of any version. The other fields are 0 when
/// the two sides have no version in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// Oldest protocol version supported.
    pub version_min: u16,
    /// Newest protocol version supported.
    pub version_max: u16,
    /// Number of the sending gateway, the same after a restart. Agents send 0: their certificate names them.
    pub place: u64,
    /// Bits of optional features. The two sides use the features that both have set; unknown bits are
    /// ignored.
    pub features: u64,
    /// Number of this process start. An agent's grows each time.
    pub boot: u64,
    /// Counts the connections of one process start. A higher epoch replaces a lower one.
    pub epoch: u64,
    /// Which of the agent's parallel tunnels this is.
    pub slot: u16,
    /// Bytes that a new session may send before any credit.
    pub window: u32,
    /// Most bytes accepted in one data frame.
    pub max_frame: u32,
}

impl Hello {
    /// A hello of this release. Window and frame size are filled in by the machine's configuration.
    pub fn new(boot: u64, epoch: u64, slot: u16) -> Self {
        Self {
            version_min: VERSION,
            version_max: VERSION,
            place: 0,
            features: 0,
            boot,
            epoch,
            slot,
            window: 256 * 1024,
            max_frame: DATA_MAX as u32,
        }
    }

    /// Whether this release supports one of its versions.
    pub fn is_spoken(&self) -> bool {
        self.version_min <= VERSION && VERSION <= self.version_max
    }

    /// Tells people on both sides which versions are supported, and which side to upgrade. `agent` may be
    /// another gateway.
    pub(crate) fn no_common_version(gateway: &Self, agent: &Self) -> String {
        let (ours, theirs) = (Versions(gateway), Versions(agent));
        if agent.place != 0 {
            return format!(
                "one gateway supports protocol {ours} and the other supports {theirs}; upgrade the older one"
            );
        }
        let older = if gateway.version_max < agent.version_min { "gateway" } else { "agent" };
        format!("the gateway supports protocol {ours} and the agent supports {theirs}; upgrade the {older}")
    }
}

struct Versions<'a>(&'a Hello);

impl fmt::Display for Versions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.version_min, self.0.version_max) {
            (min, max) if min == max => write!(f, "version {min}"),
            (min, max) => write!(f, "versions {min} to {max}"),
        }
    }
}
