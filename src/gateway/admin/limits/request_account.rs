//! Charges the CPU time of the tasks and threads that work on a request to its tenant.

use std::{
    sync::{Arc, OnceLock},
    time::Instant,
};

use axum::http::Extensions;
use tokio::task::{JoinError, spawn_blocking};
use warren_fleet::cpu_time::thread_cpu_time;

use crate::limits::api_quotas::ApiPermit;

/// A request extension. It has no permit before the request is authenticated, or if its user has
/// global scope. The request counts as in progress until the last clone is dropped, which may be
/// after its client has left.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestAccount {
    permit: Arc<OnceLock<ApiPermit>>,
}

impl RequestAccount {
    /// Returns the account that the API's outermost middleware has given a request. A request that
    /// a peer gateway forwards passes that middleware too.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    pub(crate) fn has_permit(&self) -> bool {
        self.permit.get().is_some()
    }

    pub(crate) fn set_permit(&self, permit: ApiPermit) {
        self.permit.get_or_init(|| permit);
    }

    /// Runs `work` as part of this request, and charges its CPU time.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = thread_cpu_time();
        let result = work();
        if let Some(permit) = self.permit.get() {
            permit.charge_cpu(thread_cpu_time().saturating_sub(before), Instant::now());
        }
        result
    }

    /// Like [`Self::run`], on a blocking thread. A tenant's requests take turns, so that it cannot
    /// occupy every CPU.
    ///
    /// # Errors
    ///
    /// Fails if `work` panics, or if the gateway stops first.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let turn = match self.permit.get() {
            Some(permit) => Some(permit.wait_for_blocking_turn().await),
            None => None,
        };

        let account = self.clone();
        spawn_blocking(move || {
            let _turn = turn;
            account.run(work)
        })
        .await
    }
}
