//! The effective configuration, for people.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use warren_core::fields::format_duration as time;

use super::{AgentConfig, Token};

pub(super) fn dump(config: &AgentConfig) -> String {
    let live = &config.live;
    let mut root = BTreeMap::from([
        ("data_dir", json!(config.data_dir)),
        ("gateways", config.gateways.iter().map(|url| Value::String(url.to_string())).collect()),
        ("name", json!(config.name)),
        ("peer_listen", json!(config.peer_listen)),
        ("tunnels", json!(config.tunnels)),
        ("resume_timeout", json!(time(config.resume_timeout))),
        ("rustls_only", json!(config.rustls_only)),
        ("raft_profile", json!(config.raft_profile.as_str())),
        ("egress", json!({"allow": live.egress.allow, "deny": live.egress.deny, "peers": live.peers})),
        ("drain_timeout", json!(time(live.drain_timeout))),
        ("dial_timeout", json!(time(live.dial_timeout))),
        ("dead_peer_timeout", json!(time(live.dead_peer_timeout))),
        ("health_check", json!({"interval": time(live.probe_interval), "timeout": time(live.probe_timeout)})),
        ("otlp", config.otlp.dump()),
        (
            "log",
            json!({"filter": live.log.as_deref().unwrap_or("info"), "format": config.log_format.as_str()}),
        ),
        ("remote_logs", json!(live.remote_logs)),
        ("status_page", json!(live.status_page.as_str())),
        ("limits", json!({"sessions": config.sessions_max, "pending_dials": config.pending_dials_max})),
    ]);
    let optional = [
        ("ca", config.ca.as_ref().map(|path| json!(path))),
        ("extra_ca", (!config.extra_ca.is_empty()).then(|| json!(config.extra_ca))),
        ("site_key", config.site_key.as_ref().map(|path| json!(path))),
        ("proxy", config.way.dump()),
        (
            "token",
            config.token.as_ref().and_then(Token::file).map(|path| json!(format!("@{}", path.display()))),
        ),
        ("peer_advertise", config.peer_advertise.as_ref().map(|place| json!(place))),
        ("threads", config.threads.map(|threads| json!(threads.count()))),
        ("metrics", config.metrics.map(|address| json!(address))),
        ("secrets", (!live.secrets.local.is_empty()).then(|| super::secrets::dump(&live.secrets.local))),
        ("vault", live.secrets.vault.as_deref().map(super::vault::dump)),
        ("commands", (!live.commands.is_empty()).then(|| super::commands::dump(&live.commands))),
        ("folders", (!live.folders.is_empty()).then(|| super::folders::dump(&live.folders))),
        (
            "kubernetes",
            config.kubernetes.as_ref().map(|kubernetes| {
                json!({
                    "pod": kubernetes.pod.to_string(),
                    "api_server": kubernetes.api_server,
                    "service_account_dir": kubernetes.service_account_dir,
                })
            }),
        ),
        ("app", config.app.as_ref().map(|app| json!({"host": app.target.host(), "port": app.target.port()}))),
    ];
    root.extend(optional.into_iter().filter_map(|(key, value)| Some((key, value?))));
    serde_saphyr::to_string(&root)
        .unwrap_or_else(|error| format!("# failed to serialize the configuration: {error}\n"))
}
