//! Detects whether a StatefulSet scale-down has removed this agent's pod.
//!
//! Kubernetes does not tell a pod why it is being terminated. A pod whose ordinal is outside the set's
//! desired range will not come back, whereas any other pod is rescheduled. The agent therefore reads the
//! StatefulSet once, at shutdown.

use std::{io, path::PathBuf, time::Duration};

use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION},
};
use serde::Deserialize;
use thiserror::Error;
use tokio::{fs, time::timeout};
use warren_core::text;
use warren_identity::{TlsError, Trust, tls};
use warren_net::http_client::{self, HttpError, ProxySelection, ServerTrust};

use crate::config::Kubernetes;

/// Timeout for the API request. It is short because a terminating pod has little time.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum response size, in bytes. A typical StatefulSet is about 20 KiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// The StatefulSet could not be read.
#[derive(Debug, Error)]
pub(crate) enum AskError {
    #[error("failed to read service account file `{}`", path.display())]
    Account { path: PathBuf, source: io::Error },
    #[error("invalid CA certificate for the Kubernetes API")]
    Roots(#[from] TlsError),
    #[error("Kubernetes API request failed")]
    Http(#[from] HttpError),
    #[error(
        "the Kubernetes API returned {0}; check that the pod's service account has `get` permission on its StatefulSet"
    )]
    Status(StatusCode),
    #[error("the Kubernetes API response is not a valid StatefulSet")]
    Answer(#[from] serde_json::Error),
    #[error("Kubernetes API request timed out after {}", text::duration(ANSWER_WITHIN))]
    Late,
}

/// The pods that a StatefulSet should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Wanted {
    replicas: u32,
    /// The first ordinal.
    start: u32,
    /// The set is being deleted, with all of its pods.
    ends: bool,
}

/// Returns whether a scale-down removed the pod. Scaling to zero and deleting the set do not count: those
/// pods may start again, which they could not do if the group had been dissolved.
const fn leaves(ordinal: u32, wanted: Wanted) -> bool {
    let Wanted { replicas, start, ends } = wanted;
    let is_wanted = ordinal >= start && ordinal - start < replicas;
    !ends && replicas > 0 && !is_wanted
}

/// Asks the API server whether a scale-down has removed this agent's pod.
pub(crate) async fn scaled_away(kubernetes: &Kubernetes) -> Result<bool, AskError> {
    let wanted = timeout(ANSWER_WITHIN, read(kubernetes)).await.map_err(|_| AskError::Late)??;
    tracing::info!(pod = %kubernetes.pod, replicas = wanted.replicas, start_ordinal = wanted.start, deleting = wanted.ends, "checked whether the StatefulSet is scaling down");
    Ok(leaves(kubernetes.pod.ordinal, wanted))
}

async fn read(kubernetes: &Kubernetes) -> Result<Wanted, AskError> {
    // Read the files on every call, because Kubernetes rotates the token.
    let (token, roots) = (file(kubernetes, "token").await?, file(kubernetes, "ca.crt").await?);
    let (api, pod) = (&kubernetes.api_server, &kubernetes.pod);
    let tls = tls::agent_client(Trust::from_pem(&roots)?, None, &["http/1.1"])?;
    let url = format!("https://{api}/apis/apps/v1/namespaces/{}/statefulsets/{}", pod.namespace, pod.set);
    let request = Request::get(url)
        .header(ACCEPT, "application/json")
        .header(AUTHORIZATION, format!("Bearer {}", token.trim()));
    let response =
        http_client::send(request, Vec::new(), ServerTrust::Custom(tls), ProxySelection::Direct).await?;
    if response.status() != StatusCode::OK {
        return Err(AskError::Status(response.status()));
    }
    understand(&response.read_body(ANSWER_BYTES_MAX).await?)
}

async fn file(kubernetes: &Kubernetes, name: &str) -> Result<String, AskError> {
    let path = kubernetes.service_account_dir.join(name);
    fs::read_to_string(&path).await.map_err(|source| AskError::Account { path, source })
}

fn understand(answer: &[u8]) -> Result<Wanted, AskError> {
    #[derive(Deserialize)]
    struct StatefulSet {
        metadata: Metadata,
        spec: Spec,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        deletion_timestamp: Option<String>,
    }
    #[derive(Deserialize)]
    struct Spec {
        replicas: Option<u32>,
        #[serde(default)]
        ordinals: Ordinals,
    }
    #[derive(Default, Deserialize)]
    struct Ordinals {
        #[serde(default)]
        start: u32,
    }
    let set: StatefulSet = serde_json::from_slice(answer)?;
    Ok(Wanted {
        // The Kubernetes default.
        replicas: set.spec.replicas.unwrap_or(1),
        start: set.spec.ordinals.start,
        ends: set.metadata.deletion_timestamp.is_some(),
    })
}

#[cfg(test)]
mod tests;
