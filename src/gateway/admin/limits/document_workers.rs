//! Parses and plans config documents away from the threads that carry traffic.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Semaphore},
    time::timeout,
};
use tonic::Code;
use warren_core::{id::Tenant, limits::weak_map::WeakMap};
use warren_net::sampled;
use warren_problem::Problem;
use warren_store::Scope;

use crate::{limits::request_account::RequestAccount, timeouts::QueueTimeouts};

/// Maximum number of tenants' documents in progress. Each can take seconds of CPU time and 200 MiB.
const WORKERS: usize = 2;

/// A bounded pool in which each customer has at most one document in progress, and so have all
/// users with global scope together. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct DocumentWorkers {
    workers: Arc<Semaphore>,
    /// The queue of each tenant that has a document waiting or in progress.
    queues: Arc<Mutex<WeakMap<Option<Tenant>, AsyncMutex<()>>>>,
    timeouts: QueueTimeouts,
}

impl DocumentWorkers {
    pub(crate) fn new() -> Self {
        Self {
            workers: Arc::new(Semaphore::new(WORKERS)),
            queues: Arc::default(),
            timeouts: QueueTimeouts::DEFAULT,
        }
    }

    /// Runs `work` for a user with this `scope` on a blocking thread.
    ///
    /// # Errors
    ///
    /// Fails if no worker becomes available in time, or if `work` panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        scope: &Scope,
        account: &RequestAccount,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let queue = self
            .queues
            .lock()
            .get_or_insert(scope.tenant(), AsyncMutex::default());
        let acquire = async {
            let turn = queue.lock_owned().await;
            // The operator's file may remove access, so it waits for no customer.
            if scope.tenant().is_none() {
                return (turn, None);
            }
            (turn, Some(self.workers.clone().acquire_owned().await))
        };

        let Ok(permits) = timeout(self.timeouts.document_worker, acquire).await else {
            sampled!(
                warn,
                scope = scope.label(),
                "config document timed out waiting for a worker"
            );
            let message = "too many config documents are being processed; try again";
            return Err(Problem::new(
                Code::ResourceExhausted,
                "rate_limited",
                message,
            ));
        };

        // The thread keeps the permits, because it continues if the client disconnects.
        let result = account.run_blocking(move || {
            let _permits = permits;
            work()
        });
        result
            .await
            .map_err(|_| Problem::new(Code::Internal, "internal", "failed to process the document"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use warren_store::CustomerRef;

    use super::*;
    use warren_core::id::CustomerId;

    fn customer(number: u64) -> Scope {
        Scope::Customer(CustomerRef {
            id: CustomerId::from_random(number),
            name: "acme".parse().unwrap(),
        })
    }

    /// The runtime has one thread, so this also shows that the work does not run on it.
    #[tokio::test]
    async fn documents_of_one_customer_do_not_delay_another() {
        let workers = DocumentWorkers::new();
        let account = RequestAccount::default();
        let (release, released) = mpsc::channel::<()>();
        let released = Arc::new(Mutex::new(released));
        let slow = customer(1);
        let other = customer(2);
        let blocked = (0..2 * WORKERS).map(|_| {
            let released = released.clone();
            workers.run(&slow, &account, move || released.lock().recv().is_err())
        });
        let unblock = async {
            assert_eq!(workers.run(&other, &account, || 7).await, Ok(7));
            drop(release);
        };
        let (results, ()) = tokio::join!(biased; futures_util::future::join_all(blocked), unblock);
        assert_eq!(results, vec![Ok(true); 2 * WORKERS]);
    }

    #[tokio::test]
    async fn global_scope_waits_for_no_customer() {
        let workers = DocumentWorkers::new();
        let _all_taken = workers.workers.acquire_many(WORKERS as u32).await.unwrap();
        let account = RequestAccount::default();
        assert_eq!(workers.run(&Scope::All, &account, || 7).await, Ok(7));
    }
}
