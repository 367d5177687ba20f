//! Tests of config loading, overrides and reloading.

use super::*;

fn overrides() -> Overrides {
    Overrides { gateways: vec!["https://gw.example.com".into()], ..Overrides::default() }
}

fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("agent.yaml");
    std::fs::write(&path, text).unwrap();
    (folder, path)
}

#[test]
fn defaults_need_only_a_gateway() {
    let config = AgentConfig::load(None, overrides()).unwrap();
    assert_eq!(config.gateways[0].to_string(), "https://gw.example.com:443");
    assert_eq!(config.tunnels, 2);
    assert_eq!(config.peer_listen.port(), 7400);
    assert_eq!(config.live.drain_timeout, Duration::from_secs(30));
    assert!(config.live.egress.is_empty() && config.live.peers.is_empty());
    assert!(!config.name.is_empty() && config.app.is_none());
}

#[test]
fn five_mistakes_are_told_at_once() {
    let (_folder, path) = file(
        "gateways: [http://gw.example.com]\npeer_listen: 7400\ntunnels: 9\negress:\n  deny: [10.0.0.0/40]\nhealth_check: {interval: soon}\nmetrix: 1\n",
    );
    let error = AgentConfig::load(Some(&path), Overrides::default()).unwrap_err().to_string();
    for part in [
        "6 errors",
        "gateways[0]: invalid gateway URL `http://gw.example.com`",
        "peer_listen: invalid address `7400`: expected IP:PORT",
        "tunnels: expected an integer from 1 to 8, found 9",
        "egress.deny[0]: invalid pattern `10.0.0.0/40`",
        "health_check.interval: invalid duration `soon`",
        "metrix: unknown key, did you mean `metrics`?",
    ] {
        assert!(error.contains(part), "{part} in {error}");
    }
}

#[test]
fn no_gateway_is_a_mistake_of_its_own() {
    let error = AgentConfig::load(None, Overrides::default()).unwrap_err().to_string();
    assert_eq!(
        error,
        "agent configuration: 1 error\n  gateways: required: at least one gateway URL, such as https://gateway.example.com"
    );
}

#[test]
fn denied_names_are_looked_up_so_they_have_a_bound() {
    let names = |count: usize| {
        let names = (0..count).map(|number| format!("h{number}.corp")).collect::<Vec<_>>().join(", ");
        let (_folder, path) =
            file(&format!("gateways: [https://a]\negress: {{deny: [10.0.0.0/8, {names}]}}\n"));
        AgentConfig::load(Some(&path), Overrides::default())
    };
    assert!(names(256).is_ok());
    let told = names(257).unwrap_err().to_string();
    assert!(told.contains("egress.deny: too many hostnames (257); the limit is 256"), "{told}");
}

#[test]
fn overrides_win_over_the_file() {
    let (_folder, path) = file("gateways: [https://a]\nname: file\ntunnels: 3\ndrain_timeout: 1m\n");
    let over = Overrides { name: Some("flag".into()), tunnels: Some("4".into()), ..Overrides::default() };
    let config = AgentConfig::load(Some(&path), over).unwrap();
    assert_eq!((config.name.as_str(), config.tunnels), ("flag", 4));
    assert_eq!(config.live.drain_timeout, Duration::from_secs(60));
}

#[test]
fn the_quick_start_declares_one_resource() {
    let over = Overrides {
        name: Some("Acme MS SQL".into()),
        app_host: Some("db.corp".into()),
        app_port: Some("1433".into()),
        ..overrides()
    };
    let app = AgentConfig::load(None, over).unwrap().app.unwrap();
    assert_eq!((app.name.as_str(), app.target.to_string().as_str()), ("acme-ms-sql", "db.corp:1433"));
    let half = Overrides { app_host: Some("db.corp".into()), ..overrides() };
    let error = AgentConfig::load(None, half).unwrap_err().to_string();
    assert!(error.contains("app.port: required"), "{error}");
    let bad = Overrides { app_host: Some("db".into()), app_port: Some("many".into()), ..overrides() };
    let error = AgentConfig::load(None, bad).unwrap_err().to_string();
    assert!(
        error.contains("1 error\n  flag or environment variable: app.port: expected an integer"),
        "{error}"
    );
}

#[test]
fn a_dump_reads_back_and_hides_the_token() {
    let over = Overrides { token: Some("eyJsecret".to_owned().into()), ..overrides() };
    let config = AgentConfig::load(None, over).unwrap();
    let dump = config.dump();
    assert!(!dump.contains("eyJsecret") && !format!("{config:?}").contains("eyJsecret"), "{dump}");
    let (_folder, path) = file(&dump);
    let again = AgentConfig::load(Some(&path), Overrides::default()).unwrap();
    assert_eq!(again.dump(), dump);
}

#[test]
fn a_token_file_is_read_only_when_it_is_needed() {
    let over = Overrides { token: Some("@/nowhere/token".to_owned().into()), ..overrides() };
    let token = AgentConfig::load(None, over).unwrap().token.unwrap();
    assert!(token.read().is_err());
    assert_eq!(Token::from(" abc \n".to_owned()).read().unwrap(), "abc");
}

#[test]
fn a_reload_takes_what_may_change_and_names_the_rest() {
    let (_folder, path) = file("gateways: [https://a]\n");
    let config = AgentConfig::load(Some(&path), Overrides::default()).unwrap();
    std::fs::write(
        &path,
        "gateways: [https://b]\negress: {deny: [10.0.0.1]}\ntunnels: 3\nlog: {filter: debug}\n",
    )
    .unwrap();
    let reload = config.reload().unwrap();
    assert_eq!(reload.needs_restart, ["gateways", "tunnels"]);
    assert_eq!(reload.live.egress.deny.len(), 1);
    assert_eq!(reload.live.log.as_deref(), Some("debug"));
    std::fs::write(&path, "gateways: [https://a]\nveto: {deny: []}\n").unwrap();
    let error = config.reload().unwrap_err().to_string();
    assert!(
        error.ends_with("agent.yaml: 1 error\n  line 2: veto: unknown key, did you mean `egress`?"),
        "{error}"
    );
    std::fs::write(&path, "gateways: {}\n").unwrap();
    assert!(config.reload().is_err(), "an invalid file must fail the reload");
}

#[test]
fn gateways_are_https_with_any_port() {
    for (text, shown) in [
        ("https://gw.corp", "https://gw.corp:443"),
        ("https://gw.corp/", "https://gw.corp:443"),
        ("https://127.0.0.1:8443", "https://127.0.0.1:8443"),
        ("https://[::1]:8443", "https://[::1]:8443"),
        ("https://[::1]", "https://[::1]:443"),
    ] {
        assert_eq!(text.parse::<GatewayUrl>().unwrap().to_string(), shown);
    }
    for text in ["gw.corp", "http://gw.corp", "https://", "https://gw.corp/path", "https://gw.corp:0"] {
        assert!(text.parse::<GatewayUrl>().is_err(), "{text}");
    }
}

#[test]
fn the_export_of_spans_may_be_wholly_in_the_environment_and_is_not_shown() {
    let otlp = OtlpOverrides {
        endpoint: Some("http://otel".into()),
        environment_headers: Some("authorization=Bearer%20hush".into()),
        ..OtlpOverrides::default()
    };
    let (_folder, path) = file("gateways: [https://a]\notlp: {sample_ratio: 0.5}\n");
    let over = Overrides { otlp, ..Overrides::default() };
    let config = AgentConfig::load(Some(&path), over).unwrap();
    assert_eq!(config.otlp.headers[0].name(), "authorization");
    assert_eq!(config.otlp.sample_ratio.share(), 0.5);
    assert!(!format!("{}{config:?}", config.dump()).contains("hush"));
    std::fs::write(&path, "gateways: [https://a]\notlp: {sample_ratio: 0.5, ca: none.pem}\n").unwrap();
    let told = config.reload().unwrap_err().to_string();
    assert!(told.contains("otlp.ca: requires an https:// collector"), "{told}");
    std::fs::write(&path, "gateways: [https://a]\notlp: {sample_ratio: 1}\n").unwrap();
    assert_eq!(config.reload().unwrap().needs_restart, ["otlp"]);
}
