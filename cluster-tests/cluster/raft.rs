//! Reads a member's own view of Raft.

use std::net::SocketAddr;

use warren_testkit::http;

/// A member's Raft state, as reported by its metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RaftStatus {
    pub(crate) term: u64,
    /// Whether it has the leader's role. It may have lost its quorum.
    pub(crate) is_leader: bool,
    /// Whether it is in contact with a majority.
    pub(crate) has_quorum: bool,
    pub(crate) revision: u64,
    /// The number of voters in the membership that it has applied.
    pub(crate) voters: usize,
    /// How many elections it has started.
    pub(crate) elections_started: u64,
    /// Whether it has stopped participating in Raft.
    pub(crate) stopped: bool,
}

impl RaftStatus {
    /// Reads the metrics at `address`. Returns `None` if the member does not respond.
    pub(crate) fn scrape(address: SocketAddr) -> Option<Self> {
        let (status, text) = http::get(address, "/metrics").ok()?;
        let integer = |name| http::sum_samples(&text, name, "") as u64;
        (status == 200).then(|| Self {
            term: integer("warren_raft_term"),
            is_leader: integer("warren_raft_is_leader") == 1,
            has_quorum: integer("warren_group_has_quorum") == 1,
            revision: integer("warren_group_config_revision"),
            voters: integer("warren_group_voters") as usize,
            elections_started: integer("warren_raft_elections_total"),
            stopped: http::sum_samples(&text, "warren_condition", "raft_stopped") > 0.0,
        })
    }
}
