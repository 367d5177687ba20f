//! The parts of the gateway that the admin API works with.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use warren_alerting::Receivers;
use warren_core::id::GatewayId;
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::TokenKey;
use warren_proxy::{ingress::Ingress, neighbours::Neighbours, registry::Registry, sessions::SessionLog};
use warren_store::Store;

/// Everything that the services use.
#[derive(Debug, Clone)]
pub struct Context {
    pub store: Store,
    pub registry: Registry,
    pub ingress: Ingress,
    pub sessions: SessionLog,
    /// Other gateways, which answer for groups without a tunnel here.
    pub neighbours: Neighbours,
    /// This gateway's id.
    pub gateway: GatewayId,
    pub authority: Ca,
    pub tokens: Arc<TokenKey>,
    pub config: Arc<GatewayConfig>,
    /// Who is told of trouble.
    pub receivers: Receivers,
    /// The gateway takes nothing new from then on.
    pub drain: CancellationToken,
}
