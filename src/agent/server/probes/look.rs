//! Runs one health check of a resource, either periodic or requested by an operator.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use warren_core::{
    config::{Offer, Resource, ResourceKind},
    id::Name,
    view::GroupView,
};

use crate::{
    applications::Applications,
    config::Live,
    logins::{LoginFailure, Logins},
    targets::{DialFailure, Targets},
};

/// Runs individual health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Looker {
    pub(super) targets: Targets,
    pub(super) logins: Logins,
    pub(super) applications: Applications,
    pub(super) live: watch::Receiver<Arc<Live>>,
    pub(super) view: watch::Receiver<Arc<GroupView>>,
}

impl Looker {
    /// Checks that the resource is reachable and, if it has a login, that the login succeeds.
    pub(crate) async fn look(&self, name: &Name) -> Result<(), LoginFailure> {
        let resource = self.view.borrow().state.config.resources.get(name).cloned();
        let within = self.live.borrow().probe_timeout;
        match resource {
            Some(resource) => self.reach(&resource, within).await,
            None => Err(DialFailure::Unknown(name.to_string()).into()),
        }
    }

    async fn reach(&self, resource: &Resource, within: Duration) -> Result<(), LoginFailure> {
        let applications = &self.applications;
        match &resource.kind {
            ResourceKind::Tcp(target) => Ok(self.targets.look(target, within).await?),
            ResourceKind::Database(database) => self.logins.probe(database, within).await,
            ResourceKind::Http(target, http) => applications.look(target, http, within).await,
            ResourceKind::Folder(name) => {
                applications.check_offer(Offer::Folder(name.as_str()), within).await
            }
            ResourceKind::Commands(name) => {
                applications.check_offer(Offer::Commands(name.as_str()), within).await
            }
        }
    }
}
