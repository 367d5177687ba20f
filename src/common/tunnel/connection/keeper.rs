//! A background task that resets parked sessions when their resume timeout expires.

use std::sync::Arc;

use tokio::time::{Instant, sleep_until};

use super::shared::{Shared, now};

/// Spawns a task that runs for as long as the bundle has parked sessions. Does nothing outside a tokio
/// runtime, in which case they are dropped with the bundle.
pub(super) fn start(shared: Arc<Shared>) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(keep(shared));
    }
}

async fn keep(shared: Arc<Shared>) {
    loop {
        let mut wakers = Vec::new();
        let next = {
            let mut state = shared.state.lock();
            state.bundle.expire(now());
            state.dispatch_parked(&mut wakers);
            let next = state.bundle.poll_expiry();
            state.kept = next.is_some();
            next
        };
        wakers.into_iter().for_each(std::task::Waker::wake);
        match next {
            Some(at) => sleep_until(Instant::from_std(at)).await,
            None => return,
        }
    }
}
