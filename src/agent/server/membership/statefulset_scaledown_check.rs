//! Detects whether a StatefulSet scale-down has removed this agent's pod.
//!
//! Kubernetes does not tell a pod why it is being terminated. A pod whose ordinal is outside the
//! set's desired range will not come back, whereas any other pod is rescheduled. The agent
//! therefore reads the StatefulSet at shutdown.
//!
//! The StatefulSet also tells a draining agent whether any other pod is left to take new sessions.

use std::{sync::Arc, time::Duration};

use serde::Deserialize;
use thiserror::Error;
use tokio::time::sleep;
use warren_agent_config::{KubernetesConfig, PodName};
use warren_core::group::view::GroupView;
use warren_net::kubernetes::KubernetesError;

/// How often a draining agent checks whether another pod is ready.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The StatefulSet could not be read.
#[derive(Debug, Error)]
pub(crate) enum KubernetesApiError {
    #[error(transparent)]
    Request(#[from] KubernetesError),
    #[error("the Kubernetes API response is not a valid StatefulSet")]
    InvalidResponse(#[from] serde_json::Error),
}

/// The pods that a StatefulSet should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DesiredPods {
    replicas: u32,
    /// The first ordinal.
    start_ordinal: u32,
    /// The set is being deleted, with all of its pods.
    is_deleting: bool,
    /// The set reports that none of its pods is ready.
    has_no_ready_pod: bool,
}

/// Returns whether a scale-down removed the pod with this `ordinal`. Returns `false` if the
/// StatefulSet was scaled to zero or is being deleted, because its pods may return and need their
/// group to still exist.
const fn is_ordinal_removed(ordinal: u32, desired: DesiredPods) -> bool {
    let DesiredPods {
        replicas,
        start_ordinal,
        is_deleting,
        ..
    } = desired;
    let is_in_range = ordinal >= start_ordinal && ordinal - start_ordinal < replicas;
    !is_deleting && replicas > 0 && !is_in_range
}

/// Asks the API server whether a scale-down has removed this agent's pod.
pub(crate) async fn is_pod_scaled_down(
    config: &KubernetesConfig,
) -> Result<bool, KubernetesApiError> {
    let desired = fetch_desired_pods(config).await?;
    tracing::info!(pod = %config.pod, replicas = desired.replicas, start_ordinal = desired.start_ordinal, deleting = desired.is_deleting, "checked whether the StatefulSet is scaling down");
    Ok(is_ordinal_removed(config.pod.ordinal, desired))
}

/// Resolves once draining only prolongs an outage: no agent takes new sessions, and the replacement
/// of this pod cannot start until it has exited. `view` returns the agent's current view of its
/// group.
pub(crate) async fn wait_until_drain_blocks_service(
    config: &KubernetesConfig,
    view: impl Fn() -> Arc<GroupView>,
) {
    loop {
        sleep(POLL_INTERVAL).await;

        // The scale-down check has reported any error. Without an answer, the drain takes its full
        // time.
        let Ok(desired) = fetch_desired_pods(config).await else {
            continue;
        };

        let view = view();
        let peers = view
            .reachable_peers
            .iter()
            .filter_map(|id| view.state.members.get(id));
        if is_drain_blocking(&config.pod, desired, peers.map(|peer| peer.name.as_str())) {
            return;
        }
    }
}

/// `peers` has the names of the reachable members, which may run outside the StatefulSet.
fn is_drain_blocking<'a>(
    pod: &PodName,
    desired: DesiredPods,
    mut peers: impl Iterator<Item = &'a str>,
) -> bool {
    let will_be_replaced =
        !desired.is_deleting && desired.replicas > 0 && !is_ordinal_removed(pod.ordinal, desired);
    will_be_replaced
        && desired.has_no_ready_pod
        && peers.all(|name| {
            name.rsplit_once('-')
                .is_some_and(|(set, _)| set == pod.stateful_set)
        })
}

async fn fetch_desired_pods(config: &KubernetesConfig) -> Result<DesiredPods, KubernetesApiError> {
    let pod = &config.pod;
    let path = format!(
        "/apis/apps/v1/namespaces/{}/statefulsets/{}",
        pod.namespace, pod.stateful_set
    );
    parse_stateful_set(&config.api().get(&path).await?)
}

fn parse_stateful_set(body: &[u8]) -> Result<DesiredPods, KubernetesApiError> {
    #[derive(Deserialize)]
    struct StatefulSet {
        metadata: ObjectMeta,
        spec: StatefulSetSpec,
        status: Option<StatefulSetStatus>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct StatefulSetStatus {
        #[serde(default)]
        ready_replicas: u32,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct ObjectMeta {
        deletion_timestamp: Option<String>,
    }
    #[derive(Deserialize)]
    struct StatefulSetSpec {
        replicas: Option<u32>,
        #[serde(default)]
        ordinals: Ordinals,
    }
    #[derive(Default, Deserialize)]
    struct Ordinals {
        #[serde(default)]
        start: u32,
    }
    let set: StatefulSet = serde_json::from_slice(body)?;
    Ok(DesiredPods {
        // The Kubernetes default.
        replicas: set.spec.replicas.unwrap_or(1),
        start_ordinal: set.spec.ordinals.start,
        is_deleting: set.metadata.deletion_timestamp.is_some(),
        has_no_ready_pod: set.status.is_some_and(|status| status.ready_replicas == 0),
    })
}

#[cfg(test)]
mod tests;
