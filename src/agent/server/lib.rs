//! The Warren agent, which runs behind the firewall, dials out to gateways and connects sessions to the
//! site's targets.
//!
//! ```text
//!               Enrollment (gRPC)                 tunnels (WebSocket on 443)
//!   enroll, renewal, membership ◀──▶ GATEWAY ◀─────────────────────────────▶ uplink
//!                                                                              │
//!                                                echo ◀── sessions ──▶ control ┘ (Watch, Propose, History)
//!                                                            │            │
//!           config ──▶ egress policy ──▶ targets ◀───────────┘            ▼
//!                                           ▲  └──▶ dial, splice        group ◀──▶ peers (mTLS)
//!                                        probes ─────── health ───────────▲
//! ```
//! [`AgentConfig`] holds the settings. [`Agent::build`] enrolls and opens the Raft log, and [`Agent::run`]
//! serves until the agent is drained. The [`doctor`] module diagnoses an agent from outside its process.
//! Secrets, folders and commands are implemented in `warren-secrets`, `warren-files` and `warren-exec`.
//!
//! Targets are dialed only through the `targets` module, which requires both the group's rules and the site's
//! egress policy to allow the exact address. Reconnection and health decisions are made by pure state
//! machines in `warren-core`. This crate never depends on a gateway crate.
//!
//! Futures that the binary awaits are boxed, so that their code is generated in this crate.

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

/// The version that the agent reports to peers and gateways.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
