//! Two machines exchange frames over a virtual wire and clock.

mod bundle;
mod faults;
mod flow;
mod later;
mod lifecycle;
mod liveness;
mod pair;
mod sim;
