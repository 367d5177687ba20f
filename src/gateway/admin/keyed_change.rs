//! The idempotency key of a change, on its way from the REST handler to the transaction.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use tonic::Request;
use warren_core::id::UserId;
use warren_store::{IdempotencyClaim, IdempotentRequest};

use crate::framing::encode_frame;

/// Carries a `KeyToClaim` to the gRPC method, which may run on a peer gateway. A client that sends
/// it can only use up its own keys.
pub(crate) const CLAIM_HEADER: &str = "warren-idempotency-claim";

/// Prepares a response to be saved under its request's idempotency key. The REST handler adds one
/// to the request's extensions.
pub(crate) trait ResponseStager: std::fmt::Debug + Send + Sync {
    /// Makes the transaction that claims the key save the message in the gRPC `frame`.
    fn stage(&self, claim: &IdempotencyClaim, frame: &[u8], kind: ChangeKind);
}

/// Decides how long a response is kept, and whether it counts toward a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Administration,
    /// Leases are traffic, so their keys are kept only briefly.
    Lease,
}

/// A change that has to claim an idempotency key.
#[derive(Debug, Clone)]
pub(crate) struct KeyedChange {
    pub(crate) request: IdempotentRequest,
    pub(crate) claim: IdempotencyClaim,
    /// `None` on a peer gateway. The one that has forwarded the request saves the response.
    stager: Option<Arc<dyn ResponseStager>>,
}

impl KeyedChange {
    /// Returns `None` if the request has no key.
    pub(crate) fn from_request<T>(request: &Request<T>, user: UserId) -> Option<Self> {
        let hashes = STANDARD
            .decode(request.metadata().get(CLAIM_HEADER)?)
            .ok()?;
        let (&key, fingerprint) = hashes.split_first_chunk()?;
        let keyed = IdempotentRequest {
            user,
            key,
            request: fingerprint.try_into().ok()?,
        };

        Some(Self {
            request: keyed,
            claim: IdempotencyClaim::new(keyed),
            stager: request.extensions().get().cloned(),
        })
    }

    pub(crate) fn stage_response(&self, message: &impl prost::Message, kind: ChangeKind) {
        if let Some(stager) = &self.stager {
            stager.stage(&self.claim, &encode_frame(message), kind);
        }
    }
}
