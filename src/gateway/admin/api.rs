//! The operations that the gRPC services share, restricted to the scope of one user.

use std::sync::Arc;

use warren_alerting::Receivers;
use warren_core::id::GatewayId;
use warren_gateway_config::config::GatewayConfig;
use warren_identity::TokenKey;
use warren_proxy::{ingress::Ingress, neighbours::Neighbours, registry::Registry};

use crate::{audit::Notes, auth::Actor, context::Context};

pub(crate) mod issued_credentials;
mod lookup;
pub(crate) mod pagination;
pub(crate) mod ports;
pub(crate) mod propose;
mod scoped_store;
pub(crate) mod status;

use scoped_store::Records;

/// The admin API as seen by one user, for one request.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    pub(crate) context: Live,
    pub(crate) records: Records,
    /// Collects details for the request's audit entry.
    pub(crate) notes: Notes,
}

/// The gateway components that handlers may use directly. The store and the session log are missing on
/// purpose: they are reachable only through [`ScopedStore`].
#[derive(Debug, Clone)]
pub(crate) struct Live {
    pub(crate) registry: Registry,
    pub(crate) ingress: Ingress,
    pub(crate) neighbours: Neighbours,
    pub(crate) gateway: GatewayId,
    pub(crate) tokens: Arc<TokenKey>,
    pub(crate) config: Arc<GatewayConfig>,
    pub(crate) receivers: Receivers,
}

impl Api {
    pub(crate) fn new(context: &Context, Actor(user): &Actor) -> Self {
        let Context { registry, ingress, neighbours, gateway, tokens, config, receivers, .. } =
            context.clone();
        Self {
            context: Live { registry, ingress, neighbours, gateway, tokens, config, receivers },
            records: Records::new(context, user.scope.clone()),
            notes: Notes::default(),
        }
    }
}
