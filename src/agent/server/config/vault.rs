//! Parses the `vault` section: the server's address and the agent's auth method.

use std::{path::PathBuf, sync::Arc};

use serde_json::{Value, json};
use warren_core::config_reader::SectionReader;
use warren_net::dial::ViaProxy;
use warren_secrets::{SecretSource, VaultAuthMethod, VaultConfig};

/// Where Kubernetes mounts a pod's service account token.
const SERVICE_ACCOUNT_TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

pub(super) fn read_vault(
    mut section: SectionReader<'_>,
    proxy: Option<ViaProxy>,
) -> Option<Arc<VaultConfig>> {
    let has_address = section.has("address");
    let address = section.parse("address");
    if !has_address {
        section.report("address", "required: the Vault server URL, such as https://vault.corp.internal:8200");
    }
    let ca = section.string("ca").map(PathBuf::from);
    if let Some(Err(problem)) = ca.as_deref().map(super::ca_file::validate) {
        section.report("ca", problem);
    }
    let auth_method = section.parse("auth_method").unwrap_or(VaultAuthMethod::Token);
    let mut credential = section.parse::<SecretSource>("credential");
    if matches!(credential, Some(SecretSource::Vault(_))) {
        section.report("credential", "must not be a `vault:` reference; use file:, env: or exec:");
    }
    if auth_method == VaultAuthMethod::Kubernetes && credential.is_none() {
        credential = Some(SecretSource::File(SERVICE_ACCOUNT_TOKEN_PATH.into()));
    }
    let role = section.string("role");
    match auth_method {
        VaultAuthMethod::Token if credential.is_none() => {
            section.report(
                "credential",
                "required; specify where to read the Vault token from, such as file:/run/vault/token",
            );
        }
        VaultAuthMethod::AppRole | VaultAuthMethod::Kubernetes if role.is_none() => {
            section.report("role", "required: the role ID (approle) or role name (kubernetes)");
        }
        _ => {}
    }
    let (namespace, auth_mount) = (section.string("namespace"), section.string("auth_mount"));
    section.finish();
    Some(Arc::new(VaultConfig {
        address: address?,
        ca,
        namespace,
        auth_method,
        auth_mount,
        role,
        credential,
        proxy,
    }))
}

/// Serializes the settings in the form that the config file uses.
pub(super) fn dump(config: &VaultConfig) -> Value {
    let VaultConfig { address, ca, namespace, auth_method, auth_mount, role, credential, proxy: _ } = config;
    let mut fields = json!({ "address": address.to_string(), "auth_method": auth_method.as_str() });
    let optional = [
        ("ca", json!(ca)),
        ("namespace", json!(namespace)),
        ("auth_mount", json!(auth_mount)),
        ("role", json!(role)),
        ("credential", json!(credential.as_ref().map(ToString::to_string))),
    ];
    for (key, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
        fields[key] = value;
    }
    fields
}
