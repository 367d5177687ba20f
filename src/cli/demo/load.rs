//! Load generation for the demo: a fixed number of short sessions, or continuous background load.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream};
use tokio::{task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    sample_clients::{self, EchoSession},
    session_stats::{FailedAt, SessionStats},
};

/// Number of concurrent clients, which bounds the load on the machine.
const CONCURRENT_CLIENTS: u32 = 24;
/// Number of background clients that each keep one session open.
const LONG_LIVED_CLIENTS: u32 = 24;
/// One in this many short sessions fetches the web page instead of using the echo service.
const HTTP_ONE_IN: u32 = 4;
const ROUND_TRIPS: u32 = 3;
/// Delay between messages within a session.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(15);
/// Delay between a background client's sessions.
const SESSION_INTERVAL: Duration = Duration::from_millis(150);
/// Delay after a failure, so that clients do not overload a failing system.
const FAILURE_BACKOFF: Duration = Duration::from_millis(50);

/// Opens sessions to the sample services and records the results.
#[derive(Debug, Clone)]
pub(super) struct LoadClient {
    pub(super) echo: String,
    pub(super) web: String,
    pub(super) stats: Arc<SessionStats>,
}

/// Client tasks that run until they are stopped.
#[derive(Debug)]
pub(super) struct BackgroundLoad {
    cancel: CancellationToken,
    tasks: JoinSet<()>,
}

/// Runs `count` short sessions, [`CONCURRENT_CLIENTS`] at a time.
pub(super) async fn run_sessions(client: &LoadClient, count: u32) {
    stream::iter(0..count)
        .for_each_concurrent(CONCURRENT_CLIENTS as usize, |number| async move {
            client.run_short_session(number).await;
        })
        .await;
}

impl BackgroundLoad {
    /// Starts a mix of clients with long-lived sessions and clients with repeated short ones.
    pub(super) fn start(client: &LoadClient) -> Self {
        let cancel = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for _ in 0..LONG_LIVED_CLIENTS {
            tasks.spawn(client.clone().hold_sessions(cancel.clone()));
        }
        for number in 0..CONCURRENT_CLIENTS / 2 {
            tasks.spawn(client.clone().repeat_short_sessions(number, cancel.clone()));
        }
        Self { cancel, tasks }
    }

    /// Stops the clients and waits for their current sessions to finish.
    pub(super) async fn stop(mut self) {
        self.cancel.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

impl LoadClient {
    /// Opens a session and uses it briefly. Returns whether it succeeded.
    async fn run_short_session(&self, number: u32) -> bool {
        let started = Instant::now();
        if number.is_multiple_of(HTTP_ONE_IN) {
            return match sample_clients::fetch_page(&self.web).await {
                Ok(()) => {
                    self.stats.record_open();
                    true
                }
                Err(failure) => {
                    self.stats.record_failure(started, failure, FailedAt::Open);
                    false
                }
            };
        }

        let Some(mut session) = self.open_echo_session(started).await else {
            return false;
        };
        for _ in 1..ROUND_TRIPS {
            sleep(MESSAGE_INTERVAL).await;
            if let Err(failure) = session.echo_once().await {
                self.stats
                    .record_failure(started, failure, FailedAt::Transfer);
                return false;
            }
        }

        true
    }

    /// Opens an echo session and records the result.
    pub(super) async fn open_echo_session(&self, started: Instant) -> Option<EchoSession> {
        match EchoSession::open(&self.echo).await {
            Ok(session) => {
                self.stats.record_open();
                Some(session)
            }
            Err(failure) => {
                self.stats.record_failure(started, failure, FailedAt::Open);
                None
            }
        }
    }

    async fn hold_sessions(self, cancel: CancellationToken) {
        while !cancel.is_cancelled() {
            let started = Instant::now();
            if let Some(mut session) = self.open_echo_session(started).await {
                let last_failure = loop {
                    sleep(MESSAGE_INTERVAL * 2).await;
                    if cancel.is_cancelled() {
                        return;
                    }
                    if let Err(failure) = session.echo_once().await {
                        break failure;
                    }
                };
                self.stats
                    .record_failure(started, last_failure, FailedAt::Transfer);
            }

            sleep(FAILURE_BACKOFF).await;
        }
    }

    async fn repeat_short_sessions(self, first: u32, cancel: CancellationToken) {
        let mut number = first;
        while !cancel.is_cancelled() {
            if !self.run_short_session(number).await {
                sleep(FAILURE_BACKOFF).await;
            }
            number += 1;
            sleep(SESSION_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{sample_services::SampleServices, session_stats::SessionTotals};

    #[tokio::test]
    async fn run_sessions_opens_requested_count() {
        let targets = SampleServices::start().await.unwrap();
        let stats = Arc::new(SessionStats::default());
        let client = LoadClient {
            echo: targets.echo.to_string(),
            web: targets.web.to_string(),
            stats: stats.clone(),
        };
        run_sessions(&client, 50).await;
        assert_eq!(
            stats.totals(None, str::to_owned),
            SessionTotals {
                opened: 50,
                ..SessionTotals::default()
            }
        );
        assert_eq!(stats.open_attempts(), 50);
        let background = BackgroundLoad::start(&client);
        background.stop().await;
        assert_eq!(stats.totals(None, str::to_owned).failed_open, 0);
    }
}
