//! Queries the running agent's status and metrics, the only sources for the health of its peers and
//! resources.

use std::{io, net::SocketAddr, path::Path};

use hyper::StatusCode;
use warren_agent::{AgentStatus, Problem, ResourceHealth};
use warren_agent_config::AgentConfig;
use warren_agent_records::metrics;
use warren_core::{
    condition::{Condition, ConditionKind, ConditionSet, Severity},
    id::AgentId,
    message_formatting,
};
use warren_group::metrics as group;
use warren_tunnel::metrics as tunnel;

use super::{CheckResult, CheckRunner, StepTimeout, check_result::CheckKind, evaluate};
use metrics_text::{MetricsText, find_label};

mod client;
mod metrics_text;

pub use client::{AgentResponse, query_agent, query_status};

/// The text added to a check's message when the running agent cannot be queried.
const NOT_CHECKED: &str = "peers and resources were not checked";

/// The running agent's responses.
#[derive(Debug, Clone, Default)]
pub(super) struct AgentResponses {
    /// The HTTP status of `/readyz`.
    pub(super) readyz_status: u16,
    /// The body of `/readyz`: `ready`, or the reasons why the agent is not.
    pub(super) readyz_body: String,
    /// The body of `/metrics`.
    pub(super) metrics: String,
    /// `None` at a metrics address without a status page.
    pub(super) status: Option<AgentStatus>,
}

/// Checks the running agent. `agent_id` is the ID stored in the data directory, if the agent is
/// enrolled.
pub(super) async fn check_running_agent(
    config: &AgentConfig,
    agent_id: Option<AgentId>,
    runner: &mut CheckRunner<'_>,
) {
    // Before enrollment, nothing would show that another agent has the metrics address.
    let metrics_address = agent_id.and(config.metrics);
    let fetch = fetch_responses(&config.data_dir, metrics_address);
    let timed = match runner.run_step(runner.timeouts.step, fetch).await {
        Ok(timed) => timed,
        Err(StepTimeout::StepLimit { after }) => {
            // A stopped agent refuses the connection, so this one is running but cannot serve.
            let after = message_formatting::display_duration(after);
            let message = format!("no response from the agent within {after}; {NOT_CHECKED}");
            let hint = "the agent is suspended or overloaded; check its log, then restart it";
            return runner.record(CheckKind::Agent.failed(message, hint));
        }
        Err(timed_out) => {
            return runner.record(evaluate::timed_out_result(CheckKind::Agent, timed_out));
        }
    };

    let responses = match (timed.result, agent_id) {
        (Ok(responses), _) => responses,
        (Err(error), Some(_)) => return runner.record(no_response_warning(&error)),
        (Err(_), None) => {
            let reason = format!("the agent is not enrolled yet, so {NOT_CHECKED}");
            return runner.record(CheckKind::Agent.skipped(reason));
        }
    };

    let mut checks = match agent_id {
        Some(agent_id) => evaluate_responses(&responses, agent_id),
        None => evaluate_conditions(&responses),
    };
    if let Some(first) = checks.first_mut() {
        first.duration = Some(timed.elapsed);
    }

    if let Some(status) = &responses.status {
        let tested = config
            .proxy
            .in_use(&config.gateways)
            .map(ToString::to_string);
        checks.extend(compare_proxies(status.proxy.as_deref(), tested.as_deref()));
    }

    for check in checks {
        runner.record(check);
    }
}

async fn fetch_responses(
    data_dir: &Path,
    address: Option<SocketAddr>,
) -> io::Result<AgentResponses> {
    let readyz = query_agent(data_dir, address, "/readyz").await?;
    let metrics = query_agent(data_dir, address, "/metrics").await?;
    Ok(AgentResponses {
        readyz_status: readyz.status.as_u16(),
        readyz_body: readyz.body,
        metrics: metrics.body,
        status: query_status(data_dir, address).await.ok(),
    })
}

/// Warns if the gateway checks have tested another route than the one that the agent uses.
fn compare_proxies(in_use: Option<&str>, tested: Option<&str>) -> Option<CheckResult> {
    if in_use == tested {
        return None;
    }

    let message = format!(
        "the running agent uses {}, but the checks above used {}",
        in_use.unwrap_or("no proxy"),
        tested.unwrap_or("no proxy")
    );
    let hint = "give the agent the one that works, with `warren agent install --force --proxy URL` or in its config file";
    Some(CheckKind::Agent.warning(message, hint))
}

/// Reports an agent that does not respond. This is only a warning, because it may have been stopped
/// on purpose.
fn no_response_warning(reason: &io::Error) -> CheckResult {
    CheckKind::Agent.warning(
        format!("no response from the agent: {reason}; {NOT_CHECKED}"),
        "check that the agent is running (`systemctl status warren-agent`) and read its log \
            (`journalctl -u warren-agent`)",
    )
}

/// Derives checks for the agent, its peers and its targets, in that order.
pub(super) fn evaluate_responses(
    responses: &AgentResponses,
    agent_id: AgentId,
) -> Vec<CheckResult> {
    let samples = MetricsText(&responses.metrics);
    let Some(id) = samples.first_label(metrics::INFO, "id") else {
        let hint = "set --metrics to an address that no other process uses";
        let message = "the process at the metrics address is not a Warren agent";
        return vec![CheckKind::Agent.warning(message, hint)];
    };

    if id != agent_id.to_string() {
        let message = format!(
            "the metrics address is in use by a different agent ({id}, expected {agent_id})"
        );
        return vec![
            CheckKind::Agent.warning(message, "give each agent its own --metrics address"),
        ];
    }

    let conditions = ConditionSet::from_readiness_text(&responses.readyz_body);
    let mut checks = Vec::new();
    if conditions.is_ready() {
        checks.push(evaluate_readiness(responses, samples));
    }
    checks.extend(evaluate_conditions(responses));

    // What a revoked agent last knew about its group no longer matters.
    if conditions.contains(ConditionKind::Revoked) {
        return checks;
    }

    let mut tunnels: Vec<_> = samples.samples(tunnel::TCP_RTT_SECONDS).collect();
    tunnels.sort_by_key(|&(labels, _)| labels);
    checks.extend(
        tunnels
            .into_iter()
            .filter_map(|(labels, rtt_s)| evaluate_tunnel(labels, rtt_s, samples)),
    );

    checks.push(evaluate_peers(samples, &conditions));

    match &responses.status {
        Some(status) => checks.extend(evaluate_resources(status)),
        None => {
            let resources = samples.samples_by_label(metrics::RESOURCE_HEALTH, "resource");
            checks.extend(
                resources.filter_map(|(name, up)| evaluate_resource_gauge(name, up, samples)),
            );
        }
    }
    checks
}

/// Derives a check for each of the agent's own conditions.
fn evaluate_conditions(responses: &AgentResponses) -> Vec<CheckResult> {
    let problems: &[Problem] = responses.status.as_ref().map_or(&[], |it| &it.problems);

    let mut checks = Vec::new();
    for condition in ConditionSet::from_readiness_text(&responses.readyz_body).iter() {
        let kind = condition.kind;
        let problem = problems.iter().find(|it| it.code == kind.code());
        let hint = match problem {
            // The agent's own advice for these is to run this command.
            _ if kind.is_connection_failure() => {
                "fix any failed check above, starting with the first; the agent keeps retrying"
            }
            Some(problem) => &problem.fix,
            None => kind.advice(),
        };
        checks.extend(evaluate_condition(condition, hint));
    }

    // A blocked peer port is a condition only of the agents that cannot reach it.
    for problem in problems {
        let is_reported = checks
            .iter()
            .any(|it| it.message.starts_with(&problem.message));
        if problem.kind() == Some(ConditionKind::PeerRelayed) && !is_reported {
            checks.push(CheckKind::Agent.warning(&problem.message, &problem.fix));
        }
    }
    checks
}

fn evaluate_resources(status: &AgentStatus) -> Vec<CheckResult> {
    let mut checks = Vec::new();
    for resource in status.group.iter().flat_map(|group| &group.resources) {
        let problem = status
            .problems
            .iter()
            .find(|problem| problem.resource.as_ref() == Some(&resource.name));

        let check = match (resource.health, problem) {
            (ResourceHealth::Healthy, _) => CheckKind::Target.passed("health checks are passing"),
            (
                health,
                Some(Problem {
                    message, code, fix, ..
                }),
            ) => {
                let message = format!("{message} ({code})");
                match health {
                    ResourceHealth::Down => CheckKind::Target.failed(message, fix),
                    _ => CheckKind::Target.warning(message, fix),
                }
            }
            (_, None) => continue,
        };
        checks.push(check.with_subject(&resource.name));
    }
    checks
}

/// Evaluates an agent that reports no critical condition that this version knows.
fn evaluate_readiness(responses: &AgentResponses, samples: MetricsText<'_>) -> CheckResult {
    if responses.readyz_status != StatusCode::OK {
        let reason = responses
            .readyz_body
            .lines()
            .next()
            .unwrap_or_default()
            .replace(char::is_control, " ");
        return CheckKind::Agent.failed(
            reason,
            "fix any failed checks above, then check the agent's log",
        );
    }
    let tunnels = samples.first_value(metrics::TUNNELS).unwrap_or_default();
    let noun = if tunnels < 2.0 { "tunnel" } else { "tunnels" };
    CheckKind::Agent.passed(format!("ready, {tunnels} {noun} established"))
}

/// Converts one of the agent's conditions to a check result, unless the check of its peers covers
/// it.
fn evaluate_condition(condition: &Condition, hint: &str) -> Option<CheckResult> {
    let kind = condition.kind;
    let message = format!("{condition} ({})", kind.code());
    Some(match kind.severity() {
        _ if kind == ConditionKind::NoQuorum => return None,
        _ if kind.stops_service() => CheckKind::Agent.failed(message, hint),
        // A site admin who runs this expects the agent to serve, and can open the peer port.
        Severity::Info if !matches!(kind, ConditionKind::Paused | ConditionKind::PeerRelayed) => {
            CheckKind::Agent.passed(message).with_hint(hint)
        }
        _ => CheckKind::Agent.warning(message, hint),
    })
}

/// Evaluates the series with these raw `labels`. Returns `None` for a closed tunnel, whose RTT is
/// NaN.
fn evaluate_tunnel(labels: &str, rtt_s: f64, samples: MetricsText<'_>) -> Option<CheckResult> {
    /// With fewer segments than this, the share of retransmissions is mostly chance.
    const MIN_SEGMENTS: f64 = 5_000.0;

    if !rtt_s.is_finite() {
        return None;
    }

    let name = find_label(labels, "tunnel")?;
    let algorithm = find_label(labels, "congestion_control")?;

    let sent = samples.series_value(tunnel::TCP_SEGMENTS_TOTAL, labels);
    let retransmitted = samples.series_value(tunnel::TCP_RETRANSMITS_TOTAL, labels);
    let percent = 100.0 * retransmitted / sent.max(1.0);
    let message = format!(
        "{:.1} ms RTT, {algorithm}, {percent:.1}% of {sent} segments retransmitted",
        rtt_s * 1e3
    );

    // Transfers that overflow the queue of a healthy link cause retransmissions too, most of all
    // with BBR.
    let max_percent = if algorithm.starts_with("bbr") {
        25.0
    } else {
        10.0
    };

    let check = if sent >= MIN_SEGMENTS && percent >= max_percent {
        let hint = "the link is faulty or congested; see docs/guides/slow-links.md";
        CheckKind::Tunnel.warning(message, hint)
    } else {
        CheckKind::Tunnel.passed(message)
    };
    Some(check.with_subject(name))
}

fn evaluate_peers(samples: MetricsText<'_>, conditions: &ConditionSet) -> CheckResult {
    let up = count_members(samples, "up");
    let suspect = count_members(samples, "suspect");
    let down = count_members(samples, "down");
    let message = format!("{up} up, {suspect} suspect, {down} down");

    // The counts are replicated state, which is stale without Raft or a quorum.
    if conditions.contains(ConditionKind::RaftStopped) {
        let message = "Raft has stopped on this agent";
        return CheckKind::Peers.failed(message, ConditionKind::RaftStopped.advice());
    }
    if samples.first_value(group::GROUP_QUORUM) == Some(0.0) {
        let hint = format!(
            "sessions still work, but config changes require a quorum; {}",
            ConditionKind::NoQuorum.advice()
        );
        return CheckKind::Peers.failed("no quorum", hint);
    }
    if suspect + down > 0.0 {
        return CheckKind::Peers.warning(
            message,
            "run `warren agent status` to see which agents are affected, and why",
        );
    }

    CheckKind::Peers.passed(message)
}

fn count_members(samples: MetricsText<'_>, health: &str) -> f64 {
    samples
        .samples_by_label(group::GROUP_MEMBERS, "health")
        .find(|(name, _)| *name == health)
        .map_or(0.0, |(_, count)| count)
}

/// Converts a resource's health gauge `up` to a check result. Returns `None` for a removed
/// resource, whose gauge is NaN.
fn evaluate_resource_gauge(name: &str, up: f64, samples: MetricsText<'_>) -> Option<CheckResult> {
    if up.is_nan() {
        return None;
    }

    let kind = samples
        .samples(metrics::RESOURCE_CONDITION)
        .find(|(labels, value)| *value >= 1.0 && find_label(labels, "resource") == Some(name))
        .and_then(|(labels, _)| ConditionKind::from_code(find_label(labels, "condition")?))
        .unwrap_or(ConditionKind::TargetDown);

    let cause = format!("{} ({})", kind.summary(), kind.code());
    let hint = format!(
        "{}; search the agent's log for `resource is unhealthy` to see the error",
        kind.advice()
    );

    // The gauge is 1 for a healthy resource, 0 for one that is down, and otherwise in between.
    let check = if up >= 1.0 {
        CheckKind::Target.passed("health checks are passing")
    } else if up > 0.0 {
        CheckKind::Target.warning(
            format!("recent health checks or connections failed: {cause}"),
            hint,
        )
    } else {
        CheckKind::Target.failed(format!("health checks are failing: {cause}"), hint)
    };
    Some(check.with_subject(name))
}

#[cfg(test)]
mod tests;
