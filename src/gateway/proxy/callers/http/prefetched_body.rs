//! Reads the part of a response body that has arrived along with its head.
//!
//! Many applications send even a short response in chunks. hyper yields one chunk at a time, so the
//! head, each chunk and the end would each cost a write to the caller.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// Each chunk may keep a whole read buffer allocated.
const MAX_CHUNKS: usize = 4;

type BodyItem = Option<hyper::Result<Frame<Bytes>>>;

pub(super) struct PrefetchedBody {
    frames: VecDeque<Frame<Bytes>>,
    rest: Incoming,
}

impl PrefetchedBody {
    pub(super) const fn new(rest: Incoming) -> Self {
        Self {
            frames: VecDeque::new(),
            rest,
        }
    }

    /// Returns all of a body of unknown length, if it has arrived and has at most `max_len` bytes and
    /// no trailers. Never waits for the network.
    pub(super) async fn take_if_complete(&mut self, max_len: u64) -> hyper::Result<Option<Bytes>> {
        let mut len = 0;
        while self.frames.len() < MAX_CHUNKS && len <= max_len {
            let Poll::Ready(item) = self.try_next().await else {
                break;
            };
            let Some(frame) = item.transpose()? else {
                let chunks: Vec<_> = self.frames.drain(..).flat_map(Frame::into_data).collect();
                return Ok(Some(chunks.concat().into()));
            };
            let chunk_len = frame.data_ref().map(Bytes::len);
            self.frames.push_back(frame);
            let Some(chunk_len) = chunk_len else { break };
            len += chunk_len as u64;
        }
        Ok(None)
    }

    /// Gives the task that reads the connection one turn to decode the next item.
    async fn try_next(&mut self) -> Poll<BodyItem> {
        let mut has_yielded = false;
        poll_fn(|cx| {
            let item = Pin::new(&mut self.rest).poll_frame(cx);
            if item.is_ready() || std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(item);
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }
}

impl Body for PrefetchedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<BodyItem> {
        match self.frames.pop_front() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_empty() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.rest.size_hint()
    }
}
