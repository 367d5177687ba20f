//! Fault injection that the scenarios and the `e2e` binary share: the [`faults`] catalog and
//! [`chaos`] runs.
//!
//! The harness that they build on is in [`warren_testkit`].

pub mod chaos;
mod cluster;
pub mod faults;
mod oracle;
