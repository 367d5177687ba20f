//! Generates the tables in `docs/reference/configuration.md`, the editor schemas and the `config`
//! part of the Helm charts' schemas from the derived JSON Schemas, and checks examples and mistakes
//! against the config loaders. Run `UPDATE=1 cargo test -p warren config_reference` to regenerate
//! them.

use std::{fs, path::Path};

use schemars::{
    JsonSchema, Schema,
    generate::SchemaSettings,
    transform::{RecursiveTransform, Transform},
};
use serde_json::{Map, Value, json};
use warren_agent_config::{AgentConfig, ReloadableConfig};
use warren_apply::schema::SetupFile;
use warren_core::{
    config::GroupDocument,
    settings::config_reader::{ConfigError, ProblemLocation, parse_yaml},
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

/// The keys of `AgentConfig` that a reload applies, because they share a section with one that it
/// does not.
const RELOADABLE_AGENT_KEYS: [&str; 2] = ["limits.bandwidth", "log.filter"];

#[test]
fn reference_matches_the_declarations() {
    let mut gateway = String::from("| Key | Default | Description |\n|---|---|---|\n");
    for row in table_rows("", &derive_schema::<GatewayConfig>()) {
        gateway += &format!(
            "| `{}` | {} | {} |\n",
            row.key, row.default, row.description
        );
    }
    let mut agent = String::from("| Key | Default | Reload | Description |\n|---|---|---|---|\n");
    let reloadable = table_rows("", &derive_schema::<ReloadableConfig>());
    for row in table_rows("", &agent_schema()) {
        let is_reloadable = RELOADABLE_AGENT_KEYS.contains(&row.key.as_str())
            || reloadable.iter().any(|other| other.key == row.key);
        let reload = if is_reloadable { "Yes" } else { "No" };
        agent += &format!(
            "| `{}` | {} | {reload} | {} |\n",
            row.key, row.default, row.description
        );
    }
    check_tables(
        "docs/reference/configuration.md",
        &[
            ("keys of warren gateway", gateway),
            ("keys of warren agent", agent),
        ],
    );
}

#[test]
fn editor_schemas_match_the_declarations() {
    for (server, schema) in [
        ("gateway", derive_schema::<GatewayConfig>()),
        ("agent", agent_schema()),
    ] {
        let mut schema = without_keywords(schema, &["format", "x-range"]);
        schema["title"] = json!(format!("Warren {server} configuration"));
        let file = format!("docs/reference/{server}.schema.json");
        check_file(&file, &(format_schema(&schema, "") + "\n"));
    }
}

#[test]
fn helm_schemas_match_the_declarations() {
    for (chart, schema, refused) in [
        (
            "gateway",
            derive_schema::<GatewayConfig>(),
            GATEWAY_CHART_KEYS,
        ),
        ("agent", agent_schema(), AGENT_CHART_KEYS),
    ] {
        let annotations = [
            "$schema",
            "default",
            "description",
            "format",
            "title",
            "x-range",
        ];
        let mut schema = without_keywords(schema, &annotations);
        for key in refused.split_whitespace() {
            let pointer = format!("/properties/{}", key.replace('.', "/properties/"));
            let (section, name) = pointer.rsplit_once('/').unwrap();
            let keys = schema.pointer_mut(section).unwrap().as_object_mut();
            keys.unwrap().remove(name).unwrap();
        }
        let file = format!("helm/warren-{chart}/values.schema.json");
        let mut text = fs::read_to_string(repo_root().join(&file)).unwrap();
        text = replace_key(&text, "    ", "config", &schema);
        if chart == "gateway" {
            text = replace_key(
                &text,
                "  ",
                "definitions",
                &setup_file_definitions(&annotations),
            );
        }
        check_file(&file, &text);
    }
}

#[test]
fn setup_file_schema_matches_the_declarations() {
    let mut schema = Schema::try_from(setup_file_schema()).unwrap();
    RecursiveTransform(allow_unquoted_numbers).transform(&mut schema);

    let text = format_schema(schema.as_value(), "") + "\n";
    check_file("docs/reference/apply.schema.json", &text);
}

fn setup_file_schema() -> Value {
    let mut schema = Schema::try_from(derive_schema::<SetupFile>()).unwrap();
    RecursiveTransform(adjust_setup_schema).transform(&mut schema);
    without_keywords(schema.to_value(), &["format"])
}

/// Adds what the reader of a setup file does that serde's attributes do not express.
fn adjust_setup_schema(schema: &mut Schema) {
    // A key that is left out has no default. It keeps whatever the gateway has.
    if schema
        .get("default")
        .is_some_and(|it| *it == false || it == "")
    {
        schema.remove("default");
    }

    // A mapping is read into several types, so none of them can reject unknown keys.
    if schema.get("properties").is_some() {
        schema.insert("additionalProperties".to_owned(), json!(false));
    }

    // `Option` means that a key may be left out, not that it may be null.
    if let Some(Value::Array(words)) = schema.get_mut("enum") {
        words.retain(|word| !word.is_null());
    }
    if let Some(Value::Array(mut forms)) = schema.remove("anyOf") {
        forms.retain(|form| form["type"] != "null");
        match forms.as_mut_slice() {
            [Value::Object(only)] => {
                let keywords = schema.ensure_object();
                for (keyword, value) in std::mem::take(only) {
                    keywords.entry(keyword).or_insert(value);
                }
            }
            _ => drop(schema.insert("anyOf".to_owned(), forms.into())),
        }
    }

    // Deleting the last entry of a YAML mapping or list leaves a null.
    if schema.remove("x-may-be-empty").is_some() {
        let name = schema.remove("type").unwrap();
        schema.insert("type".to_owned(), json!([name, "null"]));
    }
}

/// The reader takes a number where it expects text, such as the ID 12345.
fn allow_unquoted_numbers(schema: &mut Schema) {
    let is_text = schema.get("type").is_some_and(|name| name == "string");
    if is_text && schema.get("enum").is_none() {
        schema.insert("type".to_owned(), json!(["string", "number"]));
    }
}

/// Returns the definitions for the gateway chart, which has a setup file among its values.
///
/// Unlike the editor's schema, it takes no number for text. Helm parses the values first, and would
/// turn the ID 0012345 into 5349.
fn setup_file_definitions(annotations: &[&str]) -> Value {
    let mut document = without_keywords(setup_file_schema(), annotations);

    // The chart fills in the namespace.
    let group = &mut document["properties"]["groups"]["additionalProperties"];
    group["properties"]["service_accounts"]["items"]["required"] = json!(["name"]);

    json!({"document": document})
}

/// Replaces the value of the `key` that has this indentation in a JSON text.
fn replace_key(text: &str, indent: &str, key: &str, value: &Value) -> String {
    let head = format!("\n{indent}\"{key}\": ");
    let (before, rest) = text.split_once(&head).unwrap();
    let (_, after) = rest.split_once(&format!("\n{indent}}},\n")).unwrap();
    format!("{before}{head}{},\n{after}", format_schema(value, indent))
}

/// The installers would leave such a path relative.
#[test]
fn keys_that_name_a_file_have_a_format() {
    for schema in [derive_schema::<GatewayConfig>(), agent_schema()] {
        for row in table_rows("", &schema) {
            let last_word = row.key.rsplit(['.', '_']).next().unwrap();
            let is_path = ["ca", "cert", "dir", "file", "key"].contains(&last_word);
            assert!(
                row.has_format || !is_path,
                "`{}` needs the format `path`",
                row.key
            );
        }
    }
}

#[test]
fn wrong_config_files_get_actionable_errors() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = [
        (
            "public_ulr: https://gw.example.com",
            "line 1: public_ulr: unknown key, did you mean `public_url`?",
        ),
        (
            "limits:\n  session: 100",
            "line 2: limits.session: unknown key, did you mean `sessions`?",
        ),
        (
            "quotas:\n  caller: 100",
            "line 2: quotas.caller: unknown key, did you mean `callers`?",
        ),
        (
            "otlp:\n  endpoint: http://collector:4317",
            "line 1: otlp: unknown key (valid keys here: access_log, acme,",
        ),
        (
            "token_lifetime: 1h",
            "line 1: token_lifetime: unknown key (valid keys here: access_log, acme,",
        ),
        (
            "listen: 443",
            "line 1: listen: invalid address `443`: expected IP:PORT, such as 0.0.0.0:8443",
        ),
        (
            "acme: true",
            "line 1: acme: expected a mapping, found a boolean",
        ),
        (
            "log:\n  format: pretty",
            "line 2: log.format: invalid value `pretty`, expected one of: text, json",
        ),
        (
            "drain_timeout: 30",
            "line 1: drain_timeout: expected a duration with a unit, such as 500ms, 30s, 5m, 1h or 7d",
        ),
        (
            "ephemeral_timeout: 1s",
            "line 1: ephemeral_timeout: expected a duration from 10s to 30d",
        ),
        (
            "bbr: true\nbbr: false",
            "duplicate mapping key `bbr` is not allowed here at line 2",
        ),
        (
            "caller_cert: a.pem\nacme:\n  enabled: true",
            "line 3: acme.enabled: cannot be combined with caller_cert; remove one of them",
        ),
        (
            "ingress:\n  ports: 30000-30100",
            "line 1: ingress.dedicated_ports: 30000-32767 overlaps `ingress.ports` (30000-30100); change either range",
        ),
        (
            "oidc:\n  issuer: https://login.example.com",
            "line 1: oidc.client_id: required: expected the identity provider's `issuer` URL, a `client_id` and a list of `roles`",
        ),
    ];
    // Each of these follows a valid first line.
    let agent = [
        (
            "egress:\n  alow: [db]",
            "line 3: egress.alow: unknown key, did you mean `allow`?",
        ),
        (
            "otlp:\n  sample_ratio: 1",
            "line 2: otlp: unknown key (valid keys here: allow_compression,",
        ),
        (
            "egress:\n  allow:\n  # - db",
            "line 3: egress.allow: must not be empty; ",
        ),
        (
            "egress:\n  deny:\n  - db\n  - 10.0.0.0/40",
            "line 5: egress.deny[1]: invalid pattern `10.0.0.0/40`",
        ),
        (
            "tunnels: two",
            "line 2: tunnels: expected an integer from 1 to 8",
        ),
        (
            "peer_relay: maybe",
            "line 2: peer_relay: expected true or false, found a string",
        ),
        (
            "health_check:\n  interval: 10 seconds",
            "line 3: health_check.interval: expected a duration with a unit",
        ),
        (
            "health_check:\n  timeout: 1m",
            "line 3: health_check.timeout: must not exceed health_check.interval",
        ),
        (
            "peer_listen: off\npeer_relay: false",
            "line 2: peer_listen: cannot be `off` while `peer_relay` is false",
        ),
        (
            "secrets:\n  db: hunter2",
            "line 3: secrets.db: expected a source and the servers that may receive the secret",
        ),
        (
            "commands:\n  tools:\n    dump:\n      run: [/bin/dump, {table}]",
            "line 5: commands.tools.dump.run[1]: expected a string in quotes",
        ),
        (
            "commands:\n  tools:\n    dump:\n      run: [/bin/dump]\n      user:",
            "line 6: commands.tools.dump.user: required",
        ),
        (
            "commands: {tools: {dump: {run: [/bin/dump]}}}",
            "line 2: commands.tools.dump.user: required",
        ),
        (
            "secrets:\n  ldap:\n    source: env:A\n    for: dc:636\n    read_only:",
            "line 6: secrets.ldap.read_only: must not be empty",
        ),
        (
            "site_key: wsk_hunter2hunter2hunter2hunter2hunter2hunter2A",
            "line 2: site_key: `wsk_…`",
        ),
        (
            "vault:\n  address: https://app:hunter2@vault.corp",
            "line 3: vault.address: invalid",
        ),
        (
            "proxy: {url:http://app:hunter2@proxy:3128}",
            "line 2: proxy.url:http://…@proxy:3128: unknown key",
        ),
        (
            "egress:\nallow: [db]",
            "; if it belongs under `egress`, indent it",
        ),
        ("token: hunter2\n\tname: a", "invalid YAML"),
    ];
    let gateway = gateway.map(|(text, expected)| ("gateway", text.to_owned(), expected));
    let agent = agent
        .map(|(text, expected)| ("agent", format!("gateways: [https://gw]\n{text}"), expected));
    for (kind, text, expected) in gateway.into_iter().chain(agent) {
        let error = load_error(kind, &text, dir.path()).to_string();
        assert!(
            error.contains(": 1 error\n") && error.contains("line "),
            "{error}"
        );
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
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

/// Returns the schema of `T`, with every type inlined.
fn derive_schema<T: JsonSchema>() -> Value {
    SchemaSettings::draft07()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(RecursiveTransform(adjust_schema))
        .into_generator()
        .into_root_schema_for::<T>()
        .to_value()
}

/// Returns the schema of the agent's file, which two types share.
fn agent_schema() -> Value {
    let mut schema = derive_schema::<AgentConfig>();
    for (key, value) in derive_schema::<ReloadableConfig>()["properties"]
        .as_object()
        .unwrap()
    {
        schema["properties"][key] = value.clone();
    }
    schema
}

/// Adds the syntax that all keys share, and removes what would mislead a user.
fn adjust_schema(schema: &mut Schema) {
    let Some(keywords) = schema.as_object_mut() else {
        return;
    };
    // `null` is an error in the keys that restrict access, and useless in the others.
    if let Some(Value::Array(types)) = keywords.get_mut("type") {
        types.retain(|name| name != "null");
        if let [only] = types.as_mut_slice() {
            keywords["type"] = only.take();
        }
    }
    let is_list = keywords.get("type") == Some(&json!("array"));
    if is_list && keywords["items"]["type"] != "object" {
        keywords["type"] = json!(["array", "string"]);
    }
    // An enum whose variants have doc comments.
    if let Some(Value::Array(variants)) = keywords.remove("oneOf") {
        let words = variants.iter().flat_map(|variant| match &variant["enum"] {
            Value::Array(words) => words.clone(),
            _ => vec![variant["const"].clone()],
        });
        keywords.insert("enum".to_owned(), words.collect());
    }
    // The doc comment of a section's type is for developers.
    if keywords.contains_key("properties") {
        keywords.remove("description");
    }
    let mut has_computed_default = false;
    if let Some(Value::String(description)) = keywords.get_mut("description") {
        *description = description.replace('\n', " ");
        has_computed_default = description.contains(" Default: ");
    }
    let default = keywords.get("default").unwrap_or(&Value::Null);
    if has_computed_default || default.is_null() || default.is_object() || *default == json!([]) {
        keywords.remove("default");
    }
}

fn without_keywords(schema: Value, keywords: &[&str]) -> Value {
    let mut schema = Schema::try_from(schema).unwrap();
    let remove = |schema: &mut Schema| {
        for keyword in keywords {
            schema.remove(*keyword);
        }
    };
    RecursiveTransform(remove).transform(&mut schema);
    schema.to_value()
}

/// A key in the reference.
struct Row {
    key: String,
    default: String,
    description: String,
    has_format: bool,
}

/// Returns a row for each key that has a description, followed by the rows of the keys nested in
/// it.
fn table_rows(prefix: &str, section: &Value) -> Vec<Row> {
    let mut rows = Vec::new();
    for (name, key) in section["properties"].as_object().unwrap() {
        let mut path = format!("{prefix}{name}");
        let mut value = key;
        while value["type"] == "object" && value["additionalProperties"].is_object() {
            path += ".NAME";
            value = &value["additionalProperties"];
        }
        let mut required = section["required"].as_array().into_iter().flatten();
        let row = describe(&path, key, required.any(|other| other == name));
        if value["items"].is_object() {
            path += "[]";
            value = &value["items"];
        }
        let is_section = value["properties"].is_object();
        assert!(is_section || row.is_some(), "`{path}` has no doc comment");
        rows.extend(row);
        if is_section {
            rows.extend(table_rows(&format!("{path}."), value));
        }
    }
    rows
}

/// Returns `None` if the key has no description.
fn describe(path: &str, key: &Value, is_required: bool) -> Option<Row> {
    let text = key["description"].as_str()?;
    let (description, default) = match text.split_once(" Default: ") {
        Some((description, default)) => (description, default.trim_end_matches('.').to_owned()),
        None if is_required => (text, "Required".to_owned()),
        None => (text, format_value(&key["default"])),
    };
    let mut description = description.to_owned();
    let min = key.get("minimum").or(key["x-range"].get(0));
    let max = key.get("maximum").or(key["x-range"].get(1));
    if let Some((min, max)) = min.zip(max) {
        description += &format!(" Range: {} to {}.", format_value(min), format_value(max));
    }
    Some(Row {
        key: path.to_owned(),
        default,
        description,
        has_format: key["format"].is_string(),
    })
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

/// Formats a schema with one line for each key.
fn format_schema(schema: &Value, indent: &str) -> String {
    match schema.as_object() {
        Some(members) if schema.to_string().contains("\"properties\"") => {
            format_members(members, indent)
        }
        _ => {
            let text = serde_json::to_string_pretty(schema).unwrap();
            let lines = text.lines().map(|line| line.trim().to_owned());
            lines
                .map(|line| {
                    if line.ends_with(',') {
                        line + " "
                    } else {
                        line
                    }
                })
                .collect()
        }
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
