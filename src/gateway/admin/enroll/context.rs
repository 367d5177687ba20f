//! The parts of the gateway that enrollment works with.

use std::sync::Arc;

use warren_control::runtime::Control;
use warren_gateway_config::{config::GatewayConfig, setup::Ca};
use warren_identity::KeyRing;
use warren_proxy::{registry::Registry, sessions::SessionLog};
use warren_store::Store;

/// The gateway components that enrollment and the downloads of agents use.
#[derive(Debug, Clone)]
pub(crate) struct EnrollmentContext {
    pub(crate) store: Store,
    pub(crate) registry: Registry,
    pub(crate) control: Control,
    pub(crate) sessions: SessionLog,
    pub(crate) ca: Ca,
    pub(crate) key_ring: Arc<KeyRing>,
    pub(crate) config: Arc<GatewayConfig>,
}
