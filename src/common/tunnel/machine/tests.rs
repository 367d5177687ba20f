//! Tests in which two state machines exchange frames over a simulated connection and clock.

mod bundle;
mod flow_control;
mod forward_compat;
mod lifecycle;
mod liveness;
mod pair;
mod sim;
mod slow_links;
mod violations;
