//! Applies a request with an `Idempotency-Key` header only once, even if it is retried on another gateway.
//!
//! A response may contain a new token. It is therefore stored encrypted with a key derived from the request's
//! bearer token, of which the store has only a hash.

use std::{error::Error, sync::Arc};

use axum::{
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderName, HeaderValue, StatusCode, header::IF_MATCH},
    middleware::Next,
    response::Response,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Code;
use tracing::warn;
use warren_identity::{OperatorKey, secret::hash_secret};
use warren_store::{Repeat, Repeatable, clock::now_ms};

use super::{Call, problem};
use crate::{
    auth,
    error::{NO_MEMBER, Problem},
    framing::{REQUEST_BYTES_MAX, unreadable_body},
    state::Door,
};

pub(super) const KEY: &str = "Idempotency-Key";
const REPLAYED: &str = "idempotent-replayed";
const PURPOSE: &str = "answer to a change with an idempotency key";
/// Larger responses are not saved. Their key still prevents the change from being repeated.
const KEPT_BYTES_MAX: usize = 64 << 10;

pub(super) async fn guard(
    State((door, call)): State<(Door, Arc<Call>)>,
    request: Request,
    next: Next,
) -> Response {
    let key = request.headers().get(KEY).filter(|key| !key.is_empty() && !call.verb.is_safe());
    let Some(key) = key.map(|key| hash_secret(&STANDARD.encode(key))) else {
        return next.run(request).await;
    };
    let answer = Box::pin(once(door, &call, key, request, next)).await;
    answer.unwrap_or_else(|failure| problem::respond(failure.into(), false))
}

async fn once(
    door: Door,
    call: &Call,
    key: [u8; 32],
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let (user, token) = auth::identify(&door, &head, &call.name).await?;
    let body =
        timeout(auth::CALL_MAX, to_bytes(body, REQUEST_BYTES_MAX)).await.map_err(|_| auth::too_slow())?;
    let body = body.map_err(|_| unreadable_body())?;
    let revision = head.headers.get(IF_MATCH).map(|tag| STANDARD.encode(tag)).unwrap_or_default();
    let (path, query) = (head.uri.path(), head.uri.query().unwrap_or_default());
    let asked = [&*token, &call.name, path, query, &revision, &STANDARD.encode(&body)].join("\n");
    let change = Repeatable { user: user.id, key, request: hash_secret(&asked) };
    let seal = OperatorKey::from_text(&format!("{PURPOSE} {token}")).map_err(internal)?;
    let (store, request) = (door.context.store.clone(), Request::from_parts(head, body.into()));
    // Use a separate task, so that the response is saved even if the client disconnects.
    let work = tokio::spawn(async move {
        match store.idempotency_keys().claim(&change, now_ms()).await? {
            Repeat::First => {}
            Repeat::Answered(sealed) => return replay(&seal, &sealed),
            Repeat::Other => {
                let message = "this idempotency key was already used for a different request or with a different token; use a new key";
                return Err(Problem::new(Code::AlreadyExists, "idempotency_key_reused", message));
            }
            Repeat::Begun => {
                let message = "a request with this idempotency key is still in progress or finished without a saved response; retry later or check whether the change was applied";
                return Err(Problem {
                    unsure: true,
                    ..Problem::new(Code::Aborted, "idempotency_key_in_use", message)
                });
            }
        }
        let answer = Answer::of(next.run(request).await).await?;
        if answer.body.len() <= KEPT_BYTES_MAX || !answer.may_have_changed() {
            let sealed =
                seal.seal(PURPOSE, &serde_json::to_vec(&answer).map_err(internal)?).map_err(internal)?;
            if let Err(error) =
                store.idempotency_keys().finish(&change, answer.may_have_changed().then_some(&sealed)).await
            {
                warn!(error = &error as &dyn Error, "failed to save the response for an idempotency key");
            }
        }
        answer.response()
    });
    work.await.map_err(internal)?
}

fn replay(seal: &OperatorKey, sealed: &str) -> Result<Response, Problem> {
    let answer: Answer =
        serde_json::from_slice(&seal.open(PURPOSE, sealed).map_err(internal)?).map_err(internal)?;
    let mut response = answer.response()?;
    response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
    Ok(response)
}

#[derive(Serialize, Deserialize)]
struct Answer {
    status: u16,
    headers: Vec<(String, String)>,
    body: String,
}

impl Answer {
    async fn of(response: Response) -> Result<Self, Problem> {
        let (head, body) = response.into_parts();
        let header = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((name.to_string(), value.to_str().ok()?.to_owned()))
        };
        // The body is already in memory.
        let body = String::from_utf8(to_bytes(body, usize::MAX).await.map_err(internal)?.into())
            .map_err(internal)?;
        Ok(Self {
            status: head.status.as_u16(),
            headers: head.headers.iter().filter_map(header).collect(),
            body,
        })
    }

    /// Whether the request may have changed anything. If it has not, its key is released for a retry.
    fn may_have_changed(&self) -> bool {
        let said: Value = serde_json::from_str(&self.body).unwrap_or_default();
        let is_refused = StatusCode::from_u16(self.status).is_ok_and(|status| status.is_client_error())
            || said["reason"] == "no_quorum"
            || said["reason"] == NO_MEMBER;
        !(is_refused && said["maybe_applied"] == false)
    }

    fn response(self) -> Result<Response, Problem> {
        let head = Response::builder().status(self.status);
        let head = self.headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        head.body(Body::from(self.body)).map_err(internal)
    }
}

fn internal(error: impl Error) -> Problem {
    let message = format!("failed to process a request with an idempotency key: {error}");
    Problem { unsure: true, ..Problem::new(Code::Internal, "internal", message) }
}
