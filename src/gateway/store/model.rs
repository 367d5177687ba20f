//! The record types in the store. Times are Unix seconds unless their name ends in `_ms`.
//!
//! The next version of Warren may have to start from the outage file, which has the serializable
//! ones. A new field of those needs a default.

mod agent;
mod audit_entry;
mod caller;
mod dedicated_port;
mod enrollment;
pub(crate) mod expiring_token;
mod gateway;
mod group;
mod idempotency;
mod lifecycle_event;
mod lock;
mod ownership;
mod revocation;
mod scope;
pub(crate) mod table;
mod user;
mod webhook;

pub use agent::{
    AgentHistory, AgentRecord, AgentState, Approval, AutomaticRevocation, ForgottenAgent,
    LastCredential,
};
pub use audit_entry::{AuditFilter, AuditRecord};
pub use caller::{CallerRecord, ResourceGrant};
pub use dedicated_port::{DedicatedPort, PortActivity, PortHolder, PortRecord, PortSaveOutcome};
pub use enrollment::{EnrollRejection, EnrollmentResult, NewAgent, TokenRecord, TokenState};
pub use expiring_token::{ExpiringToken, TokenKind};
pub use gateway::{GatewayRecord, ObservationSummary, ObservationVersion};
pub use group::{CustomerRecord, CustomerRef, GroupRecord};
pub use idempotency::{IdempotencyState, IdempotentRequest};
pub use lifecycle_event::{
    EventFilter, EventId, EventIdError, EventRecord, EventSubject, GroupSubjects, LifecycleChange,
    LifecycleState, NewEvent,
};
pub use lock::{LockRecord, LockTarget};
pub use ownership::{OwnedKey, SetupOwner};
pub use revocation::{Credential, InvalidCredential, Revocation};
pub use scope::{GroupRef, Scope, ScopeLevel};
pub use user::{Creator, PreviousToken, UserRecord, UserRole, UserRoleError, UserToken};
pub use webhook::{
    AttemptRecord, DeliveryRecord, DeliveryState, Destination, DueDelivery, PreviousSecret,
    WebhookChange, WebhookRecord,
};

/// A record before and after an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Updated<T> {
    pub old: T,
    pub new: T,
}

/// A change of a setting that is made only if the setting still has its `current` value.
#[derive(Debug, Clone)]
pub struct SettingSwap {
    pub key: &'static str,
    pub current: Option<String>,
    pub new: String,
}

/// A credential that may have to be reissued after the keys were rotated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCredential {
    pub kind: IssuedCredentialKind,
    pub id: String,
    /// The name of the user or caller, the webhook's description, or the token's group.
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum IssuedCredentialKind {
    User,
    Caller,
    Webhook,
    RegistrationToken,
}
