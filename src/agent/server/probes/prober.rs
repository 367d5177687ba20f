//! Runs one health check of a resource, either periodic or requested by an operator.

use std::{borrow::Cow, sync::Arc, time::Duration};

use tokio::sync::watch;
use warren_core::{
    config::{LocalService, Resource, ResourceKind},
    id::Name,
};

use crate::{
    applications::ApplicationClient,
    config::ReloadableConfig,
    logins::{LoginClient, LoginFailure},
    target_failover::{FailoverPurpose, TargetFailover},
    targets::TargetDialer,
};

/// Runs individual health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Prober {
    pub(super) targets: TargetDialer,
    pub(super) logins: LoginClient,
    pub(super) applications: ApplicationClient,
    pub(super) config: watch::Receiver<Arc<ReloadableConfig>>,
}

impl Prober {
    /// Checks that one of the resource's targets is reachable and, if it has a login, that the login succeeds.
    pub(crate) async fn probe_by_name(&self, name: &Name) -> Result<(), LoginFailure> {
        let resource = &self.targets.selected_resource(name)?;
        let time_limit = self.config.borrow().probe_timeout;
        let failed = &self.targets.failed;
        let failover = TargetFailover { failed, name, resource, purpose: FailoverPurpose::HealthCheck };
        failover
            .run(time_limit, |resource, time_limit| Box::pin(self.probe_target(resource, time_limit)))
            .await
    }

    async fn probe_target(
        &self,
        resource: Cow<'_, Resource>,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let service = match &resource.kind {
            ResourceKind::Tcp(target) => return Ok(self.targets.probe(target, time_limit).await?),
            ResourceKind::Login(database) => return self.logins.probe(database, time_limit).await,
            ResourceKind::Http(target, http) => {
                return self.applications.probe(target, http, time_limit).await;
            }
            ResourceKind::Folder(name) => LocalService::Folder(name.as_str()),
            ResourceKind::Commands(name) => LocalService::Commands(name.as_str()),
        };
        Ok(self.applications.services.probe(service, time_limit).await?)
    }
}
