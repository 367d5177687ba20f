//! The Warren agent, which runs behind the firewall, dials out to gateways and connects sessions to
//! the site's targets.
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
//! [`Agent::build`] enrolls and opens the Raft log, and [`Agent::run`] serves until the agent is
//! drained. The settings are in `warren-agent-config`.
//!
//! Targets are dialed only through `warren-agent-targets`, which requires both the group's rules
//! and the site's egress policy to allow the exact address. `warren-agent-reconnect` decides when to
//! dial a gateway. This crate never depends on a gateway crate.
//!
//! Futures that the binary awaits are boxed, so that their code is generated in this crate.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod agent;
mod control_service;
mod directory_watch;
pub mod gateway_list;
pub mod gateway_tls;
pub mod identity;
mod membership;
mod peers;
mod sessions;
pub mod system_usage;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod timeouts;
mod update;
pub mod uplink;

pub use agent::login_state::request_proxy_retry;
pub use agent::status::{
    AgentInfo, AgentStatus, EgressStatus, GroupSummary, LocalConfigStatus, LocalGroupStatus,
    LocalMemberStatus, Problem, ResourceHealth, ResourceSummary, StatusReader, StatusSource,
};
pub use agent::{Agent, AgentHandover, ProcessHooks, StartError};
pub use control_service::log_buffer::LogBuffer;
pub use gateway_tls::{TLS_TERMINATED_MESSAGE, UNTRUSTED_CA_HINT};
pub use identity::enroll::EnrollError;
pub use identity::enrollment_client::GatewayRequestError;
pub use identity::uninstall_guard::contains_only_agent_files;
pub use identity::{LEAVE_REQUEST_FILE, StoredIdentityError};
pub use membership::pause::{PauseRequest, PauseState};
pub use update::{RestartRequest, UpdateOutcome, admit_release_start, find_current_release};
pub use uplink::{REVOKED_MESSAGE, UplinkStatus};
pub use warren_files::forget_folder;
