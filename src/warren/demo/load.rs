//! Load generation for the demo: a fixed number of short sessions, or continuous background load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    caller::{self, EchoSession},
    ledger::Ledger,
};

/// Number of concurrent clients, which bounds the load on the machine.
const CALLERS: u32 = 24;
/// Number of background clients that each keep one session open.
const STAYERS: u32 = 24;
/// One in this many short sessions fetches the web page instead of using the echo service.
const WEB_SHARE: u32 = 4;
const ROUND_TRIPS: u32 = 3;
/// Delay between messages within a session.
const THINK: Duration = Duration::from_millis(15);
/// Delay between a background client's sessions.
const REST: Duration = Duration::from_millis(150);
/// Delay after a failure, so that clients do not overload a failing system.
const SULK: Duration = Duration::from_millis(50);

/// Opens sessions to the sample services and records the results.
#[derive(Debug, Clone)]
pub(super) struct Places {
    pub(super) echo: String,
    pub(super) web: String,
    pub(super) ledger: Arc<Ledger>,
}

/// Client tasks that run until they are stopped.
#[derive(Debug)]
pub(super) struct Crowd {
    dismissed: CancellationToken,
    callers: JoinSet<()>,
}

/// Runs `count` short sessions, [`CONCURRENT_CLIENTS`] at a time.
pub(super) async fn drive(places: &Places, count: u32) {
    let next = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let (places, next) = (places.clone(), next.clone());
        callers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    break;
                }
                places.short_session(number).await;
            }
        });
    }
    while callers.join_next().await.is_some() {}
}

impl Crowd {
    /// Starts a mix of clients with long-lived sessions and clients with repeated short ones.
    pub(super) fn gather(places: &Places) -> Self {
        let dismissed = CancellationToken::new();
        let mut callers = JoinSet::new();
        for _ in 0..STAYERS {
            callers.spawn(places.clone().stay(dismissed.clone()));
        }
        for number in 0..CALLERS / 2 {
            callers.spawn(places.clone().come_and_go(number, dismissed.clone()));
        }
        Self { dismissed, callers }
    }

    /// Stops the clients and waits for their current sessions to finish.
    pub(super) async fn dismiss(mut self) {
        self.dismissed.cancel();
        while self.callers.join_next().await.is_some() {}
    }
}

impl Places {
    /// Opens a session and uses it briefly. Returns whether it succeeded.
    async fn short_session(&self, number: u32) -> bool {
        let began = Instant::now();
        if number.is_multiple_of(WEB_SHARE) {
            return match caller::fetch(&self.web).await {
                Ok(()) => {
                    self.ledger.opened();
                    true
                }
                Err(failed) => {
                    self.ledger.failed(began, failed, false);
                    false
                }
            };
        }
        let Some(mut session) = self.open(began).await else { return false };
        for _ in 1..ROUND_TRIPS {
            sleep(THINK).await;
            if let Err(failed) = session.say().await {
                self.ledger.failed(began, failed, true);
                return false;
            }
        }
        true
    }

    /// Opens an echo session and records the result.
    pub(super) async fn open(&self, began: Instant) -> Option<EchoSession> {
        match EchoSession::open(&self.echo).await {
            Ok(session) => {
                self.ledger.opened();
                Some(session)
            }
            Err(failed) => {
                self.ledger.failed(began, failed, false);
                None
            }
        }
    }

    async fn stay(self, dismissed: CancellationToken) {
        while !dismissed.is_cancelled() {
            let began = Instant::now();
            if let Some(mut session) = self.open(began).await {
                let lost = loop {
                    sleep(THINK * 2).await;
                    if dismissed.is_cancelled() {
                        return;
                    }
                    if let Err(failed) = session.say().await {
                        break failed;
                    }
                };
                self.ledger.failed(began, lost, true);
            }
            sleep(SULK).await;
        }
    }

    async fn come_and_go(self, first: u32, dismissed: CancellationToken) {
        let mut number = first;
        while !dismissed.is_cancelled() {
            if !self.short_session(number).await {
                sleep(SULK).await;
            }
            number += 1;
            sleep(REST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::{ledger::Totals, targets::Targets};

    #[tokio::test]
    async fn exactly_as_many_sessions_as_asked_are_driven() {
        let targets = Targets::start().await.unwrap();
        let ledger = Arc::new(Ledger::default());
        let places =
            Places { echo: targets.echo.to_string(), web: targets.web.to_string(), ledger: ledger.clone() };
        drive(&places, 50).await;
        assert_eq!(ledger.totals(None, str::to_owned), Totals { opened: 50, ..Totals::default() });
        assert_eq!(ledger.attempts(), 50);
        let crowd = Crowd::gather(&places);
        crowd.dismiss().await;
        assert_eq!(ledger.totals(None, str::to_owned).failed_open, 0);
    }
}
