//! The agent: runs behind the firewall, dials out, and carries sessions to the site's targets.
//!
//! ```text
//!              Enrollment (gRPC)                tunnels (WebSocket on 443)
//!   enrol, renewal, membership ◀──▶ GATEWAY ◀────────────────────────────▶ uplink
//!                                                                            │ Incoming
//!                                              echo ◀── sessions ──▶ control ┘ (Watch, Propose, History)
//!                                                          │             │
//!   site's file ──▶ config ──▶ veto ──▶ targets ◀──────────┘             ▼
//!                                          ▲  └──▶ dial, splice        group ◀──▶ peers (mutual TLS) ◀──▶ other members
//!                                       probes ────── verdicts ──────────▲
//! ```
//! [`AgentConfig`] holds the settings. [`Agent::build`] enrols and opens the log. [`Agent::run`] serves until
//! the agent is drained. [`examine`](examine()) checks all of this from outside, for people who must find the
//! hop that fails.
//!
//! Architecture invariants: destinations are dialled only through `targets`, where both the group's rules and
//! the site's veto must allow the exact address. `warren_core::uplink` decides what to dial next, and
//! `warren_core::judge` what a probe means. The agent never names the gateway's crate.
//!
//! Futures that the program awaits are boxed, so that their code is generated in this crate and not in the
//! program's.

mod agent;
mod applications;
mod belongings;
mod cloud;
pub mod config;
mod control;
mod departure;
mod enrol;
pub mod examine;
mod identity;
mod inspection;
mod journal;
mod logins;
mod membership;
pub mod metrics;
mod offers;
mod peer_address;
mod peers;
mod probes;
mod proof;
mod recover;
mod renewal;
mod sessions;
mod sight;
mod spans;
mod stateful_set;
pub mod system;
mod targets;
#[cfg(test)]
mod testing;
mod time;
mod uplink;
mod vitals;

pub use agent::{Agent, Readiness, StartError};
pub use belongings::is_agents;
pub use cloud::{CloudError, NEEDS_CA};
pub use config::{AgentConfig, App, GatewayUrl, Live, Overrides, ProxyUrl, Reload, StatusPage, Token, Way};
pub use enrol::EnrolError;
pub use examine::examine;
pub use identity::{LEAVE_NOTE, StoredIdentityError};
pub use journal::Journal;
pub use recover::{RecoverError, Remains};
pub use sight::{Ready, Seen, SeenConfig, Sight};
pub use uplink::REVOKED;

/// Version of this program, as other members and gateways see it.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
