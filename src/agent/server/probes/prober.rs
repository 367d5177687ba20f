//! Runs one health check of a resource, either periodic or requested by an operator.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use warren_core::{
    config::{LocalService, Resource, ResourceKind},
    id::Name,
    view::GroupView,
};

use crate::{
    applications::ApplicationClient,
    config::ReloadableConfig,
    logins::{LoginClient, LoginFailure},
    targets::{DialFailure, TargetDialer},
};

/// Runs individual health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Prober {
    pub(super) targets: TargetDialer,
    pub(super) logins: LoginClient,
    pub(super) applications: ApplicationClient,
    pub(super) config: watch::Receiver<Arc<ReloadableConfig>>,
    pub(super) view: watch::Receiver<Arc<GroupView>>,
}

impl Prober {
    /// Checks that the resource is reachable and, if it has a login, that the login succeeds.
    pub(crate) async fn probe_by_name(&self, name: &Name) -> Result<(), LoginFailure> {
        let resource = self.view.borrow().state.config.resources.get(name).cloned();
        let time_limit = self.config.borrow().probe_timeout;
        match resource {
            Some(resource) => self.probe_resource(&resource, time_limit).await,
            None => Err(DialFailure::UnknownResource(name.to_string()).into()),
        }
    }

    async fn probe_resource(&self, resource: &Resource, time_limit: Duration) -> Result<(), LoginFailure> {
        let applications = &self.applications;
        match &resource.kind {
            ResourceKind::Tcp(target) => Ok(self.targets.probe(target, time_limit).await?),
            ResourceKind::Login(database) => self.logins.probe(database, time_limit).await,
            ResourceKind::Http(target, http) => applications.probe(target, http, time_limit).await,
            ResourceKind::Folder(name) => {
                applications.probe_local_service(LocalService::Folder(name.as_str()), time_limit).await
            }
            ResourceKind::Commands(name) => {
                applications.probe_local_service(LocalService::Commands(name.as_str()), time_limit).await
            }
        }
    }
}
