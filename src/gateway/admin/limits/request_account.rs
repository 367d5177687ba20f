//! Follows a request through the tasks and threads that work on it, and charges their CPU time to
//! its tenant.

use std::{
    sync::{Arc, OnceLock},
    time::Instant,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use tokio::task::{JoinError, spawn_blocking};
use tonic::metadata::MetadataMap;
use warren_core::id::UserId;
use warren_fleet::cpu_time::thread_cpu_time;
use warren_store::IdempotentRequest;

use crate::{framing::encode_frame, limits::api_quotas::ApiPermit};

tokio::task_local! {
    static ACCOUNT: RequestAccount;
}

/// Has no permit before the request is authenticated, or if its user has global scope. The request
/// counts as in progress until the last clone is dropped, which may be after its client has left.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestAccount {
    permit: Arc<OnceLock<ApiPermit>>,
    /// Set if the request has an idempotency key.
    pub(crate) stager: Arc<OnceLock<Arc<dyn ResponseStager>>>,
}

/// Prepares a response to be saved under its request's idempotency key.
pub(crate) trait ResponseStager: std::fmt::Debug + Send + Sync {
    /// Makes the request's next commit save the message in the gRPC `frame`.
    fn stage(&self, frame: &[u8], kind: ChangeKind);
}

/// Decides how long a response is kept, and whether it counts toward a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Administration,
    /// Leases are traffic, so their keys are kept only briefly.
    Lease,
}

/// Makes the request's next commit save `message` as its response, if it has an idempotency key.
/// Every response with a new secret needs this, because nobody can read the secret later.
pub(crate) fn stage_response(message: &impl prost::Message, kind: ChangeKind) {
    let account = RequestAccount::current().unwrap_or_default();
    if let Some(stager) = account.stager.get() {
        stager.stage(&encode_frame(message), kind);
    }
}

impl RequestAccount {
    /// Returns the account of the request that this task works on.
    pub(crate) fn current() -> Option<Self> {
        ACCOUNT.try_with(Self::clone).ok()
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
        let result = ACCOUNT.sync_scope(self.clone(), work);
        if let Some(permit) = self.permit.get() {
            permit.charge_cpu(thread_cpu_time().saturating_sub(before), Instant::now());
        }
        result
    }
}

/// Runs `work` for the current request on a blocking thread. A tenant's requests take turns, so
/// that it cannot occupy every CPU.
///
/// # Errors
///
/// Fails if `work` panics, or if the gateway stops first.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let account = RequestAccount::current().unwrap_or_default();
    let turn = match account.permit.get() {
        Some(permit) => Some(permit.wait_for_blocking_turn().await),
        None => None,
    };
    spawn_blocking(move || {
        let _turn = turn;
        account.run(work)
    })
    .await
}

/// Carries a `KeyToClaim` to the gRPC method, which may run on a peer gateway. A client that sends
/// it can only use up its own keys.
pub(crate) const CLAIM_HEADER: &str = "warren-idempotency-claim";

/// Returns the key that the change of a gRPC request has to claim.
pub(crate) fn key_to_claim(metadata: &MetadataMap, user: UserId) -> Option<IdempotentRequest> {
    let hashes = STANDARD.decode(metadata.get(CLAIM_HEADER)?).ok()?;
    let (&key, request) = hashes.split_first_chunk()?;
    let request = request.try_into().ok()?;
    Some(IdempotentRequest { user, key, request })
}
