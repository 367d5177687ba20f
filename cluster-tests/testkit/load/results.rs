//! What callers observed of their sessions.

use std::{fmt, io, net::SocketAddr, ops::Deref, time::Duration};

use super::Latencies;

/// One session as its caller observed it. Times are [uptimes](crate::wait::uptime).
#[derive(Debug, Clone)]
pub struct CallerSession {
    /// The caller's address, which also appears in the gateway's session record.
    pub local_addr: Option<SocketAddr>,
    /// How many addresses the caller tried.
    pub addresses_tried: usize,
    pub started: Duration,
    /// When the first response arrived.
    pub opened: Option<Duration>,
    pub ended: Duration,
    /// The latency of each response. The first includes connecting.
    pub latencies: Vec<Duration>,
    pub outcome: Result<(), SessionError>,
}

/// Why a session failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionError {
    /// It ended with an error.
    Lost(String),
    /// The caller gave up waiting.
    TimedOut,
    /// It ended without an error, but before all bytes had arrived.
    Truncated(String),
    /// Unexpected data arrived.
    Corrupted(String),
}

/// The sessions of a load, ordered by start time.
#[derive(Debug)]
pub struct LoadResults(pub Vec<CallerSession>);

impl CallerSession {
    /// Returns a session that has done nothing yet.
    pub fn starting_at(started: Duration) -> Self {
        Self {
            local_addr: None,
            addresses_tried: 0,
            started,
            opened: None,
            ended: started,
            latencies: Vec::new(),
            outcome: Ok(()),
        }
    }
}

impl fmt::Display for CallerSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            local_addr,
            started,
            opened,
            ended,
            outcome,
            ..
        } = self;
        write!(
            f,
            "{local_addr:?}: started {started:.3?}, opened {opened:.3?}, ended {ended:.3?}: {outcome:?}"
        )
    }
}

impl From<io::Error> for SessionError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Truncated(error.to_string()),
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Lost(error.to_string()),
        }
    }
}

impl LoadResults {
    /// Describes each session that failed.
    pub fn failures(&self) -> Vec<String> {
        let failed = self.iter().filter(|session| session.outcome.is_err());
        failed.map(ToString::to_string).collect()
    }

    /// Panics if a session failed.
    #[track_caller]
    pub fn assert_no_failures(self) -> Self {
        let failures = self.failures();
        assert!(
            failures.is_empty(),
            "{} of {} sessions failed: {failures:#?}",
            failures.len(),
            self.len()
        );
        self
    }

    /// Returns the latencies of all responses.
    pub fn latencies(&self) -> Latencies {
        self.iter()
            .flat_map(|session| &session.latencies)
            .copied()
            .collect()
    }

    /// Returns the sessions that started at or after `time`.
    pub fn since(&self, time: Duration) -> Self {
        Self(self[self.partition_point(|session| session.started < time)..].to_vec())
    }
}

impl Deref for LoadResults {
    type Target = [CallerSession];

    fn deref(&self) -> &[CallerSession] {
        &self.0
    }
}
