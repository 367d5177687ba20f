//! Tests a resource by probing it from every agent that it selects.
//!
//! A gateway can probe only the agents that are connected to it. If a selected agent is not, the
//! peer gateways run the same test at the same time, and their results fill the gaps.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use tonic::metadata::MetadataMap;
use tracing::info;
use warren_api::v1::{ProbeResult, TestResourceRequest, TestResourceResponse};
use warren_control::runtime::probe_resource;
use warren_core::{
    condition::ConditionKind, id::Name, message_formatting::truncate, status::StateReason, timeouts,
};
use warren_problem::{NO_AGENT_AVAILABLE, Problem};
use warren_records::advice_for_outcome;
use warren_store::clock::now_ms;
use warren_tunnel::OpenResult;

use crate::{
    api::{ScopedApi, fanout::fetch_from_peer, group_agent_status::routing_table},
    framing::encode_frame,
};

const NO_TUNNEL: &str = "no_tunnel";
/// Maximum length of an agent's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 500;
/// Caps the duration that an agent reports. Very large values cannot be encoded as JSON.
const MAX_PROBE_DURATION: Duration = Duration::from_secs(3_600);

/// The header in which a gateway passes the ID of its test to its peers.
const TEST_ID_HEADER: &str = "warren-test-id";
/// Timeout for a peer gateway's results. If one does not respond, the client still gets the others.
const PEER_TIMEOUT: Duration = timeouts::before(timeouts::API_CLIENT, 1_000);

/// One test of a resource. Agents use its ID to make only one attempt with a suspended password.
#[derive(Clone, Copy)]
pub(crate) enum Test {
    /// A user has started the test at this gateway.
    Own { id: u64 },
    /// A peer gateway has started it, and has already asked the other gateways.
    OfPeer { id: u64 },
}

impl Test {
    pub(crate) fn of_request(headers: &MetadataMap) -> Self {
        let header = headers.get(TEST_ID_HEADER);
        match header.and_then(|id| id.to_str().ok()?.parse().ok()) {
            Some(id) => Self::OfPeer { id },
            None => Self::Own { id: rand::random() },
        }
    }
}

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

/// What the peer gateways have reported about one test.
#[derive(Default)]
struct PeerResults {
    by_agent_id: BTreeMap<String, ProbeResult>,
    /// Why a peer has reported nothing.
    failure: Option<String>,
}

impl PeerResults {
    fn add(&mut self, response: TestResourceResponse) {
        for result in response.results {
            if result.result != NO_TUNNEL {
                self.by_agent_id.insert(result.agent_id.clone(), result);
            }
        }
    }

    /// Returns the outcome for an agent that no gateway has probed.
    fn missing_agent(&self) -> Outcome {
        let message = match &self.failure {
            Some(failure) => format!(
                "the agent may be connected to a gateway that did not run the test ({failure})"
            ),
            None => "the agent is not connected to a gateway".to_owned(),
        };
        Outcome::new(NO_TUNNEL.to_owned(), &message)
    }
}

pub(crate) async fn test_resource(
    api: &ScopedApi,
    request: TestResourceRequest,
    test: Test,
) -> Result<TestResourceResponse, Problem> {
    let group = api.find_group(&request.group).await?;
    let name: Name = crate::validate::parse_field("name", &request.name)?;
    let view = routing_table(api, &group);
    if !view.resources.contains_key(&name) {
        return Err(Problem::not_found("resource", name.as_str()));
    }

    let registry = &api.context.registry;
    let are_all_local = view
        .members
        .iter()
        .all(|(id, _)| !view.selects(*id, &name) || registry.is_agent_connected(group.id, *id));
    let (probes, mut from_peers) = match test {
        Test::Own { id } if !are_all_local => {
            let local = probe_resource(registry, group.id, &name, id);
            join(local, test_at_peers(api, &request, id)).await
        }
        Test::Own { id } | Test::OfPeer { id } => {
            let local = probe_resource(registry, group.id, &name, id).await;
            (local, PeerResults::default())
        }
    };

    let mut probes: BTreeMap<_, _> = probes.into_iter().collect();
    let has_passed = probes
        .iter()
        .any(|(id, probe)| is_ok(&probe.result) && view.selects(*id, &name));
    if has_passed {
        registry.health().record_passed_test(group.id, &name);
    }

    let health = registry.health().evaluate_health(group.id, now_ms());
    let status = health.evaluation.resources.get(&name);
    let refusal = status.and_then(|status| gateway_refusal(status.reason));

    let mut results = Vec::new();
    for (id, member) in view.members.iter() {
        if !view.selects(*id, &name) {
            continue;
        }

        let probe = probes.remove(id);
        if probe.is_none()
            && let Some(result) = from_peers.by_agent_id.remove(&id.to_string())
        {
            results.push(result);
            continue;
        }

        let duration = probe
            .as_ref()
            .map(|probe| Duration::from_micros(probe.duration_us).min(MAX_PROBE_DURATION));
        let outcome = match (probe, &refusal) {
            (None, _) => from_peers.missing_agent(),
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

    results.sort_by(|a, b| a.agent_name.cmp(&b.agent_name));
    Ok(TestResourceResponse { results })
}

/// Runs a test at the peer gateways.
///
/// Unlike other requests to all peers, this takes no fan-out permit. It can last for seconds, and
/// the customer's lists would wait for it.
async fn test_at_peers(
    api: &ScopedApi,
    request: &TestResourceRequest,
    test_id: u64,
) -> PeerResults {
    let mut results = PeerResults::default();
    let Some(fanout) = &api.fanout else {
        return results;
    };
    let mut head = fanout.head.clone();
    head.headers.insert(TEST_ID_HEADER, test_id.into());

    let peers = api.context.peers.available();
    let body = encode_frame(request);
    let responses = peers.iter().map(|peer| {
        fetch_from_peer::<TestResourceResponse>(peer, &head, body.clone(), PEER_TIMEOUT)
    });

    for (peer, response) in peers.iter().zip(join_all(responses).await) {
        match response {
            Ok(response) => results.add(response),
            // The peer has none of the group's agents.
            Err(failure) if failure.reason.as_deref() == Some(NO_AGENT_AVAILABLE) => {}
            Err(failure) => {
                info!(gateway = %peer.gateway, error = failure.message, "peer gateway did not test a resource");
                results.failure = Some(format!("gateway {}: {}", peer.gateway, failure.message));
            }
        }
    }
    results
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
