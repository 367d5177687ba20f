//! The scenarios' [`runner`], and the fault harness that they share with the `e2e` binary.
//!
//! A [`cluster::Cluster`] injects and records faults while a [`SessionLoad`] runs, and the oracle
//! decides whether those faults explain what callers observed. [`chaos`] draws the faults at
//! random. Each case in [`faults`] injects a fixed sequence, and also measures the recovery.
//!
//! [`SessionLoad`]: warren_testkit::load::SessionLoad

pub mod chaos;
pub mod cluster;
pub mod faults;
mod oracle;
pub mod runner;
