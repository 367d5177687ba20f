//! The commands that show what is happening, and that manage alerts and webhooks.

pub(crate) mod audit;
pub(crate) mod events;
pub(crate) mod gateways;
pub(crate) mod notifications;
pub(crate) mod readiness_probe;
pub(crate) mod status;
pub(crate) mod webhooks;
