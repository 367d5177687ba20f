//! Executes admin actions in order on a separate thread, because an admin call blocks while the
//! group has no quorum.

use std::{
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    GROUP,
    rpc::{
        RpcClient, RpcError,
        admin::{
            CreateTokenRequest, CreateTokenResponse, EmptyResponse, RevisionResponse,
            RevokeAgentRequest, RotateTokensRequest, SetAdminStateRequest,
        },
    },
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
}

/// The result of an admin action that a fault requested.
#[derive(Debug)]
pub(super) struct ActionResult {
    pub(super) fault: usize,
    pub(super) action: AdminAction,
    /// The new token for `CreateToken`, otherwise an empty string.
    pub(super) result: Result<String, RpcError>,
    /// Completion time, relative to the start of the run.
    pub(super) at: Duration,
}

#[derive(Debug)]
pub(super) struct AdminWorker {
    actions: Sender<(usize, AdminAction)>,
    results: Receiver<ActionResult>,
}

impl AdminWorker {
    pub(super) fn spawn(admin: RpcClient, start: Instant) -> Self {
        let (actions, action_rx) = channel::<(usize, AdminAction)>();
        let (result_tx, results) = channel();
        thread::spawn(move || {
            for (fault, action) in action_rx {
                let result = execute_action(&admin, &action);
                if result_tx
                    .send(ActionResult {
                        fault,
                        action,
                        result,
                        at: start.elapsed(),
                    })
                    .is_err()
                {
                    return;
                }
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
    let group = GROUP.to_owned();
    match action.clone() {
        AdminAction::SetAdminState(agent, admin_state) => {
            let request = SetAdminStateRequest {
                agent,
                admin_state: admin_state as i32,
            };
            admin
                .call::<_, RevisionResponse>("Agents/SetAdminState", request, CALL_TIMEOUT)
                .map(|_| String::new())
        }
        AdminAction::RotateTokens => admin
            .call::<_, EmptyResponse>("Tokens/Rotate", RotateTokensRequest { group }, CALL_TIMEOUT)
            .map(|_| String::new()),
        AdminAction::CreateToken => {
            let request = CreateTokenRequest {
                group,
                org_only: true,
            };
            admin
                .call::<_, CreateTokenResponse>("Tokens/Create", request, CALL_TIMEOUT)
                .map(|response| response.token)
        }
        AdminAction::Revoke(agent) => admin
            .call::<_, EmptyResponse>(
                "Agents/Revoke",
                RevokeAgentRequest { agent, force: true },
                CALL_TIMEOUT,
            )
            .map(|_| String::new()),
    }
}
