//! Decides what a support bundle may contain of each source.
//!
//! Warren never logs or reports a value that it knows to be a secret. What remains is text that
//! others wrote and that may hold one: arguments, URLs, the output of commands, and errors that
//! quote the config file.
//!
//! A bundle contains only listed files, config keys and kinds of log line. It does include Warren's
//! own log events above debug level, so one that relays a site's text must be excluded here.

use std::sync::LazyLock;

use regex_lite::Regex;
use serde_json::Value;
use warren_agent_config::AgentConfig;
use warren_core::settings::{
    config_reader::{ConfigError, ProblemLocation},
    config_schema::to_yaml,
};

const OMITTED: &str = "(omitted)";

/// The config keys whose text is included, with everything below them. The text of any other key,
/// such as one that is added later, is omitted.
const PUBLIC_KEYS: &str = "\
    app ca ca_config_map ca_fingerprint data_dir dead_peer_timeout dial_timeout drain_timeout \
    egress extra_ca folders gateways health_check kubernetes labels limits log metrics name \
    peer_advertise peer_listen proxy.no_proxy proxy.password_file proxy.url \
    raft_profile release_keys resume_timeout site_key source_address status_page \
    commands.*.*.run.0 commands.*.*.max_output commands.*.*.queue_timeout commands.*.*.timeout \
    commands.*.*.user commands.*.*.working_dir \
    secrets.*.for secrets.*.methods secrets.*.min_tls secrets.*.server_ca secrets.*.server_pin \
    secrets.*.source secrets.*.token_url secrets.*.use secrets.*.virtual_hosts \
    vault.address vault.auth_method vault.auth_mount vault.ca vault.credential vault.namespace";

/// Matches the start of the log lines that are included: events above debug level in either
/// format, fatal errors, panics and systemd's messages. The journal adds a time and a process.
static PUBLIC_LOG_LINE: LazyLock<Regex> = LazyLock::new(|| {
    let level = "(INFO|WARN|ERROR)";
    let event = format!(r#"\S+Z +{level} |\{{"timestamp":"[^"]+","level":"{level}""#);
    compile(&format!(
        r"^(\S+ systemd\[1\]: |(\S+ \S+\[\d+\]: )?({event}|error: |thread .* panicked at ))"
    ))
});
/// The log event that relays the output of a site's own program.
const COMMAND_OUTPUT_EVENT: &str = "persistent command wrote to stderr";

/// Each pattern keeps its first group, and loses the rest of its match.
static PRIVATE_TEXT: LazyLock<[Regex; 6]> = LazyLock::new(|| {
    [
        // A config error quotes the file after its first line. A log may have escaped the newline.
        r"(?s)(\n|\\n  ).*",
        // A URL's user and password, and its query.
        r#"(://)[^\s/"]*@"#,
        r#"(://[^\s?"]*\?)[^\s"]*"#,
        // The arguments of a secret's source.
        r"(^exec:\S+ ).*",
        // A token or a site key that was given in place of a path.
        r"\b(eyJ|wsk_)[\w.-]+",
        // The other fields of a secret in Vault.
        r"(available fields: ).*",
    ]
    .map(compile)
});

/// Returns the effective config as YAML.
pub(super) fn config(config: &AgentConfig) -> String {
    let mut settings = config.dump_keys();
    omit_private_keys(&mut settings, &[]);
    to_yaml(&json(settings))
}

/// Returns the line and the section of each error. A message or an unknown key may quote a secret.
pub(super) fn config_errors(error: &ConfigError) -> String {
    let mut text = String::new();
    for problem in &error.problems {
        let section = problem.path.split(['.', '[']).next();
        let section = PUBLIC_KEYS
            .split(' ')
            .filter_map(|key| key.split('.').next())
            .find(|public| Some(*public) == section)
            .unwrap_or(OMITTED);

        let location = match &problem.location {
            ProblemLocation::Line { line, .. } => format!("line {line}"),
            ProblemLocation::Override => "flag or environment variable".to_owned(),
            ProblemLocation::Unknown => "whole file".to_owned(),
        };
        text += &format!("{location}: {section}\n");
    }
    text
}

pub(super) fn log(text: &str) -> String {
    text.lines()
        .filter(|line| PUBLIC_LOG_LINE.is_match(line) && !line.contains(COMMAND_OUTPUT_EVENT))
        .map(|line| message(line) + "\n")
        .collect()
}

pub(super) fn lines(text: &str) -> String {
    text.lines().map(|line| message(line) + "\n").collect()
}

/// Returns the lines that are JSON objects.
pub(super) fn json_lines(text: &str) -> String {
    let values = text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok());
    values
        .map(|object| json(Value::Object(object)).to_string() + "\n")
        .collect()
}

pub(super) fn json(value: Value) -> Value {
    match value {
        Value::String(text) => message(&text).into(),
        Value::Array(items) => items.into_iter().map(json).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(key, it)| (key, json(it)))
            .collect(),
        other => other,
    }
}

/// Returns the certificates in a PEM file, and nothing else.
pub(super) fn certificates(text: &str) -> String {
    let block =
        compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----\s*");
    block.find_iter(text).map(|found| found.as_str()).collect()
}

fn message(text: &str) -> String {
    let mut text = text.to_owned();
    for pattern in &*PRIVATE_TEXT {
        text = pattern
            .replace_all(&text, format!("${{1}}{OMITTED}"))
            .into_owned();
    }
    text
}

fn omit_private_keys(value: &mut Value, path: &[&str]) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                omit_private_keys(value, &[path, &[key.as_str()]].concat());
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter_mut().enumerate() {
                omit_private_keys(value, &[path, &[index.to_string().as_str()]].concat());
            }
        }
        Value::String(text) if !is_public_key(path) => OMITTED.clone_into(text),
        _ => {}
    }
}

fn is_public_key(path: &[&str]) -> bool {
    PUBLIC_KEYS.split(' ').any(|key| {
        let mut names = path.iter();
        key.split('.').all(|wanted| {
            names
                .next()
                .is_some_and(|name| wanted == "*" || wanted == *name)
        })
    })
}

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_events_and_drops_foreign_text() {
        let journal = "2027-01-01T00:00:00+0000 warren[7]: ";
        let time = "2027-01-01T00:00:00.5Z";
        let json = format!(r#"{{"timestamp":"{time}","level":"#);
        for prefix in ["", journal] {
            for (line, is_kept) in [
                (format!("{time}  INFO warren: agent ready"), true),
                (format!(r#"{json}"WARN","message":"slow"}}"#), true),
                ("error: agent.yaml: 1 error".to_owned(), true),
                ("  line 3: invalid value `hush`".to_owned(), false),
                (format!("{time} DEBUG warren: hush {time} INFO "), false),
                (format!(r#"{json}"TRACE","message":"hush"}}"#), false),
                (
                    format!("{time}  INFO {COMMAND_OUTPUT_EVENT} line=hush"),
                    false,
                ),
            ] {
                let line = format!("{prefix}{line}\n");
                assert_eq!(log(&line), if is_kept { line.as_str() } else { "" });
            }
        }
    }

    #[test]
    fn messages_lose_only_their_private_parts() {
        for (text, expected) in [
            (
                "via http://u:h@sh@p:1/ failed",
                "via http://(omitted)p:1/ failed",
            ),
            (
                "at https://a/b?key=hush now",
                "at https://a/b?(omitted) now",
            ),
            (r"a.yaml: 1 error\n  hush", r"a.yaml: 1 error\n  (omitted)"),
            (
                "failed to read `eyJh.u-s.h`",
                "failed to read `eyJ(omitted)`",
            ),
            ("exec:/bin/get --key hush", "exec:/bin/get (omitted)"),
            ("https://gw:443 refused a@b?", "https://gw:443 refused a@b?"),
        ] {
            assert_eq!(message(text), expected);
        }
    }
}
