//! Tests of the crates around this one that need an enrolled agent or a fake gateway.

mod doctor;
mod health_checks;
