//! A request body that is drained when it is dropped.
//!
//! A response, such as a rejection, can be ready before the body was read. HTTP/2 would then reset
//! the stream, and some clients report the reset instead of the response.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{
    Request,
    body::{Body, Frame, Incoming, SizeHint},
};
use tokio::{runtime::Handle, time::timeout};
use warren_core::timeouts;
use warren_protocols::http::expects_continue;

/// Maximum number of bytes of an unread request body that are read and discarded.
const MAX_DRAIN_LEN: usize = 1 << 20;

/// A request body that, when dropped, reads and discards its remaining bytes in the background.
pub(super) struct DrainingBody {
    /// `None` only during `drop`.
    body: Option<Incoming>,
    /// Whether the caller is still waiting for `100 Continue`, which draining would send.
    is_waiting: bool,
}

impl DrainingBody {
    pub(super) fn wrap(request: Request<Incoming>) -> Request<Self> {
        let (head, body) = request.into_parts();
        let body = Self {
            body: Some(body),
            is_waiting: expects_continue(&head),
        };
        Request::from_parts(head, body)
    }
}

impl Body for DrainingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_waiting = false;
        self.body
            .as_mut()
            .map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for DrainingBody {
    fn drop(&mut self) {
        let rest = self
            .body
            .take()
            .filter(|body| !body.is_end_stream() && !self.is_waiting);
        if let (Some(rest), Ok(runtime)) = (rest, Handle::try_current()) {
            runtime.spawn(async move {
                let mut rest = Limited::new(rest, MAX_DRAIN_LEN);
                drop(
                    timeout(timeouts::CLOSE, async {
                        while let Some(Ok(_)) = rest.frame().await {}
                    })
                    .await,
                );
            });
        }
    }
}
