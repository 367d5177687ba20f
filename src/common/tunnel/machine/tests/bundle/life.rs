//! Records what the applications on both sides of a simulated session did and observed.

use std::{sync::LazyLock, time::Instant};

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::net::{AGENT, GATEWAY};

/// The history of one session.
#[derive(Debug)]
pub(super) struct Life {
    pub(super) id: u64,
    pub(super) opened_at: Instant,
    /// Indexed by side.
    pub(super) grips: [Grip; 2],
    /// How many times the session was offered to the agent's application.
    pub(super) offered: u32,
    /// When the agent's application responded, and whether it accepted.
    pub(super) answered: Option<(Instant, bool)>,
    /// The gateway has learned that the session was accepted.
    pub(super) opened: bool,
    /// The gateway was notified that the open never reached the agent.
    pub(super) unheard: bool,
    /// The gateway was notified that the session was lost before any data was written.
    pub(super) unsaid: bool,
}

/// One application's view of a session.
#[derive(Debug, Default)]
pub(super) struct Grip {
    /// The application may use the session.
    pub(super) held: bool,
    /// The application reset the session or released it early.
    pub(super) cut: bool,
    /// The application was notified that the session was lost.
    pub(super) lost: bool,
    /// The application is waiting for a `Readable` event.
    pub(super) read_waits: bool,
    pub(super) write_waits: bool,
    pub(super) written: u64,
    pub(super) finished: bool,
    pub(super) read: u64,
    pub(super) end_seen: bool,
    /// The application reads nothing before this time.
    pub(super) pauses_until: Option<Instant>,
}

impl Grip {
    /// Whether this side has closed its direction and read to EOF.
    pub(super) fn is_done(&self) -> bool {
        self.finished && self.end_seen
    }
}

impl Life {
    pub(super) fn new(id: u64, opened_at: Instant) -> Self {
        let gateway = Grip { held: true, ..Grip::default() };
        let grips = [gateway, Grip::default()];
        Self {
            id,
            opened_at,
            grips,
            offered: 0,
            answered: None,
            opened: false,
            unheard: false,
            unsaid: false,
        }
    }

    /// Whether the session ended early, through an application or an acceptable loss.
    pub(super) fn is_cut(&self) -> bool {
        self.grips.iter().any(|grip| grip.cut || grip.lost)
    }

    /// Whether both applications read all data and EOF.
    pub(super) fn is_whole(&self) -> bool {
        self.grips.iter().all(Grip::is_done)
            && self.grips[AGENT].read == self.grips[GATEWAY].written
            && self.grips[GATEWAY].read == self.grips[AGENT].written
    }
}

const PERIOD: usize = 65_521;

/// Test data that depends on the session, direction and offset, so that any gap, duplicate or mix-up is
/// detected.
pub(super) fn pattern(id: u64, writer: usize, offset: u64, len: usize) -> Bytes {
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let mut rng = StdRng::seed_from_u64(1);
        let once: Vec<u8> = (0..PERIOD).map(|_| rng.random()).collect();
        Bytes::from([once.clone(), once].concat())
    });
    assert!(len <= PERIOD);
    let start = id.wrapping_mul(7919).wrapping_add(writer as u64 * 13_001).wrapping_add(offset);
    let start = (start % PERIOD as u64) as usize;
    NOISE.slice(start..start + len)
}
