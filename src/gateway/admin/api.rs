//! The admin API, limited to what one user may do.

use std::sync::Arc;

use tonic::{Request, Status};
use warren_alerting::Receivers;
use warren_core::id::GatewayId;
use warren_gateway_config::config::GatewayConfig;
use warren_identity::TokenKey;
use warren_proxy::{ingress::Ingress, neighbours::Neighbours, registry::Registry};

use super::{Context, audit::Notes, auth::Actor, door::Door, records::Records};

/// Implements every service of the admin API. It can only make an [`Api`] for the calling user.
#[derive(Debug, Clone)]
pub(super) struct Services {
    door: Door,
}

/// Answers one call.
#[derive(Debug, Clone)]
pub(super) struct Api {
    pub(super) context: Live,
    pub(super) records: Records,
    /// For the entry in the audit.
    pub(super) notes: Notes,
}

/// What a gateway works with, except its store and its sessions: these are available through [`Records`]
/// only.
#[derive(Debug, Clone)]
pub(super) struct Live {
    pub(super) registry: Registry,
    pub(super) ingress: Ingress,
    pub(super) neighbours: Neighbours,
    pub(super) gateway: GatewayId,
    pub(super) tokens: Arc<TokenKey>,
    pub(super) config: Arc<GatewayConfig>,
    pub(super) receivers: Receivers,
}

impl Services {
    pub(super) const fn new(door: Door) -> Self {
        Self { door }
    }

    /// Writes changes to the audit.
    pub(super) const fn door(&self) -> &Door {
        &self.door
    }

    /// For the user that the guard has identified.
    pub(super) fn api<T>(&self, request: &Request<T>) -> Result<Api, Status> {
        Ok(Api::new(&self.door.context, &Actor::of(request)?))
    }
}

impl Api {
    pub(super) fn new(context: &Context, Actor(user): &Actor) -> Self {
        let Context { registry, ingress, neighbours, gateway, tokens, config, receivers, .. } =
            context.clone();
        Self {
            context: Live { registry, ingress, neighbours, gateway, tokens, config, receivers },
            records: Records::new(context, user.scope.clone()),
            notes: Notes::default(),
        }
    }
}
