//! Tests a resource by probing it from every agent that it selects.

use std::{collections::BTreeMap, time::Duration};

use warren_api::v1::{ProbeResult, TestResourceRequest, TestResourceResponse};
use warren_control::runtime::probe_resource;
use warren_core::{
    condition::ConditionKind, id::Name, message_formatting::truncate, status::StateReason,
};
use warren_problem::Problem;
use warren_records::advice_for_outcome;
use warren_store::clock::now_ms;
use warren_tunnel::OpenResult;

use crate::api::{ScopedApi, group_agent_status::routing_table};

const NO_TUNNEL: &str = "no_tunnel";
/// Maximum length of an agent's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 500;
/// Caps the duration that an agent reports. Very large values cannot be encoded as JSON.
const MAX_PROBE_DURATION: Duration = Duration::from_secs(3_600);

/// How the test went for one agent.
#[derive(Clone)]
struct Outcome {
    result: String,
    message: String,
    advice: String,
}

impl Outcome {
    fn new(result: String, message: &str) -> Self {
        Self {
            advice: advice_for_outcome(&result).to_owned(),
            result,
            message: truncate(message, MAX_MESSAGE_BYTES).into(),
        }
    }
}

pub(crate) async fn test_resource(
    api: &ScopedApi,
    request: TestResourceRequest,
) -> Result<TestResourceResponse, Problem> {
    let group = api.find_group(&request.group).await?;
    let name: Name = crate::validate::parse_field("name", &request.name)?;
    let view = routing_table(api, &group);
    if !view.resources.contains_key(&name) {
        return Err(Problem::not_found("resource", name.as_str()));
    }

    let probes = probe_resource(&api.context.registry, group.id, &name).await;
    let mut probes: BTreeMap<_, _> = probes.into_iter().collect();
    let has_passed = probes
        .iter()
        .any(|(id, probe)| is_ok(&probe.result) && view.selects(*id, &name));
    if has_passed {
        api.context
            .registry
            .health()
            .record_passed_test(group.id, &name);
    }

    let health = api
        .context
        .registry
        .health()
        .evaluate_health(group.id, now_ms());
    let status = health.evaluation.resources.get(&name);
    let refusal = status.and_then(|status| gateway_refusal(status.reason));

    let mut results = Vec::new();
    for (id, member) in view.members.iter() {
        if !view.selects(*id, &name) {
            continue;
        }

        let probe = probes.remove(id);
        let duration = probe
            .as_ref()
            .map(|probe| Duration::from_micros(probe.duration_us).min(MAX_PROBE_DURATION));
        let outcome = match (probe, &refusal) {
            (None, _) => Outcome::new(
                NO_TUNNEL.to_owned(),
                "the agent is not connected to this gateway",
            ),
            (Some(probe), Some(refusal)) if is_ok(&probe.result) => refusal.clone(),
            (Some(probe), _) => Outcome::new(sanitize_result(probe.result), &probe.detail),
        };

        results.push(ProbeResult {
            agent_id: id.to_string(),
            agent_name: member.name.clone(),
            result: outcome.result,
            message: outcome.message,
            advice: outcome.advice,
            duration: duration.and_then(|duration| duration.try_into().ok()),
        });
    }

    Ok(TestResourceResponse { results })
}

fn is_ok(result: &str) -> bool {
    result == OpenResult::Ok.as_str()
}

/// Accepts only a short identifier, because an agent's result is untrusted.
fn sanitize_result(result: String) -> String {
    const MAX_RESULT_BYTES: usize = 20;

    let is_identifier = result.len() <= MAX_RESULT_BYTES
        && result
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if is_identifier {
        result
    } else {
        "unknown".to_owned()
    }
}

/// Returns the outcome for a probe that has passed at the agent, if the gateway would not let a
/// session get that far.
fn gateway_refusal(reason: StateReason) -> Option<Outcome> {
    let cause = match reason {
        StateReason::Locked => ConditionKind::ResourceLocked,
        StateReason::Disabled => ConditionKind::AllAgentsDrained,
        StateReason::ConfigConflict => ConditionKind::ConfigConflict,
        StateReason::PortUnavailable => ConditionKind::PortUnavailable,
        _ => return None,
    };

    Some(Outcome {
        result: reason.as_str().to_owned(),
        message: format!("the target works, but callers cannot reach it: {reason}"),
        advice: cause.advice().to_owned(),
    })
}
