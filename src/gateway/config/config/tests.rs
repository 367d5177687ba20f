use serde_json::json;

use super::*;

fn parse(text: &str) -> Result<GatewayConfig, ConfigError> {
    GatewayConfig::parse("gateway.yaml", text, &GatewayOverrides::default())
}

#[test]
fn empty_file_yields_defaults() {
    assert_eq!(parse("").unwrap(), GatewayConfig::default());
}

#[test]
fn dumped_config_round_trips() {
    let text = "data_dir: /tmp/w\nlisten: 127.0.0.1:0\npublic_url: https://gw.example\nmetrics: 127.0.0.1:0\n\
                ingress: {host: 0.0.0.0, ports: 20000-20010, allowed_addresses: [10.0.0.1]}\ntunnel: {echo_interval: 500ms}\n\
                ephemeral_timeout: 2h\nlimits: {sessions: 7}\naccess_log: /tmp/s\nlog: {format: json}\n";
    let config = parse(text).unwrap();
    assert_eq!(
        config.store,
        StoreLocation::Sqlite("/tmp/w/gateway.db".into())
    );
    assert_eq!(parse(&config.dump()).unwrap(), config, "{}", config.dump());
    assert_eq!(
        parse(&GatewayConfig::default().dump()).unwrap(),
        GatewayConfig::default()
    );
}

#[test]
fn oidc_section_is_parsed_and_validated() {
    let login = "issuer: https://login.example:8443/realms/a, client_id: warren";
    let rule = "claim: groups, value: ops, role: operator, group: acme/site";
    let config = parse(&format!("oidc: {{{login}, roles: [{{{rule}}}]}}")).unwrap();
    let oidc = config.oidc.as_ref().unwrap();
    assert_eq!(
        (oidc.issuer_host(), oidc.roles[0].group.as_deref()),
        ("login.example:8443", Some("acme/site"))
    );
    assert_eq!(parse(&config.dump()).unwrap(), config, "{}", config.dump());
    let empty = parse(&format!("oidc: {{{login}, scopes: [], roles: []}}")).unwrap();
    assert_eq!(parse(&empty.dump()).unwrap(), empty);
    for (text, path) in [
        (
            "issuer: http://login.example, client_id: w, roles: []".to_owned(),
            "oidc.issuer",
        ),
        (
            format!("{login}, session_ttl: 2d, roles: []"),
            "oidc.session_ttl",
        ),
        (format!("{login}, ca: /nowhere, roles: []"), "oidc.ca"),
        (login.to_owned(), "oidc.roles"),
        (
            format!("{login}, roles: [{{{rule}, customer: acme}}]"),
            "oidc.roles[0].group",
        ),
        (
            format!("{login}, roles: [{{claim: a, value: b, role: admin, customer: }}]"),
            "oidc.roles[0].customer",
        ),
        (
            format!("{login}, roles: [{{claim: a, value: b, role: admin, group: }}]"),
            "oidc.roles[0].group",
        ),
        (
            format!("{login}, client_secret: hush, roles: []"),
            "oidc.client_secret",
        ),
    ] {
        let error = parse(&format!("oidc: {{{text}}}")).unwrap_err();
        let paths: Vec<_> = error
            .problems
            .iter()
            .map(|problem| problem.path.as_str())
            .collect();
        assert_eq!(paths, [path], "{error}");
        assert!(!error.to_string().contains("hush"));
    }
}

#[test]
fn errors_name_their_key_and_source() {
    let operator_key = GatewayOverrides {
        operator_key: Some("short".into()),
        ..GatewayOverrides::default()
    };
    let ports = GatewayOverrides::default().with(json!({"ingress.ports": "9-1"}));
    let none = GatewayOverrides::default();
    for (text, overrides, expected) in [
        ("listen: 127.0.0.1", &none, "line 1: listen:"),
        (
            "limits:\n  sessions: many",
            &none,
            "line 2: limits.sessions:",
        ),
        (
            "tunnel: {echo_interval: 1h}",
            &none,
            "line 1: tunnel.echo_interval:",
        ),
        (
            "certificate_lifetime: 91d",
            &none,
            "line 1: certificate_lifetime:",
        ),
        (
            "quotas: {users: 0, groups: }",
            &none,
            "1 error\n  line 1: quotas.users:",
        ),
        ("store: postgres://u:se/cret@h/db", &none, "percent-encode"),
        ("", &ports, "flag or environment variable: ingress.ports:"),
        ("", &operator_key, "WARREN_OPERATOR_KEY:"),
    ] {
        let error = GatewayConfig::parse("gateway.yaml", text, overrides)
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("cret@"), "{error}");
    }
}

#[test]
fn permitted_addresses_are_ingress_host_and_allowed_addresses() {
    let permits = |settings: &str, address: &str| {
        parse(&format!("ingress: {settings}"))
            .unwrap()
            .ingress
            .permits_listen_address(address.parse().unwrap())
    };
    for (settings, permitted, denied) in [
        (
            "{}",
            &["127.0.0.1", "::ffff:127.0.0.1"][..],
            &["0.0.0.0", "127.0.0.2", "::", "::1", "10.0.0.1"][..],
        ),
        (
            "{allowed_addresses: ['::ffff:10.0.0.1']}",
            &["10.0.0.1"],
            &["10.0.0.2"],
        ),
        (
            "{allowed_addresses: [10.0.0.1, '::1']}",
            &["127.0.0.1", "10.0.0.1", "::1"],
            &["0.0.0.0", "10.0.0.2", "::"],
        ),
        ("{host: 0.0.0.0}", &["0.0.0.0", "10.0.0.1"], &["::", "::1"]),
        (
            "{allowed_addresses: '::'}",
            &["::", "::1", "0.0.0.0", "10.0.0.1"],
            &[],
        ),
    ] {
        for (addresses, expected) in [(permitted, true), (denied, false)] {
            for address in addresses {
                assert_eq!(permits(settings, address), expected, "{settings} {address}");
            }
        }
    }
}

#[test]
fn permitted_ports_are_the_range_and_the_allowed_ports() {
    let config = parse("ingress: {ports: 20000-20010, allowed_ports: [5432, 8000-8001]}").unwrap();
    for port in [0, 5432, 8000, 8001, 20_000, 20_010] {
        assert!(config.ingress.permits_listen_port(port), "{port}");
    }
    for port in [80, 5433, 8002, 19_999, 20_011] {
        assert!(!config.ingress.permits_listen_port(port), "{port}");
    }
    assert_eq!(parse(&config.dump()).unwrap(), config);
}

#[test]
fn access_log_accepts_off_log_or_path() {
    for (text, expected) in [
        ("off", AccessLogTarget::Off),
        ("'off'", AccessLogTarget::Off),
        ("false", AccessLogTarget::Off),
        ("log", AccessLogTarget::Log),
        ("/var/log/s", AccessLogTarget::File("/var/log/s".into())),
    ] {
        assert_eq!(
            parse(&format!("access_log: {text}")).unwrap().access_log,
            expected,
            "{text}"
        );
    }
    for invalid in ["on", "true", "''"] {
        let error = parse(&format!("access_log: {invalid}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("access_log: expected `off`, `log` or a file path"),
            "{error}"
        );
    }
}

#[test]
fn flags_override_config_file() {
    let flags = json!({"data_dir": "/srv/w", "listen": "127.0.0.1:9", "drain_timeout": "5s"});
    let overrides = GatewayOverrides::default().with(flags);
    let config = GatewayConfig::parse(
        "f",
        "listen: 0.0.0.0:1\ndrain_timeout: 9s\ndata_dir: /tmp\n",
        &overrides,
    )
    .unwrap();
    assert_eq!(config.listen.port(), 9);
    assert_eq!(config.drain_timeout, Duration::from_secs(5));
    assert_eq!(
        config.operator_key,
        OperatorKeySource::File("/srv/w/operator.key".into())
    );
}

#[test]
fn inline_operator_key_is_redacted() {
    let key = "0123456789abcdef0123456789abcdef".to_owned();
    let overrides = GatewayOverrides {
        operator_key: Some(key.clone()),
        ..GatewayOverrides::default()
    };
    let config = GatewayConfig::parse("f", "", &overrides).unwrap();
    assert!(!config.dump().contains(&key));
    assert!(!format!("{config:?} {overrides:?}").contains(&key));
}

#[test]
fn public_url_requires_https_host_without_path() {
    for (text, expected) in [
        ("https://gw.example", "https://gw.example"),
        ("https://GW.example:8443/", "https://gw.example:8443"),
        ("https://[::1]:8443", "https://[::1]:8443"),
    ] {
        assert_eq!(text.parse::<PublicUrl>().unwrap().to_string(), expected);
    }
    let of = |text: &str| PublicUrl::from_listen_address(text.parse().unwrap()).to_string();
    assert_eq!(of("0.0.0.0:8443"), "https://localhost:8443");
    assert_eq!(of("[::1]:443"), "https://[::1]");
    for text in [
        "http://a",
        "gw.example",
        "https://",
        "https://a/b",
        "https://u@a",
        "https://a:0",
        "https://a:",
    ] {
        assert!(text.parse::<PublicUrl>().is_err(), "{text}");
    }
}

#[test]
fn dump_omits_store_password_but_keeps_password_file() {
    let text =
        "store: postgres://ann:in-url@db.example/warren\nstore_password_file: /run/secrets/db\n";
    let config = parse(text).unwrap();
    let dump = config.dump();
    assert!(
        dump.contains("postgres://ann@db.example/warren") && dump.contains("/run/secrets/db"),
        "{dump}"
    );
    assert!(!format!("{dump}{config:?}").contains("in-url"));
    assert_eq!(parse(&dump).unwrap(), config);
    let overrides = GatewayOverrides {
        store_password: Some("from-env".into()),
        ..GatewayOverrides::default()
    };
    let config = GatewayConfig::parse("f", text, &overrides).unwrap();
    assert!(!format!("{}{config:?}{overrides:?}", config.dump()).contains("from-env"));
    let error = parse("store_password_file: /run/secrets/db\n").unwrap_err();
    assert_eq!(error.problems[0].path, "store_password_file");
}

#[test]
fn domain_that_conflicts_with_gateway_hostname_is_rejected() {
    let error_text =
        |text: &str| match GatewayConfig::parse("gateway.yaml", text, &GatewayOverrides::default())
        {
            Ok(_) => String::new(),
            Err(error) => error.to_string(),
        };
    for conflicting in [
        "{public_url: 'https://gw.prod.example.com', domain: example.com}",
        "{public_url: 'https://gw--prod.example.com', domain: example.com}",
        "{public_url: 'https://gw.example.com', aliases: [a.b.apps.example.com], domain: apps.example.com}",
    ] {
        assert!(
            error_text(conflicting).contains("choose a different domain"),
            "{conflicting}"
        );
    }
    let valid = "{public_url: 'https://gw.example.com', aliases: ['*.site-1.example.com'], domain: example.com}";
    assert_eq!(error_text(valid), "");
}
