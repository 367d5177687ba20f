//! The parts of the gateway that enrollment works with.

use std::sync::Arc;

use warren_control::runtime::Control;
use warren_fleet::registry::Registry;
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::KeyRing;
use warren_records::SessionLog;
use warren_store::Store;

/// The gateway components that enrollment and the downloads of agents use.
#[derive(Debug, Clone)]
pub struct EnrollmentContext {
    pub store: Store,
    pub registry: Registry,
    pub control: Control,
    pub sessions: SessionLog,
    pub ca: Ca,
    pub key_ring: Arc<KeyRing>,
    pub config: Arc<GatewayConfig>,
}
