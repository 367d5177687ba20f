//! The checks behind `warren doctor`: every hop from the agent's config to the gateway, then the running
//! agent and its targets.
//!
//! ```text
//! config ─▶ data-dir ─▶ identity ─▶ for each gateway: proxy ─▶ dns ─▶ tcp ─▶ proxy-connect ─▶ tls ─▶ auth ─▶ clock
//!        ─▶ secrets, folders, commands ─▶ the running agent, its peers and targets ─▶ the quick-start target
//! ```
//! The `evaluate` module and `running_agent::evaluate_responses` turn observations into results without I/O.
//! The other modules collect the observations.
//!
//! No check takes a lock, opens the Raft log, creates a tunnel or enrolls, so `doctor` never disturbs a
//! running agent. The health of peers and resources comes from the running agent's metrics.

use std::time::{Duration, SystemTime};

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, timeout};
use warren_core::fields::ConfigError;

use crate::config::AgentConfig;

mod check;
mod folder;
mod gateway;
mod identity;
mod offer;
mod running;
mod secret;
mod target;
#[cfg(test)]
mod tests;
mod verdict;

pub use check::{Check, Hop, Outcome, Report, Status};

/// Timeout for checks that access the disk, since a network file system can hang.
const FOLDER_WITHIN: Duration = Duration::from_secs(5);

/// Runs all checks in order, and passes each result to `on_check` as it completes.
///
/// Checks that have not finished within `total_timeout` fail. Each step also has its own timeout: 15 s
/// through a proxy, and 5 s otherwise.
pub fn examine<'a>(
    config: &'a AgentConfig,
    within: Duration,
    tell: &'a mut dyn FnMut(&Check),
) -> LocalBoxFuture<'a, Report> {
    Box::pin(walk(config, within, tell))
}

async fn walk(config: &AgentConfig, within: Duration, tell: &mut dyn FnMut(&Check)) -> Report {
    let mut sheet = Sheet { checks: Vec::new(), tell, until: Instant::now() + within };
    sheet.note(verdict::settings(config));
    folder::look(config, &mut sheet).await;
    let own = identity::look(config, &mut sheet).await;
    for gateway in &config.gateways {
        gateway::walk(config, &own, gateway, &mut sheet).await;
    }
    secret::look(config, &mut sheet).await;
    offer::look(config, &mut sheet).await;
    sheet.note(verdict::egress(&config.live.egress));
    running::look(config, own.agent(), &mut sheet).await;
    target::look(config, &mut sheet).await;
    Report::new(sheet.checks)
}

/// Returns the report for an invalid config, which prevents all other checks.
pub fn wrong_settings(error: &ConfigError) -> Report {
    Report::new(vec![verdict::wrong_settings(error)])
}

/// Collects check results and enforces the overall deadline.
struct Sheet<'a> {
    checks: Vec<Check>,
    tell: &'a mut dyn FnMut(&Check),
    until: Instant,
}

impl Sheet<'_> {
    fn note(&mut self, check: Check) {
        (self.tell)(&check);
        self.checks.push(check);
    }

    /// Runs and times one step, for at most `step_timeout` and no later than the overall deadline.
    async fn step<R>(&self, most: Duration, step: impl Future<Output = R>) -> Result<Timed<R>, Late> {
        let begun = Instant::now();
        let left = self.until.saturating_duration_since(begun);
        if left.is_zero() {
            return Err(Late::NoTime);
        }
        let most = most.min(left);
        match timeout(most, step).await {
            Ok(came) => Ok(Timed { came, took: begun.elapsed() }),
            Err(_) if left <= most => Err(Late::NoTime),
            Err(_) => Err(Late::Silent { after: most }),
        }
    }
}

/// The result of a step, and how long it took.
struct Timed<R> {
    came: R,
    took: Duration,
}

/// The timeout that ended a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Late {
    /// The overall deadline passed.
    NoTime,
    Silent {
        after: Duration,
    },
}

/// Converts `time` to seconds since the Unix epoch.
fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
