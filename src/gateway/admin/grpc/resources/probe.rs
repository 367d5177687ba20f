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
        .any(|(id, probe)| probe.result == OpenResult::Ok.as_str() && view.selects(*id, &name));
    if has_passed {
        api.context
            .registry
            .health()
            .record_passed_test(group.id, &name);
    }

    let mut results = Vec::new();
    for (id, member) in view.members.iter() {
        if !view.selects(*id, &name) {
            continue;
        }

        let agent_id = id.to_string();
        let agent_name = member.name.clone();
        let Some(probe) = probes.remove(id) else {
            results.push(ProbeResult {
                agent_id,
                agent_name,
                result: NO_TUNNEL.to_owned(),
                message: "the agent is not connected to this gateway".to_owned(),
                duration: None,
                advice: advice_for_outcome(NO_TUNNEL).to_owned(),
            });
            continue;
        };

        let result = sanitize_result(probe.result);
        let duration = Duration::from_micros(probe.duration_us).min(MAX_PROBE_DURATION);
        results.push(ProbeResult {
            agent_id,
            agent_name,
            advice: advice_for_outcome(&result).to_owned(),
            result,
            message: truncate(&probe.detail, MAX_MESSAGE_BYTES).into(),
            duration: duration.try_into().ok(),
        });
    }

    let health = api
        .context
        .registry
        .health()
        .evaluate_health(group.id, now_ms());
    if let Some(status) = health.evaluation.resources.get(&name) {
        for result in &mut results {
            apply_gateway_refusal(result, status.reason);
        }
    }

    Ok(TestResourceResponse { results })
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

/// Fails a result that has passed at the agent, if the gateway would not let a session get that far.
fn apply_gateway_refusal(result: &mut ProbeResult, reason: StateReason) {
    let cause = match reason {
        StateReason::Locked => ConditionKind::ResourceLocked,
        StateReason::Disabled => ConditionKind::AllAgentsDrained,
        StateReason::ConfigConflict => ConditionKind::ConfigConflict,
        StateReason::PortUnavailable => ConditionKind::PortUnavailable,
        _ => return,
    };
    if result.result != OpenResult::Ok.as_str() {
        return;
    }

    result.result = reason.as_str().to_owned();
    result.message = format!("the target works, but callers cannot reach it: {reason}");
    result.advice = cause.advice().to_owned();
}
