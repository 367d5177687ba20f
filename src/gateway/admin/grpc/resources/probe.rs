//! Tests a resource by probing it from every agent that it selects.

use std::{collections::BTreeMap, time::Duration};

use warren_api::v1::{ProbeResult, TestResourceRequest, TestResourceResponse};
use warren_control::runtime::probe_resource;
use warren_core::{condition::ConditionKind, id::Name, message_formatting::truncate};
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

    // A connection alone does not show that failing requests work again.
    let health = api
        .context
        .registry
        .health()
        .evaluate_health(group.id, now_ms());
    let status = health.evaluation.resources.get(&name);
    let requires_response =
        status.is_some_and(|status| status.conditions.contains(ConditionKind::SessionsFailing));
    let mut probes: BTreeMap<_, _> =
        probe_resource(&api.context.registry, group.id, &name, requires_response)
            .await
            .into_iter()
            .collect();
    let has_passed = probes
        .iter()
        .any(|(id, probe)| probe.result == OpenResult::Ok.as_str() && view.selects(*id, &name));
    if has_passed {
        api.context
            .registry
            .health()
            .record_passed_test(group.id, &name);
    }

    let results = view
        .members
        .iter()
        .filter(|(id, _)| view.selects(**id, &name))
        .map(|(id, member)| {
            let agent_id = id.to_string();
            let agent_name = member.name.clone();
            let Some(probe) = probes.remove(id) else {
                let message = "the agent is not connected to this gateway".to_owned();
                return ProbeResult {
                    agent_id,
                    agent_name,
                    result: NO_TUNNEL.to_owned(),
                    message,
                    duration: None,
                    advice: advice_for_outcome(NO_TUNNEL).to_owned(),
                };
            };
            // The agent's result is untrusted, so accept only a short identifier.
            let is_identifier = probe.result.len() <= 20
                && probe
                    .result
                    .bytes()
                    .all(|byte| byte.is_ascii_lowercase() || byte == b'_');
            let result = if is_identifier {
                probe.result
            } else {
                "unknown".to_owned()
            };
            let message = truncate(&probe.detail, MAX_MESSAGE_BYTES).into();
            let duration = Duration::from_micros(probe.duration_us)
                .min(MAX_PROBE_DURATION)
                .try_into()
                .ok();
            ProbeResult {
                agent_id,
                agent_name,
                advice: advice_for_outcome(&result).to_owned(),
                result,
                message,
                duration,
            }
        });
    Ok(TestResourceResponse {
        results: results.collect(),
    })
}
