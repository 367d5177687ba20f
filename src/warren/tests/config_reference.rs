//! Checks `docs/reference/configuration.md` against the gateway's and the agent's config loaders.
//!
//! Each example on that page sets every key, so its dump lists them all. The table must list the same keys,
//! with the defaults that an empty file produces.

use std::{collections::BTreeMap, fs, path::Path};

use serde_json::Value;
use warren_agent::AgentConfig;
use warren_core::{
    config::GroupDocument,
    config_reader::{ConfigError, ProblemLocation, parse_yaml},
};
use warren_gateway::GatewayConfig;

use super::{reference_tables::section_text, repo_root};

/// Keys that are required, or whose default depends on the machine.
const NO_COMMON_DEFAULT: [&str; 2] = ["gateways", "name"];

#[test]
fn reference_lists_every_gateway_key() {
    let dir = tempfile::tempdir().unwrap();
    let read = |text: &str| GatewayConfig::parse("docs", text, &Default::default()).unwrap().dump();
    assert_table_matches(
        "gateway",
        &read(&with_real_files(example_config("gateway"), dir.path())),
        &read(""),
    );
}

#[test]
fn reference_lists_every_agent_key() {
    let dir = tempfile::tempdir().unwrap();
    let read = |text: &str| {
        let file = dir.path().join("agent.yaml");
        fs::write(&file, text).unwrap();
        AgentConfig::load(Some(&file), Default::default()).unwrap().dump()
    };
    assert_table_matches(
        "agent",
        &read(&with_real_files(example_config("agent"), dir.path())),
        &read("gateways: [https://gateway]\n"),
    );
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
        for (end, _) in text.match_indices(':').filter(|(end, _)| text[end + 1..].starts_with([' ', '\n'])) {
            let key = text[..end].rsplit([' ', '\n', '{']).next().unwrap();
            if names.contains(&key) {
                continue;
            }
            let error = load_error(kind, &format!("{}q{}", &text[..end], &text[end..]), dir.path());
            let problem = error.problems.iter().find(|problem| problem.path.ends_with(&format!("{key}q")));
            let problem = problem.unwrap_or_else(|| panic!("{key}: {error}"));
            let line = text[..end].matches('\n').count() + 1;
            assert_eq!(
                problem.location,
                ProblemLocation::Line { file: error.origin.clone(), line },
                "{error}"
            );
            assert_eq!(problem.message, format!("unknown key, did you mean `{key}`?"), "{error}");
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
        listen=allowed_addresses session=session_ttl has=value url=endpoint sample=sample_ratio";
    let agent = "veto=egress drain=drain_timeout gone_after=dead_peer_timeout resume_within=resume_timeout \
        profile=raft_profile probe=health_check login=auth_method \
        mount=auth_mount about=description stays=persistent at_once=max_concurrency folder=working_dir \
        output_max=max_output write=writable file_max=max_file_size keep_free=min_free_space api=api_server \
        account=service_account_dir show_log=remote_logs";
    for (kind, pairs) in [("gateway", gateway), ("agent", agent)] {
        let text = with_real_files(example_config(kind), dir.path());
        for (wrong, right) in pairs.split_whitespace().map(|pair| pair.split_once('=').unwrap()) {
            let line = text.lines().position(|line| line.contains(&format!("{right}:"))).unwrap() + 1;
            let error =
                load_error(kind, &text.replacen(&format!("{right}:"), &format!("{wrong}:"), 1), dir.path());
            let problem = error.problems.iter().find(|problem| problem.message.starts_with("unknown key"));
            let problem = problem.unwrap_or_else(|| panic!("{wrong}: {error}"));
            assert_eq!(
                problem.location,
                ProblemLocation::Line { file: error.origin.clone(), line },
                "{error}"
            );
            assert!(problem.path.ends_with(wrong) && problem.message.contains(right), "{error}");
            assert!(problem.message.contains('`'), "no key is suggested: {error}");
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
    let (ca, secret) = (dir.join("ca.pem"), dir.join("secret"));
    let authority = warren_identity::CertificateAuthority::generate(std::time::SystemTime::now()).unwrap();
    fs::write(&ca, authority.bundle_pem()).unwrap();
    fs::write(&secret, "secret").unwrap();
    let files = [
        ("ca.pem", &ca),
        ("inspection.pem", &ca),
        ("collector.pem", &ca),
        ("vault-ca.pem", &ca),
        ("company-ca.pem", &ca),
    ];
    let key = dir.join("site.key");
    fs::write(&key, &*warren_identity::SiteKey::generate()).unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let secrets = [("proxy.password", &secret), ("collector.token", &secret), ("site.key", &key)];
    let files = files.into_iter().chain(secrets);
    files.fold(example, |text, (name, path)| {
        text.replace(&format!("/etc/warren/{name}"), &path.display().to_string())
    })
}

fn assert_table_matches(server: &str, full_dump: &str, defaults: &str) {
    let rows = table_rows(&section_text(&reference_page(), &format!("keys of warren {server}")));
    let keys = flatten_yaml(full_dump).into_keys().collect::<Vec<_>>();
    let mut listed = rows.iter().map(|(key, _)| key.clone()).collect::<Vec<_>>();
    listed.sort();
    assert_eq!(
        listed, keys,
        "the table of docs/reference/configuration.md, and the keys that its example has"
    );
    let defaults = flatten_yaml(defaults);
    for key in defaults.keys() {
        assert!(listed.contains(key), "`{key}` has a default and is not in docs/reference/configuration.md");
    }
    for (key, documented) in rows {
        let default = defaults.get(&key).filter(|value| !value.is_empty());
        match default {
            Some(_) if NO_COMMON_DEFAULT.contains(&key.as_str()) => {}
            Some(value) => assert_eq!(documented, format!("`{value}`"), "default of `{key}`"),
            // A default that the table describes in words, such as "none".
            None => assert!(!documented.is_empty(), "default of `{key}`"),
        }
    }
}

fn reference_page() -> String {
    fs::read_to_string(repo_root().join("docs/reference/configuration.md")).unwrap()
}

fn example_config(server: &str) -> String {
    let block = section_text(&reference_page(), &format!("file of warren {server}"));
    block.trim().strip_prefix("```yaml").unwrap().strip_suffix("```").unwrap().to_owned()
}

/// Returns the key and the default in each row of a Markdown table.
fn table_rows(table: &str) -> Vec<(String, String)> {
    let cells = |line: &str| {
        let mut cells = line.split('|').map(str::trim).skip(1);
        Some((cells.next()?.trim_matches('`').to_owned(), cells.next()?.to_owned()))
    };
    table.lines().skip(2).filter_map(cells).collect()
}

/// Returns every value in `yaml` by its dotted key.
fn flatten_yaml(yaml: &str) -> BTreeMap<String, String> {
    fn collect_leaves(path: &str, value: &Value, found: &mut BTreeMap<String, String>) {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    collect_leaves(
                        &if path.is_empty() { key.clone() } else { format!("{path}.{key}") },
                        value,
                        found,
                    );
                }
            }
            Value::Array(items) => {
                let items = items.iter().map(text).collect::<Vec<_>>();
                found.insert(path.to_owned(), items.join(", "));
            }
            single => {
                found.insert(path.to_owned(), text(single));
            }
        }
    }
    let mut found = BTreeMap::new();
    collect_leaves("", &parse_yaml("dump", yaml).unwrap(), &mut found);
    found
}
