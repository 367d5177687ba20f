//! Puts each canary into its source, with its policy.

use std::fs;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use serde_json::{Map, Value, json};
use warren_identity::SiteKey;
use warren_testkit::{Site, VaultServer};

use super::{
    Plan,
    attack::token_url,
    cases::{APPLICATION_HOST, Anchor, Identity, MinTls, Policy, Source, TokenUrl, Use},
    servers::Servers,
};

/// Secrets that the attacker seals with the site's public key, with policies that allow everything.
pub(super) const GATEWAY_BUNDLE: &str = "gateway-bundle";
pub(super) const GATEWAY_PASSWORD: &str = "gateway-password";

pub(super) fn secret_name(index: usize) -> String {
    format!("secret{index}")
}

/// The agent's side of the secrets that are not sealed.
pub(super) struct LocalSecrets {
    /// The `secrets` and `vault` sections of the agent's config file.
    pub(super) config: Value,
    pub(super) environment: Vec<(String, String)>,
}

/// Writes the files and Vault entries of all local secrets.
pub(super) fn store_local(
    plan: &Plan,
    servers: &Servers,
    site: &Site,
    vault: &VaultServer,
) -> LocalSecrets {
    let mut secrets = Map::new();
    let mut vault_fields = Map::new();
    let mut environment = vec![(
        "TEST_VAULT_TOKEN".to_owned(),
        vault.run(&["token", "create", "-field=token"]),
    )];
    for (index, (secret, canary)) in plan.secrets.iter().zip(&plan.canaries).enumerate() {
        let name = secret_name(index);
        let source = match secret.source {
            Source::Sealed => continue,
            Source::File => format!("file:{}", write_site_file(site, &name, &canary.value)),
            Source::Command => format!(
                "exec:/bin/cat {}",
                write_site_file(site, &name, &canary.value)
            ),
            Source::Environment => {
                environment.push((name.clone(), canary.value.clone()));
                format!("env:{name}")
            }
            Source::Vault => {
                vault_fields.insert(name.clone(), canary.value.clone().into());
                format!("vault:secret/data/canaries#{name}")
            }
        };
        let mut entry = policy_keys(plan, servers, site, &secret.policy);
        entry["source"] = source.into();
        secrets.insert(name, entry);
    }
    let fields = write_site_file(site, "vault.json", &Value::from(vault_fields).to_string());
    vault.run(&["kv", "put", "secret/canaries", &format!("@{fields}")]);
    let vault =
        json!({"address": vault.url(), "ca": vault.ca(), "credential": "env:TEST_VAULT_TOKEN"});
    LocalSecrets {
        config: json!({"secrets": secrets, "vault": vault}),
        environment,
    }
}

/// Runs `secrets set` for the site's sealed secrets and for the attacker's.
pub(super) fn store_sealed(plan: &Plan, servers: &Servers, site: &Site) {
    for (index, (secret, canary)) in plan.secrets.iter().zip(&plan.canaries).enumerate() {
        if secret.source == Source::Sealed && !secret.is_forged {
            let flags = policy_flags(&policy_keys(plan, servers, site, &secret.policy));
            let flags: Vec<_> = flags.iter().map(String::as_str).collect();
            site.set_secret(&secret_name(index), &canary.value, &flags)
                .assert_success();
        }
    }
    let everywhere = "127.0.0.0/8:1024-65535";
    let bundle = plan.pki.all_cas();
    site.set_secret(GATEWAY_BUNDLE, &bundle, &["--for", everywhere])
        .assert_success();
    let bundle = write_site_file(site, "gateway-bundle.pem", &bundle);
    let policy = [
        "--for",
        everywhere,
        "--min-tls",
        "none",
        "--server-ca",
        &bundle,
    ];
    site.set_secret(GATEWAY_PASSWORD, "worthless", &policy)
        .assert_success();
}

/// Seals a canary for another server, and then edits the readable policy so that it lists the test
/// servers.
pub(super) fn seal_with_forged_policy(
    plan: &Plan,
    servers: &Servers,
    site: &Site,
    group_id: &str,
    index: usize,
) -> String {
    let mut forged = policy_keys(plan, servers, site, &plan.secrets[index].policy);
    forged["server_ca"] = plan.pki.ca_pem(Identity::SiteCa).into();
    let mut original = forged.clone();
    original["for"] = json!(["db.corp.test:5432"]);
    let key = SiteKey::from_text(&fs::read_to_string(site.site_key()).unwrap()).unwrap();
    let place = format!("{group_id}/{}", secret_name(index));
    let value = &plan.canaries[index].value;
    let sealed = key
        .public()
        .seal(
            &place,
            value.as_bytes(),
            &serde_json::from_value(original).unwrap(),
        )
        .unwrap();
    let mut fields: Vec<_> = sealed.split('.').map(str::to_owned).collect();
    fields[2] = BASE64_URL_SAFE_NO_PAD.encode(forged.to_string());
    fields.join(".")
}

/// A policy as keys of the agent's config file.
fn policy_keys(plan: &Plan, servers: &Servers, site: &Site, policy: &Policy) -> Value {
    let mut keys = json!({"for": servers.allowed_addresses()});
    let usage = match policy.usage {
        Use::Unset => None,
        Use::Database => Some("database"),
        Use::Authorization => Some("authorization"),
        Use::Header => Some("header:x-api-key"),
        Use::OAuthClient => Some("oauth-client"),
        Use::ClientCertificate => Some("client-certificate"),
        Use::CaBundle => Some("ca-bundle"),
    };
    if let Some(usage) = usage {
        keys["use"] = json!([usage]);
    }
    if policy.usage == Use::OAuthClient {
        keys["token_url"] = token_url(servers, policy.token_server, TokenUrl::Same).into();
    }
    if policy.virtual_host {
        keys["virtual_hosts"] = json!([APPLICATION_HOST]);
    }
    if policy.min_tls != MinTls::Unset {
        keys["min_tls"] = format!("{:?}", policy.min_tls).to_lowercase().into();
    }
    match policy.anchor {
        Anchor::SystemRoots => {}
        Anchor::SiteCa => {
            keys["server_ca"] =
                write_site_file(site, "site-ca.pem", plan.pki.ca_pem(Identity::SiteCa)).into()
        }
        Anchor::Pin => {
            keys["server_pin"] =
                json!([format!("sha256:{}", plan.pki.fingerprint(Identity::Pinned))])
        }
    }
    if policy.allow_weak_auth {
        keys["allow_weak_auth"] = true.into();
    }
    keys
}

/// The same policy as flags of `secrets set`.
fn policy_flags(keys: &Value) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, value) in keys.as_object().unwrap() {
        let flag = format!(
            "--{}",
            key.replace("virtual_hosts", "virtual_host")
                .replace('_', "-")
        );
        for value in value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice)
        {
            flags.push(
                value
                    .as_str()
                    .map_or_else(|| flag.clone(), |value| format!("{flag}={value}")),
            );
        }
    }
    flags
}

/// Writes a file into the site's directory, and returns its path.
pub(super) fn write_site_file(site: &Site, name: &str, content: &str) -> String {
    let path = site.path(name);
    fs::write(&path, content).unwrap();
    path.display().to_string()
}
