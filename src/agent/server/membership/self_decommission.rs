//! Permanently removes an agent from its group when it is uninstalled or its StatefulSet is scaled
//! down.
//!
//! The agent first leaves the Raft group, which decides whether it can spare this member and then
//! bans its ID. It then asks a gateway to revoke the ID. If no gateway responds, an operator can
//! revoke it later. A marker file in the data directory makes the next start enroll as a new agent.
//!
//! A scaled-down pod is deleted whether or not the group responds. It then has only its ID revoked,
//! and the gateway removes it from the group later, recovering the group first if it has lost
//! quorum.

use std::time::{Duration, SystemTime};

use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};
use warren_agent_config::KubernetesConfig;
use warren_api::v1;
use warren_core::{group::state::ProposalRejection, id::AgentId, message_formatting};
use warren_group::{Group, ProposeError};
use warren_net::{block_in_place, offload};

use crate::{
    identity::{
        DataDir,
        enrollment_client::{FailoverClient, GatewayRequestError, error_chain},
    },
    membership::statefulset_scaledown_check,
    timeouts::DecommissionTimeouts,
};

/// A stalled disk must not keep the agent from draining.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes this agent from its group and has its ID revoked.
#[derive(Debug)]
pub(crate) struct Decommission {
    pub(crate) group: Group,
    pub(crate) enrollment_client: FailoverClient,
    pub(crate) data_dir: DataDir,
    pub(crate) agent_id: AgentId,
    pub(crate) timeouts: DecommissionTimeouts,
}

/// Why a stopping agent will not come back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaveReason {
    Uninstall,
    ScaleDown,
}

/// The group's response to a request to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaveOutcome {
    Removed,
    /// The group cannot do without this agent.
    Refused,
    /// The group could not decide in time.
    Undecided,
}

/// No gateway has confirmed that this agent is revoked.
#[derive(Debug, Error)]
enum RevocationError {
    #[error(transparent)]
    Request(GatewayRequestError),
    #[error("request timed out after {}", message_formatting::display_duration(*.0))]
    Timeout(Duration),
}

/// Returns why this stopping agent must leave its group. Returns `None` if it need not, or if that
/// cannot be determined.
pub(crate) async fn reason_to_leave(
    data_dir: &DataDir,
    kubernetes: Option<&KubernetesConfig>,
) -> Option<LeaveReason> {
    let data_dir = data_dir.clone();
    let requested = offload!(data_dir.take_leave_request(SystemTime::now()));
    match timeout(DISK_TIMEOUT, requested).await.unwrap_or(Ok(false)) {
        Ok(true) => return Some(LeaveReason::Uninstall),
        Ok(false) => {}
        Err(error) => {
            let error = error_chain(&error);
            tracing::warn!(
                error,
                "failed to check for a request to leave the group; this agent will remain a member"
            );
        }
    }

    let kubernetes = kubernetes?;
    match statefulset_scaledown_check::is_pod_scaled_down(kubernetes).await {
        Ok(is_removed) => is_removed.then_some(LeaveReason::ScaleDown),
        Err(error) => {
            let error = error_chain(&error);
            tracing::warn!(pod = %kubernetes.pod, error, "failed to check whether the StatefulSet was scaled down; this agent will stay in the group");
            None
        }
    }
}

impl Decommission {
    /// Leaves the group, then notifies a gateway. The peer listener must still be running. A
    /// revoked agent only notifies the gateway, because its peers no longer accept its requests.
    pub(crate) async fn run(&self, reason: LeaveReason, is_revoked: bool) {
        if reason == LeaveReason::Uninstall && self.is_copy().await {
            return tracing::warn!(agent = %self.agent_id, "not leaving the group, because another host is using this identity; uninstall this copy without leaving, and delete its data directory");
        }

        let is_member = !is_revoked && self.group.has_log();
        let outcome = if is_member {
            self.leave_group().await
        } else {
            LeaveOutcome::Removed
        };

        match (outcome, reason) {
            (LeaveOutcome::Removed, _) => self.finish_after_removal().await,
            // The pod is deleted anyway, and would otherwise stay a voter that never returns.
            (LeaveOutcome::Undecided, LeaveReason::ScaleDown) => self.leave_through_gateway().await,
            (LeaveOutcome::Undecided, LeaveReason::Uninstall) | (LeaveOutcome::Refused, _) => {}
        }
    }

    async fn finish_after_removal(&self) {
        // The agent will not use this ID again, even if no gateway responds.
        self.mark_left_group();

        match self.request_revocation().await {
            Ok(()) => {
                tracing::info!(agent = %self.agent_id, "left the group and will enroll as a new agent on next start");
            }
            Err(error) => {
                tracing::warn!(agent = %self.agent_id, error = error.to_string(), "left the group but failed to notify a gateway; revoke this agent manually");
            }
        }
    }

    async fn leave_through_gateway(&self) {
        // Without the revocation, the identity is still a member's, and must be kept.
        if let Err(error) = self.request_revocation().await {
            tracing::warn!(agent = %self.agent_id, error = error.to_string(), "failed to notify a gateway; revoke this agent manually");
            return;
        }

        self.mark_left_group();
        tracing::info!(agent = %self.agent_id, "revoked this agent, which the gateway will remove from the group");
    }

    /// Returns whether a gateway says that another process holds this identity. The group cannot
    /// tell the two apart, and would ban both.
    async fn is_copy(&self) -> bool {
        let request = self
            .enrollment_client
            .call_any_gateway(
                |mut client| async move { client.confirm(v1::ConfirmRequest {}).await },
            );
        let result = timeout(self.timeouts.gateway_request, request).await;
        matches!(result, Ok(Err(error)) if error.is_cloned())
    }

    fn mark_left_group(&self) {
        if let Err(error) = block_in_place!(self.data_dir.mark_left_group(self.agent_id)) {
            let error = error_chain(&error);
            tracing::error!(agent = %self.agent_id, error, "left the group but failed to record the departure; clear the data directory before restarting");
        }
    }

    async fn request_revocation(&self) -> Result<(), RevocationError> {
        let request = self
            .enrollment_client
            .call_any_gateway(|mut client| async move { client.leave(v1::LeaveRequest {}).await });

        match timeout(self.timeouts.gateway_request, request).await {
            Ok(Ok(_)) => Ok(()),
            // An earlier request succeeded, but its response was lost.
            Ok(Err(error)) if error.is_revoked() => Ok(()),
            Ok(Err(error)) => Err(RevocationError::Request(error)),
            Err(_) => Err(RevocationError::Timeout(self.timeouts.gateway_request)),
        }
    }

    /// Asks the group to remove this agent, retrying until a timeout.
    async fn leave_group(&self) -> LeaveOutcome {
        let deadline = Instant::now() + self.timeouts.leave_group;
        loop {
            let (outcome, error) = match self.group.leave(self.timeouts.leave_request).await {
                Ok(
                    Ok(_)
                    | Err(ProposalRejection::UnknownMember(_) | ProposalRejection::Departed(_)),
                ) => {
                    return LeaveOutcome::Removed;
                }
                Ok(Err(rejection)) => (LeaveOutcome::Refused, rejection.to_string()),
                // This agent is the only voter.
                Err(error @ ProposeError::WouldLoseQuorum { voters: 0, .. }) => {
                    (LeaveOutcome::Refused, error.to_string())
                }
                Err(error) => (LeaveOutcome::Undecided, error.to_string()),
            };

            if Instant::now() + self.timeouts.retry_delay + self.timeouts.leave_request > deadline {
                tracing::warn!(agent = %self.agent_id, error, "failed to leave the group, giving up");
                return outcome;
            }
            tracing::debug!(agent = %self.agent_id, error, "failed to leave the group, retrying");
            sleep(self.timeouts.retry_delay).await;
        }
    }
}
