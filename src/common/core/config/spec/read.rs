//! Reads a [`ResourceSpec`] from a YAML document, reporting unknown keys and values of the wrong
//! type.

use serde_json::Value;

use super::{
    AgentsSpec, AuthSpec, BearerSpec, HeaderSpec, HealthCheckSpec, HttpSpec, Interval, LoginSpec,
    NameSpec, OAuthSpec, PasswordSpec, ResourceSpec, SecretSpec, TlsSpec,
};
use crate::{config::LoginProtocol, settings::config_reader::SectionReader};

/// Reads a resource's settings from `fields`. The caller must then call `finish` to report unknown
/// keys.
pub(in crate::config) fn read_spec(fields: &mut SectionReader<'_>) -> ResourceSpec {
    // Treating these as absent would leave the port open, for example after their contents are
    // commented out.
    for key in LoginProtocol::ALL
        .map(LoginProtocol::as_str)
        .into_iter()
        .chain(["callers", "allowed_networks"])
    {
        fields.reject_null(key);
    }
    ResourceSpec {
        r#type: fields.parse("type"),
        target: fields.string("target"),
        fallback_targets: fields.list("fallback_targets").unwrap_or_default(),
        logins: LoginProtocol::ALL
            .into_iter()
            .filter_map(|protocol| {
                Some((protocol, read_block(fields, protocol.as_str(), read_login)?))
            })
            .collect(),
        http: read_block(fields, "http", read_http),
        folder: read_name(fields, "folder"),
        commands: read_name(fields, "commands"),
        agents: read_agents(fields),
        policy: fields.parse("policy"),
        resume_timeout: fields.string("resume_timeout"),
        max_sessions: fields
            .integer("max_sessions", 0..=u32::MAX.into())
            .and_then(|max| max.try_into().ok()),
        max_session_age: fields.string("max_session_age"),
        bandwidth: fields.string("bandwidth"),
        health_check: read_block(fields, "health_check", |fields| HealthCheckSpec {
            disabled: fields.boolean("disabled").unwrap_or_default(),
            interval: fields.duration("interval").map(Interval),
            path: fields.string("path"),
            status: fields.string("status"),
            send: fields.string("send"),
            expect: fields.string("expect"),
            writable: fields.boolean("writable").unwrap_or_default(),
        }),
        when_down: fields.parse("when_down"),
        proxy_protocol: fields.boolean("proxy_protocol"),
        callers: fields.parse("callers"),
        allowed_networks: read_allowed_networks(fields),
        description: fields.string("description"),
    }
}

/// Reads `allowed_networks`. An empty list is an error, because it looks like "allow nobody" but
/// would leave the port open.
fn read_allowed_networks(fields: &mut SectionReader<'_>) -> Vec<String> {
    let networks = fields.list("allowed_networks");
    if networks.as_ref().is_some_and(Vec::is_empty) {
        fields.report(
            "allowed_networks",
            "must not be empty; list at least one network or remove the key",
        );
    }
    networks.unwrap_or_default()
}

/// Reads `agents`, which is written as `{names: [..], labels: ..}`, or as just the names. An empty
/// value is an error, because it looks like "no agents" but would select all of them.
fn read_agents(fields: &mut SectionReader<'_>) -> Option<AgentsSpec> {
    fn require_items(
        fields: &SectionReader<'_>,
        key: &str,
        list: Option<Vec<String>>,
    ) -> Vec<String> {
        if list.as_ref().is_some_and(Vec::is_empty) {
            fields.report(key, "must not be empty; set a value or remove the key");
        }
        list.unwrap_or_default()
    }
    fields.reject_null("agents");
    if !fields.has_mapping("agents") {
        let names = fields.list("agents")?;
        return Some(AgentsSpec {
            names: require_items(fields, "agents", Some(names)),
            ..Default::default()
        });
    }
    read_block(fields, "agents", |fields| {
        for key in ["names", "labels", "quick_start"] {
            fields.reject_null(key);
        }
        let names = fields.list("names");
        let labels = fields.key_value_list("labels");
        AgentsSpec {
            names: require_items(fields, "names", names),
            labels: require_items(fields, "labels", labels),
            quick_start: fields.string("quick_start"),
        }
    })
}

fn read_block<T>(
    fields: &mut SectionReader<'_>,
    key: &'static str,
    read: impl FnOnce(&mut SectionReader<'_>) -> T,
) -> Option<T> {
    let value = fields.take(key)?;
    Some(read_nested(fields, key, value, read))
}

fn read_nested<T>(
    fields: &SectionReader<'_>,
    key: &str,
    value: Value,
    read: impl FnOnce(&mut SectionReader<'_>) -> T,
) -> T {
    let mut inner = SectionReader::at_path(fields.path_of(key), value, fields.problems());
    let spec = read(&mut inner);
    inner.finish();
    spec
}

fn read_login(fields: &mut SectionReader<'_>) -> LoginSpec {
    LoginSpec {
        user: fields.string("user"),
        password: read_secret_ref(fields, "password"),
        database: fields.string("database"),
        tls: read_tls(fields),
        implicit_tls: fields.boolean("implicit_tls"),
    }
}

fn read_http(fields: &mut SectionReader<'_>) -> HttpSpec {
    fields.reject_null("auth");
    fields.reject_null("client_certificate");
    HttpSpec {
        tls: read_tls(fields),
        host: fields.string("host"),
        preserve_host: fields.boolean("preserve_host").unwrap_or_default(),
        client_certificate: read_secret_ref(fields, "client_certificate"),
        auth: read_block(fields, "auth", read_auth),
    }
}

fn read_auth(fields: &mut SectionReader<'_>) -> AuthSpec {
    let password = |fields: &mut SectionReader<'_>| PasswordSpec {
        user: fields.string("user"),
        password: read_secret_ref(fields, "password"),
    };
    AuthSpec {
        basic: read_block(fields, "basic", password),
        ntlm: read_block(fields, "ntlm", password),
        bearer: read_block(fields, "bearer", |fields| BearerSpec {
            token: read_secret_ref(fields, "token"),
        }),
        header: read_block(fields, "header", |fields| HeaderSpec {
            name: fields.string("name"),
            value: read_secret_ref(fields, "value"),
        }),
        oauth: read_block(fields, "oauth", |fields| OAuthSpec {
            token_url: fields.string("token_url"),
            client_id: fields.string("client_id"),
            client_secret: read_secret_ref(fields, "client_secret"),
            scopes: fields.list("scopes").unwrap_or_default(),
        }),
    }
}

/// Reads a block that is written as `{name: NAME}`, or as just the name.
fn read_name(fields: &mut SectionReader<'_>, key: &'static str) -> Option<NameSpec> {
    Some(match fields.take(key)? {
        Value::String(name) => NameSpec { name: Some(name) },
        value => read_nested(fields, key, value, |fields| NameSpec {
            name: fields.string("name"),
        }),
    })
}

/// Reads the `tls` block, which is written as `{mode: MODE, ..}`, or as just the mode.
fn read_tls(fields: &mut SectionReader<'_>) -> Option<TlsSpec> {
    match fields.take("tls")? {
        Value::String(mode) => {
            let mode = mode
                .parse()
                .map_err(|error| fields.report("tls", error))
                .ok()?;
            Some(TlsSpec {
                mode: Some(mode),
                ca: None,
                pin: None,
            })
        }
        value => Some(read_nested(fields, "tls", value, |fields| TlsSpec {
            mode: fields.parse("mode"),
            ca: read_secret_ref(fields, "ca"),
            pin: fields.string("pin"),
        })),
    }
}

/// Reads a secret reference, `{secret: NAME}`. Any other value is discarded, because it may be the
/// secret itself. Validation later reports the field as invalid.
fn read_secret_ref(fields: &mut SectionReader<'_>, key: &'static str) -> Option<SecretSpec> {
    let secret = match fields.take(key)? {
        value @ Value::Object(_) => {
            read_nested(fields, key, value, |fields| fields.string("secret"))
        }
        _ => None,
    };
    Some(SecretSpec {
        secret: secret.unwrap_or_default(),
    })
}
