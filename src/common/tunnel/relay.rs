//! Copies data between two sessions on different tunnels.

use std::io;

use crate::{
    connection::{SessionError, SessionStream},
    frame::ResetReason,
    splice::settle,
};

/// Bytes copied before yielding to other tasks.
const TURN_MAX: usize = 64 * 1024;

/// How a relay ended.
#[derive(Debug)]
pub enum RelayEnd {
    /// Both directions closed normally.
    Finished,
    /// The first session was reset, and the second was then reset with the same reason.
    First(SessionError),
    /// The second session was reset, and the first was then reset with the same reason.
    Second(SessionError),
}

/// Forwards chunks in both directions, without copying them, until both directions close or a session is
/// reset. Backpressure propagates, so nothing is buffered beyond the sessions' own queues.
pub async fn relay(first: SessionStream, second: SessionStream) -> RelayEnd {
    let both = async {
        tokio::try_join!(
            copy(&first, &second, RelayEnd::First, RelayEnd::Second),
            copy(&second, &first, RelayEnd::Second, RelayEnd::First)
        )
        .map_or_else(|end| end, |_| RelayEnd::Finished)
    };
    let end = tokio::select! {
        end = both => end,
        error = first.cut() => RelayEnd::First(error),
        error = second.cut() => RelayEnd::Second(error),
    };
    match &end {
        RelayEnd::Finished => {}
        RelayEnd::First(error) => pass_on(error, &second).await,
        RelayEnd::Second(error) => pass_on(error, &first).await,
    }
    end
}

async fn copy(
    from: &SessionStream,
    to: &SessionStream,
    of_from: fn(SessionError) -> RelayEnd,
    of_to: fn(SessionError) -> RelayEnd,
) -> Result<(), RelayEnd> {
    let mut turn = 0;
    while let Some(bytes) = from.recv_bytes().await.map_err(of_from)? {
        turn += bytes.len();
        to.send_bytes(bytes).await.map_err(|error| of_to(cause(&error)))?;
        if turn >= TURN_MAX {
            turn = 0;
            tokio::task::yield_now().await;
        }
    }
    to.finish();
    Ok(())
}

/// Resets `other` once the data that preceded the reset has been delivered.
async fn pass_on(cut: &SessionError, other: &SessionStream) {
    settle(other).await;
    other.reset(cut.reason, &cut.detail);
}

fn cause(error: &io::Error) -> SessionError {
    let internal =
        || SessionError { reason: ResetReason::Internal, detail: error.to_string(), by_peer: false };
    SessionError::of(error).cloned().unwrap_or_else(internal)
}

#[cfg(test)]
mod tests;
