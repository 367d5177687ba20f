//! Tests of config loading, overrides and reloading.

use serde_json::json;

use super::*;

fn minimal_overrides() -> ConfigOverrides {
    ConfigOverrides::default().with(json!({"gateways": ["https://gw.example.com"]}))
}

fn write_config(text: &str) -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("agent.yaml");
    std::fs::write(&path, text).unwrap();
    (folder, path)
}

#[test]
fn defaults_need_only_a_gateway() {
    let config = AgentConfig::load(None, minimal_overrides()).unwrap();
    assert_eq!(config.gateways[0].to_string(), "https://gw.example.com:443");
    assert_eq!(config.tunnels..=config.max_tunnels, 2..=8);
    assert_eq!(
        (config.peer_listen.0, config.peer_relay),
        ("[::]:7400".parse().ok(), true)
    );
    assert_eq!(config.reloadable.drain_timeout, Duration::from_secs(30));
    assert!(config.reloadable.egress.is_empty() && config.reloadable.allowed_peers.is_empty());
    assert!(!config.name.is_empty() && config.app.is_none());
}

#[test]
fn missing_gateway_is_an_error() {
    let error = AgentConfig::load(None, ConfigOverrides::default())
        .unwrap_err()
        .to_string();
    assert_eq!(
        error,
        "agent configuration: 1 error\n  gateways: required: at least one gateway URL, such as https://gateway.example.com"
    );
}

#[test]
fn empty_allow_lists_are_rejected() {
    for (egress, key) in [
        ("{allow: []}", "allow"),
        ("{allow: }", "allow"),
        ("{peers: []}", "peers"),
        ("{allow: [], deny: [], peers: []}", "allow"),
    ] {
        let (_folder, path) = write_config(&format!("egress: {egress}\n"));
        let error = AgentConfig::load(Some(&path), minimal_overrides())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("line 1: egress.{key}: must not be empty")),
            "{error}"
        );
    }
}

#[test]
fn denied_hostnames_are_limited() {
    let names = |count: usize| {
        let names = (0..count)
            .map(|number| format!("h{number}.corp"))
            .collect::<Vec<_>>()
            .join(", ");
        let (_folder, path) = write_config(&format!(
            "gateways: [https://a]\negress: {{deny: [10.0.0.0/8, {names}]}}\n"
        ));
        AgentConfig::load(Some(&path), ConfigOverrides::default())
    };
    assert!(names(256).is_ok());
    let message = names(257).unwrap_err().to_string();
    assert!(
        message.contains("egress.deny: too many hostnames (257); the limit is 256"),
        "{message}"
    );
}

#[test]
fn overrides_take_precedence_over_file() {
    let (_folder, path) =
        write_config("gateways: [https://a]\nname: file\ntunnels: 3\ndrain_timeout: 1m\n");
    let flags = ConfigOverrides::default().with(json!({"name": "flag", "tunnels": "4"}));
    let config = AgentConfig::load(Some(&path), flags).unwrap();
    assert_eq!((config.name.as_str(), config.tunnels), ("flag", 4));
    assert_eq!(config.max_tunnels, 4);
    assert_eq!(config.reloadable.drain_timeout, Duration::from_secs(60));
}

#[test]
fn app_host_and_port_define_quick_start_resource() {
    let flags = minimal_overrides().with(json!({
        "name": "Acme MS SQL",
        "app.host": "db.corp",
        "app.port": "1433",
    }));
    let app = AgentConfig::load(None, flags).unwrap().app.unwrap();
    assert_eq!(
        (app.name.as_str(), app.target.to_string().as_str()),
        ("acme-ms-sql", "db.corp:1433")
    );
    let half = minimal_overrides().with(json!({"app.host": "db.corp"}));
    let error = AgentConfig::load(None, half).unwrap_err().to_string();
    assert!(error.contains("app.port: required"), "{error}");
    let bad = minimal_overrides().with(json!({"app.host": "db", "app.port": "many"}));
    let error = AgentConfig::load(None, bad).unwrap_err().to_string();
    assert!(
        error.contains("1 error\n  flag or environment variable: app.port: expected an integer"),
        "{error}"
    );
}

#[test]
fn dump_round_trips_and_omits_token() {
    let flags = minimal_overrides().with(json!({"token": "eyJsecret"}));
    let config = AgentConfig::load(None, flags).unwrap();
    let dump = config.dump();
    assert!(
        !dump.contains("eyJsecret") && !format!("{config:?}").contains("eyJsecret"),
        "{dump}"
    );
    let (_folder, path) = write_config(&dump);
    let reloaded = AgentConfig::load(Some(&path), ConfigOverrides::default()).unwrap();
    assert_eq!(reloaded.dump(), dump);
}

#[test]
fn token_file_is_read_lazily() {
    let flags = minimal_overrides().with(json!({"token": "@/nowhere/token"}));
    let token = AgentConfig::load(None, flags).unwrap().token.unwrap();
    assert!(token.read().is_err());
    assert_eq!(
        RegistrationToken::from(" abc \n".to_owned())
            .read()
            .unwrap(),
        "abc"
    );
}

#[test]
fn reload_applies_reloadable_keys_and_lists_the_rest() {
    let (_folder, path) = write_config("gateways: [https://a]\n");
    let config = AgentConfig::load(Some(&path), ConfigOverrides::default()).unwrap();
    std::fs::write(
        &path,
        "gateways: [https://b]\negress: {deny: [10.0.0.1]}\ntunnels: 3\nlog: {filter: debug}\n",
    )
    .unwrap();
    let reload = config.reload().unwrap();
    assert_eq!(reload.needs_restart, ["gateways", "tunnels"]);
    assert_eq!(reload.reloadable.egress.deny.len(), 1);
    assert_eq!(reload.reloadable.log_filter, "debug");
    let text = "gateways: [https://a]\ntoken: new\nlimits: {sessions: 1}\nlog: {format: json}";
    std::fs::write(&path, text).unwrap();
    assert_eq!(
        config.reload().unwrap().needs_restart,
        ["token", "limits.sessions", "log.format"]
    );
    std::fs::write(&path, "gateways: [https://a]\nveto: {deny: []}\n").unwrap();
    let error = config.reload().unwrap_err().to_string();
    assert!(
        error.contains("agent.yaml: 1 error\n  line 2: veto: unknown key")
            && error.contains("egress"),
        "{error}"
    );
    std::fs::write(&path, "gateways: {}\n").unwrap();
    assert!(
        config.reload().is_err(),
        "an invalid file must fail the reload"
    );
}

#[test]
fn gateway_url_requires_https_and_defaults_port() {
    for (text, expected) in [
        ("https://gw.corp", "https://gw.corp:443"),
        ("https://gw.corp/", "https://gw.corp:443"),
        ("https://127.0.0.1:8443", "https://127.0.0.1:8443"),
        ("https://[::1]:8443", "https://[::1]:8443"),
        ("https://[::1]", "https://[::1]:443"),
    ] {
        assert_eq!(text.parse::<GatewayUrl>().unwrap().to_string(), expected);
    }
    for text in [
        "gw.corp",
        "http://gw.corp",
        "https://",
        "https://gw.corp/path",
        "https://gw.corp:0",
    ] {
        assert!(text.parse::<GatewayUrl>().is_err(), "{text}");
    }
}
