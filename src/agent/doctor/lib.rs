//! The checks behind `warren doctor`: every hop from the agent's config to the gateway, then the
//! running agent and its targets.
//!
//! ```text
//! config ─▶ data-dir ─▶ bbr ─▶ identity
//!        ─▶ for each gateway: proxy ─▶ dns ─▶ tcp ─▶ proxy-connect ─▶ tls ─▶ auth ─▶ clock
//!                                   ─▶ mtu ─▶ throughput
//!        ─▶ secrets, folders, commands ─▶ the running agent, its peers and targets ─▶ the quick-start target
//! ```
//! The `evaluate` module and `running_agent::evaluate_responses` turn observations into results
//! without I/O. The other modules collect the observations.
//!
//! No check takes a lock, opens the Raft log, creates a tunnel or enrolls, so `doctor` never
//! disturbs a running agent. The health of peers and resources comes from the running agent's
//! status and metrics.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, timeout};
use warren_agent::gateway_list::GatewayList;
use warren_agent_config::AgentConfig;
use warren_core::settings::config_reader::ConfigError;

use crate::timeouts::CheckTimeouts;

mod bbr;
mod check_result;
mod data_dir;
#[cfg(target_os = "linux")]
mod diagnostics_socket;
mod evaluate;
mod gateway;
mod identity_and_ca;
mod link;
mod local_services;
mod reachability;
mod running_agent;
mod secret;
mod target;
mod timeouts;

pub use bbr::BbrSupport;
pub use check_result::{CheckKind, CheckResult, CheckStatus, DoctorOutcome, DoctorReport};
#[cfg(target_os = "linux")]
pub use diagnostics_socket::DiagnosticsSocket;
pub use reachability::is_gateway_reachable;
pub use running_agent::{AgentResponse, query_agent, query_status};

/// What a run of `doctor` may do.
#[derive(Debug, Clone, Copy)]
pub struct DoctorOptions {
    /// Checks that have not finished within this time fail.
    pub total_timeout: Duration,
    /// Whether to fill the link to each gateway for a few seconds, to measure it.
    pub test_throughput: bool,
}

/// Runs all checks in order, and passes each result to `on_check` as it completes.
///
/// Besides the total timeout, each step has its own: 15 s through a proxy, and 5 s otherwise.
pub fn run_doctor<'a>(
    config: &'a AgentConfig,
    options: DoctorOptions,
    on_check: &'a mut dyn FnMut(&CheckResult),
) -> LocalBoxFuture<'a, DoctorReport> {
    Box::pin(run_checks(config, options, on_check))
}

async fn run_checks(
    config: &AgentConfig,
    options: DoctorOptions,
    on_check: &mut dyn FnMut(&CheckResult),
) -> DoctorReport {
    let mut runner = CheckRunner {
        checks: Vec::new(),
        on_check,
        deadline: Instant::now() + options.total_timeout,
        timeouts: CheckTimeouts::DEFAULT,
    };

    runner.record(evaluate::config_check(config));
    data_dir::check_data_dir(config, &mut runner).await;
    runner.record(bbr::bbr_check(BbrSupport::detect(), config.bbr));

    let credentials = identity_and_ca::check_identity(config, &mut runner).await;
    for gateway in &GatewayList::load(config).preferred_urls() {
        gateway::check_gateway(config, &credentials, gateway, options, &mut runner).await;
    }

    secret::check_secrets(config, &mut runner).await;
    local_services::check_folders_and_commands(config, &mut runner).await;
    runner.record(evaluate::egress_check(&config.reloadable.egress));
    running_agent::check_running_agent(config, credentials.agent_id(), &mut runner).await;
    target::check_quick_start_target(config, &mut runner).await;

    DoctorReport::new(runner.checks)
}

/// Returns the report for an invalid config, which prevents all other checks.
pub fn invalid_config_report(error: &ConfigError) -> DoctorReport {
    DoctorReport::new(vec![evaluate::invalid_config_check(error)])
}

/// Collects check results and enforces the overall deadline.
struct CheckRunner<'a> {
    checks: Vec<CheckResult>,
    on_check: &'a mut dyn FnMut(&CheckResult),
    deadline: Instant,
    timeouts: CheckTimeouts,
}

impl CheckRunner<'_> {
    fn record(&mut self, check: CheckResult) {
        (self.on_check)(&check);
        self.checks.push(check);
    }

    /// Runs and times one step, for at most `step_timeout` and no later than the overall deadline.
    async fn run_step<R>(
        &self,
        step_timeout: Duration,
        step: impl Future<Output = R>,
    ) -> Result<Timed<R>, StepTimeout> {
        let start = Instant::now();
        let remaining = self.deadline.saturating_duration_since(start);
        if remaining.is_zero() {
            return Err(StepTimeout::OverallDeadline);
        }

        let step_timeout = step_timeout.min(remaining);
        match timeout(step_timeout, step).await {
            Ok(result) => Ok(Timed {
                result,
                elapsed: start.elapsed(),
            }),
            Err(_) if remaining <= step_timeout => Err(StepTimeout::OverallDeadline),
            Err(_) => Err(StepTimeout::StepLimit {
                after: step_timeout,
            }),
        }
    }
}

/// The result of a step, and how long it took.
struct Timed<R> {
    result: R,
    elapsed: Duration,
}

/// The timeout that ended a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepTimeout {
    /// The overall deadline passed.
    OverallDeadline,
    StepLimit {
        after: Duration,
    },
}
