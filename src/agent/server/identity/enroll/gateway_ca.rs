//! Finds the CA with which a new agent verifies the gateway, if it has no CA file.
//!
//! A fingerprint, from the config or the registration token, selects one of the certificates that
//! the still unverified gateway offers. A ConfigMap is read from the cluster's API server, which
//! the pod already trusts. Either way, the token is sent only after the gateway has been verified.

use std::sync::Arc;

use serde_json::Value;
use warren_agent_config::{AgentConfig, token_claims::decode_claims};
use warren_api::v1;
use warren_identity::{CaFingerprint, TrustStore, tls};
use warren_net::kubernetes::{CA_CONFIG_MAP_KEY, ConfigMapName, KubernetesApi};

use super::EnrollError;
use crate::{
    gateway_tls::GatewayTls,
    identity::enrollment_client::{ALPN, FailoverClient, GatewayRequestError, error_chain},
};

/// The CA that a fingerprint or a ConfigMap has identified.
#[derive(Debug)]
pub struct DiscoveredCa {
    /// Where it came from, for messages.
    pub description: String,
    pub roots: Arc<TrustStore>,
    /// `extra_ca` and the system's CAs, which may verify a load balancer but never the gateway.
    pub load_balancer_cas: Option<Arc<TrustStore>>,
}

/// Returns `None` if nothing identifies the CA, in which case the system's CA store applies.
pub async fn discover_ca(
    config: &AgentConfig,
    token: &str,
    extra_ca: Option<&Arc<TrustStore>>,
) -> Result<Option<DiscoveredCa>, EnrollError> {
    let fingerprint = config
        .ca_fingerprint
        .or_else(|| decode_claims(token)?["ca"].as_str()?.parse().ok());

    let (pem, description, load_balancer_cas) = if let Some(name) = &config.ca_config_map
        && let Some(api) = &config.kubernetes_api
    {
        let pem = read_config_map(api, name).await?;
        (
            pem,
            format!("the CA in ConfigMap {name}"),
            load_balancer_cas(extra_ca),
        )
    } else if let Some(fingerprint) = fingerprint {
        let outer = load_balancer_cas(extra_ca);
        let pem = fetch_by_fingerprint(config, fingerprint, outer.clone()).await?;
        (pem, format!("the CA with fingerprint {fingerprint}"), outer)
    } else {
        return Ok(None);
    };

    Ok(Some(DiscoveredCa {
        description,
        roots: TrustStore::from_pem(&pem)?,
        load_balancer_cas,
    }))
}

/// Returns `extra_ca` together with the system's CAs.
fn load_balancer_cas(extra_ca: Option<&Arc<TrustStore>>) -> Option<Arc<TrustStore>> {
    let mut roots = extra_ca
        .map(|extra| extra.roots().roots.clone())
        .unwrap_or_default();
    roots.extend(
        tls::native_roots()
            .into_iter()
            .flat_map(|native| native.roots),
    );
    TrustStore::new(rustls::RootCertStore { roots }).ok()
}

async fn read_config_map(api: &KubernetesApi, name: &ConfigMapName) -> Result<String, EnrollError> {
    let body = api
        .get(&name.api_path())
        .await
        .map_err(|error| config_map_error(name, &error_chain(&error)))?;

    let object: Value = serde_json::from_slice(&body).unwrap_or_default();
    match object["data"][CA_CONFIG_MAP_KEY].as_str() {
        Some(pem) if tls::roots_from_pem(pem).is_ok() => Ok(pem.to_owned()),
        _ => Err(config_map_error(
            name,
            "no gateway has published its CA certificate yet",
        )),
    }
}

fn config_map_error(name: &ConfigMapName, cause: &str) -> EnrollError {
    EnrollError::CaUnavailable(format!("cannot read ConfigMap {name}: {cause}"))
}

/// Asks each gateway in turn, so that one impostor or wrong URL cannot block the others.
async fn fetch_by_fingerprint(
    config: &AgentConfig,
    fingerprint: CaFingerprint,
    load_balancer_cas: Option<Arc<TrustStore>>,
) -> Result<String, EnrollError> {
    let connector = config.proxy.connector(&load_balancer_cas);
    let tls = GatewayTls::unverified(load_balancer_cas, ALPN);

    let mut error = EnrollError::CaUnavailable("no gateways are configured".to_owned());
    for gateway in &config.gateways {
        let client = FailoverClient::new(vec![gateway.clone()], connector.clone(), tls.clone());
        let response = client
            .call_any_gateway(|mut client| async move { client.get_ca(v1::GetCaRequest {}).await })
            .await;

        error = match response.map(|response| fingerprint.find_in(&response.certificates)) {
            Ok(Some(pem)) => return Ok(pem),
            Ok(None) => EnrollError::CaUnavailable(format!(
                "the CA of {gateway} does not have the fingerprint {fingerprint}; check that the token or \
                 --ca-fingerprint is from this gateway"
            )),
            // The peer is not verified, so its rejection is not final.
            Err(
                GatewayRequestError::Rejected { .. } | GatewayRequestError::AwaitingApproval { .. },
            ) => EnrollError::CaUnavailable(format!(
                "{gateway} did not send a CA certificate; check the URL"
            )),
            Err(unreachable) => EnrollError::Request(unreachable),
        };
    }

    Err(error)
}
