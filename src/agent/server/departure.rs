//! Permanently removes an agent from its group when it is uninstalled or its StatefulSet is scaled down.
//!
//! The agent first leaves the Raft group, which decides whether it can spare this member and then bans its
//! ID. It then asks a gateway to revoke the ID. If no gateway responds, an operator can revoke it later. A
//! marker file in the data directory makes the next start enroll as a new agent.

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

/// Total time allowed for leaving the group. Several members may leave at once, and the group removes one at
/// a time.
const GROUP_WITHIN: Duration = Duration::from_secs(8);
/// Timeout for one leave request to the group.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Delay between leave requests.
const AGAIN_AFTER: Duration = Duration::from_millis(250);
const GATEWAY_WITHIN: Duration = Duration::from_secs(5);

/// Removes this agent from its group and has its ID revoked.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) group: Group,
    pub(crate) cloud: Cloud,
    pub(crate) folder: Folder,
    pub(crate) me: AgentId,
}

/// Returns whether this stopping agent will not come back, and so must leave its group. Returns `false` if
/// that cannot be determined.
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
    /// Leaves the group and notifies a gateway. The peer listener must still be running. A revoked agent
    /// skips the first step, because its peers no longer accept it.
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

    /// Returns whether the group has definitely removed this agent. If the outcome is unknown, the agent
    /// stays a member, because the others may need its vote.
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
