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
//!
//! # Self-healing
//!
//! Raft assumes that a majority survives and that disks never go back in time. The controllers
//! cover the cases in which that is not true, and coordinate only through the store.
//! `docs/concepts/high-availability.md` describes the behavior for operators.
//!
//! | What went wrong | Repair | Decided in |
//! |---|---|---|
//! | The group lacks the stored config | Install it (`config.restore`) | `controller` |
//! | The store lacks a config | Save or merge it (`config.recover`) | `restore`, `SignedConfig` |
//! | Quorum or log entries are lost | An epoch grant | `recovery` |
//! | The store has forgotten a log, or all voters are revoked | An epoch grant | `recovery` |
//! | An identity was restored or cloned | Process ancestry | The gateway's `identity_tracker` |
//! | Agents cannot reach each other | The peer relay | The agent's `path_selector` |
//!
//! - **A merge** takes each entry from the side that knew the other's change, and gets a revision
//!   above both. What cannot be ordered is a conflict, which is audited, raises a condition, and
//!   stays closed until an operator saves it. If two resources claim one port, the one in the store
//!   keeps it. The other is in conflict, after a minute if they are in different groups.
//! - **Until the store has everything that a gateway has seen,** that gateway refuses changes, and
//!   sessions to the resources that the merge may change. It sends no sessions to an agent that
//!   connects with a config that it lacks.
//! - **A restored store** marks every group as awaiting a report. Such a group cannot be changed
//!   until a member with quorum shows that the store has its config. The others get new ports from
//!   a reserve meanwhile. A restart marks nothing.
//! - **An epoch grant** lets one member, the *seed*, start a new Raft log as its only voter. The
//!   store records one grant at a time, by compare-and-swap. The other members rejoin as learners,
//!   and sessions are not affected. A gateway grants an epoch by itself only after all gateways
//!   have reported which agents they reach, and only if it can account for the voters that are not
//!   revoked: of two, one may be unreachable, and of more, none. Otherwise, an admin must request
//!   it.
//! - **A member without quorum** gets the config directly from a gateway, but only one that the
//!   group has installed before.
//! - **The peer relay** copies the members' own mTLS stream through the gateway. Reaching a member
//!   directly is what proves that a new agent is at the site, so any other needs an admin's
//!   approval or a token that allows the relay.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod controller;
mod delivery;
mod edit;
mod edit_error;
mod recovery;
mod report;
#[cfg(feature = "runtime")]
pub mod runtime;
mod site;
mod timeouts;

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
