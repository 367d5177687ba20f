//! Sends one request to an agent over a new or pooled session, and returns the response.

use std::{error::Error, ops::ControlFlow, time::Duration};

use axum::{
    body::Body,
    http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header, request, response},
};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{
    body::{Body as _, Incoming},
    upgrade::{OnUpgrade, on},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::copy_bidirectional,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use warren_access::{Access, Denial};
use warren_core::{
    message_formatting::truncate,
    status::{ResponseClass, SessionEvent},
};
use warren_fleet::{client::error_response::failure_response, registry::ChosenAgent};
use warren_net::{log_sampling::failed_session_sampler, sampled};
use warren_protocols::{
    http::{
        ConnectionReuse, ERROR_HEADER, ForwardedCaller, HttpPreface, SESSION_HEADER,
        defer_body_until_continue, error_header_value, expects_continue, is_retryable,
        is_service_failure, is_upgrade_request, record_body, requires_http2,
    },
    rejection::{FailureContext, FailureHop, MAX_MESSAGE_LEN},
    s3,
};
use warren_records::SessionOutcome;
use warren_tunnel::{ResetReason, SessionError};

use super::{
    HttpConnection, MAX_HEAD_LEN, RequestPolicy, agent_error, command_outcome,
    draining_body::DrainingBody,
    pool::PooledSession,
    prefetched_body::PrefetchedBody,
    response_body::{BodySource, StreamedBody},
};
use crate::dispatch::{OpenFailure, PendingStream, RequestSession, SessionPurpose};

mod classify;
mod start;

use classify::{classify_head, classify_response, classify_result, observe_response};
use start::{StartedRequest, start_request};

/// Maximum number of retries of an idempotent request whose session was lost.
const MAX_RETRIES: usize = 2;
/// Maximum length of the method and path in a session record, in bytes.
const MAX_SUMMARY_LEN: usize = 200;
/// Maximum size of a response body that is buffered completely, in bytes.
const MAX_BUFFERED_BODY_LEN: u64 = 64 << 10;

/// A response, and the session that it holds until its body has been read.
struct UpstreamResponse {
    response: Response<UpstreamBody>,
    guard: RequestSession,
}

enum UpstreamBody {
    /// A short body that was read completely before the caller gets any of it. If the agent fails
    /// during that read, the request can be retried, or the caller gets an error instead of a
    /// truncated response.
    Buffered(Bytes),
    /// The same, for a body whose length the application has not announced.
    BufferedChunks(Bytes),
    Streaming(PrefetchedBody, BodySource),
}

/// Why a request got no usable response.
enum UpstreamError {
    /// The session could not be opened, or the caller has lost access.
    Refused(OpenFailure),
    /// The session was lost before the application responded.
    Lost {
        context: Box<FailureContext>,
        detail: String,
        /// The caller's own request has broken off.
        is_caller_fault: bool,
    },
    /// The client would repeat the request forever.
    RedirectLoop {
        context: Box<FailureContext>,
        detail: String,
    },
}

/// How far a request got before its session failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestProgress {
    /// A pooled session has closed without accepting the request.
    Declined,
    /// The application may have received the request.
    Sent,
    /// The response head has arrived, or the agent reports that the response broke off.
    Answered,
}

impl RequestProgress {
    fn from_result(result: &hyper::Result<Response<Incoming>>) -> Self {
        let Err(error) = result else {
            return Self::Answered;
        };

        // The agent's reset can overtake the head of a truncated response.
        match session_error(error) {
            Some(reset) if reset.reason == ResetReason::TargetReset => Self::Answered,
            _ => Self::Sent,
        }
    }
}

impl HttpConnection {
    pub(super) async fn forward_request(
        &self,
        mut request: Request<DrainingBody>,
        policy: &RequestPolicy,
        access: Access,
    ) -> Response<Body> {
        let upgrading = is_upgrade_request(request.headers()).then(|| on(&mut request));
        let (mut head, body) = request.into_parts();
        let mut summary = request_summary(&head.method, &head.uri);
        let preface = HttpPreface {
            is_http2: requires_http2(&head),
            reuse: ConnectionReuse::for_request(&head, &body),
        };
        self.rewrite_request_head(&mut head, &body, policy, &access, preface);

        let method = head.method.clone();
        let uri = head.uri.clone();
        let continued =
            (expects_continue(&head) && !body.is_end_stream()).then(CancellationToken::new);
        let request = Request::from_parts(head, body);
        let (head, body) = match continued.clone() {
            Some(continued) => defer_body_until_continue(request, continued)
                .map(Body::new)
                .into_parts(),
            None => request.map(Body::new).into_parts(),
        };
        let result = self.send_with_retries(head, body, &access, preface).await;

        // The caller may or may not send a body that was never asked for, so no request can follow
        // it.
        let close = match continued {
            Some(continued) if !continued.is_cancelled() => {
                Some((header::CONNECTION, HeaderValue::from_static("close")))
            }
            _ => None,
        };
        let UpstreamResponse {
            mut response,
            guard,
        } = match result {
            Ok(upstream) => upstream,
            Err(error) => {
                self.report_upstream_error(&error);
                let mut response = error.into_response(&summary, policy);
                response.headers_mut().extend(close);
                return response;
            }
        };

        if let Some(detail) = Self::describe_redirect_loop(policy, &method, &uri, &response) {
            return self
                .end_redirect_loop(guard, &summary, detail)
                .into_response(&summary, policy);
        }

        let (class, error) = classify_response(&response, policy);
        self.report_response(class, &error);
        guard.recorder.set_http_status(response.status().as_u16());
        summary.extend([" ", response.status().as_str()]);

        let application =
            (response.status() == StatusCode::SWITCHING_PROTOCOLS).then(|| on(&mut response));
        let (mut head, reply) = response.into_parts();
        policy.rewriter.rewrite_response(&mut head);
        if application.is_none() {
            head.headers.extend(close);
        }
        if policy.has_commands() {
            command_outcome::record_command_result(
                &mut head.headers,
                &guard.recorder.public_id(),
                &mut summary,
            );
        }

        let reply = if is_agent_error(&head, policy) {
            let context =
                self.failure_context(FailureHop::Agent, agent_error::reason(&head), &guard);
            let body_timeout = self.frontend.timeouts.error_body;
            explain_agent_error(&mut head, reply, &context, policy, body_timeout).await
        } else {
            reply
        };

        let Some(application) = application else {
            let body = self.relay_body(reply, guard, summary, policy, access);
            return Response::from_parts(head, body);
        };

        let busy = self.busy.clone();
        self.services().tasks.spawn(async move {
            proxy_upgraded(upgrading, application, guard, summary, &access).await;
            // The client task must live until it has handed over the upgraded connection.
            drop((reply, busy));
        });
        Response::from_parts(head, Body::empty())
    }

    /// Turns the caller's request head into the one that the agent receives.
    fn rewrite_request_head(
        &self,
        head: &mut request::Parts,
        body: &DrainingBody,
        policy: &RequestPolicy,
        access: &Access,
        preface: HttpPreface,
    ) {
        let name = access.caller_name();
        let forwarded = ForwardedCaller {
            address: self.remote_addr.ip(),
            name: &name,
        };
        policy.rewriter.rewrite_request(head, forwarded);
        if policy.has_commands() {
            command_outcome::request_trailers(&mut head.headers);
        }

        let is_chunked = !body.is_end_stream() && body.size_hint().exact().is_none();
        if is_chunked && !preface.is_http2 {
            // Without this header, hyper would omit the body of a `GET`
            // (`findings/hyper-get-body.sh`).
            head.headers.insert(
                header::TRANSFER_ENCODING,
                HeaderValue::from_static("chunked"),
            );
        }
    }

    /// Returns the explanation for the caller if `response` would make it repeat its request forever.
    fn describe_redirect_loop(
        policy: &RequestPolicy,
        method: &Method,
        uri: &Uri,
        response: &Response<UpstreamBody>,
    ) -> Option<String> {
        let origin = policy.rewriter.find_redirect_loop(
            method,
            uri,
            response.status(),
            response.headers(),
        )?;
        Some(format!(
            "the application redirects to the same path at {}; set the resource's target port and `tls` to match",
            origin.url()
        ))
    }

    /// Records that the application redirects to the URL that was requested.
    fn end_redirect_loop(
        &self,
        guard: RequestSession,
        summary: &str,
        detail: String,
    ) -> UpstreamError {
        let context = Box::new(self.failure_context(FailureHop::Gateway, "redirect_loop", &guard));
        self.report_response(ResponseClass::Unavailable, &detail);
        guard
            .recorder
            .set_http_status(StatusCode::BAD_GATEWAY.as_u16());
        guard.end(SessionOutcome::Closed, format!("{summary} 502: {detail}"));
        UpstreamError::RedirectLoop { context, detail }
    }

    /// Returns the body for the caller. The session ends now if `reply` is buffered, and otherwise
    /// with the body.
    fn relay_body(
        &self,
        reply: UpstreamBody,
        guard: RequestSession,
        summary: String,
        policy: &RequestPolicy,
        access: Access,
    ) -> Body {
        match reply {
            UpstreamBody::Buffered(bytes) => {
                guard.end(SessionOutcome::Closed, summary);
                Body::from(bytes)
            }
            UpstreamBody::BufferedChunks(bytes) => {
                guard.end(SessionOutcome::Closed, summary);
                // The framing must not depend on timing, so hide the length.
                Body::new(Body::from(bytes).map_frame(|frame| frame))
            }
            UpstreamBody::Streaming(body, client) => {
                let mut streamed = StreamedBody::new(body, guard, summary, client, self, access);
                streamed.is_command = policy.has_commands();
                Body::new(streamed)
            }
        }
    }

    /// Reports a lost session, unless the caller caused the loss.
    fn report_upstream_error(&self, error: &UpstreamError) {
        // The record of a session that did not open reports that itself.
        if let UpstreamError::Lost {
            detail,
            is_caller_fault: false,
            ..
        } = error
        {
            self.report_response(ResponseClass::Reset, detail);
        }
    }

    /// Reports a request's result after all retries, for the state of its resource.
    fn report_response(&self, class: ResponseClass, error: &str) {
        let key = &self.resource_key;
        let event = SessionEvent::Responded(class, error);
        let registry = &self.services().dispatcher.registry;
        registry.record_session_event(key.group, &key.resource, event);
    }

    fn failure_context(
        &self,
        hop: FailureHop,
        reason: &'static str,
        guard: &RequestSession,
    ) -> FailureContext {
        self.services()
            .dispatcher
            .failure_context(hop, reason, &self.resource_key, &guard.recorder)
    }

    /// Sends the request. Retries if a pooled session declines it, or if it is idempotent and its
    /// session is lost.
    async fn send_with_retries(
        &self,
        head: request::Parts,
        mut body: Body,
        access: &Access,
        preface: HttpPreface,
    ) -> Result<UpstreamResponse, UpstreamError> {
        let may_reuse = preface.reuse != ConnectionReuse::Never
            && !preface.is_http2
            && self.frontend.session_pool.has_sessions(access);
        let mut routed = if may_reuse {
            self.services().dispatcher.route_request(access)
        } else {
            None
        };
        let mut pooled = self.take_pooled(access, &mut routed);

        let is_idempotent = is_retryable(&head) && body.is_end_stream();
        let mut retries_left = if is_idempotent { MAX_RETRIES } else { 0 };

        loop {
            let request = Request::from_parts(head.clone(), std::mem::take(&mut body));
            let mut progress = RequestProgress::Sent;
            let outcome = if let Some((session, guard)) = pooled.take() {
                let sending = self.send_on_pooled(request, access, session, guard, &mut progress);
                match sending.await {
                    ControlFlow::Break(outcome) => outcome,
                    ControlFlow::Continue(replayed) => {
                        body = replayed;
                        continue;
                    }
                }
            } else {
                let purpose = SessionPurpose::Request {
                    preface: Bytes::copy_from_slice(&preface.to_bytes()),
                    is_idempotent,
                    routed: routed.take(),
                };
                // Boxed, because every request would otherwise copy this large future.
                Box::pin(self.send_on_new_session(request, access, preface, purpose, &mut progress))
                    .await
            };

            match outcome {
                // The application has executed the request, and only the response body was lost.
                outcome if progress == RequestProgress::Answered && !head.method.is_safe() => {
                    return outcome;
                }
                Err(UpstreamError::Lost {
                    context, detail, ..
                }) if retries_left > 0 => {
                    debug!(session = %context.session, detail, "retrying request");
                    retries_left -= 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Takes an idle session to the agent in `routed`. If there is none, `routed` is kept.
    fn take_pooled(
        &self,
        access: &Access,
        routed: &mut Option<Box<ChosenAgent>>,
    ) -> Option<(PooledSession, RequestSession)> {
        let chosen = routed.take()?;
        let reused = self
            .services()
            .dispatcher
            .reuse_session(access, chosen, |route| {
                let session = self.frontend.session_pool.take(access, route)?;
                let reuse_info = session.reuse_info.clone();
                Some((session, reuse_info))
            });

        match reused {
            Ok(reused) => Some(reused),
            Err(chosen) => {
                *routed = Some(chosen);
                None
            }
        }
    }

    /// Sends the request on a session from the pool. If the agent declines it, returns the body for
    /// another attempt.
    async fn send_on_pooled(
        &self,
        request: Request<Body>,
        access: &Access,
        mut session: PooledSession,
        guard: RequestSession,
        progress: &mut RequestProgress,
    ) -> ControlFlow<Result<UpstreamResponse, UpstreamError>, Body> {
        let (head, body) = request.into_parts();
        let (body, recording) = record_body(body);
        let mut request = Request::from_parts(head, Body::new(body));
        guard
            .recorder
            .set_request_summary(request_summary(request.method(), request.uri()));
        request.headers_mut().insert(
            SESSION_HEADER,
            error_header_value(&guard.recorder.public_id()),
        );

        let exchange = async {
            let ready = session.sender.ready().await;
            ready.inspect_err(|_| *progress = RequestProgress::Declined)?;

            let head = session
                .head_limit
                .enforce(session.sender.send_request(request));
            // An idle session may just have been closed, so only a response says something about
            // the target.
            let result = observe_response(&guard, head, |result: &hyper::Result<_>, after| {
                result.as_ref().ok().map(|head| classify_head(head, after))
            })
            .await;

            *progress = match &result {
                // hyper has not written the request, or the agent has closed the session cleanly.
                Err(error) if error.is_canceled() || error.is_incomplete_message() => {
                    RequestProgress::Declined
                }
                result => RequestProgress::from_result(result),
            };
            self.buffer_or_stream_response(result, session, access, &guard)
                .await
        };

        // Routing has just checked the access, and most responses arrive before it is worth watching.
        let watch = async {
            sleep(self.frontend.timeouts.access_watch_delay).await;
            let dispatcher = &self.services().dispatcher;
            tokio::select! {
                never = Box::pin(dispatcher.enforce_open_timeout(&guard)) => match never {},
                denial = Box::pin(access.revoked()) => denial,
            }
        };

        let read = tokio::select! {
            biased;
            read = exchange => read,
            denial = watch => return ControlFlow::Break(Err(self.end_denied(guard, denial))),
        };

        if *progress == RequestProgress::Declined
            && let Some(replayed) = recording.replay()
        {
            // Nothing has failed, and the target has not seen the request.
            let detail = "the agent closed this idle session; the request moved to a new one";
            guard.end(SessionOutcome::Closed, detail.to_owned());
            return ControlFlow::Continue(Body::new(replayed));
        }

        ControlFlow::Break(match read {
            Ok(response) => Ok(UpstreamResponse { response, guard }),
            Err(error) => Err(self.end_lost(guard, &error)),
        })
    }

    /// Sends the request on a new session.
    async fn send_on_new_session(
        &self,
        request: Request<Body>,
        access: &Access,
        preface: HttpPreface,
        purpose: SessionPurpose,
        progress: &mut RequestProgress,
    ) -> Result<UpstreamResponse, UpstreamError> {
        let stream = PendingStream::default();
        let summary = request_summary(request.method(), request.uri());
        let started = start_request(request, stream.clone(), preface.is_http2).await;
        let StartedRequest {
            response_future,
            sender,
            head_limit,
            client,
        } = started.map_err(|error| UpstreamError::Lost {
            context: Box::new(FailureContext::gateway("no_response")),
            detail: describe_error(&error),
            is_caller_fault: error.is_user(),
        })?;

        let guard = self
            .services()
            .dispatcher
            .open_request_session(&stream, access.clone(), purpose)
            .await
            .map_err(UpstreamError::Refused)?;
        guard.recorder.set_request_summary(summary);
        drop(stream);

        let exchange = async {
            let head = head_limit.enforce(response_future);
            let result = observe_response(&guard, head, classify_result).await;
            *progress = RequestProgress::from_result(&result);
            match sender {
                Some(sender) => {
                    let reuse_info = guard.reusable.clone();
                    let session = PooledSession {
                        sender,
                        head_limit,
                        client,
                        reuse_info,
                    };
                    self.buffer_or_stream_response(result, session, access, &guard)
                        .await
                }
                None => result.map(|response| {
                    response.map(|body| {
                        UpstreamBody::Streaming(
                            PrefetchedBody::new(body),
                            BodySource::Single(client),
                        )
                    })
                }),
            }
        };

        let read = tokio::select! {
            read = exchange => read,
            denial = access.revoked() => return Err(self.end_denied(guard, denial)),
        };
        match read {
            Ok(response) => Ok(UpstreamResponse { response, guard }),
            Err(error) => Err(self.end_lost(guard, &error)),
        }
    }

    /// Records that the session failed before the response arrived.
    fn end_lost(&self, guard: RequestSession, error: &hyper::Error) -> UpstreamError {
        let agent = guard.recorder.agent_label();
        let (hop, detail) = match session_error(error) {
            Some(reset) if reset.reason == ResetReason::TargetReset => (
                FailureHop::Agent,
                format!("{agent} aborted the response: {}", reset.detail),
            ),
            _ => {
                let cause = describe_error(error);
                let detail = format!(
                    "lost the session through {agent} before the response arrived: {cause}"
                );
                (FailureHop::Gateway, detail)
            }
        };

        let context = Box::new(self.failure_context(hop, "no_response", &guard));
        guard.end(
            SessionOutcome::Reset(ResetReason::TargetReset),
            detail.clone(),
        );
        UpstreamError::Lost {
            context,
            detail,
            is_caller_fault: error.is_user(),
        }
    }

    /// Records that the caller lost access before the response arrived.
    fn end_denied(&self, guard: RequestSession, denial: Denial) -> UpstreamError {
        let failure = denial.failure();
        let context = Box::new(self.failure_context(FailureHop::Gateway, failure.as_str(), &guard));
        guard.end(
            SessionOutcome::Reset(ResetReason::Revoked),
            denial.to_string(),
        );
        UpstreamError::Refused(OpenFailure {
            failure,
            detail: denial.to_string(),
            context,
        })
    }

    /// Buffers a short response and returns its session to the pool. Streams any other response.
    async fn buffer_or_stream_response(
        &self,
        result: hyper::Result<Response<Incoming>>,
        session: PooledSession,
        access: &Access,
        guard: &RequestSession,
    ) -> hyper::Result<Response<UpstreamBody>> {
        let (head, body) = result?.into_parts();
        let len = body.size_hint().exact();
        let mut body = PrefetchedBody::new(body);

        let buffered = match len {
            _ if head.status == StatusCode::SWITCHING_PROTOCOLS => None,
            Some(..=MAX_BUFFERED_BODY_LEN) => Some(UpstreamBody::Buffered(
                (&mut body).collect().await?.to_bytes(),
            )),
            Some(_) => None,
            None => body
                .take_if_complete(MAX_BUFFERED_BODY_LEN)
                .await?
                .map(UpstreamBody::BufferedChunks),
        };

        let Some(buffered) = buffered else {
            let body = UpstreamBody::Streaming(body, BodySource::Reusable(Box::new(session)));
            return Ok(Response::from_parts(head, body));
        };

        self.frontend
            .session_pool
            .put(access, session, &self.busy, guard.share_permit());
        Ok(Response::from_parts(head, buffered))
    }
}

/// Whether the agent, rather than the application, has created this error response.
fn is_agent_error(head: &response::Parts, policy: &RequestPolicy) -> bool {
    if policy.is_served_by_agent() {
        is_service_failure(head.status) || head.headers.contains_key(ERROR_HEADER)
    } else {
        head.status.as_u16() >= 400 && head.headers.contains_key(ERROR_HEADER)
    }
}

/// Adds `context` to an error response that the agent has created. Routine errors, such as a
/// conflict, are not logged.
async fn explain_agent_error(
    head: &mut response::Parts,
    reply: UpstreamBody,
    context: &FailureContext,
    policy: &RequestPolicy,
    error_body_timeout: Duration,
) -> UpstreamBody {
    let is_command = policy.has_commands();
    let is_logged = !policy.is_served_by_agent() || is_service_failure(head.status);

    let body = match reply {
        UpstreamBody::Buffered(bytes) => bytes,
        // A command's output can be long, and so can the result of a batch delete.
        streaming if is_command || head.status.is_success() => return streaming,
        UpstreamBody::BufferedChunks(bytes) => bytes,
        UpstreamBody::Streaming(body, _client) => {
            let read = Limited::new(body, MAX_HEAD_LEN).collect();
            match timeout(error_body_timeout, read).await {
                Ok(Ok(body)) => body.to_bytes(),
                Ok(Err(_)) | Err(_) => Bytes::new(),
            }
        }
    };

    let Some((body, detail)) = agent_error::add_context(head, &body, context) else {
        return UpstreamBody::Buffered(body);
    };
    if !is_logged {
        return UpstreamBody::Buffered(body);
    }

    sampled!(
        in failed_session_sampler(!context.resource.is_empty()),
        info,
        session = %context.session,
        resource = context.resource,
        status = head.status.as_u16(),
        // A command's error can quote its parameters.
        detail = (!is_command).then(|| truncate(&detail, MAX_MESSAGE_LEN).into_owned()),
        "request failed"
    );
    UpstreamBody::Buffered(body)
}

fn session_error(error: &hyper::Error) -> Option<&SessionError> {
    SessionError::from_io_error(error.source()?.downcast_ref()?)
}

pub(super) fn describe_error(error: &hyper::Error) -> String {
    if let Some(reset) = session_error(error) {
        return format!("{} ({})", reset.detail, reset.reason);
    }
    let source = error
        .source()
        .map(|source| format!(": {source}"))
        .unwrap_or_default();
    format!("{error}{source}")
}

/// Copies bytes both ways after a protocol switch, for example to WebSocket.
async fn proxy_upgraded(
    caller: Option<OnUpgrade>,
    application: OnUpgrade,
    guard: RequestSession,
    summary: String,
    access: &Access,
) {
    let Some(caller) = caller else {
        return guard.end(SessionOutcome::Reset(ResetReason::Internal), summary);
    };

    let copy = async {
        let (caller, application) = tokio::try_join!(caller, application)?;
        let copied =
            copy_bidirectional(&mut TokioIo::new(caller), &mut TokioIo::new(application)).await;
        Ok::<_, hyper::Error>(copied)
    };

    let (outcome, detail) = tokio::select! {
        copy = copy => match copy {
            Ok(Ok(_)) => (SessionOutcome::Closed, summary),
            Ok(Err(error)) => (SessionOutcome::Reset(ResetReason::CallerDisconnected), format!("{summary}: {error}")),
            Err(error) => (SessionOutcome::Reset(ResetReason::CallerDisconnected), format!("{summary}: {error}")),
        },
        denial = access.revoked() => (SessionOutcome::Reset(ResetReason::Revoked), denial.to_string()),
    };
    guard.end(outcome, detail);
}

impl UpstreamError {
    fn into_response(self, summary: &str, policy: &RequestPolicy) -> Response<Body> {
        let (status, context, detail) = match self {
            Self::Refused(OpenFailure {
                failure,
                context,
                detail,
            }) => (failure.http_status(), context, detail),
            Self::Lost {
                context, detail, ..
            }
            | Self::RedirectLoop { context, detail } => (StatusCode::BAD_GATEWAY, context, detail),
        };
        let cause = if policy.is_served_by_agent() {
            format!("{summary} failed: {detail}")
        } else {
            format!(
                "{summary} to {} failed: {detail}",
                policy.rewriter.authority()
            )
        };

        let mut response = failure_response(status, &context, &cause);
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

/// Returns the method and path for the session record. The query is omitted.
fn request_summary(method: &Method, uri: &Uri) -> String {
    let path = uri
        .path()
        .strip_prefix(s3::PATH_PREFIX)
        .unwrap_or(uri.path());
    let mut summary = [method.as_str(), " ", path].concat();
    summary.truncate(summary.floor_char_boundary(MAX_SUMMARY_LEN));
    summary
}
