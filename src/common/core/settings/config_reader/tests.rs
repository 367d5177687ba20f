//! Tests of deserialization, error messages and overrides, on a small config.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::json;
use smart_default::SmartDefault;

use super::*;
use crate::settings::{
    config_schema::{ByteSize, DurationRange, HOUR, IntegerRange, SECOND, dump_keys, to_yaml},
    log_format::LogConfig,
};

#[derive(Debug, PartialEq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
struct Server {
    listen: Option<SocketAddr>,
    metrics: Option<String>,
    #[default(Duration::from_secs(30))]
    #[serde(with = "DurationRange::<SECOND, HOUR>")]
    drain_timeout: Duration,
    #[default(true)]
    bbr: bool,
    dir: Option<PathBuf>,
    limits: Limits,
    log: LogConfig,
    sso: Option<Sso>,
    rules: Vec<Rule>,
    sizes: BTreeMap<String, ByteSize>,
}

#[derive(Debug, PartialEq, SmartDefault, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Limits {
    #[default(5)]
    #[serde(with = "IntegerRange::<1, 10>")]
    sessions: usize,
    #[default(5)]
    #[serde(with = "IntegerRange::<1, 10>")]
    opens: u16,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an issuer")]
struct Sso {
    issuer: String,
    #[serde(default)]
    scopes: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    ports: Vec<u32>,
}

fn read(text: &str, flags: Value) -> Result<Server, ConfigError> {
    let mut overrides = KeyOverrides::default();
    overrides.add(flags);
    overrides.read_file("gateway.yaml", text, |root| root.read())
}

fn parse_errors(text: &str) -> ConfigError {
    read(text, json!({})).unwrap_err()
}

#[test]
fn errors_are_reported_in_line_order() {
    assert_eq!(
        parse_errors("metricz: 1\nlisten: 127.0.0.1\n").to_string(),
        "gateway.yaml: 2 errors\n  \
         line 1: metricz: unknown key, did you mean `metrics`?\n  \
         line 2: listen: invalid address `127.0.0.1`: expected IP:PORT, such as 0.0.0.0:8443",
    );
}

#[test]
fn value_of_the_wrong_type_is_not_quoted() {
    for (text, expected) in [
        ("bbr: hush", "bbr: expected true or false, found a string"),
        (
            "metrics: [hush]",
            "metrics: expected a string, found a list",
        ),
        ("limits: hush", "limits: expected a mapping, found a string"),
        ("limits: [1, 2]", "limits: expected a mapping, found a list"),
        (
            "limits: {opens: hush}",
            "limits.opens: expected an integer from 1 to 10",
        ),
        ("sso: hush", "sso: expected an issuer, found a string"),
        (
            "sso: {scopes: hush}",
            "sso.issuer: required: expected an issuer",
        ),
        (
            "rules: {hush: 1}",
            "rules: expected a list, found a mapping",
        ),
        (
            "rules: hush",
            "rules[0]: expected a mapping, found a string",
        ),
        ("sizes: hush", "sizes: expected a mapping, found a string"),
        (
            "drain_timeout: hush",
            "drain_timeout: expected a duration with a unit",
        ),
    ] {
        let error = parse_errors(text).to_string();
        assert!(
            error.contains(expected) && !error.contains("hush"),
            "{error}"
        );
    }
}

#[test]
fn key_without_a_value_is_unset() {
    let text = "{drain_timeout: , bbr: ~, limits: {opens: null}, log: , sso: , rules: }";
    assert_eq!(read(text, json!({})).unwrap(), Server::default());
    assert_eq!(
        parse_errors("limits: {opns: }").problems[0].path,
        "limits.opns"
    );
}

#[test]
fn dump_has_defaults_and_round_trips() {
    let defaults = json!({
        "drain_timeout": "30s",
        "bbr": true,
        "limits": {"sessions": 5, "opens": 5},
        "log": {"filter": "info", "format": "text"},
    });
    assert_eq!(dump_keys(&Server::default()), defaults);
    let text = "{bbr: off, metrics: 42, sso: {issuer: 0042, scopes: a}, sizes: {a: 2MiB}}";
    let server = read(text, json!({})).unwrap();
    let dump = dump_keys(&server);
    assert_eq!(dump["bbr"], false);
    assert_eq!(dump["sso"], json!({"issuer": "0042", "scopes": ["a"]}));
    assert_eq!(read(&to_yaml(&dump), json!({})).unwrap(), server);
}

#[test]
fn flags_that_are_set_replace_the_file() {
    let file = "{drain_timeout: 1m, limits: {sessions: 2}, rules: [{}]}";
    let flags = json!({
        "drain_timeout": null,
        "rules": [" "],
        "limits.sessions": "3",
        "sso.issuer": "007\r",
        "dir": "a ",
    });
    let merged =
        "{drain_timeout: 1m, limits: {sessions: 3}, rules: [{}], sso: {issuer: 007}, dir: 'a '}";
    assert_eq!(read(file, flags).unwrap(), read(merged, json!({})).unwrap());
    let error = read(file, json!({"limits.sessions": "many"}))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("flag or environment variable: limits.sessions: expected an integer"),
        "{error}"
    );
}

#[test]
fn unknown_keys_get_the_nearest_valid_key() {
    let valid = " (valid keys here: bbr, dir, drain_timeout, limits, listen, log, metrics, rules, sizes, sso)";
    for (text, hint, valid) in [
        ("drainTimeout: 1", ", did you mean `drain_timeout`?", ""),
        ("drain: 1", ", did you mean `drain_timeout`?", valid),
        ("stop_timeout: 1", "", valid),
        (
            "limits.opens: 1",
            ", did you mean `opens` under `limits`?",
            "",
        ),
        ("issuer: x", "", valid),
        (
            "limits: {listen: 1}",
            "",
            " (valid keys here: opens, sessions)",
        ),
    ] {
        assert_eq!(
            parse_errors(text).problems[0].message,
            format!("unknown key{hint}{valid}"),
            "{text}"
        );
    }
}

#[test]
fn number_and_length_of_errors_are_limited() {
    let keys: String = (0..MAX_PROBLEMS + 50)
        .map(|number| format!("k{number}: 1\n"))
        .collect();
    let problems = parse_errors(&format!("listen: {}\n{keys}", "x".repeat(100_000))).problems;
    assert_eq!(problems.len(), MAX_PROBLEMS + 1);
    assert_eq!(problems[0].message.len(), MAX_MESSAGE_BYTES);
    assert_eq!(problems[MAX_PROBLEMS].message, "and 51 more");
}

#[test]
fn lines_are_found_in_every_yaml_style() {
    for (text, expected) in [
        (
            "# comment\n\nlimits: {sessions: 1,\n  opns: 2}\n",
            "line 4: limits.opns:",
        ),
        (
            "{\n \"limits\": {\n  \"opns\": 2\n }\n}",
            "line 3: limits.opns:",
        ),
        (
            "rules:\n- ports: [1]\n- ports:\n  - 2\n  - x\n",
            "line 5: rules[1].ports[1]:",
        ),
        ("rules: [{},\n  {prts: [1]}]\n", "line 2: rules[1].prts:"),
        ("metrics: |\n  limit: 1\nlimit: 1\n", "line 3: limit:"),
        (
            "listen:\r\nmetrics: &m x\r\nlimits:\r\n  opens: *m\r\n",
            "line 4: limits.opens:",
        ),
        (
            "rules:\n- &first {}\n- *first\n- x: 1\n",
            "line 4: rules[2].x:",
        ),
        ("\nsso: {}\n", "line 2: sso.issuer: required"),
    ] {
        let error = parse_errors(text).to_string();
        assert!(
            error.starts_with(&format!("gateway.yaml: 1 error\n  {expected}")),
            "{text}\n{error}"
        );
    }
}

#[test]
fn merged_configuration_names_the_source_of_each_error() {
    let files = [
        ("new.yaml", "a: 0"),
        ("old.yaml", "listen: 0.0.0.0:1\nb: 0"),
    ];
    let error = parse_errors("{listen: x, a: 0, b: 0}")
        .with_line_numbers_in(&files, &["listen".to_owned()])
        .to_string();
    for part in [
        "new.yaml, line 1: a",
        "old.yaml, line 2: b",
        "variable: listen",
    ] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn yaml_syntax_error_names_the_file() {
    let error = parse_yaml("agent.yaml", "a: [1, 2").unwrap_err();
    assert!(
        error.to_string().starts_with("agent.yaml: 1 error\n"),
        "{error}"
    );
    let error = parse_yaml("agent.yaml", "token: secret\na: [1, 2")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("line 2") && !error.contains("secret"),
        "{error}"
    );
}

#[test]
fn durations_round_trip_with_units() {
    assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
    assert_eq!(parse_duration("7d"), Some(Duration::from_secs(604_800)));
    for text in ["0s", "1500ms", "90s", "15m", "36h", "7d"] {
        assert_eq!(format_duration(parse_duration(text).unwrap()), text);
    }
    for text in ["", "s", "5", "5 s", "-1s", "99999999999999999999h"] {
        assert_eq!(parse_duration(text), None, "{text}");
    }
}

#[test]
fn unquoted_wildcard_gets_advice() {
    for (text, has_advice) in [
        ("egress: {allow: [*]}", true),
        ("egress:\n  allow:\n    - *.corp:443\n", true),
        ("egress: {allow: [*missing]}", false),
        ("a: ['*']\nb: [", false),
    ] {
        let error = parse_yaml("file", text).unwrap_err().to_string();
        assert_eq!(error.contains("in quotes"), has_advice, "{error}");
    }
}
