//! Counts the sessions of each resource, and enforces limits that can change at any time.

use std::{collections::BTreeMap, num::NonZeroU32, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// How long a session waits for a slot. A client that closes its connection and opens another arrives before
/// the close has reached the target and come back.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);

/// The slots in use for each key. Slots are counted even without a limit, so that a new limit applies to the
/// sessions that are already open.
#[derive(Debug)]
pub struct SlotLimiter<K>(Arc<Mutex<BTreeMap<K, UsedSlots>>>);

#[derive(Debug, Default)]
struct UsedSlots {
    count: u32,
    released: Arc<Notify>,
}

/// Holds one slot until it is dropped.
#[derive(Debug)]
pub struct SlotPermit<K: Ord> {
    slots: Arc<Mutex<BTreeMap<K, UsedSlots>>>,
    key: K,
}

/// All slots are in use. Holds the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the resource has reached its session limit (max_sessions: {0})")]
pub struct SlotsFullError(NonZeroU32);

impl<K> Default for SlotLimiter<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(BTreeMap::new())))
    }
}

impl<K: Ord + Clone> SlotLimiter<K> {
    /// Takes one of the `limit` slots of `key`. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if no slot becomes free within one second.
    pub async fn acquire(&self, key: &K, limit: Option<NonZeroU32>) -> Result<SlotPermit<K>, SlotsFullError> {
        let mut deadline = None;
        loop {
            let (released, error) = match self.try_acquire(key, limit) {
                Ok(permit) => return Ok(permit),
                Err(full) => full,
            };
            let mut notified = pin!(released.notified());
            notified.as_mut().enable();
            // A slot may have been released before this task was registered.
            match self.try_acquire(key, limit) {
                Ok(permit) => return Ok(permit),
                Err((current, _)) if !Arc::ptr_eq(&current, &released) => continue,
                Err(_) => {}
            }
            let until = *deadline.get_or_insert_with(|| Instant::now() + SLOT_TIMEOUT);
            timeout_at(until, notified).await.map_err(|_| error)?;
        }
    }

    fn try_acquire(
        &self,
        key: &K,
        limit: Option<NonZeroU32>,
    ) -> Result<SlotPermit<K>, (Arc<Notify>, SlotsFullError)> {
        let mut slots = self.0.lock();
        let used = slots.entry(key.clone()).or_default();
        if let Some(limit) = limit.filter(|limit| used.count >= limit.get()) {
            return Err((used.released.clone(), SlotsFullError(limit)));
        }
        used.count += 1;
        Ok(SlotPermit { slots: self.0.clone(), key: key.clone() })
    }
}

impl<K: Ord> Drop for SlotPermit<K> {
    fn drop(&mut self) {
        let mut slots = self.slots.lock();
        let Some(used) = slots.get_mut(&self.key) else { return };
        used.count -= 1;
        used.released.notify_waiters();
        if used.count == 0 {
            slots.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_limit_counts_open_sessions_and_waiter_gets_the_released_slot() {
        let (limiter, one) = (SlotLimiter::default(), NonZeroU32::new(1));
        let open = limiter.acquire(&"plc", None).await.unwrap();
        assert!(limiter.acquire(&"plc", one).await.is_err());
        limiter.acquire(&"other", one).await.unwrap();
        let release = async {
            tokio::time::sleep(SLOT_TIMEOUT / 2).await;
            drop(open);
        };
        let (first, second, ()) =
            tokio::join!(limiter.acquire(&"plc", one), limiter.acquire(&"plc", one), release);
        assert_ne!(first.is_ok(), second.is_ok());
        drop((first, second));
        assert!(limiter.0.lock().is_empty());
    }
}
