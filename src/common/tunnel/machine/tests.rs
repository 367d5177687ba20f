//! Tests in which two state machines exchange frames over a simulated connection and clock.

mod bundle;
mod faults;
mod flow;
mod later;
mod lifecycle;
mod liveness;
mod pair;
mod sim;
