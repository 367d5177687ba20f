//! An end-to-end health check that verifies that a tunnel carries session data, not just pings.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    connection::{OpenError, SessionStream, TunnelHandle},
    frame::{OpenRequest, ResetReason},
};

/// Payload size of one check, in bytes.
const CHECK_LEN: usize = 64;
/// An echo session that sends more than this many bytes is reset.
const MAX_ECHO_SIZE: u64 = 64 * 1024;

/// Why an echo check failed.
#[derive(Debug, thiserror::Error)]
pub enum EchoError {
    #[error("failed to open a session for the tunnel's echo check")]
    Open(#[from] OpenError),
    #[error("echo check timed out after {}", warren_core::message_formatting::display_duration(*.0))]
    Timeout(Duration),
    #[error("the echo test on the tunnel was interrupted")]
    Interrupted(#[from] std::io::Error),
    #[error("echo response did not match the request")]
    Mismatch,
}

/// Agent: echoes up to 64 KiB until the session ends.
pub async fn serve_echo(stream: SessionStream) {
    let meter = stream.meter();
    while let Ok(Some(bytes)) = stream.recv_bytes().await {
        if meter.received() > MAX_ECHO_SIZE {
            stream.reset(ResetReason::Overflow, "echo payload exceeds 64 KiB");
            return;
        }
        if stream.send_bytes(bytes).await.is_err() {
            return;
        }
    }
    stream.finish();
}

/// Gateway: opens an echo session, sends random bytes and compares the reply. Returns the elapsed
/// time.
///
/// # Errors
///
/// Fails if the session cannot be opened or is reset, if the reply differs, or after `time_limit`
/// plus the path's slack.
pub async fn check_echo(
    handle: &TunnelHandle,
    time_limit: Duration,
) -> Result<Duration, EchoError> {
    let start = Instant::now();
    let exchange = handle.run_until_stalled(time_limit, || 0, send_and_compare(handle, time_limit));
    exchange
        .await
        .ok_or_else(|| EchoError::Timeout(start.elapsed()))??;
    Ok(start.elapsed())
}

async fn send_and_compare(handle: &TunnelHandle, time_limit: Duration) -> Result<(), EchoError> {
    let mut sent = [0; CHECK_LEN];
    rand::rng().fill(&mut sent);

    let (mut stream, response) = handle
        .open_early(OpenRequest {
            deadline: time_limit,
            ..OpenRequest::echo()
        })
        .await?;
    stream.send_bytes(Bytes::copy_from_slice(&sent)).await?;
    stream.shutdown().await?;
    response.await?;

    let mut received = Vec::with_capacity(CHECK_LEN);
    // Read one extra byte, to detect a reply that is too long.
    (&mut stream)
        .take(CHECK_LEN as u64 + 1)
        .read_to_end(&mut received)
        .await?;
    if received == sent {
        Ok(())
    } else {
        Err(EchoError::Mismatch)
    }
}
