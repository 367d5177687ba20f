//! Generates the drill's test sessions at a steady rate.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_tunnel::{ResetReason, SessionStream};

use super::{
    felt::Felt,
    ways::{Way, Ways},
};
use crate::commands::connect::link::{Link, words};

/// Number of sessions that stay open throughout the outage.
const HELD: usize = 10;
/// How long to wait for the target to close its side of a session.
const PART_WITHIN: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// A request that has no side effects and that any HTTP server responds to.
const ASK: &[u8] = b"HEAD / HTTP/1.1\r\nhost: warren.drill\r\nconnection: close\r\n\r\n";
/// The statuses that a gateway returns when no agent delivered a response.
const NO_ANSWER: [&str; 3] = ["502", "503", "504"];

#[derive(Debug)]
pub(super) struct Load {
    crowd: Crowd,
    over: CancellationToken,
    callers: TaskTracker,
}

/// The state that the session tasks share. Cheap to clone.
#[derive(Debug, Clone)]
struct Crowd {
    link: Link,
    ways: Arc<[Way]>,
    felt: Arc<Mutex<Felt>>,
}

impl Load {
    /// Starts opening `rate` sessions per second, cycling through the targets.
    pub(super) fn start(link: &Link, ways: &Ways, rate: u32) -> Self {
        let felt = Arc::new(Mutex::new(Felt::new(Instant::now())));
        let crowd = Crowd { link: link.clone(), ways: ways.used.clone(), felt };
        let (over, callers) = (CancellationToken::new(), TaskTracker::new());
        callers.spawn(over.clone().run_until_cancelled_owned(crowd.clone().come(rate, callers.clone())));
        Self { crowd, over, callers }
    }

    /// Opens sessions that stay open until [`Self::finish`], to detect interruptions.
    pub(super) async fn hold(&self) {
        let plain: Vec<_> = self.crowd.ways.iter().filter(|way| !way.is_http).collect();
        for way in plain.iter().cycle().take(HELD) {
            let Ok(session) = self.crowd.open(way).await else { continue };
            let (over, felt) = (self.over.clone(), self.crowd.felt.clone());
            self.callers.spawn(async move {
                tokio::select! {
                    cut = session.cut() => {
                        // Some targets close idle connections, which is not caused by the drill.
                        if cut.reason != ResetReason::TargetReset {
                            felt.lock().cut(cut.to_string());
                        }
                    }
                    () = over.cancelled() => part(session).await,
                }
            });
        }
    }

    /// Restarts the measurement and returns the statistics so far.
    pub(super) fn begin(&self) -> Felt {
        std::mem::replace(&mut *self.crowd.felt.lock(), Felt::new(Instant::now()))
    }

    /// Stops opening sessions, waits for the pending ones, and returns the statistics.
    pub(super) async fn end(self) -> Felt {
        self.over.cancel();
        self.callers.close();
        self.crowd.felt.lock().end(Instant::now());
        self.callers.wait().await;
        self.crowd.felt.lock().clone()
    }
}

impl Crowd {
    async fn come(self, rate: u32, callers: TaskTracker) {
        let mut turns = interval(Duration::from_secs(1) / rate);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 0.. {
            turns.tick().await;
            let crowd = self.clone();
            callers.spawn(async move { crowd.call(number % crowd.ways.len()).await });
        }
    }

    async fn call(&self, way: usize) {
        let (way, began) = (&self.ways[way], Instant::now());
        let answered = async {
            let mut session = self.open(way).await?;
            if way.is_http {
                ask(&mut session).await?;
            }
            anyhow::Ok(session)
        };
        let late = |_| Err(anyhow!("no response within {}s", ANSWER_WITHIN.as_secs()));
        match timeout(ANSWER_WITHIN, answered).await.unwrap_or_else(late) {
            Ok(session) => {
                self.felt.lock().opened(began, Instant::now());
                part(session).await;
            }
            Err(why) => self.felt.lock().failed(format!("{}: {why}", way.name)),
        }
    }

    async fn open(&self, way: &Way) -> anyhow::Result<SessionStream> {
        let (session, answer) = self.link.open(&way.path).await?;
        answer.await.map_err(|error| anyhow!(words(&error)))?;
        Ok(session)
    }
}

async fn ask(session: &mut SessionStream) -> anyhow::Result<()> {
    let mut head = [0; "HTTP/1.1 200".len()];
    session.write_all(ASK).await?;
    session.read_exact(&mut head).await?;
    let status = String::from_utf8_lossy(&head[head.len() - 3..]);
    if NO_ANSWER.contains(&&*status) { Err(anyhow!("received HTTP {status}")) } else { Ok(()) }
}

/// Closes the session and waits for the target to close its side.
async fn part(session: SessionStream) {
    // Dropping the session without closing it would reset it.
    let _ = timeout(PART_WITHIN, session.part()).await;
}
