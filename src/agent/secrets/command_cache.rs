//! Caches the output of an `exec:` source, and limits how often its command runs.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_core::id::Name;

use crate::{
    config::SecretSource, local_sources::SourceError, release::SecretValue,
    timeouts::CommandTimeouts,
};

/// How recent a secret must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Cached,
    /// A target has rejected the cached value.
    Refreshed,
}

/// What one secret's command has returned.
pub(crate) struct CommandCache {
    pub(crate) source: SecretSource,
    last_run: Mutex<Option<CommandRun>>,
    /// Held while the command runs, so that the lookups that wait for it share its result.
    running: Arc<tokio::sync::Mutex<()>>,
    timeouts: CommandTimeouts,
}

struct CommandRun {
    /// The latest value of any run. An error only if there has never been one.
    result: Result<SecretValue, SourceError>,
    has_failed: bool,
    ended_at: Instant,
    cause: Freshness,
}

impl CommandCache {
    pub(crate) fn new(source: SecretSource) -> Self {
        Self {
            source,
            last_run: Mutex::default(),
            running: Arc::default(),
            timeouts: CommandTimeouts::DEFAULT,
        }
    }

    /// Returns the secret, and runs the command first if that is due. A run counts whether or not
    /// it succeeds, so a command that fails does not run for each login.
    pub(crate) async fn get(
        self: Arc<Self>,
        name: Name,
        freshness: Freshness,
    ) -> Result<SecretValue, SourceError> {
        if let Some(result) = self.cached(freshness) {
            return result;
        }
        let running = self.running.clone().lock_owned().await;
        if let Some(result) = self.cached(freshness) {
            return result;
        }
        // In its own task, so that the run also counts if this lookup's caller disconnects.
        let run = tokio::spawn(async move {
            let _running = running;
            self.run(&name, freshness).await
        });
        run.await.unwrap_or(Err(SourceError::Timeout))
    }

    fn cached(&self, freshness: Freshness) -> Option<Result<SecretValue, SourceError>> {
        let last_run = self.last_run.lock();
        let run = last_run.as_ref()?;
        (run.ended_at.elapsed() < run.lifetime(freshness, &self.timeouts))
            .then(|| run.result.clone())
    }

    async fn run(&self, name: &Name, cause: Freshness) -> Result<SecretValue, SourceError> {
        let output = self.source.read().await;
        let has_failed = output.is_err();

        let mut last_run = self.last_run.lock();
        let result = match (output, last_run.take().map(|run| run.result)) {
            (Err(error), Some(Ok(earlier))) => {
                warn_of_fallback(name, &error);
                Ok(earlier)
            }
            (output, _) => output.map(SecretValue::from),
        };

        *last_run = Some(CommandRun {
            result: result.clone(),
            has_failed,
            ended_at: Instant::now(),
            cause,
        });
        result
    }
}

impl CommandRun {
    /// Returns for how long this run answers a lookup.
    fn lifetime(&self, wanted: Freshness, timeouts: &CommandTimeouts) -> Duration {
        match wanted {
            Freshness::Cached if !self.has_failed => timeouts.cache_ttl,
            // Logins can use the earlier value, so few of them should wait for a command that hangs.
            Freshness::Cached if self.result.is_ok() => timeouts.retry_delay,
            // The password may have changed just after the run, so the first rejection does not wait.
            Freshness::Refreshed if !self.has_failed && self.cause == Freshness::Cached => {
                Duration::ZERO
            }
            Freshness::Cached | Freshness::Refreshed => timeouts.min_run_interval,
        }
    }
}

pub(crate) fn warn_of_fallback(name: &Name, cause: &SourceError) {
    tracing::warn!(secret = %name, error = %cause, "failed to read secret, using the cached value");
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::fs;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn failing_command_is_not_run_for_each_lookup() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("script");
        let runs = dir.path().join("runs");
        let source: SecretSource = format!("exec:sh {}", script.display()).parse().unwrap();
        for has_value in [false, true] {
            let timeouts = CommandTimeouts {
                cache_ttl: Duration::ZERO,
                retry_delay: Duration::MAX,
                min_run_interval: Duration::MAX,
            };
            let cache = Arc::new(CommandCache {
                timeouts,
                ..CommandCache::new(source.clone())
            });
            let get = |freshness| cache.clone().get("db".parse().unwrap(), freshness);
            if has_value {
                fs::write(&script, "echo value").unwrap();
                get(Freshness::Cached).await.unwrap();
            }
            fs::write(&script, format!("echo >>{}; exit 1", runs.display())).unwrap();
            fs::write(&runs, "").unwrap();
            assert!(
                get(Freshness::Cached).now_or_never().is_none(),
                "its caller gives up"
            );
            assert!(cache.running.try_lock().is_err(), "the run continues");
            for freshness in [Freshness::Cached, Freshness::Refreshed] {
                assert_eq!(get(freshness).await.is_ok(), has_value);
            }
            assert_eq!(fs::read_to_string(&runs).unwrap().lines().count(), 1);
        }
    }
}
