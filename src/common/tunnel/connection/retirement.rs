//! Tells the application when to retire a session, that is, to close it between two transactions.

use std::{
    future::poll_fn,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use tokio::time::sleep_until;
use warren_core::limits::retirement::time_for_drain;

use super::{
    bundle_state::{SharedBundle, now, register_waker},
    session_slot::RetirementRequest,
};

/// The last part of a drain, in which a session that is never quiet is closed too.
const URGENT_PERIOD: Duration = Duration::from_secs(2);

/// Receives and sends requests to retire one session. It does not keep the session open.
#[derive(Debug, Clone)]
pub struct RetirementHandle {
    pub(super) shared: Arc<SharedBundle>,
    pub(super) session: u64,
}

impl RetirementHandle {
    /// Waits until a drain on either side, or a request for this session, calls for retiring it.
    /// Returns the reason as a message. `jitter` is from 0 to 1. Only one task may wait at a time.
    pub async fn requested(&self, jitter: f64) -> String {
        tokio::select! {
            detail = self.wait_for_drain(|deadline| time_for_drain(now(), deadline, jitter)) => detail,
            detail = self.wait_for_request(|_| true) => detail,
        }
    }

    /// Like [`Self::requested`], but waits until a drain is about to reset the session.
    pub async fn urgent(&self) {
        tokio::select! {
            _ = self.wait_for_drain(|deadline| deadline.checked_sub(URGENT_PERIOD).unwrap_or(deadline)) => {}
            _ = self.wait_for_request(|request| request.is_urgent) => {}
        }
    }

    /// Returns whether either side has begun a drain, however far away its deadline is.
    pub fn is_draining(&self) -> bool {
        self.shared.state.lock().drain.borrow().is_some()
    }

    /// Asks the peer to retire the session. The request is lost if the session's tunnel breaks.
    /// A second request is [urgent](Self::urgent).
    pub fn request_from_peer(&self, detail: &str) {
        self.shared.with_session(self.session, |state| {
            state.bundle.request_retirement(self.session, detail)
        });
    }

    async fn wait_for_drain(&self, time_for: impl Fn(Instant) -> Instant) -> String {
        let mut drains = self.shared.state.lock().drain.subscribe();
        let mut earliest: Option<Instant> = None;
        loop {
            let drain = drains.borrow_and_update().clone();
            let Some(drain) = drain else {
                // This cannot fail, because `shared` holds the sender.
                let _ = drains.changed().await;
                continue;
            };
            let due = time_for(drain.deadline);
            let due = earliest.map_or(due, |earliest| earliest.min(due));
            earliest = Some(due);
            tokio::select! {
                () = sleep_until(due.into()) => return drain.detail,
                _ = drains.changed() => {}
            }
        }
    }

    async fn wait_for_request(&self, is_wanted: fn(&RetirementRequest) -> bool) -> String {
        let request = poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            let Some(slot) = state.slots.get_mut(&self.session) else {
                return Poll::Pending;
            };
            register_waker(&mut slot.retirement_watcher, cx);
            let wanted = slot.retirement.clone().filter(|request| is_wanted(request));
            wanted.map_or(Poll::Pending, Poll::Ready)
        });
        let request = request.await;
        sleep_until(request.at.into()).await;
        request.detail
    }
}
