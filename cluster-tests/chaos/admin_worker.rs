//! Executes admin actions in order on a separate thread, because an admin call blocks while the
//! group has no quorum.

use std::{
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::Duration,
};

use warren_testkit::{
    GROUP,
    rpc::{
        RpcClient, RpcError,
        admin::{
            ClearAgentCloneRequest, EmptyResponse, RevokeAgentRequest, RotateTokensRequest,
            SetAdminStateRequest,
        },
    },
    wait::uptime,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(12);

/// Values of `AdminState` in `proto/common.proto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdminState {
    Enabled = 1,
    Draining = 2,
    Disabled = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AdminAction {
    SetAdminState(String, AdminState),
    RotateTokens,
    /// Creates a registration token.
    CreateToken,
    Revoke(String),
    ClearClone(String),
}

/// The result of an admin action that a fault requested.
#[derive(Debug)]
pub(super) struct ActionResult {
    pub(super) fault: usize,
    pub(super) action: AdminAction,
    /// The new token for `CreateToken`, otherwise an empty string.
    pub(super) result: Result<String, RpcError>,
    /// The uptime at completion.
    pub(super) at: Duration,
}

#[derive(Debug)]
pub(super) struct AdminWorker {
    actions: Sender<(usize, AdminAction)>,
    results: Receiver<ActionResult>,
}

impl AdminWorker {
    pub(super) fn spawn(admin: RpcClient) -> Self {
        let (actions, action_rx) = channel::<(usize, AdminAction)>();
        let (result_tx, results) = channel();
        thread::spawn(move || {
            for (fault, action) in action_rx {
                let result = execute_action(&admin, &action);
                // A send fails only after the injector has finished.
                let _ = result_tx.send(ActionResult {
                    fault,
                    action,
                    result,
                    at: uptime(),
                });
            }
        });
        Self { actions, results }
    }

    pub(super) fn submit(&self, fault: usize, action: AdminAction) {
        self.actions
            .send((fault, action))
            .expect("admin worker is running");
    }

    pub(super) fn try_recv_result(&self) -> Option<ActionResult> {
        self.results.try_recv().ok()
    }
}

pub(super) fn execute_action(admin: &RpcClient, action: &AdminAction) -> Result<String, RpcError> {
    // All responses but the token are ignored.
    let EmptyResponse {} = match action.clone() {
        AdminAction::CreateToken => return admin.create_token(GROUP),
        AdminAction::SetAdminState(agent, state) => admin.call(
            "Agents/SetAdminState",
            SetAdminStateRequest {
                agent,
                admin_state: state as i32,
            },
            CALL_TIMEOUT,
        )?,
        AdminAction::RotateTokens => admin.call(
            "Tokens/Rotate",
            RotateTokensRequest {
                group: GROUP.to_owned(),
            },
            CALL_TIMEOUT,
        )?,
        AdminAction::Revoke(agent) => admin.call(
            "Agents/Revoke",
            RevokeAgentRequest { agent, force: true },
            CALL_TIMEOUT,
        )?,
        AdminAction::ClearClone(agent) => admin.call(
            "Agents/ClearClone",
            ClearAgentCloneRequest { agent },
            CALL_TIMEOUT,
        )?,
    };
    Ok(String::new())
}
