//! Parses the `vault` section: the server's address and the agent's auth method.

use std::{path::PathBuf, sync::Arc};

use serde_json::{Value, json};
use warren_core::fields::Fields;
use warren_net::dial::ViaProxy;
use warren_secrets::{Method, Place, VaultAccess};

/// Where Kubernetes mounts a pod's service account token.
const ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

pub(super) fn read(mut section: Fields<'_>, proxy: Option<ViaProxy>) -> Option<Arc<VaultAccess>> {
    let has_address = section.has("address");
    let address = section.parse("address");
    if !has_address {
        section.note("address", "required: the Vault server URL, such as https://vault.corp.internal:8200");
    }
    let ca = section.text("ca").map(PathBuf::from);
    if let Some(Err(problem)) = ca.as_deref().map(super::ca_file::validate) {
        section.note("ca", problem);
    }
    let method = section.parse("auth_method").unwrap_or(Method::Token);
    let mut credential = section.parse::<Place>("credential");
    if matches!(credential, Some(Place::Vault(_))) {
        section.note("credential", "must not be a `vault:` reference; use file:, env: or exec:");
    }
    if method == Method::Kubernetes && credential.is_none() {
        credential = Some(Place::File(ACCOUNT_TOKEN.into()));
    }
    let role = section.text("role");
    match method {
        Method::Token if credential.is_none() => {
            section.note(
                "credential",
                "required; specify where to read the Vault token from, such as file:/run/vault/token",
            );
        }
        Method::AppRole | Method::Kubernetes if role.is_none() => {
            section.note("role", "required: the role ID (approle) or role name (kubernetes)");
        }
        _ => {}
    }
    let (namespace, mount) = (section.text("namespace"), section.text("auth_mount"));
    section.finish();
    Some(Arc::new(VaultAccess { address: address?, ca, namespace, method, mount, role, credential, proxy }))
}

/// What [`read`] can read.
pub(super) fn dump(access: &VaultAccess) -> Value {
    let VaultAccess { address, ca, namespace, method, mount, role, credential, proxy: _ } = access;
    let mut told = json!({ "address": address.to_string(), "auth_method": method.as_str() });
    let optional = [
        ("ca", ca.as_ref().map(|path| json!(path))),
        ("namespace", namespace.as_ref().map(|name| json!(name))),
        ("auth_mount", mount.as_ref().map(|name| json!(name))),
        ("role", role.as_ref().map(|name| json!(name))),
        ("credential", credential.as_ref().map(|place| json!(place.to_string()))),
    ];
    for (key, value) in optional {
        if let Some(value) = value {
            told[key] = value;
        }
    }
    told
}
