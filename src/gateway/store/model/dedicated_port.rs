//! Dedicated ports, each of which leads to one resource and belongs to one caller.

use serde::{Deserialize, Serialize};
use warren_core::id::{GroupId, Name, Tenant};

use super::CallerRecord;

/// A port, and the resource that it leads to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedicatedPort {
    pub port: u16,
    pub group: GroupId,
    pub resource: Name,
}

/// The current or last use of a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    pub port: DedicatedPort,
    pub holder: PortHolder,
    pub tenant: Tenant,
    /// Increases with every change to this port.
    pub version: u64,
}

impl PortRecord {
    /// Versions keep up with the store's clock, at this rate.
    pub const VERSIONS_PER_SECOND: u64 = 1_000_000;
}

/// Whether a caller has a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortHolder {
    /// This caller has it. The caller may have expired.
    Caller(Box<CallerRecord>),
    /// The port was released at this time, by the database's clock.
    Released { at_s: u64 },
}

/// The result of saving a caller together with its ports. Unless it is `Saved`, nothing was
/// changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortSaveOutcome {
    /// Holds the ports that changed, which include all that the caller now has.
    Saved(Vec<PortRecord>),
    /// This port belongs to another caller or is quarantined.
    PortTaken(u16),
    /// Another request has changed or deleted the caller.
    CallerChanged,
}

/// When gateways have used the table of ports. Times are in Unix seconds, by the database's clock.
///
/// A restored store looks like one that nobody has used since the backup. If that gap is shorter
/// than the quarantine, no port can have moved to another resource in the lost history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortActivity {
    /// When a gateway last used the table.
    pub active_s: u64,
    /// When the last long gap ended, or 0.
    pub resumed_s: u64,
    /// The latest version from before that gap.
    pub version_before_gap: u64,
}
