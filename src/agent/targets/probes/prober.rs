//! Runs one health check of a resource, either periodic or requested by an operator.

use std::{
    borrow::Cow,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use warren_agent_config::ReloadableConfig;
use warren_core::{
    config::{HealthCheckMode, Resource, ResourceKind},
    group::state::HealthState,
    id::Name,
    net::destination::Target,
    status::target_usage::FailedCheckMeaning,
};

use super::{
    CompletedProbe,
    scheduler::{HealthResults, ProbeSpec},
};
use crate::{
    DialFailure, ProxySource, TargetDialer,
    accounts::request_attempts,
    application_check::{ApplicationChecker, unless_mysql},
    applications::ApplicationClient,
    failover::TargetFailover,
    local_services::LocalService,
    logins::{LoginCaller, LoginClient, LoginFailure},
};

/// How often a healthy target that refuses a check is tried again before the failure counts.
/// Another agent's check may have taken its only slot, or a session that the gateway has not
/// reported yet.
const REFUSAL_RETRIES: u32 = 2;
/// The delay before each of those retries, in milliseconds. It is random, so that the agents take
/// turns.
const RETRY_DELAY_MS: std::ops::Range<u64> = 250..450;

/// Runs individual health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Prober {
    pub targets: TargetDialer,
    pub(super) logins: LoginClient,
    pub(super) applications: ApplicationClient,
    pub(super) config: watch::Receiver<Arc<ReloadableConfig>>,
    pub(super) results: watch::Receiver<HealthResults>,
    pub(super) passed_tests: mpsc::Sender<CompletedProbe>,
}

impl Prober {
    /// Like [`Self::probe_by_name`], at an operator's request, and then does what a caller's session
    /// would. A pass counts as a periodic check, so that a port does not stay closed after a test has
    /// said that its target works.
    ///
    /// It makes a real attempt even while logins are suspended. All agents get the same `test_id`.
    pub async fn test_by_name(
        &self,
        name: &Name,
        test_id: u64,
    ) -> Result<Vec<LoginFailure>, LoginFailure> {
        let resource = self.targets.selected_resource(name)?;
        let spec = ProbeSpec::new(&resource, &self.targets.watch_view().borrow());
        request_attempts(&resource, test_id);
        let failures = Box::pin(self.probe_by_name(name)).await?;

        // This is a step of its own, because its failure must not move sessions to another target.
        let mut targets = resource.targets();
        let in_use =
            targets.find(|target| !self.targets.states.is_failing(name, &resource, target));
        if let Some(target) = in_use {
            Box::pin(self.act_as_caller(&resource.with_only_target(target))).await?;
        }

        if resource.probe != HealthCheckMode::Off {
            // If the queue is full, the next periodic check has the same effect.
            let _ = self.passed_tests.try_send(CompletedProbe {
                name: name.clone(),
                spec,
                failure: None,
            });
        }
        Ok(failures)
    }

    /// Fails where a health check passes but a session would not, as with a missing database.
    async fn act_as_caller(&self, resource: &Resource) -> Result<(), LoginFailure> {
        let time_limit = self.config.borrow().health_check.timeout;
        match &resource.kind {
            ResourceKind::Login(server) => {
                let caller = LoginCaller {
                    proxy_source: resource.proxy_protocol.then_some(ProxySource::HealthCheck),
                    requires_session: true,
                    ..LoginCaller::default()
                };
                self.logins.probe(server, caller, time_limit).await
            }
            ResourceKind::Http(target, http) => {
                let own_check = resource.application_check.as_ref();
                let request = Box::pin(
                    self.applications
                        .test_request(target, http, own_check, time_limit),
                );
                unless_mysql(&self.targets, resource, request).await
            }
            // Their health checks already do all that a session needs.
            ResourceKind::Tcp(_) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => Ok(()),
        }
    }

    /// Checks each of the resource's targets. If any passes, returns the failures of the others.
    pub(super) async fn probe_by_name(
        &self,
        name: &Name,
    ) -> Result<Vec<LoginFailure>, LoginFailure> {
        let resource = &self.targets.selected_resource(name)?;
        let time_limit = self.config.borrow().health_check.timeout;
        let failover = TargetFailover {
            states: &self.targets.states,
            name,
            resource,
        };

        failover
            .check_all(time_limit, |resource, time_limit| {
                Box::pin(self.probe_target(failover, resource, time_limit))
            })
            .await
    }

    async fn probe_target(
        &self,
        failover: TargetFailover<'_>,
        resource: Cow<'_, Resource>,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let name = failover.name;
        let check = || {
            let check = Box::pin(self.run_check(name, &resource, time_limit));
            Box::pin(unless_mysql(&self.targets, &resource, check))
        };

        match &resource.kind {
            ResourceKind::Tcp(target) => self.probe_tcp(failover, target, time_limit, check).await,
            ResourceKind::Login(database) => {
                let result = self.probe_protocol(name, &database.target, check()).await;
                result.inspect_err(|_| self.logins.greetings.record_failed_check(&database.target))
            }
            ResourceKind::Http(target, _) => self.probe_protocol(name, target, check()).await,
            ResourceKind::Folder(_) | ResourceKind::Commands(_) => check().await,
        }
    }

    /// Runs the resource's application check, or else the default check of its type.
    async fn run_check(
        &self,
        name: &Name,
        resource: &Resource,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let Self {
            targets,
            logins,
            applications,
            ..
        } = self;

        if let Some(check) = &resource.application_check {
            return ApplicationChecker {
                targets,
                logins,
                applications,
            }
            .run(resource, check, time_limit)
            .await;
        }

        let service = match &resource.kind {
            ResourceKind::Tcp(target) => return Ok(targets.probe(target, time_limit).await?),
            ResourceKind::Login(database) => {
                let proxy_source = resource.proxy_protocol.then_some(ProxySource::HealthCheck);
                let caller = LoginCaller {
                    proxy_source,
                    ..LoginCaller::default()
                };
                return logins.probe(database, caller, time_limit).await;
            }
            ResourceKind::Http(target, http) => {
                return applications.probe(target, http, time_limit).await;
            }
            ResourceKind::Folder(folder) => LocalService::Folder {
                name: folder.clone(),
                resource: name.clone(),
            },
            ResourceKind::Commands(name) => LocalService::Commands(name.clone()),
        };
        Ok(applications.services.probe(&service, time_limit).await?)
    }

    /// Runs `check`, and counts it as passed if it found no free slot because of the group's own
    /// sessions.
    async fn probe_protocol(
        &self,
        name: &Name,
        target: &Target,
        check: impl Future<Output = Result<(), LoginFailure>>,
    ) -> Result<(), LoginFailure> {
        let connections = &self.targets.connections;
        let start = connections.with_usage(name, target, |usage, _| usage.begin_protocol_check());
        let Err(failure) = check.await else {
            connections.with_usage(name, target, |usage, _| usage.record_pass(start));
            return Ok(());
        };
        let may_be_full = match &failure {
            LoginFailure::Dial(failure) => may_mean_full(failure),
            failure => matches!(failure, LoginFailure::Timeout { .. }),
        };
        let is_full = may_be_full
            && connections.with_usage(name, target, |usage, others| {
                usage.record_protocol_failure(others, Instant::now())
            });
        if is_full { Ok(()) } else { Err(failure) }
    }

    /// Checks a TCP target, unless a session counts as the check (see
    /// [`warren_core::status::target_usage`]).
    async fn probe_tcp<F: Future<Output = Result<(), LoginFailure>>>(
        &self,
        failover: TargetFailover<'_>,
        target: &Target,
        time_limit: Duration,
        check: impl Fn() -> F,
    ) -> Result<(), LoginFailure> {
        let TargetFailover {
            states,
            name,
            resource,
        } = failover;

        let connections = &self.targets.connections;
        let is_resource_up = self
            .results
            .borrow()
            .health
            .get(name)
            .is_none_or(|(status, _)| *status == HealthState::Up);
        let was_healthy = is_resource_up && !states.is_failing(name, resource, target);
        let mut retries = if was_healthy { REFUSAL_RETRIES } else { 0 };

        loop {
            let Some(start) =
                connections.with_usage(name, target, |usage, others| usage.begin_check(others))
            else {
                return Ok(self.targets.check_allowed(target, time_limit).await?);
            };

            let failure = match check().await {
                Ok(()) => {
                    connections.with_usage(name, target, |usage, _| usage.record_pass(start));
                    return Ok(());
                }
                Err(LoginFailure::Dial(failure)) if may_mean_full(&failure) => failure,
                Err(failure) => return Err(failure),
            };

            let now = Instant::now();
            match connections.with_usage(name, target, |usage, others| {
                usage.record_failure(start, others, now)
            }) {
                FailedCheckMeaning::Occupied => return Ok(()),
                FailedCheckMeaning::Inconclusive if was_healthy => return Ok(()),
                _ if retries == 0 || !matches!(failure, DialFailure::Refused { .. }) => {
                    return Err(failure.into());
                }
                _ => retries -= 1,
            }

            sleep(Duration::from_millis(rand::random_range(RETRY_DELAY_MS))).await;
        }
    }
}

/// A full target refuses or ignores a connection. Other errors have other causes.
const fn may_mean_full(failure: &DialFailure) -> bool {
    matches!(
        failure,
        DialFailure::Refused { .. }
            | DialFailure::Timeout { .. }
            | DialFailure::KernelTimeout { .. }
    )
}
