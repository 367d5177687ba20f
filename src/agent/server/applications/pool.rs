//! A pool of idle connections to applications.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::time::sleep;
use warren_core::{
    config::{Credentials, HttpTls},
    destination::Target,
};

use super::Line;

/// Many servers close an idle connection after 5 s.
const IDLE: Duration = Duration::from_secs(4);
/// Maximum number of idle connections per key.
const KEPT_MAX: usize = 64;

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Pool(Arc<Mutex<Kept>>);

/// What two requests must have in common to share a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    /// A request without credentials must not leave bytes on a connection that will carry another resource's.
    pub(super) resource: String,
    /// The same applies to a later version of the same resource. `egress_generation` does not separate the
    /// versions, because the gateway can delay a session until after the config has changed.
    pub(super) credentials: Option<Credentials>,
    /// Identifies the egress policy under which the connection was opened.
    pub(super) rules: u64,
    pub(super) target: Target,
    pub(super) tls: HttpTls,
    /// The `Host` value that the application expects.
    pub(super) authority: String,
    pub(super) is_http2: bool,
}

#[derive(Debug, Default)]
struct Kept {
    /// Each connection with the time of its last use, oldest first.
    lines: HashMap<Key, Vec<(Instant, Line)>>,
    /// Whether a task is running that closes expired connections.
    has_sweeper: bool,
}

impl Pool {
    pub(super) fn take(&self, key: &Key) -> Option<Line> {
        let mut kept = self.0.lock();
        let lines = kept.lines.get_mut(key)?;
        while let Some((used, line)) = lines.pop() {
            if used.elapsed() < IDLE && line.is_ready() {
                return Some(line);
            }
        }
        None
    }

    pub(super) fn put(&self, key: Key, line: Line) {
        if line.is_old() || !line.is_ready() {
            return;
        }
        let mut kept = self.0.lock();
        let lines = kept.lines.entry(key).or_default();
        if lines.len() < KEPT_MAX {
            lines.push((Instant::now(), line));
        }
        if !std::mem::replace(&mut kept.has_sweeper, true) {
            tokio::spawn(self.clone().sweep());
        }
    }

    /// Closes expired connections until the pool is empty.
    async fn sweep(self) {
        loop {
            sleep(IDLE).await;
            let mut kept = self.0.lock();
            for lines in kept.lines.values_mut() {
                lines.retain(|(used, line)| used.elapsed() < IDLE && line.is_ready());
            }
            kept.lines.retain(|_, lines| !lines.is_empty());
            if kept.lines.is_empty() {
                kept.has_sweeper = false;
                return;
            }
        }
    }
}

impl Key {
    /// Returns the TLS server name: the authority's host.
    pub(super) fn host(&self) -> &str {
        let host = match self.authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => host,
            _ => &self.authority,
        };
        host.trim_start_matches('[').trim_end_matches(']')
    }
}
