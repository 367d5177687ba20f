//! A request body that can be sent a second time, if it is small.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

/// Maximum number of bytes that are kept for a replay.
const MAX_REPLAY_LEN: usize = 256 << 10;
/// Maximum number of chunks that are kept. Each one may keep a whole read buffer allocated.
const MAX_REPLAY_CHUNKS: usize = 64;

/// Streams a body without delay, and keeps references to its first chunks for a [`BodyRecorder`].
#[derive(Debug)]
pub struct RecordedBody<B>(Arc<Mutex<Recording<B>>>);

/// Can take a body away from its [`RecordedBody`]. Dropping it releases the recorded chunks.
#[derive(Debug)]
pub struct BodyRecorder<B>(Arc<Mutex<Recording<B>>>);

/// The recorded chunks of a body, followed by the rest of it.
#[derive(Debug)]
pub struct ReplayedBody<B> {
    chunks: VecDeque<Bytes>,
    rest: Option<B>,
}

#[derive(Debug)]
struct Recording<B> {
    /// `None` once the body has ended or has been taken for a replay.
    source: Option<B>,
    /// `None` once a replay is impossible.
    chunks: Option<VecDeque<Bytes>>,
    /// The task that last had to wait for `source`.
    waker: Option<Waker>,
}

/// Returns a body that streams `source`, and the recorder that can replay it.
pub fn record_body<B>(source: B) -> (RecordedBody<B>, BodyRecorder<B>) {
    let recording = Arc::new(Mutex::new(Recording {
        source: Some(source),
        chunks: Some(VecDeque::new()),
        waker: None,
    }));
    (RecordedBody(recording.clone()), BodyRecorder(recording))
}

/// Returns whether the body is known to be small enough for a replay.
pub fn is_replayable(body: &impl Body) -> bool {
    body.size_hint()
        .upper()
        .is_some_and(|len| len <= MAX_REPLAY_LEN as u64)
}

impl<B> BodyRecorder<B> {
    /// Ends the [`RecordedBody`] and returns the whole body again, unless too much of it has been
    /// sent.
    pub fn replay(self) -> Option<ReplayedBody<B>> {
        let mut recording = self.0.lock();
        if let Some(waker) = recording.waker.take() {
            waker.wake();
        }
        Some(ReplayedBody {
            chunks: recording.chunks.take()?,
            rest: recording.source.take(),
        })
    }
}

impl<B> Drop for BodyRecorder<B> {
    fn drop(&mut self) {
        self.0.lock().chunks = None;
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for RecordedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let mut recording = self.0.lock();
        let Some(source) = &mut recording.source else {
            return Poll::Ready(None);
        };
        let Poll::Ready(frame) = Pin::new(source).poll_frame(cx) else {
            recording.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let Some(frame) = frame else {
            recording.source = None;
            return Poll::Ready(None);
        };

        if let Some(mut chunks) = recording.chunks.take()
            && let Some(chunk) = frame.as_ref().ok().and_then(Frame::data_ref)
        {
            chunks.push_back(chunk.clone());
            let fits = chunks.len() <= MAX_REPLAY_CHUNKS && total_len(&chunks) <= MAX_REPLAY_LEN;
            recording.chunks = fits.then_some(chunks);
        }

        Poll::Ready(Some(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().source.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0
            .lock()
            .source
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(0), B::size_hint)
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for ReplayedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        match (this.chunks.pop_front(), &mut this.rest) {
            (Some(chunk), _) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (None, None) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_empty() && self.rest.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self
            .rest
            .as_ref()
            .map_or(Some(0), |rest| rest.size_hint().exact());
        let len = rest.map(|rest| rest + total_len(&self.chunks) as u64);
        len.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

fn total_len(chunks: &VecDeque<Bytes>) -> usize {
    chunks.iter().map(Bytes::len).sum()
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// Sends `sent` of the chunks, and then returns the replay.
    async fn replay_after(chunks: &[&[u8]], sent: usize) -> Option<Bytes> {
        let frames = chunks
            .iter()
            .map(|chunk| Ok::<_, !>(Frame::data(Bytes::copy_from_slice(chunk))));
        let (mut body, recorder) = record_body(StreamBody::new(futures_util::stream::iter(frames)));
        for _ in 0..sent {
            body.frame().await;
        }
        let replayed = recorder.replay()?;
        assert!(
            body.frame().await.is_none(),
            "the first request gets nothing more"
        );
        Some(replayed.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn replay_is_the_whole_body_or_is_refused() {
        for sent in 0..=4 {
            assert_eq!(
                replay_after(&[b"a", b"bc", b"d"], sent).await.unwrap(),
                "abcd"
            );
        }
        let large = vec![0; MAX_REPLAY_LEN];
        assert_eq!(
            replay_after(&[&large, b"x"], 1).await.unwrap().len(),
            MAX_REPLAY_LEN + 1
        );
        assert_eq!(replay_after(&[&large, b"x"], 2).await, None);
    }
}
