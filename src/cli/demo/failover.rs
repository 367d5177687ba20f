//! The failover test: balance connections, kill an agent, keep connecting, restart the agent.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use tokio::time::sleep;
use warren_api::v1;
use warren_gateway::store::clock::now_ms;
use warren_terminal::timestamp::ceil_millis;

use super::{
    cluster::{AGENTS, DemoCluster, DemoEndpoint, GROUP, POLL_INTERVAL, has_leader},
    load::{self, BackgroundLoad, LoadClient},
    report::FailoverReport,
    sample_services::SampleServices,
    session_stats::{AgentKill, SessionStats},
};

const ECHO: &str = "echo";
const WEB: &str = "web";
/// How many connections the demo attempts before it kills an agent, and again before it restarts
/// that agent.
const CONNECTIONS_PER_PHASE: u64 = 100;
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// Sessions per page. Small enough for an overloaded gateway to return a page within the API's
/// timeout.
const PAGE_SIZE: u32 = 200;
/// Number of an agent's most recent sessions that each poll fetches. An agent accepts fewer than
/// this between two polls.
const RECENT_SESSIONS: u32 = 50;

/// Runs the failover test against the sample services. Returns the services' endpoints, with the
/// web server first, and the test report.
pub(super) async fn run(
    demo: &DemoCluster<'_>,
    samples: &SampleServices,
    sessions: u32,
) -> anyhow::Result<(Vec<DemoEndpoint>, FailoverReport)> {
    let display = demo.display;
    display.begin_step("Publishing two sample services");
    let web = demo.create_resource(WEB, samples.web.to_string()).await?;
    let echo = demo.create_resource(ECHO, samples.echo.to_string()).await?;
    display.print_event(&format!(
        "Published two sample services: {WEB} at {}, {ECHO} at {}",
        web.listen, echo.listen
    ));

    let stats = Arc::new(SessionStats::default());
    let client = LoadClient {
        echo: echo.listen.clone(),
        web: web.listen.clone(),
        stats: stats.clone(),
    };
    demonstrate_balancing(demo, &client, sessions).await?;

    display.begin_step("Opening connections to keep the agents busy");
    let background = BackgroundLoad::start(&client);
    wait_for_attempts(demo, &stats, stats.open_attempts(), CONNECTIONS_PER_PHASE).await;

    let victim_id = busiest_agent(demo).await?;
    let victim = demo.agent_name(&victim_id);
    let killed = Instant::now();
    demo.processes.kill(&victim).await?;
    let kill = AgentKill {
        agent: victim_id.clone(),
        exited_at: Instant::now(),
    };
    display.print_event(&format!("Killed the busiest agent, {victim}, with SIGKILL"));

    display.begin_step("Waiting for failover");
    let (session_ms, config_ms) = tokio::join!(
        time_first_session(&client, killed),
        time_first_config_change(demo, killed)
    );
    let config_ms = config_ms?;
    display.print_event(&format!(
        "Failed over: first new connection after {session_ms} ms, first config change after {config_ms} ms"
    ));

    display.begin_step(&format!("Opening connections while {victim} is down"));
    wait_for_attempts(demo, &stats, stats.open_attempts(), CONNECTIONS_PER_PHASE).await;

    display.begin_step(&format!("Restarting {victim}"));
    let restarted_ms = now_ms();
    demo.restart_agent(&victim)?;
    let returned_ms =
        wait_for_session_on(demo, &stats, &victim_id, restarted_ms).await? - restarted_ms;
    display.print_event(&format!(
        "Restarted {victim}; it was serving connections again after {returned_ms} ms"
    ));

    display.begin_step("Collecting results");
    background.stop().await;
    record_all_sessions(demo, &stats).await?;
    let status = demo.wait_until(has_leader).await?;
    let totals = stats.totals(Some(&kill), |id| demo.agent_name(id));

    let report = FailoverReport {
        members: AGENTS.len(),
        leader: demo.agent_name(&status.leader),
        revision: status.revision,
        sessions: totals,
        spread: stats
            .sessions_per_agent()
            .into_iter()
            .map(|(id, count)| (demo.agent_name(&id), count))
            .collect(),
        first_session_after_kill_ms: session_ms,
        config_after_kill_ms: config_ms,
        returned_ms,
        killed: victim,
    };
    Ok((vec![web, echo], report))
}

/// Opens `sessions` connections and prints how many each agent carried.
async fn demonstrate_balancing(
    demo: &DemoCluster<'_>,
    client: &LoadClient,
    sessions: u32,
) -> anyhow::Result<()> {
    let stats = &client.stats;
    demo.display.begin_step("Opening connections");
    tokio::join!(
        load::run_sessions(client, sessions),
        wait_for_attempts(demo, stats, 0, sessions.into())
    );
    record_all_sessions(demo, stats).await?;

    let spread = stats.sessions_per_agent();
    let shares: Vec<_> = demo
        .agent_ids
        .iter()
        .map(|id| {
            let count = spread.get(id).unwrap_or(&0);
            format!("{count} on {}", demo.agent_name(id))
        })
        .collect();
    let total: u64 = spread.values().sum();
    demo.display.print_event(&format!(
        "Load balanced {total} connections: {}",
        shares.join(", ")
    ));

    Ok(())
}

/// Shows progress until the total number of connection attempts has risen from `start` by `count`.
async fn wait_for_attempts(demo: &DemoCluster<'_>, stats: &SessionStats, start: u64, count: u64) {
    loop {
        let done = (stats.open_attempts() - start).min(count);
        demo.display.set_detail(&format!("{done} of {count}"));
        if done == count {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The ID of the agent with the most open sessions.
async fn busiest_agent(demo: &DemoCluster<'_>) -> anyhow::Result<String> {
    let agents = demo.group_status().await?.members;
    Ok(agents
        .into_iter()
        .max_by_key(|agent| agent.sessions)
        .context("the group has no agents")?
        .id)
}

/// Milliseconds from the kill to the first response on a connection that was opened after it.
async fn time_first_session(client: &LoadClient, killed: Instant) -> u64 {
    while client.open_echo_session(Instant::now()).await.is_none() {
        sleep(RECONNECT_DELAY).await;
    }
    ceil_millis(killed.elapsed())
}

/// Milliseconds from the kill until the group has committed a configuration change.
async fn time_first_config_change(demo: &DemoCluster<'_>, killed: Instant) -> anyhow::Result<u64> {
    let request = v1::Resource {
        group: GROUP.into(),
        name: WEB.into(),
        description: Some("Sample web server".into()),
        ..Default::default()
    };
    (demo
        .call_with_retry(async |api| api.resources().update(request.clone()).await)
        .await)
        .context("failed to change the configuration after the agent was killed")?;
    Ok(ceil_millis(killed.elapsed()))
}

/// Waits until `agent` serves a session that started at or after `since_ms`, and returns that
/// session's start time. Times are in milliseconds since the Unix epoch.
async fn wait_for_session_on(
    demo: &DemoCluster<'_>,
    stats: &SessionStats,
    agent: &str,
    since_ms: u64,
) -> anyhow::Result<u64> {
    let request = v1::ListSessionsRequest {
        agent: agent.into(),
        ..list_request(RECENT_SESSIONS)
    };
    loop {
        record_sessions(demo, stats, &request).await?;
        if let Some(opened_ms) = stats.first_session_since(agent, since_ms) {
            return Ok(opened_ms);
        }
        sleep(POLL_INTERVAL * 2).await;
    }
}

/// Copies all of the gateway's session records to `stats`. No connections may be opened meanwhile.
async fn record_all_sessions(demo: &DemoCluster<'_>, stats: &SessionStats) -> anyhow::Result<()> {
    let mut request = list_request(PAGE_SIZE);
    loop {
        request.page_token = record_sessions(demo, stats, &request).await?;
        if request.page_token.is_empty() {
            return Ok(());
        }
    }
}

/// Copies one page of session records to `stats` and returns the token for the next page.
async fn record_sessions(
    demo: &DemoCluster<'_>,
    stats: &SessionStats,
    request: &v1::ListSessionsRequest,
) -> anyhow::Result<String> {
    let page = demo
        .call_with_retry(async |api| api.sessions().list(request.clone()).await)
        .await;
    let page = page.context("failed to list sessions")?;
    stats.add_gateway_records(page.sessions);
    Ok(page.next_page_token)
}

fn list_request(page_size: u32) -> v1::ListSessionsRequest {
    v1::ListSessionsRequest {
        group: GROUP.into(),
        include_closed: true,
        page_size,
        ..Default::default()
    }
}
