//! Leaves the group permanently, when the agent will not return: it is uninstalled, or its StatefulSet was
//! scaled down.
//!
//! First the group: its members decide whether they can do without this one, and bar its id. Then the
//! gateway, which revokes the id. If no gateway answers, people may revoke the id later; nothing waits for
//! that. A note in the data folder makes the next start enrol again, as an agent with an empty folder does.

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep, timeout};
use warren_api::v1;
use warren_core::{id::AgentId, state::Refusal, text};
use warren_group::Group;

use crate::{
    cloud::{Cloud, CloudError, causes},
    config::Kubernetes,
    identity::Folder,
    stateful_set,
};

/// How long the group may take: several members may leave at the same moment, and the group releases one at a
/// time.
const GROUP_WITHIN: Duration = Duration::from_secs(8);
/// One request to the group.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Pause before the next request.
const AGAIN_AFTER: Duration = Duration::from_millis(250);
const GATEWAY_WITHIN: Duration = Duration::from_secs(5);

/// How one agent leaves.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) group: Group,
    pub(crate) cloud: Cloud,
    pub(crate) folder: Folder,
    pub(crate) me: AgentId,
}

/// Whether a stopping member will not return, and so must leave. False if this is not known.
pub(crate) async fn is_due(folder: &Folder, kubernetes: Option<&Kubernetes>) -> bool {
    match folder.take_leave_note(SystemTime::now()) {
        Ok(true) => return true,
        Ok(false) => {}
        Err(error) => {
            let error = causes(&error);
            tracing::warn!(
                error,
                "failed to check for a request to leave the group; this agent will remain a member"
            );
        }
    }
    let Some(kubernetes) = kubernetes else { return false };
    match stateful_set::scaled_away(kubernetes).await {
        Ok(due) => due,
        Err(error) => {
            let error = causes(&error);
            tracing::warn!(pod = %kubernetes.pod, error, "failed to check whether the StatefulSet was scaled down; this agent will stay in the group");
            false
        }
    }
}

impl Departure {
    /// The peer port must still be served. The group of a revoked agent answers it no more, and needs no word of it.
    pub(crate) async fn leave(&self, is_revoked: bool) {
        if !is_revoked && self.group.has_log() && !self.leave_group().await {
            return;
        }
        if let Err(error) = self.folder.note_left(self.me) {
            let error = causes(&error);
            tracing::error!(agent = %self.me, error, "left the group but failed to record the departure; clear the data directory before restarting");
        }
        let request = self.cloud.ask(|mut client| async move { client.leave(v1::LeaveRequest {}).await });
        let error = match timeout(GATEWAY_WITHIN, request).await {
            Ok(Ok(_)) => None,
            // An earlier request succeeded, but its response was lost.
            Ok(Err(CloudError::Refused { reason, .. })) if reason == "revoked" => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("request timed out after {}", text::duration(GATEWAY_WITHIN))),
        };
        match error {
            None => {
                tracing::info!(agent = %self.me, "left the group and will enroll as a new agent on next start")
            }
            Some(error) => {
                tracing::warn!(agent = %self.me, error, "left the group but failed to notify a gateway; revoke this agent manually")
            }
        }
    }

    /// Returns whether the group has certainly released this agent. If this is not known, the agent stays a
    /// member: the others may need its vote.
    async fn leave_group(&self) -> bool {
        let deadline = Instant::now() + GROUP_WITHIN;
        loop {
            let why = match self.group.leave(ANSWER_WITHIN).await {
                Ok(Ok(_) | Err(Refusal::UnknownMember(_) | Refusal::Departed(_))) => return true,
                Ok(Err(refusal)) => refusal.to_string(),
                Err(error) => error.to_string(),
            };
            if Instant::now() + AGAIN_AFTER + ANSWER_WITHIN > deadline {
                tracing::warn!(agent = %self.me, error = why, "failed to leave the group, giving up");
                return false;
            }
            tracing::debug!(agent = %self.me, error = why, "failed to leave the group, retrying");
            sleep(AGAIN_AFTER).await;
        }
    }
}
