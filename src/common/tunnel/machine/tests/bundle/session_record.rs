//! Records what the applications on both sides of a simulated session did and observed.

use std::{sync::LazyLock, time::Instant};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::network::{AGENT, GATEWAY};

/// The history of one session.
#[derive(Debug)]
pub(super) struct SessionRecord {
    pub(super) id: u64,
    pub(super) opened_at: Instant,
    /// Indexed by side.
    pub(super) views: [AppView; 2],
    /// How many times the session was offered to the agent's application.
    pub(super) offered: u32,
    /// When the agent's application responded, and whether it accepted.
    pub(super) answered: Option<(Instant, bool)>,
    /// The gateway has learned that the session was accepted.
    pub(super) opened: bool,
    /// The gateway was notified that the open never reached the agent.
    pub(super) open_not_received: bool,
    /// The gateway was notified that the session was lost before any data was written.
    pub(super) lost_before_data: bool,
}

/// One application's view of a session.
#[derive(Debug, Default)]
pub(super) struct AppView {
    /// The application may use the session.
    pub(super) held: bool,
    /// The application reset the session or released it early.
    pub(super) aborted: bool,
    /// The application was notified that the session was lost.
    pub(super) lost: bool,
    /// The application is waiting for a `Readable` event.
    pub(super) read_blocked: bool,
    pub(super) write_blocked: bool,
    pub(super) written: u64,
    pub(super) finished: bool,
    pub(super) read: u64,
    pub(super) saw_eof: bool,
    /// The application reads nothing before this time.
    pub(super) pauses_until: Option<Instant>,
}

impl AppView {
    /// Whether this side has closed its direction and read to EOF.
    pub(super) fn is_done(&self) -> bool {
        self.finished && self.saw_eof
    }
}

impl SessionRecord {
    pub(super) fn new(id: u64, opened_at: Instant) -> Self {
        let gateway = AppView {
            held: true,
            ..AppView::default()
        };
        let views = [gateway, AppView::default()];
        Self {
            id,
            opened_at,
            views,
            offered: 0,
            answered: None,
            opened: false,
            open_not_received: false,
            lost_before_data: false,
        }
    }

    /// Whether the session ended early, through an application or an acceptable loss.
    pub(super) fn is_aborted(&self) -> bool {
        self.views.iter().any(|view| view.aborted || view.lost)
    }

    /// Whether both applications read all data and EOF.
    pub(super) fn is_complete(&self) -> bool {
        self.views.iter().all(AppView::is_done)
            && self.views[AGENT].read == self.views[GATEWAY].written
            && self.views[GATEWAY].read == self.views[AGENT].written
    }
}

const PERIOD: usize = 65_521;

/// Test data that depends on the session, direction and offset, so that any gap, duplicate or
/// mix-up is detected.
pub(super) fn pattern(id: u64, writer: usize, offset: u64, len: usize) -> Bytes {
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let mut rng = StdRng::seed_from_u64(1);
        let once: Vec<u8> = (0..PERIOD).map(|_| rng.random()).collect();
        Bytes::from([once.clone(), once].concat())
    });
    assert!(len <= PERIOD);
    let start = id
        .wrapping_mul(7919)
        .wrapping_add(writer as u64 * 13_001)
        .wrapping_add(offset);
    let start = (start % PERIOD as u64) as usize;
    NOISE.slice(start..start + len)
}
