//! Checks an agent's machine from outside the agent: every hop from its settings to the gateway, then the
//! running agent and its targets.
//!
//! ```text
//! config ─▶ data-dir ─▶ identity ─▶ for each gateway: proxy ─▶ dns ─▶ tcp ─▶ proxy-connect ─▶ tls ─▶ auth ─▶ clock
//!                                └▶ the agent that runs: its tunnels, its group, its targets    └▶ the quick start's target
//! ```
//! The doctor checks the secrets, folders and commands of the agent's file. Then it asks the running agent.
//! `verdict` and `running::judge` decide what an observation means, without IO; the rest observes. Nothing
//! here takes a lock, opens the group's log, makes a tunnel or enrols. So an agent that runs or starts
//! meanwhile is not disturbed. Only the running agent may use the log, so that agent itself reports members
//! and targets.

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

/// How long checking the data folder may take: a network disk may hang.
const FOLDER_WITHIN: Duration = Duration::from_secs(5);

/// Checks every hop in order and passes each check to `tell` when it is done. Takes `within` at most: a check
/// without time left has failed. Each step also has its own timeout, 15 s through a proxy and 5 s otherwise.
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

/// The report on invalid settings, with which nothing else can be checked.
pub fn wrong_settings(error: &ConfigError) -> Report {
    Report::new(vec![verdict::wrong_settings(error)])
}

/// Collects checks, and knows how much time is left for more.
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

    /// Waits for one step, at most `most` and at most the time that is left.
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

/// Why a step has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Late {
    /// The time for all checks ended before the step did.
    NoTime,
    Silent {
        after: Duration,
    },
}

/// Seconds since the Unix epoch.
fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
