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
//! [`AgentConfig`] holds the settings. [`Agent::build`] enrolls and opens the Raft log, and
//! [`Agent::run`] serves until the agent is drained. The [`doctor`] module diagnoses an agent from
//! outside its process. Secrets, folders and commands are implemented in `warren-secrets`,
//! `warren-files` and `warren-exec`.
//!
//! Targets are dialed only through the `targets` module, which requires both the group's rules and
//! the site's egress policy to allow the exact address. Reconnection and health decisions are made
//! by pure state machines in `warren-core`. This crate never depends on a gateway crate.
//!
//! Futures that the binary awaits are boxed, so that their code is generated in this crate.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod agent;
mod audit_log;
pub mod config;
pub mod doctor;
mod identity;
mod membership;
pub mod metrics;
mod peers;
mod sessions;
pub mod system_usage;
mod targets;
#[cfg(test)]
mod testing;
mod time;
mod update;
mod uplink;

pub use agent::log_buffer::LogBuffer;
pub use agent::status::{AgentInfo, LocalConfigStatus, LocalGroupStatus, StatusReader};
pub use agent::{Agent, AgentHandover, StartError};
pub use audit_log::AuditFile;
pub use config::{
    AgentConfig, ConfigOverrides, GatewayUrl, ProxySettings, ProxyUrl, QuickStartResource,
    RegistrationToken, ReloadResult, ReloadableConfig, SiteKeyArgument, StatusPageAccess,
};
pub use doctor::run_doctor;
pub use identity::enroll::EnrollError;
pub use identity::enrollment_client::GatewayRequestError;
pub use identity::uninstall_guard::contains_only_agent_files;
pub use identity::{LEAVE_REQUEST_FILE, StoredIdentityError};
pub use membership::pause::{PauseRequest, PauseState};
pub use update::{ReleaseKey, RestartRequest, admit_release_start, find_current_release};
pub use uplink::gateway_tls::{TLS_TERMINATED_MESSAGE, UNTRUSTED_CA_HINT};
pub use uplink::{REVOKED_MESSAGE, UplinkStatus};
pub use warren_files::forget_folder;
