//! Passes `Expect: 100-continue` through a proxy (RFC 9110, section 10.1.1).
//!
//! hyper's server sends `100 Continue` when the request body is first read. A proxy therefore must
//! not read the body until the next hop has asked for it, or the caller would upload what the
//! application refuses.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use hyper::{
    Request, StatusCode, Version,
    body::{Body, Frame, SizeHint},
    ext::on_informational,
    header,
    http::request,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long to wait for `100 Continue`, which some servers never send. curl waits as long.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request body that is not read until the server has asked for it.
pub struct DeferredBody<B> {
    body: B,
    /// `None` once the wait is over.
    waiting: Option<BoxFuture<'static, ()>>,
}

/// Returns whether the sender of the request waits for `100 Continue` before it sends a body.
pub fn expects_continue(head: &request::Parts) -> bool {
    let expectation = head.headers.get(header::EXPECT);
    head.version == Version::HTTP_11
        && expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Defers the body of a request for hyper's HTTP/1.1 client until the server sends `100 Continue`,
/// or for one second. `continued` is canceled when either happens.
pub fn defer_body_until_continue<B>(
    mut request: Request<B>,
    continued: CancellationToken,
) -> Request<DeferredBody<B>> {
    let signal = continued.clone();
    on_informational(&mut request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            signal.cancel();
        }
    });

    let waiting: BoxFuture<'static, ()> = Box::pin(async move {
        if timeout(CONTINUE_TIMEOUT, continued.cancelled())
            .await
            .is_err()
        {
            continued.cancel();
        }
    });

    request.map(|body| DeferredBody {
        body,
        waiting: Some(waiting),
    })
}

impl<B: Body + Unpin> Body for DeferredBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        if let Some(waiting) = &mut self.waiting {
            ready!(waiting.as_mut().poll(cx));
            self.waiting = None;
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> std::fmt::Debug for DeferredBody<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DeferredBody").finish_non_exhaustive()
    }
}
