//! The operations that the gRPC services share, restricted to the scope of one user.

use std::sync::Arc;

use warren_alerting::{Receivers, lifecycle::WebhookSender};
use warren_control::runtime::Control;
use warren_core::id::GatewayId;
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::TokenKey;
use warren_proxy::{ingress::Ingress, peering::PeerGateways, registry::Registry};

use crate::{
    audit::AuditRecorder, auth::Actor, context::AdminContext, peers::forward::FanoutContext,
};

pub(crate) mod access_choice;
pub(crate) mod config_editor;
pub(crate) mod group_agent_status;
pub(crate) mod group_summary;
mod lookup;
pub(crate) mod pagination;
mod quotas;
pub(crate) mod resource_metadata;
pub(crate) mod revoke_issued_credentials;
mod scoped_store;
pub(crate) mod scoped_traffic;

use scoped_store::ScopedStore;

/// The admin API as seen by one user, for one request.
#[derive(Debug, Clone)]
pub(crate) struct ScopedApi {
    pub(crate) context: GatewayHandles,
    pub(crate) store: ScopedStore,
    /// Collects details for the request's audit entry.
    pub(crate) audit: AuditRecorder,
    /// Set if the request may query peer gateways.
    pub(crate) fanout: Option<FanoutContext>,
}

/// The gateway components that handlers may use directly. The store and the session log are missing
/// on purpose: they are reachable only through [`ScopedStore`].
#[derive(Debug, Clone)]
pub(crate) struct GatewayHandles {
    pub(crate) registry: Registry,
    pub(crate) ingress: Ingress,
    pub(crate) control: Control,
    pub(crate) peers: PeerGateways,
    pub(crate) gateway: GatewayId,
    pub(crate) ca: Ca,
    pub(crate) token_key: Arc<TokenKey>,
    pub(crate) config: Arc<GatewayConfig>,
    pub(crate) receivers: Receivers,
    pub(crate) webhooks: WebhookSender,
}

impl ScopedApi {
    pub(crate) fn new(context: &AdminContext, Actor(user): &Actor) -> Self {
        let AdminContext {
            registry,
            ingress,
            control,
            peers,
            gateway,
            ca,
            token_key,
            config,
            receivers,
            webhooks,
            ..
        } = context.clone();
        Self {
            context: GatewayHandles {
                registry,
                ingress,
                control,
                peers,
                gateway,
                ca,
                token_key,
                config,
                receivers,
                webhooks,
            },
            store: ScopedStore::new(context, user.scope.clone()),
            audit: AuditRecorder::default(),
            fanout: None,
        }
    }
}
