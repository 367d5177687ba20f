//! Whether this agent's StatefulSet was scaled down and no longer includes its pod.
//!
//! Kubernetes does not tell a pod why it ends. A pod whose ordinal the set no longer wants was scaled away,
//! and does not return soon. Any other pod returns, on any node. So the agent reads the set once, when it has
//! to stop.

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

/// A pod that ends has little time, and the drain does not wait for this.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// A StatefulSet with all of Kubernetes' own notes has some 20 KiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Why the wanted pods are not known.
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

/// Which pods a set wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Wanted {
    replicas: u32,
    /// The first ordinal.
    start: u32,
    /// The set is being deleted, with all of its pods.
    ends: bool,
}

/// Whether the pod was scaled away. A set without any pods is only stopped, and so is a set that is being
/// deleted: their members may start again, which a dissolved group could not.
const fn leaves(ordinal: u32, wanted: Wanted) -> bool {
    let Wanted { replicas, start, ends } = wanted;
    let is_wanted = ordinal >= start && ordinal - start < replicas;
    !ends && replicas > 0 && !is_wanted
}

/// Asks Kubernetes whether this agent's pod was scaled away.
pub(crate) async fn scaled_away(kubernetes: &Kubernetes) -> Result<bool, AskError> {
    let wanted = timeout(ANSWER_WITHIN, read(kubernetes)).await.map_err(|_| AskError::Late)??;
    tracing::info!(pod = %kubernetes.pod, replicas = wanted.replicas, start_ordinal = wanted.start, deleting = wanted.ends, "checked whether the StatefulSet is scaling down");
    Ok(leaves(kubernetes.pod.ordinal, wanted))
}

async fn read(kubernetes: &Kubernetes) -> Result<Wanted, AskError> {
    // Read each time: Kubernetes renews the token.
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
        // Kubernetes' own default.
        replicas: set.spec.replicas.unwrap_or(1),
        start: set.spec.ordinals.start,
        ends: set.metadata.deletion_timestamp.is_some(),
    })
}

#[cfg(test)]
mod tests;
