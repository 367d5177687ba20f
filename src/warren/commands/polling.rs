//! The interval and the retry policy of the commands that poll for `--follow`.

use std::time::{Duration, Instant};

use warren_client::RpcError;
use warren_terminal::output::print_stderr;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for the host of a gateway or an agent to reboot.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The consecutive failures of one request.
#[derive(Debug, Default)]
pub(super) struct Outage {
    started: Option<Instant>,
}

impl Outage {
    /// Prints the first error. Returns `error` if the request should not be repeated.
    pub(super) fn record_failure(&mut self, error: RpcError, now: Instant) -> Result<(), RpcError> {
        if !error.is_transient() || self.started.is_some_and(|at| now >= at + OUTAGE_TIMEOUT) {
            return Err(error);
        }
        if self.started.is_none() {
            print_stderr(format_args!("{error}; retrying"));
            self.started = Some(now);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_transient_errors_are_retried_and_only_until_the_timeout() {
        let start = Instant::now();
        let mut outage = Outage::default();
        let mut is_retried = |status: Status, elapsed: Duration| {
            outage
                .record_failure(status.into(), start + elapsed)
                .is_ok()
        };
        assert!(!is_retried(Status::unauthenticated(""), Duration::ZERO));
        assert!(is_retried(Status::unavailable(""), Duration::ZERO));
        assert!(is_retried(Status::unavailable(""), OUTAGE_TIMEOUT / 2));
        assert!(!is_retried(Status::unavailable(""), OUTAGE_TIMEOUT));
    }
}
