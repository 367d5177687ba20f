//! The body of a caller's request.
//!
//! An answer may come before the body was read, such as a refusal. HTTP/2 would then reset the request, and some callers report that
//! instead of the answer. So what is left of a short body is read and thrown away.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::{runtime::Handle, time::timeout};

/// Most of it that is thrown away, in bytes.
const REST_MAX: usize = 1 << 20;
const REST_WITHIN: Duration = Duration::from_secs(2);

/// Absent only while it is dropped.
pub(super) struct Upload(Option<Incoming>);

impl Upload {
    pub(super) fn new(body: Incoming) -> Self {
        Self(Some(body))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.0.as_mut().map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let rest = self.0.take().filter(|body| !body.is_end_stream());
        if let (Some(rest), Ok(runtime)) = (rest, Handle::try_current()) {
            runtime.spawn(async move {
                let mut rest = Limited::new(rest, REST_MAX);
                drop(timeout(REST_WITHIN, async { while let Some(Ok(_)) = rest.frame().await {} }).await);
            });
        }
    }
}
