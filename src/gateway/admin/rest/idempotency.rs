//! Applies a request with an `Idempotency-Key` header only once, even if it is retried on another
//! gateway.
//!
//! The transaction that makes the change also claims the key, so the store has both or neither. A
//! response that concerns a lease or has a new secret is part of that transaction too. Any other is
//! saved afterward.
//!
//! A response may contain a new token. It is therefore stored encrypted with a key derived from the
//! request's bearer token, of which the store has only a hash.

use std::{error::Error, sync::Arc};

use axum::{
    body::{Body, Bytes, to_bytes},
    extract::{Request, State},
    http::{
        HeaderValue, StatusCode,
        header::{CONTENT_TYPE, IF_MATCH},
        request::Parts,
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::Code;
use tracing::warn;
use warren_fleet::peering::view_sync::refresh_views;
use warren_identity::{OperatorKey, bearer_secret::hash_secret};
use warren_problem::{IDEMPOTENCY_KEY_IN_USE, Problem};
use warren_store::{
    IdempotencyClaim, IdempotencyState, IdempotentRequest, StoreError, UserRecord, clock::now_ms,
};

use super::{RestOperation, frame_to_json};
use crate::{
    api_state::ApiState,
    auth,
    framing::{MAX_REQUEST_BYTES, unreadable_body_error},
    keyed_change::{ChangeKind, ResponseStager},
    limits::request_account::RequestAccount,
    method_table::find_spec,
};

pub(super) const KEY_HEADER: &str = "Idempotency-Key";
const REPLAYED_HEADER: &str = "idempotent-replayed";
const SEAL_CONTEXT: &str = "answer to a change with an idempotency key";
/// Maximum size of a response that is saved for replay, in bytes. A larger response is not saved,
/// but its idempotency key still prevents the change from being repeated.
const MAX_SAVED_BYTES: usize = 64 << 10;
/// How long the key of a lease is kept, in milliseconds. The SDKs retry for less than a minute.
const LEASE_KEY_RETENTION_MS: u64 = 600_000;

/// A request extension with the hashes of the key and the request, in Base64.
#[derive(Clone)]
pub(super) struct KeyToClaim(pub(super) HeaderValue);

impl KeyToClaim {
    fn new(keyed: &IdempotentRequest) -> Result<Self, Problem> {
        let hashes = STANDARD.encode([keyed.key, keyed.request].concat());
        hashes.try_into().map(Self).map_err(internal_error)
    }
}

/// When a request claims its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyClaim {
    InTransaction,
    /// The same, but the key is not looked up first. The method itself recognizes a retry.
    InTransactionUnchecked,
    /// The request acts outside the store, so no transaction could claim the key. If the request
    /// fails without effect, it releases the key.
    BeforeRequest,
}

/// Encrypts the response to one request.
#[derive(Debug)]
struct ResponseSealer {
    operation: Arc<RestOperation>,
    key: OperatorKey,
    /// If the request's transaction saves the response, how many bytes count toward the quota.
    staged_bytes: Mutex<Option<usize>>,
}

impl ResponseSealer {
    /// Returns `None` if the response is too large to save.
    fn seal(&self, response: &SavedResponse) -> Result<Option<String>, Problem> {
        if response.body.len() > MAX_SAVED_BYTES {
            return Ok(None);
        }
        let json = serde_json::to_vec(response).map_err(internal_error)?;
        let sealed = self.key.seal(SEAL_CONTEXT, &json);
        sealed.map(Some).map_err(internal_error)
    }
}

impl ResponseStager for ResponseSealer {
    fn stage(&self, claim: &IdempotencyClaim, frame: &[u8], kind: ChangeKind) {
        let response = SavedResponse::render(&self.operation, frame);

        // An error leaves nothing to replay. Even so, the key keeps the change from being repeated.
        let sealed = response
            .and_then(|response| self.seal(&response))
            .ok()
            .flatten();
        let (retention_ms, bytes) = match kind {
            ChangeKind::Administration => (None, sealed.as_ref().map_or(0, String::len)),
            ChangeKind::Lease => (Some(LEASE_KEY_RETENTION_MS), 0),
        };
        let is_staged = claim.stage_response(sealed, retention_ms);
        *self.staged_bytes.lock() = is_staged.then_some(bytes);
    }
}

pub(super) async fn idempotency_middleware(
    State((state, operation)): State<(ApiState, Arc<RestOperation>)>,
    request: Request,
    next: Next,
) -> Response {
    // A dry run must not use up the key of the real request.
    let query = request.uri().query().unwrap_or_default();
    let (is_dry_run, _) = crate::dry_run::take_from_query(&operation.name, query);
    if is_dry_run || operation.http_method.is_safe() {
        return next.run(request).await;
    }

    let key = request
        .headers()
        .get(KEY_HEADER)
        .filter(|key| !key.is_empty());
    let Some(key) = key.map(|key| hash_secret(&STANDARD.encode(key))) else {
        return next.run(request).await;
    };
    Box::pin(run_or_replay(state, operation, key, request, next))
        .await
        .into_response()
}

async fn run_or_replay(
    state: ApiState,
    operation: Arc<RestOperation>,
    key: [u8; 32],
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut head, body) = request.into_parts();
    let method = auth::ApiMethod::named(&operation.name);
    let (user, token) = auth::authorize_request(&state, &head, &method).await?;
    let account = RequestAccount::of(&head.extensions);
    auth::admit(&state, &account, &user, &method).await?;

    let body = read_body(&state, body).await?;
    let keyed = IdempotentRequest {
        user: user.id,
        key,
        request: fingerprint(&token, &operation, &head, &body),
    };
    let seal_key =
        OperatorKey::from_text(&format!("{SEAL_CONTEXT} {token}")).map_err(internal_error)?;

    let claim = match find_spec(&operation.name) {
        Some(spec) if spec.acts_outside_store() => KeyClaim::BeforeRequest,
        Some(spec) if spec.concerns_leases() => KeyClaim::InTransactionUnchecked,
        _ => KeyClaim::InTransaction,
    };
    if claim != KeyClaim::BeforeRequest {
        head.extensions.insert(KeyToClaim::new(&keyed)?);
    }
    head.extensions.insert(auth::Actor(user.clone()));
    let threads = state.context.threads.clone();
    let sealer = Arc::new(ResponseSealer {
        operation,
        key: seal_key,
        staged_bytes: Mutex::default(),
    });
    head.extensions
        .insert::<Arc<dyn ResponseStager>>(sealer.clone());

    let request = Request::from_parts(head, body.into());
    let attempt = KeyedAttempt {
        state,
        user,
        keyed,
        sealer,
        claim,
    };

    // Use a separate task, so that the response is saved even if the client disconnects.
    let task = threads.spawn(account, attempt.run(request, next));
    task.await.map_err(internal_error)?
}

async fn read_body(state: &ApiState, body: Body) -> Result<Bytes, Problem> {
    let reading = to_bytes(body, MAX_REQUEST_BYTES);
    let body = timeout(state.context.timeouts.request, reading).await;
    body.map_err(|_| auth::timeout_error())?
        .map_err(|_| unreadable_body_error())
}

/// Hashes everything that a retry must repeat. That includes the token, because only the same token
/// can decrypt the saved response.
fn fingerprint(token: &str, operation: &RestOperation, head: &Parts, body: &[u8]) -> [u8; 32] {
    let revision = head.headers.get(IF_MATCH).map(|tag| STANDARD.encode(tag));
    let parts = [
        token,
        &operation.name,
        head.uri.path(),
        head.uri.query().unwrap_or_default(),
        &revision.unwrap_or_default(),
        &STANDARD.encode(body),
    ];
    hash_secret(&parts.join("\n"))
}

/// One of the attempts to make a request with an idempotency key.
struct KeyedAttempt {
    state: ApiState,
    user: UserRecord,
    keyed: IdempotentRequest,
    sealer: Arc<ResponseSealer>,
    claim: KeyClaim,
}

impl KeyedAttempt {
    async fn run(self, request: Request, next: Next) -> Result<Response, Problem> {
        if let Some(replayed) = self.prepare().await? {
            return Ok(replayed);
        }

        let response = next.run(request).await;
        self.finish(response).await
    }

    /// Looks up and claims the key, as far as that precedes the request. Returns the response of an
    /// earlier attempt, if there is one.
    async fn prepare(&self) -> Result<Option<Response>, Problem> {
        match self.claim {
            KeyClaim::InTransactionUnchecked => Ok(None),
            KeyClaim::InTransaction => self.replay().await,
            KeyClaim::BeforeRequest => {
                if let Some(replayed) = self.replay().await? {
                    return Ok(Some(replayed));
                }

                let keys = self.state.context.store.idempotency_keys();
                keys.claim(&self.keyed, now_ms()).await?;
                Ok(None)
            }
        }
    }

    /// Saves the response if the request may have changed anything. Returns what the client gets.
    async fn finish(&self, response: Response) -> Result<Response, Problem> {
        let staged_bytes = *self.sealer.staged_bytes.lock();
        // The transaction has saved the response too.
        if let Some(bytes) = staged_bytes
            && response.status().is_success()
        {
            self.state.charge_audit_bytes(&self.user, bytes);
            return Ok(response);
        }

        let response = SavedResponse::capture(response).await?;
        if response.may_have_changed() {
            let sealed = self.sealer.seal(&response)?;
            if let Err(error) = self.save(&response, sealed.as_deref()).await {
                warn!(
                    error = &error as &dyn Error,
                    "failed to save the response for an idempotency key"
                );
            }
            return response.try_into_response();
        }

        match self.claim {
            KeyClaim::BeforeRequest => self.release_key().await,
            KeyClaim::InTransaction | KeyClaim::InTransactionUnchecked => {
                // Another attempt may have made the change, which may be why this one failed.
                if let Some(replayed) = self.replay().await? {
                    return Ok(replayed);
                }
            }
        }
        response.try_into_response()
    }

    /// Only logs an error, because the client needs the request's own error more.
    async fn release_key(&self) {
        let keys = self.state.context.store.idempotency_keys();
        if let Err(error) = keys.release(&self.keyed).await {
            warn!(
                error = &error as &dyn Error,
                "failed to release an idempotency key"
            );
        }
    }

    /// Returns the response of the attempt that has claimed the key, if any has.
    async fn replay(&self) -> Result<Option<Response>, Problem> {
        let keys = self.state.context.store.idempotency_keys();
        match keys.get(&self.keyed, now_ms()).await? {
            IdempotencyState::New => Ok(None),
            IdempotencyState::Completed(sealed) => {
                // The attempt that has committed may still be waiting for the gateways' views.
                let context = &self.state.context;
                Box::pin(refresh_views(&context.peers, &context.store, None)).await;
                replay_response(&self.sealer.key, &sealed).map(Some)
            }
            IdempotencyState::Conflict => {
                let message = "this idempotency key was already used for a different request or with a different token; use a new key";
                Err(Problem::new(
                    Code::AlreadyExists,
                    "idempotency_key_reused",
                    message,
                ))
            }
            IdempotencyState::InProgress => {
                let message = "a request with this idempotency key is still in progress or finished without a saved response; retry later or check whether the change was applied";
                Err(Problem {
                    maybe_applied: true,
                    ..Problem::new(Code::Aborted, IDEMPOTENCY_KEY_IN_USE, message)
                })
            }
        }
    }

    async fn save(&self, response: &SavedResponse, sealed: Option<&str>) -> Result<(), StoreError> {
        let keys = self.state.context.store.idempotency_keys();
        // No key is evicted, so this quota is what bounds a tenant's keys.
        if let Some(text) = sealed {
            self.state.charge_audit_bytes(&self.user, text.len());
        }
        let is_saved = keys.complete(&self.keyed, sealed, None).await?;
        // The request had nothing to change, but a later retry might.
        if !is_saved && !response.is_error() {
            keys.claim(&self.keyed, now_ms()).await?;
            keys.complete(&self.keyed, sealed, None).await?;
        }
        Ok(())
    }
}

fn replay_response(seal_key: &OperatorKey, sealed: &str) -> Result<Response, Problem> {
    let json = seal_key
        .open(SEAL_CONTEXT, sealed)
        .map_err(internal_error)?;
    let saved: SavedResponse = serde_json::from_slice(&json).map_err(internal_error)?;

    let mut response = saved.try_into_response()?;
    response
        .headers_mut()
        .insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
    Ok(response)
}

#[derive(Serialize, Deserialize)]
struct SavedResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: String,
}

impl SavedResponse {
    /// Returns the response for a gRPC frame whose message has no config revision.
    fn render(operation: &RestOperation, frame: &[u8]) -> Result<Self, Problem> {
        if operation.output.fields().len() == 0 {
            return Ok(Self {
                status: StatusCode::NO_CONTENT.as_u16(),
                headers: Vec::new(),
                body: String::new(),
            });
        }
        let (_, json) = frame_to_json(operation.output.clone(), frame).map_err(internal_error)?;
        Ok(Self {
            status: operation.success_status().as_u16(),
            headers: vec![(CONTENT_TYPE.to_string(), "application/json".to_owned())],
            body: String::from_utf8(json).map_err(internal_error)?,
        })
    }

    async fn capture(response: Response) -> Result<Self, Problem> {
        let (head, body) = response.into_parts();
        // The body is already in memory.
        let body = to_bytes(body, usize::MAX).await.map_err(internal_error)?;
        let body = String::from_utf8(body.into()).map_err(internal_error)?;

        let headers = head
            .headers
            .iter()
            .filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())))
            .collect();
        Ok(Self {
            status: head.status.as_u16(),
            headers,
            body,
        })
    }

    const fn is_error(&self) -> bool {
        self.status >= StatusCode::BAD_REQUEST.as_u16()
    }

    /// Whether the request may have changed anything.
    fn may_have_changed(&self) -> bool {
        #[derive(Deserialize)]
        struct ProblemBody {
            maybe_applied: bool,
        }

        // After a panic or a timeout, nobody knows.
        let is_in_doubt = matches!(
            StatusCode::from_u16(self.status),
            Ok(StatusCode::INTERNAL_SERVER_ERROR | StatusCode::GATEWAY_TIMEOUT)
        );
        if !self.is_error() || is_in_doubt {
            return true;
        }

        // Only an error that says so has had no effect.
        serde_json::from_str(&self.body).map_or(true, |body: ProblemBody| body.maybe_applied)
    }

    fn try_into_response(self) -> Result<Response, Problem> {
        let head = Response::builder().status(self.status);
        let head = self
            .headers
            .into_iter()
            .fold(head, |head, (name, value)| head.header(name, value));
        head.body(Body::from(self.body)).map_err(internal_error)
    }
}

fn internal_error(error: impl Error) -> Problem {
    let message = format!("failed to process a request with an idempotency key: {error}");
    Problem {
        maybe_applied: true,
        ..Problem::new(Code::Internal, "internal", message)
    }
}

#[cfg(test)]
mod tests {
    use warren_control::{EditError, runtime::CommitError};

    use super::*;

    #[tokio::test]
    async fn key_is_kept_only_if_an_edit_was_committed() {
        for (error, is_kept) in [
            (EditError::NoAgent, false),
            (
                EditError::NoQuorum {
                    voters: 3,
                    reachable: 1,
                },
                false,
            ),
            (EditError::NoLeader, false),
            (EditError::Restoring, false),
            (EditError::Contended, false),
            (
                EditError::Unconfirmed {
                    revision: 1,
                    cause: String::new(),
                },
                true,
            ),
        ] {
            let response = Problem::from(CommitError::Edit(error.clone())).into_response();
            assert_eq!(
                SavedResponse::capture(response)
                    .await
                    .unwrap()
                    .may_have_changed(),
                is_kept,
                "{error}"
            );
        }
    }
}
