use super::*;
use crate::config::{GroupConfig, GroupDocument, LoginProtocol, ResourceSpec, ResourceType};

fn parse(resource: &str) -> Result<Resource, String> {
    let document = GroupDocument::parse("t", &format!("resources:\n  r: {resource}\n"));
    Ok(document
        .map_err(|error| error.to_string())?
        .config
        .resources
        .into_values()
        .next()
        .unwrap())
}

const ACCOUNT: &str = "{user: app, password: {secret: db}}";

#[test]
fn every_type_round_trips_through_yaml_and_json() {
    let http = |settings: &str| format!("{{target: 'a:1', http: {settings}}}");
    let oauth =
        "{token_url: 'https://l/t', client_id: '007', client_secret: {secret: s}, scopes: [a, b]}";
    for (text, expected) in [
        ("{target: 'a:1'}".to_owned(), ResourceType::Tcp),
        (
            "{target: '[fd00::1]:1', allowed_networks: [10.0.0.0/8, '::1']}".to_owned(),
            ResourceType::Tcp,
        ),
        (
            "{target: 'a:1', health_check: {interval: 5m}, description: 'a, \"b\": c'}".to_owned(),
            ResourceType::Tcp,
        ),
        (
            format!("{{target: 'a:1', postgres: {ACCOUNT}}}"),
            ResourceType::Login(LoginProtocol::Postgres),
        ),
        (
            format!("{{type: mysql, target: 'a:1', mysql: {ACCOUNT}}}"),
            ResourceType::Login(LoginProtocol::Mysql),
        ),
        (
            format!("{{target: 'a:1', sqlserver: {ACCOUNT}, callers: token}}"),
            ResourceType::Login(LoginProtocol::Sqlserver),
        ),
        ("{type: http, target: 'a:1'}".to_owned(), ResourceType::Http),
        (
            http("{tls: disable, preserve_host: true}"),
            ResourceType::Http,
        ),
        (
            http(&format!("{{tls: {{pin: '{}'}}}}", "12".repeat(32))),
            ResourceType::Http,
        ),
        (
            http("{tls: {ca: {secret: ca}}, client_certificate: {secret: c}}"),
            ResourceType::Http,
        ),
        (
            http(&format!("{{auth: {{ntlm: {ACCOUNT}}}}}")),
            ResourceType::Http,
        ),
        (
            http(&format!("{{auth: {{oauth: {oauth}}}}}")),
            ResourceType::Http,
        ),
        ("{folder: invoices}".to_owned(), ResourceType::Folder),
        (
            "{type: folder, folder: {name: 'off'}}".to_owned(),
            ResourceType::Folder,
        ),
        ("{commands: tools}".to_owned(), ResourceType::Commands),
    ] {
        let resource = parse(&text).unwrap();
        assert_eq!(resource.resource_type(), expected, "{text}");
        let json = serde_json::to_string(&resource).unwrap();
        assert_eq!(serde_json::from_str::<Resource>(&json).unwrap(), resource);
        assert_eq!(parse(&json).unwrap(), resource);
        let config = GroupConfig {
            resources: [("r".parse().unwrap(), resource)].into(),
            ..Default::default()
        };
        let yaml = config.to_yaml();
        assert!(yaml.contains(&format!("type: {expected}")), "{yaml}");
        assert_eq!(
            GroupDocument::parse("t", &yaml).unwrap().config,
            config,
            "{yaml}"
        );
    }
}

#[test]
fn every_login_protocol_has_a_settings_block() {
    for protocol in LoginProtocol::ALL {
        let resource = parse(&format!("{{target: 'a:1', {protocol}: {ACCOUNT}}}")).unwrap();
        assert_eq!(resource.resource_type(), ResourceType::Login(protocol));
        let json = serde_json::to_value(&resource).unwrap();
        assert_eq!(json[protocol.as_str()]["user"], "app");
        assert_eq!(serde_json::from_value::<Resource>(json).unwrap(), resource);
    }
}

#[test]
fn stored_resource_with_unknown_key_is_rejected() {
    for value in [r#"{"user": "a", "password": {"secret": "b"}}"#, "1", "null"] {
        let json = format!(r#"{{"target": "a:1", "newer": {value}}}"#);
        assert!(
            serde_json::from_str::<Resource>(&json)
                .unwrap_err()
                .is_data(),
            "{json}"
        );
    }
}

#[test]
fn errors_name_the_field() {
    let http = |settings: &str| format!("{{target: 'a:1', http: {settings}}}");
    let postgres = |settings: &str| format!("{{target: 'a:1', postgres: {{user: a, {settings}}}}}");
    for (text, expected) in [
        (
            "{type: udp, target: 'a:1'}".to_owned(),
            "type: invalid value `udp`",
        ),
        (
            "{type: postgres, target: 'a:1'}".to_owned(),
            "postgres.user: required",
        ),
        (
            "{target: 'postgres://a:hunter2@db/x'}".to_owned(),
            "target: invalid target `postgres://…`",
        ),
        (
            http("{auth: {oauth: {token_url: 'https://a:hunter2@l/t'}}}"),
            "http.auth.oauth.token_url: invalid token URL `https://…`",
        ),
        (
            "{target: 'a:1', allowed_networks: null}".to_owned(),
            "allowed_networks: must not be empty",
        ),
        (
            "{target: 'a:1', postgres: null}".to_owned(),
            "postgres: must not be empty",
        ),
        (http("{auth: null}"), "http.auth: must not be empty"),
        ("{type: folder}".to_owned(), "folder.name: required"),
        (
            "{folder: a, target: 'a:1'}".to_owned(),
            "target: not allowed for a resource of type folder",
        ),
        (
            "{folder: a, commands: b}".to_owned(),
            "commands: not allowed for a resource of type folder",
        ),
        (
            "{folder: a, proxy_protocol: true}".to_owned(),
            "proxy_protocol: not supported",
        ),
        (
            format!("{{type: tcp, target: 'a:1', mysql: {ACCOUNT}}}"),
            "mysql: not allowed",
        ),
        (
            "{target: 'a:1', postgres: 'user=a,password=hunter2'}".to_owned(),
            "postgres: expected",
        ),
        (
            postgres("password: hunter2"),
            "postgres.password: expected the name of a secret",
        ),
        (
            postgres("password: 7"),
            "postgres.password: expected the name of a secret",
        ),
        (
            postgres("pasword: {secret: a}"),
            "postgres.pasword: unknown key",
        ),
        (
            postgres("password: {secret: a}, tls: verify"),
            "postgres.tls: mode `verify` requires",
        ),
        (
            postgres("password: {secret: a}, tls: 'ca:corp'"),
            "postgres.tls.mode: invalid value",
        ),
        (
            http("{tls: {mode: disable, ca: {secret: a}}}"),
            "http.tls.mode: must be `verify`",
        ),
        (
            http("{tls: prefer}"),
            "http.tls.mode: must be `disable` or `verify`",
        ),
        (
            http("{tls: {pin: abc}}"),
            "http.tls.pin: expected a SHA-256",
        ),
        (
            http("{client_certificate: {secret: a}}"),
            "http.client_certificate: requires TLS",
        ),
        (
            http("{host: a, preserve_host: true}"),
            "http.host: cannot be combined",
        ),
        (http("{auth: {}}"), "http.auth: expected exactly one of"),
        (http("{tls: {ca: }}"), "http.tls.ca: must not be empty"),
        (
            postgres("password: {secret: a}, tls: {pin: }"),
            "postgres.tls.pin: must not be empty",
        ),
        (
            http("{auth: {bearer: {tokn: {secret: a}}}}"),
            "http.auth.bearer.tokn: unknown key",
        ),
        (
            "{target: 'a:1', health_check: {interval: 2d}}".to_owned(),
            "health_check.interval: must be",
        ),
        (
            "{target: 'a:1', callers: networks}".to_owned(),
            "allowed_networks: required",
        ),
        (
            "{target: 'a:1', allowed_networks: []}".to_owned(),
            "allowed_networks: must not be empty",
        ),
        (
            "{target: 'a:1', allowed_networks: ['::1', x]}".to_owned(),
            "allowed_networks[1]: invalid network",
        ),
        (
            "{target: 'a:1', callers: open, allowed_networks: ['::1']}".to_owned(),
            "allowed_networks: not allowed",
        ),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(
            error.contains(&format!("resources.r.{expected}")),
            "{text}: {error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn update_changes_only_the_given_fields() {
    let update = |current: &str, patch: &str| {
        let patch: ResourceSpec = serde_saphyr::from_str(patch).unwrap();
        Resource::try_from(patch.merged_with(&parse(current).unwrap()))
            .map_err(|error| error.to_string())
    };
    let database = format!("{{target: 'a:1', postgres: {ACCOUNT}, policy: sticky}}");
    let restricted = "{target: 'a:1', allowed_networks: ['::1'], health_check: {disabled: true}}";
    for (current, patch, expected) in [
        (&*database, "{}", &*database),
        (&database, "{type: postgres}", &database),
        (
            &database,
            "{target: 'b:2'}",
            &database.replace("a:1", "b:2"),
        ),
        (
            &database,
            &format!("{{mysql: {ACCOUNT}}}"),
            &database.replace("postgres", "mysql"),
        ),
        (&database, "{type: tcp}", "{target: 'a:1', policy: sticky}"),
        (
            &database,
            "{type: http}",
            "{type: http, target: 'a:1', policy: sticky}",
        ),
        (
            &database,
            "{folder: {name: f}}",
            "{folder: f, policy: sticky}",
        ),
        (
            "{target: 'a:1'}",
            "{folder: {name: f}}",
            "{folder: f, policy: active_standby}",
        ),
        ("{folder: f, policy: p2c}", "{}", "{folder: f, policy: p2c}"),
        (
            "{folder: f}",
            "{type: tcp, target: 'a:1'}",
            "{target: 'a:1'}",
        ),
        (
            "{target: 'a:1', http: {host: b}}",
            "{http: {}}",
            "{type: http, target: 'a:1'}",
        ),
        (restricted, "{policy: p2c}", restricted),
        (
            restricted,
            "{callers: auto, health_check: {}}",
            "{target: 'a:1'}",
        ),
        (
            "{folder: f, callers: token}",
            "{allowed_networks: ['::1']}",
            "{folder: f, allowed_networks: ['::1']}",
        ),
    ] {
        assert_eq!(
            update(current, patch),
            Ok(parse(expected).unwrap()),
            "{current} + {patch}"
        );
    }
    for (current, patch, expected) in [
        (&*database, "{type: mysql}", "mysql.user: required"),
        (&database, "{type: tcp, http: {}}", "http: not allowed"),
        ("{folder: f}", "{type: tcp}", "target: required"),
        ("{folder: f}", "{target: 'a:1'}", "target: not allowed"),
    ] {
        let error = update(current, patch).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_token_is_required_wherever_site_credentials_or_files_are_exposed() {
    for (text, expected) in [
        ("{target: 'a:1'}", false),
        ("{target: 'a:1', allowed_networks: ['::1']}", false),
        ("{target: 'a:1', callers: token}", true),
        ("{type: http, target: 'a:1'}", false),
        ("{type: http, target: 'a:1', callers: token}", true),
        (
            "{target: 'a:1', http: {auth: {bearer: {token: {secret: a}}}}}",
            true,
        ),
        (
            "{target: 'a:443', http: {client_certificate: {secret: a}}}",
            true,
        ),
        (&format!("{{target: 'a:1', postgres: {ACCOUNT}}}"), true),
        ("{folder: f}", true),
        ("{commands: c}", true),
    ] {
        assert_eq!(parse(text).unwrap().requires_token(), expected, "{text}");
    }
}

#[test]
fn application_checks_round_trip() {
    for text in [
        "{target: 'a:1', health_check: {path: /healthz}}",
        "{type: http, target: 'a:1', health_check: {interval: 5s, path: '/?a=b', status: 204}}",
        r#"{target: 'a:1', health_check: {send: "PING\r\n", expect: '\xff+PONG '}}"#,
        r#"{target: 'a:1', health_check: {send: "\n", expect: 220}}"#,
        &format!("{{target: 'a:1', mysql: {ACCOUNT}, health_check: {{writable: true}}}}"),
    ] {
        let resource = parse(text).unwrap();
        assert!(resource.application_check.is_some(), "{text}");
        assert_eq!(
            parse(&serde_json::to_string(&resource).unwrap()),
            Ok(resource)
        );
    }
}

#[test]
fn invalid_application_check_is_reported_with_its_field_and_line() {
    let ldap = format!("ldap: {ACCOUNT}");
    for (settings, first, second, expected) in [
        (
            "type: tcp",
            "interval: 5s",
            "path: healthz",
            "path: expected a percent-encoded path",
        ),
        (
            "type: tcp",
            "path: /",
            "status: 2xx",
            "status: expected a status",
        ),
        (
            "type: tcp",
            "interval: 5s",
            "status: 200",
            "status: requires `path`",
        ),
        (
            "type: tcp",
            "interval: 5s",
            "send: PING",
            "send: requires `expect`",
        ),
        (
            "type: tcp",
            "path: /",
            "expect: OK",
            "expect: cannot be combined with `path`",
        ),
        (
            "type: tcp",
            "expect: OK",
            r"send: a\q",
            "send: invalid escape",
        ),
        (
            "type: tcp",
            "disabled: true",
            "path: /",
            "path: not allowed when health checks are disabled",
        ),
        (
            "type: tcp",
            "interval: 5s",
            "writable: true",
            "writable: not supported for type tcp",
        ),
        (
            "type: http",
            "interval: 5s",
            "expect: OK",
            "expect: not supported for type http",
        ),
        (
            &ldap,
            "interval: 5s",
            "writable: true",
            "writable: not supported for type ldap",
        ),
    ] {
        let text = format!(
            "\n    target: a:1\n    {settings}\n    health_check:\n      {first}\n      {second}"
        );
        let error = parse(&text).unwrap_err();
        assert!(
            error.contains(&format!("resources.r.health_check.{expected}")),
            "{error}"
        );
        assert!(error.contains("line 7: "), "{error}");
    }
}

#[test]
fn account_names_that_cannot_log_in_are_rejected() {
    let account = |user| format!("{{user: '{user}', password: {{secret: db}}}}");
    let login =
        |protocol, user| parse(&format!("{{target: 'a:1', {protocol}: {}}}", account(user)));
    let http = |scheme, user| {
        parse(&format!(
            "{{target: 'a:1', http: {{auth: {{{scheme}: {}}}}}}}",
            account(user)
        ))
    };

    let error = login("sqlserver", r"CORP\app").unwrap_err();
    assert!(error.contains("Windows account"), "{error}");
    let error = http("basic", "a:b").unwrap_err();
    assert!(error.contains("colon"), "{error}");

    login("sqlserver", "app@server").unwrap();
    login("postgres", r"CORP\app").unwrap();
    http("basic", r"CORP\app").unwrap();
    http("ntlm", r"CORP\app").unwrap();
}
