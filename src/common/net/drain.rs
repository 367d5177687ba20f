//! Decides when a process that is shutting down stops accepting sessions.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How long a process without a successor refuses new sessions before it exits, at most. Requests
/// that have just started can finish in this time.
const FINAL_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A load balancer that has not seen the process ready for this long is assumed to send it no
/// connections.
const READINESS_PROBE_MAX_AGE: Duration = Duration::from_secs(60);

/// Records when a readiness probe last succeeded, which shows that a load balancer may be sending
/// connections to this process. Clones share the record.
#[derive(Debug, Clone, Default)]
pub struct ReadinessProbes(Arc<Mutex<Option<Instant>>>);

impl ReadinessProbes {
    /// Records that a probe has found the process ready.
    pub fn record_success(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns how long to keep accepting connections after readiness has started to fail: nothing
    /// without a recent probe, and otherwise `configured`, but at most half of `drain_timeout`, of
    /// which it is a part.
    pub fn shutdown_delay(&self, configured: Duration, drain_timeout: Duration) -> Duration {
        let is_probed = self
            .0
            .lock()
            .is_some_and(|at| at.elapsed() < READINESS_PROBE_MAX_AGE);
        if is_probed {
            configured.min(drain_timeout / 2)
        } else {
            Duration::ZERO
        }
    }
}

/// Waits until the drain should start, and returns how much of `timeout` it may take. The caller
/// keeps serving new sessions meanwhile.
///
/// A drain moves new sessions to another process. Without one, it would be an outage for as long as
/// any session stays open, and a connection pool never closes its sessions. So the drain starts
/// only when `has_successor` resolves to `true`, when `is_idle` reports that no session is open, or
/// just before the timeout.
pub async fn serve_until_replaceable<F: Future<Output = bool>>(
    timeout: Duration,
    has_successor: impl Fn() -> F,
    is_idle: impl Fn() -> bool,
) -> Duration {
    let started = Instant::now();
    let mut is_logged = false;

    loop {
        let can_hand_over = has_successor().await;
        let remaining = timeout.saturating_sub(started.elapsed());
        if can_hand_over {
            return remaining;
        }
        if is_idle() || remaining <= FINAL_DRAIN_TIMEOUT {
            return remaining.min(FINAL_DRAIN_TIMEOUT);
        }

        if !is_logged {
            tracing::info!(
                "no peer can take over, accepting sessions until the open ones end or the drain times out"
            );
            is_logged = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shutdown_is_delayed_only_after_a_recent_probe() {
        let probes = ReadinessProbes::default();
        let delay_s = |drain_s| {
            probes
                .shutdown_delay(Duration::from_secs(10), Duration::from_secs(drain_s))
                .as_secs()
        };
        assert_eq!(delay_s(30), 0);
        probes.record_success();
        assert_eq!([30, 8, 0].map(delay_s), [10, 4, 0]);
        sleep(READINESS_PROBE_MAX_AGE).await;
        assert_eq!(delay_s(30), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn drain_starts_with_a_successor_or_as_late_as_possible() {
        const NEVER: u128 = u128::MAX;
        // In milliseconds: when a successor appears, when the last session ends, the wait, and the
        // drain.
        for (successor_at, idle_at, wait, drain) in [
            (0, NEVER, 0, 30_000),
            (4_000, NEVER, 4_000, 26_000),
            (NEVER, 0, 0, 500),
            (NEVER, 7_000, 7_000, 500),
            (NEVER, NEVER, 29_500, 500),
        ] {
            let started = Instant::now();
            let now = || started.elapsed().as_millis();
            let timeout = Duration::from_secs(30);
            let left = serve_until_replaceable(
                timeout,
                || ready(now() >= successor_at),
                || now() >= idle_at,
            )
            .await;
            assert_eq!((now(), left.as_millis()), (wait, drain));
        }
    }
}
