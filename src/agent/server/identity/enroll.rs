//! Enrollment: on its first start, the agent exchanges a registration token and a certificate
//! signing request for an identity.

#![allow(clippy::disallowed_methods, reason = "runs before serving")]

use std::{path::PathBuf, sync::Arc, time::Duration};

use thiserror::Error;
use tokio::time::sleep;
use warren_agent_config::{AgentConfig, RegistrationToken};
use warren_api::v1;
use warren_core::{
    condition::ConditionKind,
    id::{AgentId, GroupId},
    limits::backoff::Backoff,
    message_formatting,
};
use warren_identity::{TlsError, TrustStore, tls};
use warren_net::conditions::ProcessConditions;

use crate::{
    gateway_tls::GatewayTls,
    identity::{
        AgentIds, DataDir, IssuedCertificate, StoredIdentityError,
        enrollment_client::{ALPN, FailoverClient, GatewayRequestError, error_chain},
    },
};

mod gateway_ca;

pub use gateway_ca::discover_ca;

/// A floor for the backoff, whose full jitter can yield no delay at all.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Enrollment failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum EnrollError {
    #[error("no registration token provided; pass --token or set REGISTRATION_JWT")]
    NoToken,
    #[error("the token is a user or caller token, not a registration token")]
    WrongTokenType,
    #[error("failed to read token file `{}`", path.display())]
    TokenFile {
        path: PathBuf,
        source: std::io::Error,
    },
    /// The gateway rejected the token.
    #[error(transparent)]
    Rejected(GatewayRequestError),
    /// The request did not reach a gateway, or awaits approval. It is retried.
    #[error(transparent)]
    Request(GatewayRequestError),
    /// The CA that a fingerprint or a ConfigMap identifies is not available. Enrollment is retried.
    #[error("{0}")]
    CaUnavailable(String),
    #[error("failed to initialize TLS")]
    Tls(#[from] TlsError),
    #[error("invalid response from the gateway: {0}")]
    InvalidResponse(String),
    #[error(transparent)]
    Storage(#[from] StoredIdentityError),
}

/// Enrolls with the first gateway that accepts the token, and stores the identity. `ca` is the
/// content of the CA file, if there is one.
///
/// Retries indefinitely, with full jitter, while gateways are unreachable or approval is pending.
/// Meanwhile, `conditions` says which. A rejection is final, except in a Kubernetes pod with a
/// token file: the file is replaced in place, and exiting would only add a restart backoff. The
/// future is cancel-safe: the next attempt reuses the key.
pub(crate) async fn enroll(
    config: &AgentConfig,
    ca: Option<&str>,
    extra_ca: Option<&Arc<TrustStore>>,
    data_dir: &DataDir,
    conditions: &ProcessConditions,
) -> Result<(), EnrollError> {
    let token = config.token.as_ref().ok_or(EnrollError::NoToken)?;
    let csr = data_dir
        .load_or_create_key()?
        .csr_der()
        .map_err(StoredIdentityError::from)?;
    let waits_for_token = config.kubernetes_api.is_some() && token.file().is_some();

    let mut backoff = Backoff::default();
    let mut approval = Backoff::SLOW;
    let mut pending_approval = None;
    conditions.raise(ConditionKind::NotEnrolled, "");

    let response = loop {
        match Box::pin(attempt_enrollment(config, token, csr.clone(), ca, extra_ca)).await {
            Ok(response) => break response,
            Err(EnrollError::Request(GatewayRequestError::AwaitingApproval { message })) => {
                if pending_approval.as_ref() != Some(&message) {
                    tracing::warn!("{message}");
                    data_dir.set_pending_approval(Some(&message))?;
                    conditions.raise(ConditionKind::AwaitingApproval, &message);
                    pending_approval = Some(message);
                }
                sleep(approval.next_delay(rand::random())).await;
            }
            Err(
                error @ (EnrollError::Request(GatewayRequestError::Unreachable { .. })
                | EnrollError::CaUnavailable(_)),
            ) => {
                conditions.raise(ConditionKind::NotEnrolled, &error.to_string());
                let wait = backoff.next_delay(rand::random()).max(MIN_RETRY_DELAY);
                tracing::warn!(%error, retry_in = %message_formatting::display_duration(wait), "enrollment failed, retrying");
                sleep(wait).await;
            }
            Err(error @ EnrollError::Request(GatewayRequestError::ProxyRejected { .. })) => {
                conditions.raise(ConditionKind::NotEnrolled, &error.to_string());
                let wait = Backoff::REJECTED.min;
                tracing::error!(%error, retry_in = %message_formatting::display_duration(wait), "enrollment blocked by the proxy, retrying");
                sleep(wait).await;
            }
            Err(error) => {
                if pending_approval.take().is_some() || matches!(error, EnrollError::Rejected(_)) {
                    data_dir.set_pending_approval(None)?;
                    conditions.clear(ConditionKind::AwaitingApproval);
                }
                if !waits_for_token || matches!(error, EnrollError::Tls(_)) {
                    return Err(error);
                }

                let error = error_chain(&error);
                let wait = approval.next_delay(rand::random());
                conditions.raise(ConditionKind::NotEnrolled, &error);
                tracing::error!(error, retry_in = %message_formatting::display_duration(wait), "token not accepted, retrying");
                sleep(wait).await;
            }
        }
    };

    let (ids, issued) = parse_enroll_response(response)?;
    data_dir.store_identity(&ids, &issued)?;
    data_dir.set_pending_approval(None)?;
    conditions.clear(ConditionKind::AwaitingApproval);
    conditions.clear(ConditionKind::NotEnrolled);

    tracing::info!(agent = %ids.agent, group = %ids.group, group_name = ids.group_name, "agent enrolled");
    Ok(())
}

/// Reads the token and finds the CA again for each attempt, because both may have been replaced.
async fn attempt_enrollment(
    config: &AgentConfig,
    token: &RegistrationToken,
    csr: Vec<u8>,
    ca: Option<&str>,
    extra_ca: Option<&Arc<TrustStore>>,
) -> Result<v1::EnrollResponse, EnrollError> {
    let request = build_enroll_request(token, csr, &config.name)?;

    let discovered = if ca.is_none() {
        discover_ca(config, &request.token, extra_ca).await?
    } else {
        None
    };
    let (roots, extra_ca) = match discovered {
        Some(discovered) => (discovered.roots, discovered.load_balancer_cas),
        None => (
            TrustStore::new(tls::gateway_roots(ca, None)?)?,
            extra_ca.cloned(),
        ),
    };

    let connector = config.proxy.connector(extra_ca.iter().chain([&roots]));
    let tls = GatewayTls::new(roots, extra_ca, None, ALPN)?;
    let client = FailoverClient::new(config.gateways.clone(), connector, tls);

    send_enroll_request(&client, &request)
        .await
        .map_err(|error| match error {
            GatewayRequestError::Rejected { .. } => EnrollError::Rejected(error),
            _ => EnrollError::Request(error),
        })
}

/// Builds the enrollment request. `csr` is DER-encoded.
pub(crate) fn build_enroll_request(
    token: &RegistrationToken,
    csr: Vec<u8>,
    name: &str,
) -> Result<v1::EnrollRequest, EnrollError> {
    let token = read_registration_token(token)?;
    let name = name.to_owned();
    let version = warren_core::release::version().to_owned();
    Ok(v1::EnrollRequest {
        token,
        csr: csr.into(),
        name,
        version,
    })
}

/// Sends the enrollment request, without retrying.
pub(crate) async fn send_enroll_request(
    client: &FailoverClient,
    request: &v1::EnrollRequest,
) -> Result<v1::EnrollResponse, GatewayRequestError> {
    // The site alone decides where its token is sent.
    client
        .without_learned_urls()
        .call_any_gateway(|mut client| {
            let request = request.clone();
            async move { client.enroll(request).await }
        })
        .await
}

/// Returns the token's text, reading its file if necessary. An empty token is an error, and so
/// is a user or caller token.
pub fn read_registration_token(token: &RegistrationToken) -> Result<String, EnrollError> {
    let contents = token.read().map_err(|source| {
        let path = token.file().unwrap_or(std::path::Path::new("")).to_owned();
        EnrollError::TokenFile { path, source }
    })?;
    if contents.is_empty() {
        Err(EnrollError::NoToken)
    } else if contents.starts_with(warren_identity::bearer_secret::PREFIX) {
        Err(EnrollError::WrongTokenType)
    } else {
        Ok(contents)
    }
}

pub(crate) fn parse_enroll_response(
    response: v1::EnrollResponse,
) -> Result<(AgentIds, IssuedCertificate), EnrollError> {
    let agent = response
        .agent_id
        .parse::<AgentId>()
        .map_err(|error| EnrollError::InvalidResponse(error.to_string()))?;
    let group = response
        .group_id
        .parse::<GroupId>()
        .map_err(|error| EnrollError::InvalidResponse(error.to_string()))?;
    let ids = AgentIds {
        agent,
        group,
        group_name: response.group_name,
    };

    Ok((
        ids,
        IssuedCertificate {
            certificate: response.certificate,
            bundle: response.bundle,
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_and_caller_tokens_are_not_sent_for_enrollment() {
        let token =
            RegistrationToken::from(warren_identity::bearer_secret::PREFIX.to_owned() + "abc");
        assert!(matches!(
            build_enroll_request(&token, Vec::new(), "a"),
            Err(EnrollError::WrongTokenType)
        ));
    }

    #[test]
    fn empty_or_unreadable_token_is_an_error() {
        let empty = RegistrationToken::from(" \n".to_owned());
        assert!(matches!(
            read_registration_token(&empty),
            Err(EnrollError::NoToken)
        ));
        let gone = RegistrationToken::from("@/nowhere/token".to_owned());
        let error = read_registration_token(&gone).unwrap_err().to_string();
        assert_eq!(error, "failed to read token file `/nowhere/token`");
    }
}
