//! Forwards requests about a group that has no tunnel here to a peer gateway that has one.
//!
//! ```text
//! client ─▶ auth ─▶ does the group have a tunnel here? ─ yes ─▶ services
//!                         │ no, and there are peer gateways
//!                         ▼
//!               each peer in turn ─ none has a tunnel ─▶ services, with local data only
//! ```
//! The request travels unchanged, with its bearer token, through the tunnel between the gateways. The peer
//! authenticates the user, handles the request and writes the audit entry. No request is forwarded twice.

use std::{fmt, time::Duration};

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
use tonic::Code;
use tracing::{debug, info};
use warren_api::v1::{GetAgentRequest, GetGroupStatusRequest};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_proxy::{
    neighbours::Neighbour,
    requester::{REASON, Requester},
};
use warren_tunnel::{Handle, OpenRequest};

use crate::{
    api::Api,
    auth::{self, Actor},
    error::{NO_MEMBER, Problem},
    framing::{ANSWER_BYTES_MAX, FRAME_HEAD, REQUEST_BYTES_MAX, unreadable_body},
    methods::{self, Subject},
    state::Door,
};

/// Marks a request that a peer gateway has forwarded.
const PASSED_ON: HeaderName = HeaderName::from_static("warren-forwarded");
/// Timeout for opening a connection to a peer gateway.
const REACH_WITHIN: Duration = Duration::from_secs(3);
/// Timeout for a peer gateway's response. It exceeds the timeout of any proposal.
const ANSWER_WITHIN: Duration = Duration::from_secs(12);

/// A request extension with the headers needed to repeat the request on peer gateways. It is absent if there
/// are no peers or a peer sent the request.
#[derive(Clone)]
pub(crate) struct Asked(pub(crate) Parts);

impl Asked {
    /// Returns `None` if the request is not to be sent to peer gateways.
    pub(crate) fn of<M>(request: &tonic::Request<M>) -> Option<Self> {
        request.extensions().get().cloned()
    }
}

/// Why a forwarded request got no response.
pub(crate) enum Unanswered {
    /// The request was not sent.
    Unreached(String),
    /// The request was sent, and the peer may still carry it out.
    Lost(String),
}

/// Middleware that passes a request to the local services or forwards it to a peer gateway.
pub(crate) async fn pass_on(State(door): State<Door>, mut request: Request, next: Next) -> Response {
    let neighbours = door.context.neighbours.clone();
    let is_passed_on = request.headers().contains_key(PASSED_ON);
    // Enrollment methods are not in the table.
    let Some(verb) = methods::find(auth::method_of(request.uri())) else { return next.run(request).await };
    if verb.is_wide && !is_passed_on && !neighbours.is_alone() {
        let (mut head, body) = request.into_parts();
        let asked = Asked(head.clone());
        head.extensions.insert(asked);
        request = Request::from_parts(head, body);
    }
    let Some(subject) = verb.subject else { return next.run(request).await };
    if neighbours.is_alone() && !is_passed_on {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, REQUEST_BYTES_MAX + FRAME_HEAD).await else {
        return auth::failed(unreadable_body());
    };
    let here = |head, body: Bytes| next.run(Request::from_parts(head, Body::from(body)));
    // If the target does not exist, the local service reports that.
    let actor = head.extensions.get::<Actor>().cloned();
    let Some((group, agent)) = group_of(&door, actor, subject, &body).await else {
        return here(head, body).await;
    };
    let registry = &door.context.registry;
    let is_here = match agent {
        Some(agent) if subject == Subject::AgentItself => registry.has_tunnel_of(group, agent),
        _ => registry.has_tunnels(group),
    };
    if is_here {
        return here(head, body).await;
    }
    if is_passed_on {
        return auth::failed(no_member());
    }
    for Neighbour { gateway, tunnel, .. } in neighbours.choices(group) {
        match ask(&tunnel, &head, body.clone()).await {
            Ok(answer) if reason_of(&answer) == Some(NO_MEMBER) => {}
            Ok(answer) => {
                neighbours.took(group, gateway);
                debug!(%group, %gateway, method = verb.method, "request forwarded to peer gateway");
                return answer;
            }
            Err(Unanswered::Unreached(why)) => {
                debug!(%group, %gateway, error = why, "failed to reach peer gateway")
            }
            Err(Unanswered::Lost(why)) => {
                info!(%group, %gateway, method = verb.method, error = why, "peer gateway did not respond to a forwarded request");
                if verb.is_change {
                    return auth::failed(lost(gateway, &why));
                }
            }
        }
    }
    here(head, body).await
}

/// Resolves the group that a request names, and its agent if it names one, within the user's scope.
async fn group_of(
    door: &Door,
    actor: Option<Actor>,
    subject: Subject,
    body: &[u8],
) -> Option<(GroupId, Option<AgentId>)> {
    let api = Api::new(&door.context, &actor?);
    let message = body.get(FRAME_HEAD..)?;
    match subject {
        Subject::Group => {
            let name = GetGroupStatusRequest::decode(message).ok()?.group;
            // A request without a group name covers all groups.
            if name.is_empty() {
                None
            } else {
                api.find_group(&name).await.ok().map(|group| (group.id, None))
            }
        }
        Subject::Agent | Subject::AgentItself => {
            let name = GetAgentRequest::decode(message).ok()?.agent;
            api.find_agent(&name).await.ok().map(|agent| (agent.group, Some(agent.id)))
        }
    }
}

/// Whether a peer gateway forwarded this request.
pub(crate) fn is_passed_on<M>(request: &tonic::Request<M>) -> bool {
    request.metadata().contains_key(PASSED_ON.as_str())
}

pub(crate) async fn ask(tunnel: &Handle, head: &Parts, body: Bytes) -> Result<Response, Unanswered> {
    let unreached = |error: &dyn std::error::Error| Unanswered::Unreached(error.to_string());
    let from =
        head.extensions.get::<Requester>().map(|caller| caller.address.to_string()).unwrap_or_default();
    let reach = async {
        let request = OpenRequest { caller: from, ..OpenRequest::control() };
        let session = tunnel.open(request).await.map_err(|error| unreached(&error))?;
        let spoken = http2::handshake(TokioExecutor::new(), TokioIo::new(session)).await;
        spoken.map_err(|error| unreached(&error))
    };
    let slow = |_| Unanswered::Unreached(format!("connection timed out after {}s", REACH_WITHIN.as_secs()));
    let (mut sender, connection) = timeout(REACH_WITHIN, reach).await.map_err(slow)??;
    let connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let lost = |error: &dyn std::error::Error| Unanswered::Lost(error.to_string());
    let answer = async {
        let answer = sender.send_request(again(head, body)).await.map_err(|error| lost(&error))?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| lost(&*error))?;
        Ok::<_, Unanswered>(Response::from_parts(head, Body::new(body)))
    };
    let answer = timeout(ANSWER_WITHIN, answer).await;
    drop(connection);
    answer.map_err(|_| Unanswered::Lost(format!("no response within {}s", ANSWER_WITHIN.as_secs())))?
}

/// Copies a request and marks it as forwarded.
fn again(head: &Parts, body: Bytes) -> hyper::Request<Full<Bytes>> {
    let mut request = hyper::Request::new(Full::new(body));
    *request.method_mut() = head.method.clone();
    *request.headers_mut() = head.headers.clone();
    request.headers_mut().insert(PASSED_ON, HeaderValue::from_static("1"));
    let mut uri = uri::Parts::default();
    (uri.scheme, uri.authority) =
        (Some(Scheme::HTTP), Some(Authority::from_static("gateway.warren.internal")));
    uri.path_and_query = head.uri.path_and_query().cloned();
    // The fallback has no path, so the peer rejects it.
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    request
}

pub(crate) fn reason_of(answer: &Response) -> Option<&str> {
    answer.headers().get(REASON)?.to_str().ok()
}

fn no_member() -> Problem {
    Problem::new(Code::Unavailable, NO_MEMBER, "none of the group's agents are connected to this gateway")
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreached(why) | Self::Lost(why) => f.write_str(why),
        }
    }
}

fn lost(gateway: GatewayId, why: &str) -> Problem {
    let message = format!(
        "the request failed after it was forwarded to gateway {gateway} ({why}); the change may still be applied"
    );
    Problem { unsure: true, ..Problem::new(Code::Unavailable, "unreachable", message) }
}

#[cfg(test)]
mod tests {
    use warren_api::v1::{RevokeAgentRequest, SetConfigRequest, UpdateResourceRequest};

    use super::*;

    #[test]
    fn what_a_call_is_about_comes_first_in_its_message() {
        let set =
            SetConfigRequest { group: "site".into(), document: "resources: {}".into(), ..Default::default() };
        assert_eq!(GetGroupStatusRequest::decode(&*set.encode_to_vec()).unwrap().group, "site");
        let update = UpdateResourceRequest { group: "site".into(), name: "db".into(), ..Default::default() };
        assert_eq!(GetGroupStatusRequest::decode(&*update.encode_to_vec()).unwrap().group, "site");
        let revoke = RevokeAgentRequest { agent: "a1".into(), force: true };
        assert_eq!(GetAgentRequest::decode(&*revoke.encode_to_vec()).unwrap().agent, "a1");
    }
}
