//! A background task that resets parked sessions when their resume timeout expires.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::bundle_state::{SharedBundle, now};

/// The longest sleep. A session that is parked later may have a shorter timeout than those before
/// it.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Spawns a task that resets the sessions that wait too long for a new tunnel. It exits when no
/// session is waiting. Does nothing outside a tokio runtime.
pub(super) fn spawn_expiry_task(shared: Arc<SharedBundle>) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(expire_parked_sessions(shared));
    }
}

async fn expire_parked_sessions(shared: Arc<SharedBundle>) {
    loop {
        let mut wakers = Vec::new();
        let next = {
            let mut state = shared.state.lock();
            state.bundle.expire_parked(now());
            state.dispatch_parked_events(&mut wakers);
            let next = state.bundle.next_parked_deadline();
            state.has_expiry_task = next.is_some();
            next
        };

        wakers.into_iter().for_each(std::task::Waker::wake);

        let Some(deadline) = next else {
            return;
        };
        sleep_until(Instant::from_std(deadline).min(Instant::now() + CHECK_INTERVAL)).await;
    }
}
