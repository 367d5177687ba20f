//! The demo's gateway, group and agents.

use std::{error::Error, fs, path::PathBuf, time::Duration};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tonic::{Code, Response, Status};
use warren_api::v1;
use warren_client::{AdminClient, ConnectionConfig, RpcError};
use warren_terminal::exit::Exit;

use super::{process::ChildProcesses, progress::ProgressOutput};

pub(super) const GROUP: &str = "demo";
pub(super) const GATEWAY: &str = "gateway";
pub(super) const AGENTS: [&str; 3] = ["agent-1", "agent-2", "agent-3"];
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running gateway with one group.
#[derive(Debug)]
pub(super) struct DemoCluster<'a> {
    pub(super) processes: &'a ChildProcesses,
    pub(super) display: &'a ProgressOutput,
    pub(super) gateway: DemoGateway,
    pub(super) api: AdminClient,
    /// The agents' IDs, in the order of [`AGENTS`].
    pub(super) agent_ids: Vec<String>,
}

/// The parts of the gateway's ready file that the demo uses. `ca` and `token` are paths.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct DemoGateway {
    pub(super) url: String,
    pub(super) ca: PathBuf,
    pub(super) token: PathBuf,
}

/// Where clients connect to a resource.
#[derive(Debug, Clone, Serialize)]
pub(super) struct DemoEndpoint {
    pub(super) resource: &'static str,
    pub(super) listen: String,
}

#[derive(Debug, Deserialize)]
struct DemoAgentReady {
    id: String,
}

impl<'a> DemoCluster<'a> {
    /// Starts the gateway and the agents, and waits until every agent is a connected voter.
    pub(super) async fn start(
        processes: &'a ChildProcesses,
        display: &'a ProgressOutput,
    ) -> anyhow::Result<Self> {
        display.begin_step("Starting a gateway");
        processes.spawn(GATEWAY, "gateway", &["--listen", "127.0.0.1:0"])?;
        let gateway: DemoGateway = processes.wait_ready(GATEWAY).await?;
        let api = connect(&gateway, display).await?;
        display.print_event(&format!("Started a gateway at {}", gateway.url));

        display.begin_step("Starting 3 agents");
        let mut demo = Self {
            processes,
            display,
            gateway,
            api,
            agent_ids: Vec::new(),
        };
        let token = demo.create_group().await?;

        for name in AGENTS {
            demo.spawn_agent(name, &["--token", &format!("@{}", token.display())])?;
        }
        for name in AGENTS {
            let DemoAgentReady { id } = processes.wait_ready(name).await?;
            demo.agent_ids.push(id);
        }

        display.begin_step("Waiting for the agents to form a group");
        let leader = demo.agent_name(&demo.wait_until(is_group_formed).await?.leader);
        display.print_event(&format!(
            "Started 3 agents in group \"{GROUP}\" (leader: {leader})"
        ));
        Ok(demo)
    }

    /// Repeats an API call until it succeeds or fails with an error that waiting cannot fix.
    pub(super) async fn call_with_retry<T>(
        &self,
        call: impl AsyncFn(&AdminClient) -> Result<Response<T>, Status>,
    ) -> Result<T, RpcError> {
        loop {
            match call(&self.api).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_transient(&status) => {
                    let is_timeout =
                        matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded);
                    let reason = if is_timeout {
                        "request timed out".into()
                    } else {
                        RpcError::from(status).to_string()
                    };
                    self.display.set_detail(&format!("retrying: {reason}"));
                }
                Err(status) => return Err(status.into()),
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn group_status(&self) -> anyhow::Result<v1::GroupStatus> {
        let request = v1::GetGroupStatusRequest {
            group: GROUP.into(),
        };
        let status = self
            .call_with_retry(async |api| api.groups().get_status(request.clone()).await)
            .await;
        status.context("failed to get the group status")
    }

    /// Polls the group's status until it satisfies `condition`.
    pub(super) async fn wait_until(
        &self,
        condition: impl Fn(&v1::GroupStatus) -> bool,
    ) -> anyhow::Result<v1::GroupStatus> {
        loop {
            let status = self.group_status().await?;
            if condition(&status) {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a TCP resource and waits until every agent has it.
    pub(super) async fn create_resource(
        &self,
        name: &'static str,
        target: String,
    ) -> anyhow::Result<DemoEndpoint> {
        let request = v1::Resource {
            group: GROUP.into(),
            name: name.into(),
            target: Some(target),
            listen: Some("127.0.0.1:0".into()),
            ..Default::default()
        };
        self.call_with_retry(async |api| {
            ignore_already_exists(api.resources().create(request.clone()).await)
        })
        .await
        .with_context(|| format!("failed to create resource {name}"))?;

        loop {
            let status = self.wait_until(is_group_formed).await?;
            let mut resources = status.resources.into_iter();
            if let Some(resource) =
                resources.find(|resource| resource.name == name && !resource.listen().is_empty())
            {
                return Ok(DemoEndpoint {
                    resource: name,
                    listen: resource.listen().to_owned(),
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The agent's name, or the ID itself if it is not one of the demo's agents.
    pub(super) fn agent_name(&self, id: &str) -> String {
        self.agent_ids
            .iter()
            .position(|known| known == id)
            .map_or(id, |index| AGENTS[index])
            .to_owned()
    }

    /// Starts an enrolled agent again and returns its process ID, without waiting for it to be
    /// ready.
    pub(super) fn restart_agent(&self, name: &str) -> anyhow::Result<u32> {
        self.spawn_agent(name, &[])
    }

    fn spawn_agent(&self, name: &str, extra: &[&str]) -> anyhow::Result<u32> {
        let ca = self.gateway.ca.display().to_string();
        let identity = ["--gateway", &self.gateway.url, "--ca", &ca, "--name", name];
        // A proxy from the environment could not reach a gateway on this machine's loopback
        // interface.
        let network = ["--peer-listen", "127.0.0.1:0", "--proxy", "none"];
        // The same user runs the gateway, and may add any target.
        let egress = ["--egress-allow", "*"];
        let arguments = [&identity[..], &network, &egress, extra].concat();
        self.processes.spawn(name, "agent", &arguments)
    }

    /// Creates the group and returns the path of a registration token for its agents.
    async fn create_group(&self) -> anyhow::Result<PathBuf> {
        let request = v1::CreateGroupRequest {
            name: GROUP.into(),
            customer: String::new(),
            ..Default::default()
        };
        self.call_with_retry(async |api| {
            ignore_already_exists(api.groups().create(request.clone()).await)
        })
        .await
        .context("failed to create the group")?;

        let request = v1::CreateTokenRequest {
            group: GROUP.into(),
            org_only: true,
            max_uses: u32::try_from(AGENTS.len())?,
            ..Default::default()
        };
        let response = self
            .call_with_retry(async |api| api.tokens().create(request.clone()).await)
            .await;
        let token = response
            .context("failed to create a registration token")?
            .token;

        let path = self.processes.directory().join("agents.jwt");
        fs::write(&path, token)
            .with_context(|| format!("failed to write token file {}", path.display()))?;
        Ok(path)
    }
}

async fn connect(gateway: &DemoGateway, display: &ProgressOutput) -> anyhow::Result<AdminClient> {
    let token = format!("@{}", gateway.token.display());
    let mut connection = ConnectionConfig::new(&gateway.url, &token, Some(gateway.ca.clone()))?;
    connection.is_direct = true;
    loop {
        match AdminClient::connect(&connection).await {
            Err(failure) if failure.exit_code() == Exit::Unreachable => {
                display.set_detail("waiting for it to respond")
            }
            result => return Ok(result?),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Treats "already exists" as success: an earlier attempt timed out after it had taken effect.
fn ignore_already_exists<T>(result: Result<Response<T>, Status>) -> Result<Response<()>, Status> {
    match result {
        Err(status) if status.code() != Code::AlreadyExists => Err(status),
        _ => Ok(Response::new(())),
    }
}

/// Whether the error can be caused by slowness alone: a timeout, a lost connection, or a group that
/// has no leader or quorum at the moment.
fn is_transient(status: &Status) -> bool {
    let is_transport_error = status.source().is_some();
    is_transport_error
        || matches!(
            status.code(),
            Code::Cancelled
                | Code::DeadlineExceeded
                | Code::Unavailable
                | Code::FailedPrecondition
                | Code::Aborted
                | Code::ResourceExhausted
        )
}

pub(super) fn has_leader(status: &v1::GroupStatus) -> bool {
    status.quorum && !status.leader.is_empty()
}

/// Returns whether the group has a leader and every agent is a connected, up-to-date voter. The
/// agents need not be healthy: on an overloaded machine, they may stay degraded and still work.
fn is_group_formed(status: &v1::GroupStatus) -> bool {
    has_leader(status)
        && status.members.len() == AGENTS.len()
        && status.members.iter().all(|agent| {
            agent.tunnels > 0
                && agent.revision >= status.revision
                && matches!(agent.role(), v1::MemberRole::Leader | v1::MemberRole::Voter)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_slowness_can_cause_are_retried() {
        for code in [
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Unavailable,
            Code::FailedPrecondition,
        ] {
            assert!(is_transient(&Status::new(code, "")), "{code}");
        }
        assert!(is_transient(&Status::from_error("connection reset".into())));
        for code in [
            Code::InvalidArgument,
            Code::Unauthenticated,
            Code::NotFound,
            Code::Internal,
        ] {
            assert!(!is_transient(&Status::new(code, "")), "{code}");
        }
    }

    #[test]
    fn already_exists_counts_as_success() {
        assert!(ignore_already_exists::<()>(Err(Status::already_exists(""))).is_ok());
        assert!(ignore_already_exists::<()>(Err(Status::unavailable(""))).is_err());
    }
}
