//! Reads a [`ResourceSpec`] from a YAML document, reporting unknown keys and values of the wrong type.

use serde_json::Value;

use super::{
    AuthSpec, BearerSpec, HeaderSpec, HealthCheckSpec, HttpSpec, Interval, LoginSpec, NameSpec, OAuthSpec,
    PasswordSpec, ResourceSpec, SecretSpec, TlsSpec,
};
use crate::{config::Engine, fields::Fields};

/// Takes the keys of a resource from `fields`. The caller finishes the section.
pub(in crate::config) fn read_spec(fields: &mut Fields<'_>) -> ResourceSpec {
    // Treating these as absent would leave the port open, for example after their contents are commented out.
    for key in Engine::ALL.map(Engine::as_str).into_iter().chain(["callers", "allowed_networks"]) {
        fields.reject_null(key);
    }
    ResourceSpec {
        r#type: fields.parse("type"),
        target: fields.text("target"),
        logins: Engine::ALL
            .into_iter()
            .filter_map(|protocol| Some((protocol, block(fields, protocol.as_str(), login)?)))
            .collect(),
        http: block(fields, "http", http),
        folder: named(fields, "folder"),
        commands: named(fields, "commands"),
        policy: fields.parse("policy"),
        health_check: block(fields, "health_check", |fields| HealthCheckSpec {
            disabled: fields.flag("disabled").unwrap_or_default(),
            interval: fields.duration("interval").map(Interval),
        }),
        when_down: fields.parse("when_down"),
        proxy_protocol: fields.flag("proxy_protocol"),
        callers: fields.parse("callers"),
        allowed_networks: allowed_networks(fields),
        description: fields.text("description"),
    }
}

/// An empty list reads as "allow nobody", so it must not silently leave the port open.
fn allowed_networks(fields: &mut Fields<'_>) -> Vec<String> {
    let networks = fields.list("allowed_networks");
    if networks.as_ref().is_some_and(Vec::is_empty) {
        fields.note("allowed_networks", "must not be empty; list at least one network or remove the key");
    }
    networks.unwrap_or_default()
}

fn block<T>(
    fields: &mut Fields<'_>,
    key: &'static str,
    read: impl FnOnce(&mut Fields<'_>) -> T,
) -> Option<T> {
    let value = fields.take(key)?;
    Some(within(fields, key, value, read))
}

fn within<T>(fields: &Fields<'_>, key: &str, value: Value, read: impl FnOnce(&mut Fields<'_>) -> T) -> T {
    let mut inner = Fields::at(fields.path_of(key), value, fields.problems());
    let spec = read(&mut inner);
    inner.finish();
    spec
}

fn login(fields: &mut Fields<'_>) -> LoginSpec {
    LoginSpec {
        user: fields.text("user"),
        password: secret(fields, "password"),
        database: fields.text("database"),
        tls: tls(fields),
        implicit_tls: fields.flag("implicit_tls"),
    }
}

fn http(fields: &mut Fields<'_>) -> HttpSpec {
    fields.reject_null("auth");
    fields.reject_null("client_certificate");
    HttpSpec {
        tls: tls(fields),
        host: fields.text("host"),
        preserve_host: fields.flag("preserve_host").unwrap_or_default(),
        client_certificate: secret(fields, "client_certificate"),
        auth: block(fields, "auth", auth),
    }
}

fn auth(fields: &mut Fields<'_>) -> AuthSpec {
    let password = |fields: &mut Fields<'_>| PasswordSpec {
        user: fields.text("user"),
        password: secret(fields, "password"),
    };
    AuthSpec {
        basic: block(fields, "basic", password),
        ntlm: block(fields, "ntlm", password),
        bearer: block(fields, "bearer", |fields| BearerSpec { token: secret(fields, "token") }),
        header: block(fields, "header", |fields| HeaderSpec {
            name: fields.text("name"),
            value: secret(fields, "value"),
        }),
        oauth: block(fields, "oauth", |fields| OAuthSpec {
            token_url: fields.text("token_url"),
            client_id: fields.text("client_id"),
            client_secret: secret(fields, "client_secret"),
            scopes: fields.list("scopes").unwrap_or_default(),
        }),
    }
}

/// `{name: NAME}`, or just the name.
fn named(fields: &mut Fields<'_>, key: &'static str) -> Option<NameSpec> {
    Some(match fields.take(key)? {
        Value::String(name) => NameSpec { name: Some(name) },
        value => within(fields, key, value, |fields| NameSpec { name: fields.text("name") }),
    })
}

/// `{mode: MODE, ..}`, or just the mode.
fn tls(fields: &mut Fields<'_>) -> Option<TlsSpec> {
    match fields.take("tls")? {
        Value::String(mode) => {
            let mode = mode.parse().map_err(|error| fields.note("tls", error)).ok()?;
            Some(TlsSpec { mode: Some(mode), ca: None, pin: None })
        }
        value => Some(within(fields, "tls", value, |fields| TlsSpec {
            mode: fields.parse("mode"),
            ca: secret(fields, "ca"),
            pin: fields.text("pin"),
        })),
    }
}

/// Anything but `{secret: NAME}` may be the secret's value. It is discarded, and validation reports the field.
fn secret(fields: &mut Fields<'_>, key: &'static str) -> Option<SecretSpec> {
    let secret = match fields.take(key)? {
        value @ Value::Object(_) => within(fields, key, value, |fields| fields.text("secret")),
        _ => None,
    };
    Some(SecretSpec { secret: secret.unwrap_or_default() })
}
