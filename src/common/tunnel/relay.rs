//! Copies data between two sessions on different tunnels.

use std::io;

use bytes::Bytes;

use crate::{
    connection::{SessionError, SessionStream},
    frame::ResetReason,
    splice::wait_until_delivered,
};

/// Bytes copied before yielding to other tasks.
const YIELD_AFTER_BYTES: usize = 64 * 1024;

/// How a relay ended.
#[derive(Debug)]
pub enum RelayOutcome {
    /// Both directions closed normally.
    Finished,
    /// The first session was reset, and the second was then reset with the same reason.
    FirstReset(SessionError),
    /// The second session was reset, and the first was then reset with the same reason.
    SecondReset(SessionError),
}

/// One side of a relay: a session, or a wrapper that inspects its chunks.
pub trait RelayEndpoint: Sync {
    fn session(&self) -> &SessionStream;

    /// See [`SessionStream::recv_bytes`].
    fn recv(&self) -> impl Future<Output = Result<Option<Bytes>, SessionError>> + Send {
        self.session().recv_bytes()
    }

    /// See [`SessionStream::send_bytes`].
    fn send(&self, bytes: Bytes) -> impl Future<Output = io::Result<()>> + Send {
        self.session().send_bytes(bytes)
    }

    /// Closes the sending direction.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async { self.session().finish() }
    }
}

impl RelayEndpoint for SessionStream {
    fn session(&self) -> &SessionStream {
        self
    }
}

/// Forwards chunks in both directions, without copying them, until both directions close or a
/// session is reset. Backpressure propagates, so nothing is buffered beyond the sessions' own
/// queues.
pub async fn relay(first: impl RelayEndpoint, second: SessionStream) -> RelayOutcome {
    let both = async {
        tokio::try_join!(
            copy(
                &first,
                &second,
                RelayOutcome::FirstReset,
                RelayOutcome::SecondReset
            ),
            copy(
                &second,
                &first,
                RelayOutcome::SecondReset,
                RelayOutcome::FirstReset
            )
        )
        .map_or_else(|end| end, |_| RelayOutcome::Finished)
    };

    // A copy that waits for one session would not notice a reset of the other.
    let end = tokio::select! {
        end = both => end,
        error = first.session().wait_for_reset() => RelayOutcome::FirstReset(error),
        error = second.wait_for_reset() => RelayOutcome::SecondReset(error),
    };

    match &end {
        RelayOutcome::Finished => {}
        RelayOutcome::FirstReset(error) => propagate_reset(error, &second).await,
        RelayOutcome::SecondReset(error) => propagate_reset(error, first.session()).await,
    }
    end
}

async fn copy(
    from: &impl RelayEndpoint,
    to: &impl RelayEndpoint,
    on_source_error: fn(SessionError) -> RelayOutcome,
    on_sink_error: fn(SessionError) -> RelayOutcome,
) -> Result<(), RelayOutcome> {
    let mut since_yield = 0;
    while let Some(bytes) = from.recv().await.map_err(on_source_error)? {
        since_yield += bytes.len();
        to.send(bytes)
            .await
            .map_err(|error| on_sink_error(to_session_error(&error)))?;
        if since_yield >= YIELD_AFTER_BYTES {
            since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
    to.close().await;
    Ok(())
}

/// Resets the session `other` with the reason in `reset`, after waiting for its queued data to be
/// delivered.
async fn propagate_reset(reset: &SessionError, other: &SessionStream) {
    wait_until_delivered(other).await;
    other.reset(reset.reason, &reset.detail);
}

fn to_session_error(error: &io::Error) -> SessionError {
    match SessionError::from_io_error(error) {
        Some(error) => error.clone(),
        None => SessionError {
            reason: ResetReason::Internal,
            detail: error.to_string(),
            by_peer: false,
        },
    }
}

#[cfg(test)]
mod tests;
