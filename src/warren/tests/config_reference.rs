//! Generates the tables in `docs/reference/configuration.md` and the `config` part of the Helm
//! charts' schemas from the declarations of the keys, and checks the page's examples against the
//! config loaders. Run `UPDATE=1 cargo test -p warren config_reference` to regenerate them.

use std::{fs, path::Path};

use serde_json::{Map, Value, json};
use warren_agent::{AgentConfig, ReloadableConfig};
use warren_core::{
    config::{GroupDocument, MAX_LABELS},
    settings::{
        config_reader::{ConfigError, ProblemLocation, parse_yaml},
        config_schema::{ConfigSection, Key, Shape},
        threads::MAX_THREADS,
    },
};
use warren_gateway::GatewayConfig;

use super::{
    reference_tables::{check_file, check_tables, section_text},
    repo_root,
};

/// The keys that the gateway chart sets from other values, and therefore refuses under `config`.
const GATEWAY_CHART_KEYS: &str = "data_dir listen public_url internal_url metrics ready_file caller_cert \
    caller_key store store_password_file admin_token_file drain_timeout apply kubernetes ingress.host \
    ingress.ports ingress.dedicated_ports advertised_host";
/// The same for the agent chart.
const AGENT_CHART_KEYS: &str = "data_dir gateways ca ca_fingerprint ca_config_map site_key token name \
    peer_listen peer_advertise metrics drain_timeout app kubernetes";

#[test]
fn reference_matches_the_declarations() {
    let gateway = String::from("| Key | Default | Description |\n|---|---|---|\n")
        + &table_rows("", &GatewayConfig::keys(), "");
    let agent = String::from("| Key | Default | Reload | Description |\n|---|---|---|---|\n")
        + &table_rows("", &AgentConfig::keys(), " No |")
        + &table_rows("", &ReloadableConfig::keys(), " Yes |");
    check_tables(
        "docs/reference/configuration.md",
        &[
            ("keys of warren gateway", gateway),
            ("keys of warren agent", agent),
        ],
    );
}

#[test]
fn helm_schemas_match_the_declarations() {
    let agent_keys = AgentConfig::keys()
        .into_iter()
        .chain(ReloadableConfig::keys())
        .collect();
    for (chart, keys, refused) in [
        ("gateway", GatewayConfig::keys(), GATEWAY_CHART_KEYS),
        ("agent", agent_keys, AGENT_CHART_KEYS),
    ] {
        let refused: Vec<_> = refused.split_whitespace().collect();
        let schema = format_schema(&section_schema("", &keys, &refused), "    ");
        let file = format!("helm/warren-{chart}/values.schema.json");
        let text = fs::read_to_string(repo_root().join(&file)).unwrap();
        let (before, rest) = text.split_once("\n    \"config\": ").unwrap();
        let (_, after) = rest.split_once("\n    },\n").unwrap();
        check_file(
            &file,
            &format!("{before}\n    \"config\": {schema},\n{after}"),
        );
    }
}

#[test]
fn dumps_of_the_examples_keep_every_key_and_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("config.yaml");
    for kind in ["gateway", "agent"] {
        let dump = |text: &str| {
            fs::write(&file, text).unwrap();
            match kind {
                "gateway" => GatewayConfig::load(Some(&file), &Default::default())
                    .unwrap()
                    .dump(),
                _ => AgentConfig::load(Some(&file), Default::default())
                    .unwrap()
                    .dump(),
            }
        };
        let example = with_real_files(example_config(kind), dir.path());
        let dumped = dump(&example);
        assert_has_keys(
            &parse_yaml(kind, &dumped).unwrap(),
            &parse_yaml(kind, &example).unwrap(),
        );
        assert_eq!(dump(&dumped), dumped);
    }
}

#[test]
fn every_misspelled_key_is_reported_with_its_line_and_the_right_key() {
    let dir = tempfile::tempdir().unwrap();
    let group = "resources:\n  db:\n    target: db:5432\n    policy: p2c\n    listen: 5432\ndestinations: {allow: [db], deny: [x]}";
    let examples = [
        ("gateway", example_config("gateway")),
        ("agent", example_config("agent")),
        ("group", group.to_owned()),
    ];
    // Users choose these names, so they cannot be misspelled.
    let names = ["erp", "tools", "reindex", "table", "invoices", "db"];
    let mut checked = 0;
    for (kind, text) in examples {
        let text = with_real_files(text, dir.path());
        for (end, _) in text
            .match_indices(':')
            .filter(|(end, _)| text[end + 1..].starts_with([' ', '\n']))
        {
            let key = text[..end].rsplit([' ', '\n', '{']).next().unwrap();
            if names.contains(&key) {
                continue;
            }
            let error = load_error(
                kind,
                &format!("{}q{}", &text[..end], &text[end..]),
                dir.path(),
            );
            let problem = error
                .problems
                .iter()
                .find(|problem| problem.path.ends_with(&format!("{key}q")));
            let problem = problem.unwrap_or_else(|| panic!("{key}: {error}"));
            let line = text[..end].matches('\n').count() + 1;
            assert_eq!(
                problem.location,
                ProblemLocation::Line {
                    file: error.origin.clone(),
                    line
                },
                "{error}"
            );
            assert_eq!(
                problem.message,
                format!("unknown key, did you mean `{key}`?"),
                "{error}"
            );
            checked += 1;
        }
    }
    assert!(checked > 120, "only {checked} keys were found");
}

#[test]
fn plausible_wrong_keys_lead_to_the_right_key() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = "domain_networks=trust_source_networks audit_lifetime=audit_retention drain=drain_timeout \
        tunnel_wait=agent_wait_timeout session_log=access_log gone_after=dead_peer_timeout \
        echo=echo_interval \
        resume_within=resume_timeout enrolments=enrollments_per_second \
        listen=allowed_addresses session=session_ttl has=value";
    let agent = "veto=egress drain=drain_timeout gone_after=dead_peer_timeout resume_within=resume_timeout \
        profile=raft_profile probe=health_check login=auth_method \
        mount=auth_mount about=description stays=persistent at_once=max_concurrency folder=working_dir \
        output_max=max_output write=writable file_max=max_file_size keep_free=min_free_space api=api_server \
        account=service_account_dir show_log=remote_logs";
    for (kind, pairs) in [("gateway", gateway), ("agent", agent)] {
        let text = with_real_files(example_config(kind), dir.path());
        for (wrong, right) in pairs
            .split_whitespace()
            .map(|pair| pair.split_once('=').unwrap())
        {
            let line = text
                .lines()
                .position(|line| line.contains(&format!("{right}:")))
                .unwrap()
                + 1;
            let error = load_error(
                kind,
                &text.replacen(&format!("{right}:"), &format!("{wrong}:"), 1),
                dir.path(),
            );
            let problem = error
                .problems
                .iter()
                .find(|problem| problem.message.starts_with("unknown key"));
            let problem = problem.unwrap_or_else(|| panic!("{wrong}: {error}"));
            assert_eq!(
                problem.location,
                ProblemLocation::Line {
                    file: error.origin.clone(),
                    line
                },
                "{error}"
            );
            assert!(
                problem.path.ends_with(wrong) && problem.message.contains(right),
                "{error}"
            );
            assert!(
                problem.message.contains('`'),
                "no key is suggested: {error}"
            );
        }
    }
}

/// Loads `text` from a file as a gateway, agent or group config, and returns the error.
fn load_error(kind: &str, text: &str, dir: &Path) -> ConfigError {
    let file = dir.join("config.yaml");
    let name = file.display().to_string();
    fs::write(&file, text).unwrap();
    let error = match kind {
        "gateway" => GatewayConfig::parse(&name, text, &Default::default()).unwrap_err(),
        "agent" => AgentConfig::load(Some(&file), Default::default()).unwrap_err(),
        _ => GroupDocument::parse(&name, text).unwrap_err(),
    };
    assert!(error.to_string().starts_with(&name), "{error}");
    error
}

/// Replaces the example's paths with real files, for those that the loader reads.
fn with_real_files(example: String, dir: &Path) -> String {
    let ca = dir.join("ca.pem");
    let secret = dir.join("secret");
    let authority =
        warren_identity::CertificateAuthority::generate(std::time::SystemTime::now()).unwrap();
    fs::write(&ca, authority.bundle_pem()).unwrap();
    fs::write(&secret, "secret").unwrap();
    let files = [
        ("ca.pem", &ca),
        ("inspection.pem", &ca),
        ("vault-ca.pem", &ca),
        ("company-ca.pem", &ca),
    ];
    let key = dir.join("site.key");
    fs::write(&key, &*warren_identity::SiteKey::generate()).unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let secrets = [("proxy.password", &secret), ("site.key", &key)];
    let files = files.into_iter().chain(secrets);
    files.fold(example, |text, (name, path)| {
        text.replace(&format!("/etc/warren/{name}"), &path.display().to_string())
    })
}

fn assert_has_keys(dump: &Value, example: &Value) {
    for (key, value) in example.as_object().into_iter().flatten() {
        assert!(!dump[key].is_null(), "`{key}` is missing from {dump}");
        assert_has_keys(&dump[key], value);
    }
}

fn reference_page() -> String {
    fs::read_to_string(repo_root().join("docs/reference/configuration.md")).unwrap()
}

fn example_config(server: &str) -> String {
    let block = section_text(&reference_page(), &format!("file of warren {server}"));
    block
        .trim()
        .strip_prefix("```yaml")
        .unwrap()
        .strip_suffix("```")
        .unwrap()
        .to_owned()
}

/// Returns a row for each key that has a description, followed by the rows of the keys nested in
/// it.
fn table_rows(prefix: &str, keys: &[Key], reload_cell: &str) -> String {
    let mut rows = String::new();
    for key in keys {
        let mut path = format!("{prefix}{}", key.name);
        let mut shape = (key.shape)();
        while let Shape::Map(value) = shape {
            path += ".NAME";
            shape = *value;
        }
        if !key.description.is_empty() {
            let (default, description) = describe(key);
            rows += &format!("| `{path}` | {default} |{reload_cell} {description} |\n");
        }
        if let Shape::List(item) = shape {
            path += "[]";
            shape = *item;
        }
        match shape {
            Shape::Section(keys) => rows += &table_rows(&format!("{path}."), &keys, reload_cell),
            _ => assert!(!key.description.is_empty(), "`{path}` has no doc comment"),
        }
    }
    rows
}

/// Returns the Default and Description cells.
fn describe(key: &Key) -> (String, String) {
    let (description, default) = match key.description.split_once(" Default: ") {
        Some((description, default)) => (description, default.trim_end_matches('.').to_owned()),
        None if key.required.is_some() => (key.description, "Required".to_owned()),
        None => (key.description, format_value(&key.default)),
    };
    let range = key
        .range
        .as_ref()
        .map(|[min, max]| format!(" Range: {} to {}.", format_value(min), format_value(max)));
    (
        default,
        format!("{}{}", description.trim(), range.unwrap_or_default()),
    )
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::String(text) => format!("`{text}`"),
        Value::Array(items) => items
            .iter()
            .map(format_value)
            .collect::<Vec<_>>()
            .join(", "),
        other => format!("`{other}`"),
    }
}

/// Returns the JSON Schema of a section, without the `refused` keys.
fn section_schema(prefix: &str, keys: &[Key], refused: &[&str]) -> Value {
    let empty = json!({"type": "object", "additionalProperties": false, "properties": {}});
    let mut section = empty.clone();
    let mut required = Vec::new();
    for key in keys {
        let path = format!("{prefix}{}", key.name);
        if refused.contains(&path.as_str()) {
            continue;
        }
        let mut schema = value_schema(&path, (key.shape)(), refused);
        if let Some([min @ Value::Number(_), max]) = &key.range {
            schema["minimum"] = min.clone();
            schema["maximum"] = max.clone();
        }
        let mut slot = &mut section;
        for name in key.name.split('.') {
            if slot.is_null() {
                *slot = empty.clone();
            }
            slot = &mut slot["properties"][name];
        }
        *slot = refine_schema(&path, schema);
        required.extend(key.required.map(|_| key.name));
    }
    if !required.is_empty() {
        section["required"] = json!(required);
    }
    section
}

fn value_schema(path: &str, shape: Shape, refused: &[&str]) -> Value {
    match shape {
        Shape::Text | Shape::Path(_) => json!({"type": "string"}),
        Shape::Boolean => json!({"type": "boolean"}),
        Shape::Integer => json!({"type": "integer"}),
        Shape::Duration => json!({"type": "string", "pattern": "^[0-9]+(ms|s|m|h|d)$"}),
        Shape::List(item) => {
            let types = if matches!(*item, Shape::Text | Shape::Path(_)) {
                json!(["array", "string"])
            } else {
                json!("array")
            };
            json!({"type": types, "items": value_schema(path, *item, refused)})
        }
        Shape::Map(value) => {
            json!({"type": "object", "additionalProperties": value_schema(path, *value, refused)})
        }
        Shape::Section(keys) => section_schema(&format!("{path}."), &keys, refused),
    }
}

/// Adds what a [`Shape`] does not express: keywords, and the values that have several forms.
fn refine_schema(path: &str, schema: Value) -> Value {
    match path {
        "log.format" => json!({"enum": ["text", "json"]}),
        "oidc.issuer" => json!({"type": "string", "pattern": "^https://"}),
        "oidc.roles.role" => json!({"enum": ["viewer", "operator", "admin"]}),
        "raft_profile" => json!({"enum": ["lan", "wan", "slow-disk"]}),
        "secrets.min_tls" => json!({"enum": ["none", "require", "verify"]}),
        "status_page" => json!({"enum": ["off", "local", "public"]}),
        "threads" => json!({"type": "integer", "minimum": 1, "maximum": MAX_THREADS}),
        "ingress.allowed_ports" => {
            json!({"type": "array", "items": {"type": ["integer", "string"]}})
        }
        "egress.allow" | "egress.peers" => {
            json!({"type": "array", "minItems": 1, "items": {"type": "string"}})
        }
        "commands.run" => json!({"type": ["array", "string"]}),
        "proxy" => json!({"oneOf": [{"type": "string"}, schema]}),
        "labels" => {
            let value = json!({"type": "string", "pattern": "^[a-z0-9][a-z0-9._-]{0,62}$"});
            json!({"type": "object", "maxProperties": MAX_LABELS, "additionalProperties": value})
        }
        _ => schema,
    }
}

/// Formats a schema with one line for each key.
fn format_schema(schema: &Value, indent: &str) -> String {
    match schema.as_object() {
        Some(members) if schema.to_string().contains("\"properties\"") => {
            format_members(members, indent)
        }
        _ => schema
            .to_string()
            .replace("\":", "\": ")
            .replace(",\"", ", \""),
    }
}

fn format_members(members: &Map<String, Value>, indent: &str) -> String {
    let inner = format!("{indent}  ");
    let mut lines = Vec::new();
    for (name, value) in members {
        let text = match value.as_object() {
            Some(properties) if name == "properties" => format_members(properties, &inner),
            _ => format_schema(value, &inner),
        };
        lines.push(format!("{inner}\"{name}\": {text}"));
    }
    format!("{{\n{}\n{indent}}}", lines.join(",\n"))
}
