//! The parts of the gateway that the admin API works with.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use warren_alerting::{Receivers, sender::WebhookSender};
use warren_control::runtime::Control;
use warren_core::id::GatewayId;
use warren_enroll::EnrollmentContext;
use warren_fleet::{peering::PeerGateways, registry::Registry};
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::KeyRing;
use warren_ports::Ingress;
use warren_records::SessionLog;
use warren_store::Store;

use crate::{ApiThreads, timeouts::ApiTimeouts};

/// The gateway components that the admin API, the console and enrollment use.
#[derive(Debug, Clone)]
pub struct AdminContext {
    pub store: Store,
    pub registry: Registry,
    pub ingress: Arc<Ingress>,
    pub control: Control,
    pub sessions: SessionLog,
    /// Peer gateways, which serve requests for groups that have no tunnel here.
    pub peers: PeerGateways,
    /// This gateway's ID.
    pub gateway: GatewayId,
    pub ca: Ca,
    pub key_ring: Arc<KeyRing>,
    pub config: Arc<GatewayConfig>,
    /// The receivers of alert notifications.
    pub receivers: Receivers,
    pub webhooks: WebhookSender,
    pub threads: ApiThreads,
    /// Canceled when the gateway starts to drain.
    pub drain: CancellationToken,
    pub timeouts: ApiTimeouts,
}

impl AdminContext {
    pub(crate) fn for_enrollment(&self) -> EnrollmentContext {
        EnrollmentContext {
            store: self.store.clone(),
            registry: self.registry.clone(),
            control: self.control.clone(),
            sessions: self.sessions.clone(),
            ca: self.ca.clone(),
            key_ring: self.key_ring.clone(),
            config: self.config.clone(),
        }
    }
}
