//! Finishes a request body that the application has answered early.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_access::Access;
use warren_tunnel::ResetReason;

use super::STALL_TIMEOUT;
use crate::dispatch::ReusableSession;

const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the HTTP `client` has ended and the agent has read everything. Resets the session if
/// the caller loses access or the upload stalls. Holds `permit` for as long as the caller sends.
pub(super) async fn finish_upload(
    client: AbortOnDropHandle<()>,
    session: &ReusableSession,
    access: &Access,
    permit: impl Send,
) {
    let ReusableSession {
        meter, resetter, ..
    } = session;

    let delivered = async {
        drop(client.await);
        drop(permit);
        while resetter.unacknowledged() > 0 {
            sleep(DELIVERY_POLL_INTERVAL).await;
        }
    };

    let stalled = async {
        let mut last = None;
        loop {
            let progress = Some((meter.sent(), resetter.unacknowledged()));
            if progress == last {
                break;
            }
            last = progress;
            sleep(STALL_TIMEOUT).await;
        }
    };

    tokio::select! {
        () = delivered => {}
        () = stalled => resetter.reset(ResetReason::CallerStalled, "the upload made no progress"),
        denial = access.revoked() => resetter.reset(ResetReason::Revoked, &denial.to_string()),
    }
}
