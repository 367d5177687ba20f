//! Streams the response to an MCP tool call as server-sent events.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream};
use http_body_util::{BodyExt, StreamBody, combinators::UnsyncBoxBody};
use hyper::{HeaderMap, body::Frame};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::mcp;

/// Interval between progress notifications. Clients can restart their timeout at each one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of a tool call.
pub(crate) struct ToolReply {
    /// The JSON-RPC response.
    pub(crate) message: Value,
    pub(crate) access_log_header: HeaderMap,
    /// Whether the message holds the agent's error, as opposed to the command's own output.
    pub(crate) is_agent_error: bool,
}

/// Returns a body with progress notifications, if there is a token for them, and then the reply.
/// Dropping it ends the call.
pub(crate) fn event_stream_body(
    call: BoxFuture<'static, ToolReply>,
    progress_token: Option<Value>,
) -> UnsyncBoxBody<Bytes, !> {
    let started_at = Instant::now();
    let events = stream::unfold(Some((call, progress_token)), move |state| async move {
        let (mut call, progress_token) = state?;
        tokio::select! {
            reply = &mut call => {
                let trailers = Frame::trailers(reply.access_log_header);
                Some((vec![event(&reply.message), trailers], None))
            }
            () = sleep(PROGRESS_INTERVAL), if progress_token.is_some() => {
                let elapsed_s = started_at.elapsed().as_secs();
                let progress = mcp::progress_notification(progress_token.as_ref()?, elapsed_s);
                Some((vec![event(&progress)], Some((call, progress_token))))
            }
        }
    });

    StreamBody::new(events.flat_map(stream::iter).map(Ok)).boxed_unsync()
}

fn event(message: &Value) -> Frame<Bytes> {
    Frame::data(format!("event: message\ndata: {message}\n\n").into())
}
