//! The types that commands print, converted from the API's responses.
//!
//! They are deliberately separate from the protobuf messages: scripts depend on their JSON form, so
//! fields may only be added.

use serde::Serialize;

mod agent;
mod caller;
mod condition;
mod config;
mod customer_user_audit;
mod group;
mod group_recovery;
mod member;
mod metadata;
mod receiver;
mod recovery;
mod resource;
mod resource_test;
mod secret;
mod session;
#[cfg(test)]
mod tests;
mod timestamp;
mod token;
mod tunnel;
mod webhook;

pub(crate) use agent::AgentView;
pub(crate) use caller::{CallerView, NewCallerView};
pub(crate) use condition::{ConditionView, is_agent_online};
pub(crate) use config::{ConfigDiffView, ConfigDocumentView, HistoryEntryView};
pub(crate) use customer_user_audit::{AuditEntryView, CustomerView, NewUserView, UserView};
pub(crate) use group::{GroupStatusView, GroupView};
pub(crate) use group_recovery::GroupRecoveryView;
pub(crate) use receiver::{AlertReceiverView, TestNotificationOutput};
pub(crate) use recovery::RecoveryView;
pub(crate) use resource::ResourceDetails;
pub(crate) use resource_test::ProbeResultView;
pub(crate) use secret::SecretView;
pub(crate) use session::{SessionView, format_bytes};
pub(crate) use timestamp::{DisplayTime, ceil_millis};
pub(crate) use token::{InstallCommandsView, InstallPlatform, NewTokenView, RegistrationTokenView};
pub(crate) use webhook::{DeliveryView, EventView, WebhookSecretView, WebhookView};

/// The result of a change: the ID of the changed object, and the resulting config revision.
#[derive(Debug, Serialize)]
pub(crate) struct ChangeOutput<'a> {
    pub(crate) id: &'a str,
    pub(crate) revision: u64,
}

/// The result of a deletion.
#[derive(Debug, Serialize)]
pub(crate) struct DeleteOutput<'a> {
    pub(crate) deleted: &'a str,
}

/// Converts protobuf's empty string to `None`.
pub(crate) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}
