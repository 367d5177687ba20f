//! Publishes the CA certificates in a Kubernetes ConfigMap, where new agents in the same cluster
//! read them. The deployment ID goes with them, for gateways that start without a data directory.

use serde_json::{Value, json};
use tokio::time::sleep;
use tracing::info;
use warren_core::{condition::ConditionKind, message_formatting::error_chain};
use warren_gateway_config::setup::{DEPLOYMENT_ID_KEY, deployment_id};
use warren_net::kubernetes::{CA_CONFIG_MAP_KEY, ConfigMapName, KubernetesApi, KubernetesError};

use crate::context::AdminContext;

/// Runs until it is dropped. Returns at once if no ConfigMap is configured.
pub async fn run(context: AdminContext) {
    let kubernetes = &context.config.kubernetes;
    let (Some(api), Some(name)) = (kubernetes.api(), &kubernetes.ca_config_map) else {
        return;
    };

    let id = deployment_id(&context.key_ring);
    loop {
        let bundle = context.ca.current().bundle_pem();
        let error = publish(&api, name, &bundle, &id)
            .await
            .err()
            .map(|error| error_chain(&error));
        context
            .registry
            .health()
            .gateway_conditions()
            .set(ConditionKind::CaUnpublished, error.as_deref());

        let interval = if error.is_some() {
            context.timeouts.publish_ca_retry_interval
        } else {
            context.timeouts.publish_ca_interval
        };
        sleep(interval).await;
    }
}

async fn publish(
    api: &KubernetesApi,
    name: &ConfigMapName,
    bundle: &str,
    id: &str,
) -> Result<(), KubernetesError> {
    let path = name.api_path();
    let current: Value = serde_json::from_slice(&api.get(&path).await?).unwrap_or_default();
    if current["data"][CA_CONFIG_MAP_KEY] != bundle || current["data"][DEPLOYMENT_ID_KEY] != id {
        api.merge_patch(
            &path,
            json!({"data": {CA_CONFIG_MAP_KEY: bundle, DEPLOYMENT_ID_KEY: id}}).to_string(),
        )
        .await?;
        info!(config_map = %name, "CA certificate published");
    }
    Ok(())
}
