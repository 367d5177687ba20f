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

use std::time::Duration;

use axum::{
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::{
        HeaderName, HeaderValue, Uri,
        request::Parts,
        uri::{self, Authority, Scheme},
    },
    middleware::Next,
    response::Response,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::time::timeout;
use tracing::{debug, info};
use warren_api::v1::{GetAgentRequest, GetGroupStatusRequest};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_proxy::{
    client::info::{ClientInfo, REASON_HEADER},
    peering::PeerGateway,
};
use warren_tunnel::{OpenRequest, TunnelHandle};

use crate::{
    api::ScopedApi,
    auth::{
        self, Actor,
        method_table::{self, RoutingTarget},
    },
    error::{NO_AGENT_AVAILABLE, Problem},
    framing::{FRAME_HEADER_BYTES, MAX_REQUEST_BYTES, MAX_RESPONSE_BYTES, unreadable_body_error},
    limits::preauth_limits::ApiState,
};

/// Marks a request that a peer gateway has forwarded.
const FORWARDED_HEADER: HeaderName = HeaderName::from_static("warren-forwarded");
/// Timeout for opening a connection to a peer gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a peer gateway's response. It exceeds the timeout of any proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// A request extension with the headers needed to repeat the request on other gateway processes. It
/// is absent if there are none to ask.
#[derive(Clone)]
pub(crate) struct FanoutContext {
    pub(crate) head: Parts,
    /// `false` if there are no peers, or if a peer sent the request.
    pub(super) includes_peers: bool,
    /// Whether the request concerns sessions, which the old processes of this gateway may still
    /// have.
    pub(crate) includes_predecessors: bool,
}

impl std::fmt::Debug for FanoutContext {
    /// Omits the headers, which include the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FanoutContext").finish_non_exhaustive()
    }
}

impl FanoutContext {
    /// Returns a context that calls `Traffic/GetOverview` as the same user.
    pub(crate) fn for_overview(&self) -> Self {
        let mut context = self.clone();
        context.head.uri = Uri::from_static("/warren.v1.Traffic/GetOverview");
        context
    }
}

/// Why a forwarded request got no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The request was sent, and the peer may still carry it out.
    #[error("{0}")]
    NoResponse(String),
}

/// Middleware that passes a request to the local services or forwards it to a peer gateway.
pub(crate) async fn forward_middleware(
    State(state): State<ApiState>,
    mut request: Request,
    next: Next,
) -> Response {
    let peers = state.context.peers.clone();
    let is_forwarded = request.headers().contains_key(FORWARDED_HEADER);
    // Enrollment methods are not in the table.
    let Some(spec) = method_table::find_spec(auth::method_name(request.uri())) else {
        return next.run(request).await;
    };
    let includes_peers =
        (spec.fans_out && !is_forwarded || spec.counts_sessions) && !peers.is_standalone();
    let includes_predecessors =
        (spec.concerns_sessions || spec.counts_sessions) && !peers.predecessors().is_empty();
    if includes_peers || includes_predecessors {
        let (mut head, body) = request.into_parts();
        let fanout = FanoutContext {
            head: head.clone(),
            includes_peers,
            includes_predecessors,
        };
        head.extensions.insert(fanout);
        request = Request::from_parts(head, body);
    }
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
    let serve_locally = |head, body: Bytes| next.run(Request::from_parts(head, Body::from(body)));
    // If the target does not exist, the local service reports that.
    let actor = head.extensions.get::<Actor>().cloned();
    let Some((group, agent)) = resolve_target(&state, actor, target, &body).await else {
        return serve_locally(head, body).await;
    };
    let registry = &state.context.registry;
    let is_local = match agent {
        Some(agent) if target == RoutingTarget::ConnectedAgent => {
            registry.is_agent_connected(group, agent)
        }
        _ => registry.can_serve_locally(group),
    };
    if is_local {
        return serve_locally(head, body).await;
    }
    if is_forwarded {
        return auth::error_response(no_agent_error());
    }
    for PeerGateway {
        gateway, tunnel, ..
    } in registry.rank_peers(peers.available(), group, agent)
    {
        match send_to_peer(&tunnel, &head, body.clone()).await {
            Ok(response) if reason_code(&response) == Some(NO_AGENT_AVAILABLE) => {}
            Ok(response) => {
                debug!(%group, %gateway, method = spec.method, "request forwarded to peer gateway");
                return response;
            }
            Err(ForwardError::NotSent(cause)) => {
                debug!(%group, %gateway, error = cause, "failed to reach peer gateway")
            }
            Err(ForwardError::NoResponse(cause)) => {
                info!(%group, %gateway, method = spec.method, error = cause, "peer gateway did not respond to a forwarded request");
                if spec.is_mutating {
                    return auth::error_response(lost_response_error(gateway, &cause));
                }
            }
        }
    }
    serve_locally(head, body).await
}

/// Resolves the group that a request names, and its agent if it names one, within the user's scope.
async fn resolve_target(
    state: &ApiState,
    actor: Option<Actor>,
    target: RoutingTarget,
    body: &[u8],
) -> Option<(GroupId, Option<AgentId>)> {
    let api = ScopedApi::new(&state.context, &actor?.0);
    let message = body.get(FRAME_HEADER_BYTES..)?;
    match target {
        RoutingTarget::Group => {
            let name = GetGroupStatusRequest::decode(message).ok()?.group;
            // A request without a group name covers all groups.
            if name.is_empty() {
                None
            } else {
                api.find_group(&name)
                    .await
                    .ok()
                    .map(|group| (group.id, None))
            }
        }
        RoutingTarget::Agent | RoutingTarget::ConnectedAgent => {
            let name = GetAgentRequest::decode(message).ok()?.agent;
            api.find_agent(&name)
                .await
                .ok()
                .map(|agent| (agent.group, Some(agent.id)))
        }
    }
}

pub(crate) async fn send_to_peer(
    tunnel: &TunnelHandle,
    head: &Parts,
    body: Bytes,
) -> Result<Response, ForwardError> {
    let not_sent = |error: &dyn std::error::Error| ForwardError::NotSent(error.to_string());
    let client = head.extensions.get::<ClientInfo>();
    let from = client
        .map(|client| client.address.to_string())
        .unwrap_or_default();
    let connect = async {
        let request = OpenRequest {
            caller: from,
            ..OpenRequest::control()
        };
        let session = tunnel
            .open(request)
            .await
            .map_err(|error| not_sent(&error))?;
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(session)).await;
        handshake.map_err(|error| not_sent(&error))
    };
    let timed_out = |_| {
        ForwardError::NotSent(format!(
            "connection timed out after {}s",
            CONNECT_TIMEOUT.as_secs()
        ))
    };
    let (mut sender, connection) = timeout(CONNECT_TIMEOUT, connect)
        .await
        .map_err(timed_out)??;
    let connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let no_response = |error: &dyn std::error::Error| ForwardError::NoResponse(error.to_string());
    let response = async {
        let request = build_forwarded_request(head, body);
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| no_response(&error))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| no_response(&*error))?;
        Ok::<_, ForwardError>(Response::from_parts(head, Body::new(body)))
    };
    let response = timeout(RESPONSE_TIMEOUT, response).await;
    drop(connection);
    response.map_err(|_| {
        ForwardError::NoResponse(format!(
            "no response within {}s",
            RESPONSE_TIMEOUT.as_secs()
        ))
    })?
}

/// Copies a request and marks it as forwarded.
fn build_forwarded_request(head: &Parts, body: Bytes) -> hyper::Request<Full<Bytes>> {
    let mut request = hyper::Request::new(Full::new(body));
    *request.method_mut() = head.method.clone();
    *request.headers_mut() = head.headers.clone();
    request
        .headers_mut()
        .insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
    let mut uri = uri::Parts::default();
    uri.scheme = Some(Scheme::HTTP);
    uri.authority = Some(Authority::from_static("gateway.warren.internal"));
    uri.path_and_query = head.uri.path_and_query().cloned();
    // The fallback has no path, so the peer rejects it.
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    request
}

pub(crate) fn reason_code(response: &Response) -> Option<&str> {
    response.headers().get(REASON_HEADER)?.to_str().ok()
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
