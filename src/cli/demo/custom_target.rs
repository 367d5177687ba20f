//! `warren demo --target`: publishes the user's own service.

use anyhow::Context;
use serde::Serialize;
use tokio::time::sleep;
use warren_api::v1;
use warren_core::net::destination::Target;
use warren_terminal::exit::CliError;
use warren_tunnel::OpenResult;

use super::cluster::{AGENTS, DemoCluster, DemoEndpoint, GROUP, POLL_INTERVAL, has_leader};

const RESOURCE: &str = "service";
/// The connection results that prove the target is unreachable. Timeouts and other results are
/// excluded, because a slow agent or a broken tunnel can cause them too.
const DEFINITE_FAILURES: [OpenResult; 3] = [
    OpenResult::Refused,
    OpenResult::DnsFailed,
    OpenResult::Denied,
];

/// The result in the `--json` output.
#[derive(Debug, Serialize)]
pub(super) struct PublishReport {
    members: usize,
    leader: String,
    revision: u64,
    target: String,
}

/// Creates a resource for `target` and checks that the agents can reach it.
///
/// # Errors
/// Fails with exit code 4 if no agent can reach the target.
pub(super) async fn publish(
    demo: &DemoCluster<'_>,
    target: &Target,
) -> anyhow::Result<(DemoEndpoint, PublishReport)> {
    demo.display.begin_step(&format!("Publishing {target}"));
    let endpoint = demo.create_resource(RESOURCE, target.to_string()).await?;

    demo.display
        .begin_step(&format!("Checking that the agents can reach {target}"));
    check_reachable(demo, target).await?;
    let status = demo.wait_until(has_leader).await?;
    demo.display
        .print_event(&format!("{target} is now reachable at {}", endpoint.listen));

    let report = PublishReport {
        members: AGENTS.len(),
        leader: demo.agent_name(&status.leader),
        revision: status.revision,
        target: target.to_string(),
    };
    Ok((endpoint, report))
}

/// Checks that the agents can reach `target`, using their TCP health check, which sends it no data.
async fn check_reachable(demo: &DemoCluster<'_>, target: &Target) -> anyhow::Result<()> {
    let request = v1::TestResourceRequest {
        group: GROUP.into(),
        name: RESOURCE.into(),
    };

    loop {
        let response = demo
            .call_with_retry(async |api| api.resources().test(request.clone()).await)
            .await;
        let results = response
            .with_context(|| format!("failed to test the connection to {target}"))?
            .results;

        // The agents share one machine, so one agent's answer holds for all of them.
        if results
            .iter()
            .any(|agent| agent.result == OpenResult::Ok.as_str())
        {
            return Ok(());
        }

        let definite = results.iter().find(|agent| {
            DEFINITE_FAILURES
                .iter()
                .any(|failure| failure.as_str() == agent.result)
        });
        let error = match definite {
            Some(agent) => Some(agent.message.clone()),
            None => health_check_error(&demo.group_status().await?),
        };
        if let Some(error) = error {
            let hint = "Check that the address is correct and that the service is running and reachable from this machine.";
            return Err(CliError::unreachable(format!(
                "the agents cannot reach {target}: {error}\n{hint}"
            ))
            .into());
        }

        if let Some(agent) = results.first() {
            demo.display
                .set_detail(&format!("retrying: {}", agent.message));
        }
        sleep(POLL_INTERVAL * 5).await;
    }
}

/// Returns the health check error, if every agent has marked the resource as down.
fn health_check_error(status: &v1::GroupStatus) -> Option<String> {
    let mut error = None;
    for agent in &status.members {
        let health = agent.problems.first()?.health.as_ref()?;
        if health.status() != v1::HealthStatus::Down {
            return None;
        }
        error = Some(&health.message);
    }
    error.cloned()
}
