//! Permanently removes an agent from its group when it is uninstalled or its StatefulSet is scaled down.
//!
//! The agent first leaves the Raft group, which decides whether it can spare this member and then bans its
//! ID. It then asks a gateway to revoke the ID. If no gateway responds, an operator can revoke it later. A
//! marker file in the data directory makes the next start enroll as a new agent.

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep, timeout};
use warren_api::v1;
use warren_core::{id::AgentId, message_formatting, state::ProposalRejection};
use warren_group::Group;

use crate::{
    config::KubernetesConfig,
    enrollment_client::{FailoverClient, GatewayRequestError, error_chain},
    identity::DataDir,
    statefulset_scaledown_check,
};

/// Total time allowed for leaving the group. Several members may leave at once, and the group removes one at
/// a time.
const LEAVE_GROUP_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for one leave request to the group.
const LEAVE_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between leave requests.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const NOTIFY_GATEWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes this agent from its group and has its ID revoked.
#[derive(Debug)]
pub(crate) struct Decommission {
    pub(crate) group: Group,
    pub(crate) enrollment_client: FailoverClient,
    pub(crate) data_dir: DataDir,
    pub(crate) agent_id: AgentId,
}

/// Returns whether this stopping agent will not come back, and so must leave its group. Returns `false` if
/// that cannot be determined.
pub(crate) async fn should_leave_group(data_dir: &DataDir, kubernetes: Option<&KubernetesConfig>) -> bool {
    match data_dir.take_leave_request(SystemTime::now()) {
        Ok(true) => return true,
        Ok(false) => {}
        Err(error) => {
            let error = error_chain(&error);
            tracing::warn!(
                error,
                "failed to check for a request to leave the group; this agent will remain a member"
            );
        }
    }
    let Some(kubernetes) = kubernetes else { return false };
    match statefulset_scaledown_check::is_pod_scaled_down(kubernetes).await {
        Ok(is_removed) => is_removed,
        Err(error) => {
            let error = error_chain(&error);
            tracing::warn!(pod = %kubernetes.pod, error, "failed to check whether the StatefulSet was scaled down; this agent will stay in the group");
            false
        }
    }
}

impl Decommission {
    /// Leaves the group, then notifies a gateway. The peer listener must still be running. A revoked agent
    /// only notifies the gateway, because its peers no longer accept its requests.
    pub(crate) async fn run(&self, is_revoked: bool) {
        if !is_revoked && self.group.has_log() && !self.leave_group().await {
            return;
        }
        if let Err(error) = self.data_dir.mark_left_group(self.agent_id) {
            let error = error_chain(&error);
            tracing::error!(agent = %self.agent_id, error, "left the group but failed to record the departure; clear the data directory before restarting");
        }
        let request = self
            .enrollment_client
            .call_any_gateway(|mut client| async move { client.leave(v1::LeaveRequest {}).await });
        let error = match timeout(NOTIFY_GATEWAY_TIMEOUT, request).await {
            Ok(Ok(_)) => None,
            // An earlier request succeeded, but its response was lost.
            Ok(Err(GatewayRequestError::Rejected { reason, .. })) if reason == "revoked" => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!(
                "request timed out after {}",
                message_formatting::display_duration(NOTIFY_GATEWAY_TIMEOUT)
            )),
        };
        match error {
            None => {
                tracing::info!(agent = %self.agent_id, "left the group and will enroll as a new agent on next start")
            }
            Some(error) => {
                tracing::warn!(agent = %self.agent_id, error, "left the group but failed to notify a gateway; revoke this agent manually")
            }
        }
    }

    /// Asks the group to remove this agent, retrying until a timeout. Returns `true` only if the group
    /// confirmed the removal.
    async fn leave_group(&self) -> bool {
        let deadline = Instant::now() + LEAVE_GROUP_TIMEOUT;
        loop {
            let error = match self.group.leave(LEAVE_REQUEST_TIMEOUT).await {
                Ok(Ok(_) | Err(ProposalRejection::UnknownMember(_) | ProposalRejection::Departed(_))) => {
                    return true;
                }
                Ok(Err(rejection)) => rejection.to_string(),
                Err(error) => error.to_string(),
            };
            if Instant::now() + RETRY_DELAY + LEAVE_REQUEST_TIMEOUT > deadline {
                tracing::warn!(agent = %self.agent_id, error, "failed to leave the group, giving up");
                return false;
            }
            tracing::debug!(agent = %self.agent_id, error, "failed to leave the group, retrying");
            sleep(RETRY_DELAY).await;
        }
    }
}
