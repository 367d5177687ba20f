//! The gateway's control plane for one group: its config, its membership and its recovery.
//!
//! ```text
//! API ─▶ Edit ─▶ store (the commit point) ─▶ GroupController ─▶ leader ─▶ Raft ─▶ every agent
//!                                              │   ▲                                  │
//!                        routing table, ports ◀┘   └───────────── reports ◀───────────┘
//! ```
//! [`GroupController`] and [`Edit`] make every decision, and perform no I/O. Each gateway runs one
//! controller for each group. The `runtime` module carries out their tasks in the product, and
//! `tests/simulation` in a simulation.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod controller;
mod delivery;
mod edit;
mod edit_error;
mod recovery;
mod report;
mod restore;
#[cfg(feature = "runtime")]
pub mod runtime;
mod site;

pub use controller::{
    AutomaticEdit, CommitResult, ConfigWrite, GatewayKey, GroupController, Notice, Now, SiteWrite,
    StoredState, Surroundings, Task,
};
pub use delivery::InstallResult;
pub use edit::{Edit, EditMode, EditOutcome, EditStep};
pub use edit_error::EditError;
pub use recovery::{Evidence, RecoveryRefused};
pub use report::{AgentContact, AgentReport, Contacts, ReportedMembers};
pub use site::{Membership, SiteRecord};
