//! Reads a rejection, and decides whether the gateway or a middlebox sent it.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::{
    Response,
    body::{Body, Incoming},
};
use tokio::time::timeout;
use warren_net::dial::{DialError, MiddleboxResponse};

/// The header in which a gateway sends the reason code of every rejection.
pub(super) const REASON_HEADER: &str = "warren-reason";
/// How much of a response body is read, in bytes.
const MAX_BODY_SIZE: usize = 4 * 1024;
const BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts a response that is not the expected upgrade.
pub(super) async fn read_rejection(response: Response<Incoming>) -> DialError {
    let (head, body) = response.into_parts();
    let body = read_body_text(body).await;

    // Only a gateway sets this header.
    let Some(reason) = head
        .headers
        .get(REASON_HEADER)
        .and_then(|reason| reason.to_str().ok())
    else {
        return DialError::Middlebox(MiddleboxResponse::new(head.status, &body));
    };
    DialError::Rejected {
        status: head.status.as_u16(),
        reason: reason.to_owned(),
        body: body.replace(char::is_control, " "),
    }
}

/// Reads as much of a body as arrives within the limits.
pub(super) async fn read_body_text(mut body: impl Body<Data = Bytes> + Unpin) -> String {
    let mut text = Vec::new();
    let read = async {
        while text.len() < MAX_BODY_SIZE {
            let Some(Ok(frame)) = body.frame().await else {
                break;
            };
            text.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    };
    let _ = timeout(BODY_TIMEOUT, read).await;
    text.truncate(MAX_BODY_SIZE);
    String::from_utf8_lossy(&text).trim().to_owned()
}
