//! Runs one health check of a resource, either periodic or requested by an operator.

use std::sync::Arc;

use tokio::sync::watch;
use warren_core::{
    config::{LocalService, ResourceKind},
    group_view::GroupView,
    id::Name,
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
        let resource = resource.ok_or_else(|| DialFailure::UnknownResource(name.to_string()))?;
        let time_limit = self.config.borrow().probe_timeout;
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
