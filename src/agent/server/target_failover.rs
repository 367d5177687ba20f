//! Tries a resource's targets one after another.
//!
//! Each attempt gets the resource with only that target, so the egress policy, the secret policies, TLS names
//! and connection pools all apply to the target that is actually dialed.

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use tokio::time::timeout;
use warren_core::{config::Resource, destination::Target, id::Name, target_health::CheckResult};
use warren_tunnel::OpenResult;

use crate::{
    logins::LoginFailure,
    metrics,
    targets::{DialFailure, FailedTargets},
};

/// The least time that a target gets, however many others there are.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the targets are tried, which determines their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailoverPurpose {
    /// Targets that failed recently come last.
    Session,
    /// Targets are tried in order of preference, which detects when a failed one has recovered.
    HealthCheck,
}

/// One pass over the targets of a resource.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TargetFailover<'a> {
    pub(crate) failed: &'a FailedTargets,
    pub(crate) name: &'a Name,
    pub(crate) resource: &'a Resource,
    pub(crate) purpose: FailoverPurpose,
}

impl<'a> TargetFailover<'a> {
    /// Returns the result of the first `attempt` that succeeds. The attempts share `time_limit`.
    pub(crate) async fn run<T, F: Future<Output = Result<T, LoginFailure>>>(
        self,
        time_limit: Duration,
        attempt: impl Fn(Cow<'a, Resource>, Duration) -> F,
    ) -> Result<T, LoginFailure> {
        let Self { failed, name, resource, purpose } = self;
        if resource.fallback_targets.is_empty() {
            return attempt(Cow::Borrowed(resource), time_limit).await;
        }
        let started = Instant::now();
        let targets: Vec<&Target> = match purpose {
            FailoverPurpose::Session => failed.session_order(name, resource, started),
            FailoverPurpose::HealthCheck => resource.targets().collect(),
        };
        let mut failures = Vec::new();
        for &target in &targets {
            let targets_left = u32::try_from(targets.len() - failures.len()).unwrap_or(u32::MAX);
            let share =
                (time_limit.saturating_sub(started.elapsed()) / targets_left).max(MIN_ATTEMPT_TIMEOUT);
            let attempting = attempt(Cow::Owned(resource.with_only_target(target)), share);
            // Each step of an attempt has its own timeout. Together they must leave time for the next target.
            let result = if purpose == FailoverPurpose::Session && targets_left > 1 {
                timeout(share, attempting).await
            } else {
                Ok(attempting.await)
            };
            let failure = match result {
                Ok(Ok(value)) => {
                    if failed.record_success(name, target) {
                        tracing::info!(resource = %name, %target, "target recovered");
                    }
                    return Ok(value);
                }
                // The targets share the account, and trying a wrong password on each could lock it.
                Ok(Err(failure @ (LoginFailure::Rejected { .. } | LoginFailure::InvalidPreface(_)))) => {
                    return Err(failure);
                }
                Ok(Err(failure)) => failure,
                Err(_) => DialFailure::Timeout { target: target.clone(), after: share }.into(),
            };
            if failed.record_failure(name, target, Instant::now()) {
                tracing::warn!(resource = %name, %target, error = %failure, "target failed, preferring the others");
            }
            if targets_left > 1 {
                ::metrics::counter!(metrics::TARGET_FAILOVERS_TOTAL, "resource" => name.to_string())
                    .increment(1);
            }
            failures.push(failure);
        }
        Err(combine_failures(failures))
    }
}

/// Summarizes the failures of all targets. A failure that may be temporary decides the result, because the
/// resource works again as soon as that target does.
fn combine_failures(mut failures: Vec<LoginFailure>) -> LoginFailure {
    let mut messages: Vec<_> = failures.iter().map(ToString::to_string).collect();
    messages.dedup();
    let is_temporary = |failure: &LoginFailure| failure.health_check_result() == CheckResult::Fail;
    let is_retryable = |failure: &LoginFailure| failure.open_result() != OpenResult::Denied;
    let decisive = failures.iter().position(is_temporary).or_else(|| failures.iter().position(is_retryable));
    let cause = Box::new(failures.swap_remove(decisive.unwrap_or(0)));
    LoginFailure::AllTargets { cause, summary: messages.join("; ") }
}
