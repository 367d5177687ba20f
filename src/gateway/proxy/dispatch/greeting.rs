//! Waits for the greeting of a server that speaks first, so that a refusal can be retried on
//! another agent.
//!
//! Servers such as OpenSSH and Postfix accept a connection before they turn its source address
//! away. The caller is waiting for the greeting anyway, so this adds no delay.

use std::{io, pin::pin, time::Duration};

use tokio::time::sleep;
use warren_balance::{PathFault, Response};
use warren_tunnel::SessionStream;

use super::{
    early_data::{EarlyData, EarlyDataSource},
    response_observer::ResponseObserver,
};

/// Returns how the server has refused the session, if it did so before any of the caller's data can
/// have taken effect. Consumes nothing that the server sent, and keeps sending early data
/// meanwhile.
///
/// # Errors
///
/// Fails if the caller has disconnected.
pub(super) async fn wait_for_refusal(
    session: &SessionStream,
    observer: &ResponseObserver,
    early: &mut EarlyData,
    source: EarlyDataSource<'_>,
    limit: Duration,
) -> io::Result<Option<PathFault>> {
    let mut deadline = pin!(sleep(limit));
    while observer.expectation.has_greeting && early.chunks().is_empty()
        || early.is_ssh_identification()
    {
        tokio::select! {
            biased;
            first = session.peek_first_read() => {
                return Ok(match observer.classify(&first, Duration::ZERO) {
                    Some(Response::Failed(fault)) => Some(fault),
                    _ => None,
                });
            }
            more = early.read_more(source) => {
                // If this fails, the session has been reset, which its next use reports.
                let _ = session.send_bytes(more?).await;
            }
            () = &mut deadline => break,
        }
    }

    Ok(None)
}
