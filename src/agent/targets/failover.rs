//! Tries a resource's targets one after another.
//!
//! Each attempt gets the resource with only that target, so the egress policy, the secret policies,
//! TLS names and connection pools all apply to the target that is actually dialed.

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use tokio::time::timeout;
use warren_agent_records::metrics;
use warren_core::{
    config::{Resource, ResourceKind},
    id::Name,
    net::destination::Target,
    status::target_health::CheckResult,
};
use warren_protocols::backend_for;
use warren_tunnel::OpenResult;

use crate::{DialFailure, TargetFailure, TargetStates, logins::LoginFailure};

/// The least time that a target gets, however many others there are.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// One pass over the targets of a resource.
#[derive(Debug, Clone, Copy)]
pub struct TargetFailover<'a> {
    pub states: &'a TargetStates,
    pub name: &'a Name,
    pub resource: &'a Resource,
}

impl<'a> TargetFailover<'a> {
    /// Opens a session with the first `attempt` that succeeds. Failing targets come last, and the
    /// attempts share `time_limit`.
    pub async fn open<T, F: Future<Output = Result<T, LoginFailure>>>(
        self,
        time_limit: Duration,
        attempt: impl Fn(Cow<'a, Resource>, Duration) -> F,
    ) -> Result<T, LoginFailure> {
        let Self {
            states,
            name,
            resource,
        } = self;
        if resource.fallback_targets.is_empty() {
            return attempt(Cow::Borrowed(resource), time_limit).await;
        }

        let started = Instant::now();
        let targets = states.session_order(name, resource, started);
        let mut failures = Vec::new();
        for (index, &target) in targets.iter().enumerate() {
            let targets_left = targets.len() - index;
            let share = share_of(time_limit.saturating_sub(started.elapsed()), targets_left);
            let attempting = attempt(Cow::Owned(resource.with_only_target(target)), share);
            // Each step of an attempt has its own timeout. Together they must leave time for the
            // next target.
            let result = if targets_left > 1 {
                timeout(share, attempting).await
            } else {
                Ok(attempting.await)
            };

            let failure = match result {
                Ok(Ok(value)) => {
                    // An open connection does not outweigh an application check that has failed
                    // meanwhile.
                    if resource.application_check.is_none() {
                        self.record_pass(target);
                    }
                    return Ok(value);
                }
                Ok(Err(failure)) if rules_out_other_targets(&failure) => return Err(failure),
                Ok(Err(failure)) => failure,
                Err(_) => DialFailure::Timeout {
                    target: target.clone(),
                    after: share,
                }
                .into(),
            };

            self.record_failure(target, &failure);
            if targets_left > 1 {
                self.count_failover();
            }
            failures.push(failure);
        }

        Err(combine_failures(failures))
    }

    /// Runs `check` on every target, in order of preference. If any passes, returns the failures of
    /// the others. The checks share `time_limit`.
    pub(crate) async fn check_all<F: Future<Output = Result<(), LoginFailure>>>(
        self,
        time_limit: Duration,
        check: impl Fn(Cow<'a, Resource>, Duration) -> F,
    ) -> Result<Vec<LoginFailure>, LoginFailure> {
        let resource = self.resource;
        if resource.fallback_targets.is_empty() {
            return check(Cow::Borrowed(resource), time_limit)
                .await
                .map(|()| Vec::new());
        }

        let started = Instant::now();
        let targets: Vec<&Target> = resource.targets().collect();
        let mut has_passed = false;
        let mut failures = Vec::new();
        for (index, &target) in targets.iter().enumerate() {
            let targets_left = targets.len() - index;
            let share = share_of(time_limit.saturating_sub(started.elapsed()), targets_left);

            let mut only_target = resource.with_only_target(target);
            // A fallback that has another password would count one failed login for each agent.
            if has_passed && locks_accounts(resource) {
                only_target.kind = ResourceKind::Tcp(target.clone());
            }

            match check(Cow::Owned(only_target), share).await {
                Ok(()) => {
                    self.record_pass(target);
                    has_passed = true;
                }
                Err(failure) if !has_passed && rules_out_other_targets(&failure) => {
                    return Err(failure);
                }
                Err(failure) => {
                    self.record_failure(target, &failure);
                    if !has_passed && targets_left > 1 {
                        self.count_failover();
                    }
                    failures.push(failure);
                }
            }
        }

        if has_passed {
            Ok(failures)
        } else {
            Err(combine_failures(failures))
        }
    }

    /// Returns whether a session must run the application check before it uses `target`. That is
    /// the case if there is a choice of targets, and this one is failing or has not been checked
    /// yet.
    pub fn needs_check(self, target: &Target) -> bool {
        !self.resource.fallback_targets.is_empty()
            && !self.states.has_passed(self.name, self.resource, target)
    }

    pub fn record_pass(self, target: &Target) {
        if self
            .states
            .record(self.name, self.resource, target, None, Instant::now())
        {
            tracing::info!(resource = %self.name, %target, "target recovered");
        }
    }

    fn record_failure(self, target: &Target, error: &LoginFailure) {
        let failure = TargetFailure {
            cause: error.condition(),
            message: error.to_string(),
        };
        if self.states.record(
            self.name,
            self.resource,
            target,
            Some(failure),
            Instant::now(),
        ) {
            tracing::warn!(resource = %self.name, %target, %error, "target failed, preferring the others");
        }
    }

    fn count_failover(self) {
        ::metrics::counter!(metrics::TARGET_FAILOVERS_TOTAL, "resource" => self.name.to_string())
            .increment(1);
    }
}

/// Returns the part of the `remaining` time that the next of `targets_left` targets gets.
fn share_of(remaining: Duration, targets_left: usize) -> Duration {
    (remaining / u32::try_from(targets_left).unwrap_or(u32::MAX)).max(MIN_ATTEMPT_TIMEOUT)
}

fn locks_accounts(resource: &Resource) -> bool {
    resource
        .login_target()
        .is_some_and(|server| backend_for(server.protocol).servers_lock_accounts())
}

/// The targets share the account, and trying a wrong password on each could lock it.
const fn rules_out_other_targets(failure: &LoginFailure) -> bool {
    matches!(
        failure,
        LoginFailure::Rejected { .. }
            | LoginFailure::Suspended { .. }
            | LoginFailure::InvalidPreface(_)
    )
}

/// Summarizes the failures of all targets. A failure that may be temporary decides the result,
/// because the resource works again as soon as that target does.
fn combine_failures(mut failures: Vec<LoginFailure>) -> LoginFailure {
    let mut messages: Vec<_> = failures.iter().map(ToString::to_string).collect();
    messages.dedup();

    let decisive = failures
        .iter()
        .position(|failure| failure.health_check_result() == CheckResult::Fail)
        .or_else(|| {
            failures
                .iter()
                .position(|failure| failure.open_result() != OpenResult::Denied)
        });
    let cause = Box::new(failures.swap_remove(decisive.unwrap_or(0)));

    LoginFailure::AllTargets {
        cause,
        summary: messages.join("; "),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::CheckFailure;

    const TIME_LIMIT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn only_a_check_restores_a_target_that_failed_its_application_check() {
        let yaml = "resources: {r: {target: 'a:1', fallback_targets: ['b:1', 'c:1'], health_check: {path: /}}}";
        let config = warren_core::config::GroupDocument::parse("test", yaml)
            .unwrap()
            .config;
        let (name, resource) = config.resources.first_key_value().unwrap();
        let failover = TargetFailover {
            states: &TargetStates::default(),
            name,
            resource,
        };
        let needing_check = || -> Vec<_> {
            resource
                .targets()
                .filter(|target| failover.needs_check(target))
                .map(Target::host)
                .collect()
        };
        let check_with_only = |passing: &str| {
            let checking = failover.check_all(TIME_LIMIT, |one, _| {
                let target = one.target().unwrap().clone();
                let is_passing = target.host() == passing;
                let failure = LoginFailure::Check {
                    target,
                    source: CheckFailure::InvalidHttp,
                };
                std::future::ready(if is_passing { Ok(()) } else { Err(failure) })
            });
            checking.now_or_never().unwrap()
        };
        let open = || {
            failover.open(TIME_LIMIT, |one, _| {
                std::future::ready(Ok(one.kind.to_string()))
            })
        };

        assert_eq!(needing_check(), ["a", "b", "c"]);
        assert_eq!(
            check_with_only("b").unwrap().len(),
            2,
            "targets after the passing one are checked too"
        );
        assert_eq!(needing_check(), ["a", "c"]);
        assert_eq!(open().await.unwrap(), "b:1");
        assert!(check_with_only("none").is_err());
        assert_eq!(open().await.unwrap(), "a:1");
        assert_eq!(needing_check(), ["a", "b", "c"]);
    }

    #[tokio::test]
    async fn check_does_not_log_in_to_an_unused_directory() {
        let yaml = "resources: {r: {target: 'a:1', fallback_targets: ['b:1'], ldap: {user: 'cn=a', password: {secret: s}}}}";
        let config = warren_core::config::GroupDocument::parse("test", yaml)
            .unwrap()
            .config;
        let (name, resource) = config.resources.first_key_value().unwrap();
        let failover = TargetFailover {
            states: &TargetStates::default(),
            name,
            resource,
        };
        let logins = std::cell::RefCell::new(Vec::new());
        let checking = failover.check_all(TIME_LIMIT, |one, _| {
            logins.borrow_mut().push(one.login_target().is_some());
            std::future::ready(Ok(()))
        });
        assert!(checking.await.unwrap().is_empty());
        assert_eq!(logins.into_inner(), [true, false]);
    }
}
