//! Passes on the reasons to retire a session, that is, to close it between two transactions.

use std::{future::poll_fn, sync::Arc, task::Poll};

use warren_core::limits::retirement::{DrainPeriod, RetirementStage};

use super::{
    RetirementRequest,
    bundle_state::{SharedBundle, register_waker},
};

/// Receives and sends requests to retire one session. It does not keep the session open.
#[derive(Debug, Clone)]
pub struct RetirementHandle {
    pub(super) shared: Arc<SharedBundle>,
    pub(super) session: u64,
}

/// The drain of the process at either end of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessDrain {
    pub period: DrainPeriod,
    pub detail: String,
}

/// What calls for retiring a session on one tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RetirementSignals {
    pub drain: Option<ProcessDrain>,
    /// The latest request for this session, from either side.
    pub request: Option<RetirementRequest>,
}

impl RetirementHandle {
    pub fn signals(&self) -> RetirementSignals {
        let state = self.shared.state.lock();
        let drain = state.drain.borrow().clone();
        let slot = state.slots.get(&self.session);
        let request = slot.and_then(|slot| slot.retirement.as_deref().cloned());
        RetirementSignals { drain, request }
    }

    /// Waits until the signals differ from `seen`. Only one task may wait at a time.
    pub async fn changed(&self, seen: &RetirementSignals) {
        let mut drains = self.shared.state.lock().drain.subscribe();
        let new_request = poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            let Some(slot) = state.slots.get_mut(&self.session) else {
                return Poll::Pending;
            };
            if slot.retirement.as_deref() != seen.request.as_ref() {
                return Poll::Ready(());
            }

            register_waker(&mut slot.retirement_watcher, cx);
            Poll::Pending
        });

        tokio::select! {
            // This cannot fail, because `shared` holds the sender.
            _ = drains.wait_for(|drain| *drain != seen.drain) => {}
            () = new_request => {}
        }
    }

    /// Returns whether either side has begun a drain, however far away its deadline is.
    pub fn is_draining(&self) -> bool {
        self.shared.state.lock().drain.borrow().is_some()
    }

    /// Waits until [`Self::is_draining`].
    pub async fn draining(&self) {
        let mut drains = self.shared.state.lock().drain.subscribe();
        let _ = drains.wait_for(Option::is_some).await;
    }

    /// Tells the peer when to close the session. This is lost if the session's tunnel breaks, so
    /// repeat it.
    pub fn request_from_peer(&self, stage: RetirementStage, detail: &str) {
        self.shared.with_session(self.session, |state| {
            state.bundle.request_retirement(self.session, stage, detail)
        });
    }
}
