//! Writes the effective configuration as a file that reads back the same.

use std::{path::Path, time::Duration};

use serde_json::{Map, Value, json};
use warren_core::fields::format_duration;
use warren_store::StoreLocation;

use super::{Alias, GatewayConfig, OperatorKeySource, notify, oidc};

pub(super) fn yaml(config: &GatewayConfig) -> String {
    serde_saphyr::to_string(&tree(config))
        .unwrap_or_else(|error| format!("# failed to serialize the configuration: {error}\n"))
}

fn tree(config: &GatewayConfig) -> Value {
    let mut root = Map::new();
    let mut put = |key: &str, value: Option<Value>| {
        root.extend(value.map(|value| (key.to_owned(), value)));
    };
    put("data_dir", Some(path(&config.data_dir)));
    put("listen", Some(json!(config.listen)));
    put("public_url", config.public_url.as_ref().map(|url| json!(url.to_string())));
    let aliases: Vec<_> = config.aliases.iter().map(Alias::as_str).collect();
    put("aliases", (!aliases.is_empty()).then(|| json!(aliases)));
    put("domain", config.domain.as_ref().map(|domain| json!(domain.as_str())));
    put("trust_source_networks", Some(json!(config.trust_source_networks)));
    let caller = config.caller_certificate.as_ref();
    put("caller_cert", caller.map(|files| path(&files.certificate)));
    put("caller_key", caller.map(|files| path(&files.key)));
    put("internal_url", config.internal_url.as_ref().map(|url| json!(url.to_string())));
    put("metrics", config.metrics.map(|address| json!(address)));
    put("ready_file", config.ready_file.as_deref().map(path));
    put("store", Some(json!(config.store.to_string())));
    let password_file = match &config.store {
        StoreLocation::Postgres(url) => url.password_file(),
        StoreLocation::Sqlite(_) => None,
    };
    put("store_password_file", password_file.map(|file| path(file)));
    put(
        "operator_key_file",
        match &config.operator_key {
            OperatorKeySource::File(file) => Some(path(file)),
            OperatorKeySource::Text(_) => None,
        },
    );
    let ingress = &config.ingress;
    put(
        "ingress",
        Some(json!({
            "dead_peer_timeout": time(ingress.dead_peer_timeout),
            "host": ingress.host,
            "allowed_addresses": ingress.allowed_addresses,
            "allowed_ports": ingress.allowed_ports.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "ports": ingress.ports.to_string(),
        })),
    );
    put("certificate_lifetime", Some(time(config.certificate_lifetime)));
    put("token_lifetime", Some(time(config.token_lifetime)));
    put("max_caller_lifetime", config.max_caller_lifetime.map(time));
    put("audit_retention", Some(time(config.audit_retention)));
    put("drain_timeout", Some(time(config.drain_timeout)));
    put("threads", config.threads.map(|threads| json!(threads.count())));
    put("agent_wait_timeout", Some(time(config.agent_wait_timeout)));
    let tunnel = &config.tunnel;
    put("rustls_only", Some(json!(config.rustls_only)));
    put(
        "tunnel",
        Some(json!({
            "ping_interval": time(tunnel.ping_interval),
            "suspect_timeout": time(tunnel.suspect_timeout),
            "dead_timeout": time(tunnel.dead_timeout),
            "echo_interval": time(tunnel.echo_interval),
            "resume_timeout": time(tunnel.resume_timeout),
        })),
    );
    let limits = &config.limits;
    put(
        "limits",
        Some(json!({
            "unauthenticated_connections": limits.unauthenticated_connections,
            "connections": limits.connections,
            "tunnels": limits.tunnels,
            "sessions": limits.sessions,
            "preconnect": limits.preconnect,
            "enrollments_per_second": limits.enrollments_per_second,
        })),
    );
    put("notify", (!config.notify.is_empty()).then(|| notify::dump(&config.notify)));
    put("access_log", Some(json!(config.access_log.to_string())));
    put("log", Some(json!({"filter": config.log.filter, "format": config.log.format.as_str()})));
    put("otlp", Some(config.otlp.dump()));
    put("oidc", config.oidc.as_ref().map(oidc::dump));
    Value::Object(root)
}

pub(super) fn path(path: &Path) -> Value {
    json!(path.display().to_string())
}

pub(super) fn time(time: Duration) -> Value {
    json!(format_duration(time))
}
