//! Forwards requests about a group that has no tunnel here to a peer gateway that has one.
//!
//! ```text
//! client ─▶ auth ─▶ does the group have a tunnel here? ─ yes ─▶ services
//!                         │ no, and there are peer gateways
//!                         ▼
//!               each peer in turn ─ none has a tunnel ─▶ services, with local data only
//! ```
//! The request travels unchanged, with its bearer token, through the tunnel between the gateways.
//! The peer authenticates the user, handles the request and writes the audit entry. No request is
//! forwarded twice.

use axum::{
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::request::Parts,
    middleware::Next,
    response::Response,
};
use prost::Message;
use tracing::{debug, info};
use warren_api::v1::{GetAgentRequest, GetGroupStatusRequest};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_fleet::peering::{PeerGateway, PeerGateways};
use warren_problem::{NO_AGENT_AVAILABLE, Problem};

use crate::{
    api::{ScopedApi, fanout::FanoutContext},
    api_state::ApiState,
    auth::{self, Actor},
    framing::{FRAME_HEADER_BYTES, MAX_REQUEST_BYTES, unreadable_body_error},
    method_table::{self, MethodSpec, RoutingTarget},
    peer_request::{FORWARDED_HEADER, ForwardError, reason_code, send_to_peer},
};

/// The group that a request is about, and its agent if it names one.
#[derive(Clone, Copy)]
struct ResolvedTarget {
    group: GroupId,
    agent: Option<AgentId>,
}

/// Middleware that passes a request to the local services or forwards it to a peer gateway.
pub(crate) async fn forward_middleware(
    State(state): State<ApiState>,
    request: Request,
    next: Next,
) -> Response {
    let peers = state.context.peers.clone();
    let is_forwarded = request.headers().contains_key(FORWARDED_HEADER);
    // Enrollment methods are not in the table.
    let Some(spec) = method_table::find_spec(auth::method_name(request.uri())) else {
        return next.run(request).await;
    };

    let request = attach_fanout(request, spec, &peers);

    let Some(target) = spec.target else {
        return next.run(request).await;
    };
    if peers.is_standalone() && !is_forwarded {
        return next.run(request).await;
    }

    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, MAX_REQUEST_BYTES + FRAME_HEADER_BYTES).await else {
        return auth::error_response(unreadable_body_error());
    };

    // If the target does not exist, the local service reports that.
    let actor = head.extensions.get::<Actor>().cloned();
    let Some(resolved) = resolve_target(&state, actor, target, &body).await else {
        return serve_locally(next, head, body).await;
    };

    let registry = &state.context.registry;
    let is_local = match resolved.agent {
        Some(agent) if target == RoutingTarget::ConnectedAgent => {
            registry.is_agent_connected(resolved.group, agent)
        }
        _ => registry.can_serve_locally(resolved.group),
    };
    if is_local {
        return serve_locally(next, head, body).await;
    }

    // A request is forwarded only once, so that it cannot loop between gateways.
    if is_forwarded {
        return auth::error_response(no_agent_error());
    }

    match forward_to_peers(&state, spec, resolved, &head, &body).await {
        Some(response) => response,
        None => serve_locally(next, head, body).await,
    }
}

/// Adds a [`FanoutContext`] if the service also has to query peer gateways or older processes.
fn attach_fanout(request: Request, spec: &MethodSpec, peers: &PeerGateways) -> Request {
    let is_forwarded = request.headers().contains_key(FORWARDED_HEADER);
    let needs_peers =
        (spec.fans_out && !is_forwarded) || spec.counts_sessions || spec.needs_all_agents;
    let includes_peers = needs_peers && !peers.is_standalone();
    let includes_predecessors =
        (spec.concerns_sessions || spec.counts_sessions) && !peers.predecessors().is_empty();
    if !includes_peers && !includes_predecessors {
        return request;
    }

    let (mut head, body) = request.into_parts();
    let fanout = FanoutContext {
        head: head.clone(),
        includes_peers,
        includes_predecessors,
    };
    head.extensions.insert(fanout);
    Request::from_parts(head, body)
}

/// Sends a request to each peer gateway in turn. Returns `None` if none of them has handled it.
async fn forward_to_peers(
    state: &ApiState,
    spec: &MethodSpec,
    ResolvedTarget { group, agent }: ResolvedTarget,
    head: &Parts,
    body: &Bytes,
) -> Option<Response> {
    let context = &state.context;
    let peers = context
        .registry
        .rank_peers(context.peers.available(), group, agent);
    for PeerGateway {
        gateway, tunnel, ..
    } in peers
    {
        match send_to_peer(&tunnel, head, body.clone()).await {
            Ok(response) if reason_code(&response) == Some(NO_AGENT_AVAILABLE) => {}
            Ok(response) => {
                debug!(%group, %gateway, method = spec.method, "request forwarded to peer gateway");
                return Some(response);
            }
            Err(ForwardError::NotSent(cause)) => {
                debug!(%group, %gateway, error = cause, "failed to reach peer gateway")
            }
            Err(ForwardError::NoResponse(cause)) => {
                info!(%group, %gateway, method = spec.method, error = cause, "peer gateway did not respond to a forwarded request");

                // The peer may have applied the change, so it must not be sent again.
                if spec.is_mutating {
                    return Some(auth::error_response(lost_response_error(gateway, &cause)));
                }
            }
        }
    }

    None
}

/// Passes a request whose body has been read to the local services.
async fn serve_locally(next: Next, head: Parts, body: Bytes) -> Response {
    next.run(Request::from_parts(head, Body::from(body))).await
}

/// Resolves the group that a request names, and its agent if it names one, within the user's scope.
///
/// Requests of every type are decoded as one of two, so each method that has a [`RoutingTarget`]
/// must name its group or agent in field 1.
async fn resolve_target(
    state: &ApiState,
    actor: Option<Actor>,
    target: RoutingTarget,
    body: &[u8],
) -> Option<ResolvedTarget> {
    let api = ScopedApi::new(&state.context, &actor?.0);
    let message = body.get(FRAME_HEADER_BYTES..)?;

    match target {
        RoutingTarget::Group => {
            let name = GetGroupStatusRequest::decode(message).ok()?.group;
            // A request without a group name covers all groups.
            if name.is_empty() {
                return None;
            }
            let group = api.find_group(&name).await.ok()?;
            Some(ResolvedTarget {
                group: group.id,
                agent: None,
            })
        }
        RoutingTarget::Agent | RoutingTarget::ConnectedAgent => {
            let name = GetAgentRequest::decode(message).ok()?.agent;
            let agent = api.find_agent(&name).await.ok()?;
            Some(ResolvedTarget {
                group: agent.group,
                agent: Some(agent.id),
            })
        }
    }
}

fn no_agent_error() -> Problem {
    let message = "none of the group's agents are connected to this gateway";
    Problem::unavailable(NO_AGENT_AVAILABLE, message)
}

fn lost_response_error(gateway: GatewayId, cause: &str) -> Problem {
    let message = format!(
        "the request failed after it was forwarded to gateway {gateway} ({cause}); the change may still be applied"
    );
    Problem {
        maybe_applied: true,
        ..Problem::unavailable("unreachable", message)
    }
}

#[cfg(test)]
mod tests {
    use warren_api::v1::{Resource, RevokeAgentRequest, SetConfigRequest};

    use super::*;

    #[test]
    fn routing_target_is_first_field_of_request() {
        let set = SetConfigRequest {
            group: "site".into(),
            document: "resources: {}".into(),
            ..Default::default()
        };
        assert_eq!(
            GetGroupStatusRequest::decode(&*set.encode_to_vec())
                .unwrap()
                .group,
            "site"
        );
        let update = Resource {
            group: "site".into(),
            name: "db".into(),
            ..Default::default()
        };
        assert_eq!(
            GetGroupStatusRequest::decode(&*update.encode_to_vec())
                .unwrap()
                .group,
            "site"
        );
        let revoke = RevokeAgentRequest {
            agent: "a1".into(),
            force: true,
        };
        assert_eq!(
            GetAgentRequest::decode(&*revoke.encode_to_vec())
                .unwrap()
                .agent,
            "a1"
        );
    }
}
