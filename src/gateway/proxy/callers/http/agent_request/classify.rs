//! Judges responses, for the state of their resource and for the load balancer.

use std::time::Duration;

use axum::http::{Response, StatusCode};
use hyper::body::Incoming;
use warren_balance::PathFault;
use warren_core::status::ResponseClass;
use warren_protocols::http::ERROR_HEADER;
use warren_tunnel::ResetReason;

use super::{RequestPolicy, UpstreamBody, session_error};
use crate::dispatch::RequestSession;

/// Waits for a response's head, and tells the load balancer what `classify` makes of it.
pub(super) async fn observe_response<T>(
    guard: &RequestSession,
    response: impl Future<Output = T>,
    classify: impl FnOnce(&T, Duration) -> Option<warren_balance::Response>,
) -> T {
    match guard.observer() {
        Some(observer) => observer.observe(response, classify).await,
        None => response.await,
    }
}

/// Returns what a response says about its resource, and the error if it is a failure.
pub(super) fn classify_response(
    response: &Response<UpstreamBody>,
    policy: &RequestPolicy,
) -> (ResponseClass, String) {
    let status = response.status();
    let class = match status {
        // A command that times out is slow, and a folder that says 503 is busy. Neither is down.
        StatusCode::GATEWAY_TIMEOUT if policy.has_commands() => ResponseClass::ServerError,
        StatusCode::SERVICE_UNAVAILABLE if policy.is_folder() => ResponseClass::ServerError,
        // No caller can repair this.
        StatusCode::UNAUTHORIZED if policy.has_credentials() => {
            let error = format!("the target rejected the agent's login with {status}");
            return (ResponseClass::Unavailable, error);
        }
        _ => ResponseClass::from_http_status(status.as_u16()),
    };
    if class != ResponseClass::Unavailable {
        return (class, String::new());
    }

    let of_agent = response.headers().get(ERROR_HEADER);
    match of_agent.and_then(|error| error.to_str().ok()) {
        Some(error) => (class, error.to_owned()),
        None => (class, format!("the target responded with {status}")),
    }
}

pub(super) fn classify_result(
    result: &hyper::Result<Response<Incoming>>,
    after: Duration,
) -> Option<warren_balance::Response> {
    match result {
        Ok(head) => Some(classify_head(head, after)),
        Err(error) => (session_error(error)?.reason == ResetReason::TargetReset)
            .then_some(warren_balance::Response::Failed(PathFault::Reset)),
    }
}

pub(super) fn classify_head(
    head: &Response<Incoming>,
    after: Duration,
) -> warren_balance::Response {
    if head.status().is_server_error() {
        warren_balance::Response::Failed(PathFault::ServerError)
    } else {
        warren_balance::Response::Answered {
            after,
            is_greeting: false,
        }
    }
}
