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

mod advertise_address;
mod agent;
mod application_check;
mod applications;
mod audit_log;
mod bandwidth;
mod cert_renewal;
pub mod config;
mod control_service;
mod declaration_task;
mod disk_monitor;
pub mod doctor;
mod enroll;
mod enrollment_client;
mod folders;
mod gateway_list;
mod gateway_tls;
mod identity;
mod local_services;
mod log_buffer;
mod logins;
mod membership_task;
pub mod metrics;
mod pause;
mod peers;
mod probes;
mod recover;
mod revocation_proofs;
mod self_decommission;
mod session_spans;
mod sessions;
mod statefulset_scaledown_check;
mod status;
pub mod system_usage;
mod target_failover;
mod targets;
#[cfg(test)]
mod testing;
mod time;
mod tunnel_verified_flag;
mod uninstall_guard;
mod uplink;
mod usage_sampler;

pub use agent::{Agent, AgentHandover, StartError};
pub use audit_log::AuditFile;
pub use config::{
    AgentConfig, ConfigOverrides, GatewayUrl, ProxySettings, ProxyUrl, QuickStartResource, RegistrationToken,
    ReloadResult, ReloadableConfig, SiteKeyArgument, StatusPageAccess,
};
pub use doctor::run_doctor;
pub use enroll::EnrollError;
pub use enrollment_client::GatewayRequestError;
pub use gateway_tls::{TLS_TERMINATED_MESSAGE, UNTRUSTED_CA_HINT};
pub use identity::{LEAVE_REQUEST_FILE, StoredIdentityError};
pub use log_buffer::LogBuffer;
pub use pause::{PauseRequest, PauseState};
pub use recover::{RecoverError, StoppedAgent};
pub use status::{AgentInfo, LocalConfigStatus, LocalGroupStatus, StatusReader};
pub use uninstall_guard::contains_only_agent_files;
pub use uplink::{REVOKED_MESSAGE, UplinkStatus};
pub use warren_files::forget_folder;

/// The version that the agent reports to peers and gateways.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
