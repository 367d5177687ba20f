//! What an agent or a gateway needs to know about a hot restart.
//!
//! In a hot restart, the running process starts its *successor* and hands over to it. The old
//! process then *lingers* as a *predecessor* until its sessions have ended.
//! `src/cli/process/serve/hot_restart.rs` runs the handover.

use std::{
    io,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use warren_core::{group::instance::AgentInstance, net::destination::ResolvedNames};

use crate::dial::ExportedAnswer;

/// Maximum number of predecessors. One more hot restart drains the oldest.
pub const MAX_PREDECESSORS: usize = 8;
/// How often a lingering process reports its sessions to its successor.
pub const SESSION_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a process lingers before it drains.
pub const MAX_LINGER_TIME: Duration = Duration::from_secs(24 * 3_600);
/// How long a process lingers even without sessions, because some may be on their way to it.
pub const MIN_LINGER_TIME: Duration = Duration::from_secs(2);

/// The result of scraping one predecessor.
#[derive(Debug)]
pub struct PredecessorMetrics {
    pub generation: u32,
    /// In the Prometheus text format, or `None` if the process has not responded.
    pub text: Option<String>,
}

/// Identifies a process among those of one agent or gateway.
///
/// A hot restart keeps the boot ID and passes it on in memory. Any other start, including that of a
/// copied data directory, gets a new one. A handover and a clone therefore never look alike.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Generation {
    /// Increases with each start that is not a hot restart.
    pub boot_id: u64,
    /// Starts at 0 for each boot ID, and increases with each attempt at a hot restart.
    pub number: u32,
}

/// What a process tells its successor when it releases the state that only one process may use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleasedState {
    /// The successor numbers its sessions from here on, so that the two never use the same number.
    pub first_session_number: u64,
    /// Agent: the number of verified tunnels.
    pub tunnels: usize,
    /// Agent: whether it is a member of its group, and its Raft log works.
    pub is_member: bool,
    /// Agent: whether it has failed to bind its peer port.
    pub lacks_peer_port: bool,
    /// Agent: the last good DNS answers, without which a DNS outage would stop the successor.
    pub dns_answers: Vec<ExportedAnswer>,
    /// Agent: the addresses of the names in `egress.deny`, which must stay blocked in such an outage.
    pub denied_names: ResolvedNames,
    /// Gateway: the loopback port on which it will accept tunnels while it lingers.
    pub port: u16,
}

impl Generation {
    /// Returns the first generation of a process that keeps no history of its starts. `random` must
    /// be uniformly distributed.
    pub fn first(now: SystemTime, random: u64) -> Self {
        let now_ms = now
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis();
        let instance =
            AgentInstance::after(None, u64::try_from(now_ms).unwrap_or_default(), random);
        Self {
            boot_id: instance.boot_id,
            number: 0,
        }
    }
}

impl ReleasedState {
    /// Returns the state of a process whose latest session has the number `last`. It opens more
    /// sessions until the handover is complete, so this leaves a gap of at least a million.
    pub fn after_session(last: u64) -> Self {
        const GAP: u64 = 1_000_000;
        Self {
            first_session_number: last.next_multiple_of(GAP) + GAP,
            ..Self::default()
        }
    }
}

/// Writes each message as one line of JSON.
///
/// # Errors
///
/// Fails if a message cannot be serialized, or if the write fails.
pub async fn write_json_lines(
    writer: &mut (impl AsyncWrite + Unpin),
    messages: &[impl Serialize],
) -> io::Result<()> {
    let mut text = Vec::new();
    for message in messages {
        serde_json::to_writer(&mut text, message)?;
        text.push(b'\n');
    }
    writer.write_all(&text).await
}
