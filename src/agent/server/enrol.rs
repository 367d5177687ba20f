//! Enrollment: on its first start, the agent exchanges a registration token and a certificate signing request
//! for an identity.

use std::{path::PathBuf, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use thiserror::Error;
use tokio::{sync::watch, time::sleep};
use warren_api::v1;
use warren_core::{
    backoff::Backoff,
    id::{AgentId, GroupId},
    text,
};

use crate::{
    cloud::{Cloud, CloudError},
    config::Token,
    identity::{Facts, Folder, Issued, StoredIdentityError},
};

/// Enrollment failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum EnrolError {
    #[error("no registration token provided; pass --token or set REGISTRATION_JWT")]
    NoToken,
    #[error("the token is a user or caller token, not a registration token")]
    WrongTokenType,
    #[error("failed to read token file `{}`", path.display())]
    TokenFile { path: PathBuf, source: std::io::Error },
    /// The gateway rejected the token.
    #[error(transparent)]
    Refused(CloudError),
    #[error("invalid response from the gateway: {0}")]
    Answer(String),
    #[error(transparent)]
    Keep(#[from] StoredIdentityError),
}

/// Backoff while the proxy rejects this agent. It is slow so that the proxy account is not locked out.
const BARRED: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300), Duration::MAX);
/// Minimum delay for [`PROXY_REJECTED_BACKOFF`].
const BARRED_MIN: Duration = Duration::from_secs(5);

/// Backoff for polling while an operator's approval is pending.
const APPROVAL: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(15), Duration::MAX);
/// Minimum delay for [`APPROVAL_BACKOFF`].
const APPROVAL_MIN: Duration = Duration::from_secs(1);

/// Enrolls with the first gateway that accepts the token, and stores the identity.
///
/// Retries indefinitely, with full jitter, while gateways are unreachable or approval is pending. In the
/// latter case, `pending_approval` holds the gateway's message. A rejection is final. The future is
/// cancel-safe: the next attempt reuses the key.
pub(crate) async fn enrol(
    cloud: &Cloud,
    folder: &Folder,
    token: Option<&Token>,
    name: &str,
    awaited: &watch::Sender<Option<String>>,
) -> Result<(), EnrolError> {
    let token = token.ok_or(EnrolError::NoToken)?;
    let csr = folder.key()?.csr_der().map_err(StoredIdentityError::from)?;
    let request = request(token, csr, name)?;
    let (mut backoff, mut barred, mut approval) = (Backoff::default(), BARRED, APPROVAL);
    let answer = loop {
        match ask(cloud, &request).await {
            Ok(answer) => break answer,
            Err(refused @ CloudError::Refused { .. }) => {
                folder.note_awaited(None)?;
                return Err(EnrolError::Refused(refused));
            }
            Err(CloudError::Awaiting { message }) => {
                if awaited.borrow().as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                    folder.note_awaited(Some(&message))?;
                    awaited.send_replace(Some(message));
                }
                sleep(approval.next_wait(rand::random()).max(APPROVAL_MIN)).await;
            }
            Err(error @ CloudError::Unreachable { .. }) => {
                let wait = backoff.next_wait(rand::random()).max(Duration::from_millis(50));
                tracing::warn!(%error, retry_in = %text::duration(wait), "enrollment failed, retrying");
                sleep(wait).await;
            }
            Err(error @ CloudError::Barred { .. }) => {
                let wait = barred.next_wait(rand::random()).max(BARRED_MIN);
                tracing::error!(%error, retry_in = %text::duration(wait), "enrollment blocked by the proxy, retrying");
                sleep(wait).await;
            }
        }
    };
    let (facts, issued) = read_answer(answer)?;
    folder.keep(&facts, &issued)?;
    folder.note_awaited(None)?;
    tracing::info!(agent = %facts.agent, group = %facts.group, group_name = facts.group_name, "agent enrolled");
    Ok(())
}

/// Returns the group that a token claims, without verifying the signature.
pub(crate) fn claimed_group(token: &str) -> Option<GroupId> {
    claims(token)?.get("sub")?.as_str()?.parse().ok()
}

/// Returns a token's expiry in seconds since the Unix epoch, without verifying the signature.
pub(crate) fn claimed_end(token: &str) -> Option<u64> {
    claims(token)?.get("exp")?.as_u64()
}

fn claims(token: &str) -> Option<serde_json::Value> {
    let body = token.split('.').nth(1)?;
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(body).ok()?).ok()
}

/// Builds the enrollment request. `csr` is DER-encoded.
pub(crate) fn request(token: &Token, csr: Vec<u8>, name: &str) -> Result<v1::EnrollRequest, EnrolError> {
    let (token, name, version) =
        (read_registration_token(token)?, name.to_owned(), crate::VERSION.to_owned());
    Ok(v1::EnrollRequest { token, csr: csr.into(), name, version })
}

/// Sends the enrollment request, without retrying.
pub(crate) async fn ask(
    cloud: &Cloud,
    request: &v1::EnrollRequest,
) -> Result<v1::EnrollResponse, CloudError> {
    let call = |mut client: v1::enrollment_client::EnrollmentClient<_>| {
        let request = request.clone();
        async move { client.enroll(request).await }
    };
    cloud.ask(call).await
}

/// Returns the token's text, reading its file if necessary. An empty token is an error.
pub(crate) fn read_token(token: &Token) -> Result<String, EnrolError> {
    let read = token.read().map_err(|source| {
        let path = token.file().unwrap_or(std::path::Path::new("")).to_owned();
        EnrolError::TokenFile { path, source }
    })?;
    if read.is_empty() { Err(EnrolError::NoToken) } else { Ok(read) }
}

/// Like [`read_token`], but rejects user and caller tokens.
pub(crate) fn read_registration_token(token: &Token) -> Result<String, EnrolError> {
    let text = read_token(token)?;
    if text.starts_with(warren_identity::secret::PREFIX) { Err(EnrolError::WrongTokenType) } else { Ok(text) }
}

pub(crate) fn read_answer(answer: v1::EnrollResponse) -> Result<(Facts, Issued), EnrolError> {
    let unusable = |error: warren_core::id::IdError| EnrolError::Answer(error.to_string());
    let agent: AgentId = answer.agent_id.parse().map_err(unusable)?;
    let group: GroupId = answer.group_id.parse().map_err(unusable)?;
    let facts = Facts { agent, group, group_name: answer.group_name };
    Ok((facts, Issued { certificate: answer.certificate, bundle: answer.bundle }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_and_caller_tokens_are_not_sent_for_enrollment() {
        let token = Token::from(warren_identity::secret::PREFIX.to_owned() + "abc");
        assert!(matches!(request(&token, Vec::new(), "a"), Err(EnrolError::WrongTokenType)));
    }

    #[test]
    fn a_token_tells_its_group() {
        let group = GroupId::from_random(5);
        let body = URL_SAFE_NO_PAD.encode(format!("{{\"sub\":\"{group}\"}}"));
        assert_eq!(claimed_group(&format!("head.{body}.signature")), Some(group));
        for text in ["", "a.b.c", "a", "a..c"] {
            assert_eq!(claimed_group(text), None, "{text}");
        }
    }

    #[test]
    fn a_missing_token_is_told_before_anything_is_asked() {
        let empty = Token::from(" \n".to_owned());
        assert!(matches!(read_token(&empty), Err(EnrolError::NoToken)));
        let gone = Token::from("@/nowhere/token".to_owned());
        let error = read_token(&gone).unwrap_err().to_string();
        assert_eq!(error, "failed to read token file `/nowhere/token`");
    }
}
