use std::{collections::BTreeMap, time::Duration};

use super::*;
use crate::{id::Name, settings::config_reader::ConfigError};

crate::config_section! {
    #[derive(Debug, PartialEq)]
    struct Server {
        /// How long to
        /// wait.
        #[key(default = "30s", range = "1s"..="1h")]
        timeout: Duration,
        #[key(name = "limits.sessions", default = 5, range = 1..=10)]
        max_sessions: usize,
        #[key(default = ["a"], check = check_lowercase)]
        tags: Vec<String>,
        hosts: Vec<Name>,
        login: Option<Login>,
        sizes: BTreeMap<Name, ByteSize>,
    }
    validate: Self::validate
}

crate::config_section! {
    #[derive(Debug, PartialEq)]
    struct Login {
        #[key(required = "the account's name")]
        user: String,
        port: Option<u16>,
    }
}

impl Server {
    fn validate(&mut self, section: &SectionReader<'_>) {
        if self.hosts.len() > self.max_sessions {
            section.report("hosts", "too many");
        }
    }
}

fn check_lowercase(text: &str) -> Result<(), String> {
    if text == text.to_lowercase() {
        Ok(())
    } else {
        Err("must be lowercase".into())
    }
}

fn read(text: &str, flags: Value) -> Result<Server, ConfigError> {
    let mut overrides = KeyOverrides::default();
    overrides.add(flags);
    overrides.read_file("f", text, Server::read_or_default)
}

#[test]
fn all_errors_are_reported_with_their_lines() {
    let text = "timeout: 2h\nlimits: {sessions: 0, sesions: 1}\ntags: [a, B]\nhosts: [a, b, c, d, e, f]\n\
                login: {port: 70000}\nsizes: {a: 1}\n";
    assert_eq!(
        read(text, json!({})).unwrap_err().to_string(),
        "f: 8 errors\n  \
         line 1: timeout: expected a duration from 1s to 1h, found `2h`\n  \
         line 2: limits.sessions: expected an integer from 1 to 10, found 0\n  \
         line 2: limits.sesions: unknown key, did you mean `sessions`?\n  \
         line 3: tags[1]: must be lowercase\n  \
         line 4: hosts: too many\n  \
         line 5: login.user: required: the account's name\n  \
         line 5: login.port: expected an integer from 0 to 65535, found 70000\n  \
         line 6: sizes.a: invalid size `1`: expected a value such as 500B, 64KiB, 10MiB or 5GiB"
    );
}

#[test]
fn keys_of_absent_sections_are_suggested() {
    for (text, hint) in [
        ("user: a", "`user` under `login`"),
        ("sessions: 1", "`sessions` under `limits`"),
    ] {
        let error = read(text, json!({})).unwrap_err().to_string();
        assert!(error.contains("1 error") && error.contains(hint), "{error}");
    }
}

#[test]
fn dump_has_defaults_and_round_trips() {
    let defaults = json!({"timeout": "30s", "limits": {"sessions": 5}, "tags": ["a"]});
    assert_eq!(Server::defaults().to_value(), defaults);
    let server = read(
        "{tags: [], hosts: a, login: {user: 0042}, sizes: {a: 2MiB}}",
        json!({}),
    )
    .unwrap();
    assert_eq!(
        read(&to_yaml(&server.to_value()), json!({})).unwrap(),
        server
    );
    assert_eq!(
        server.changed_keys(&Server::defaults()),
        ["tags", "hosts", "login", "sizes"]
    );
    assert_eq!(Server::keys()[0].description, " How long to wait.");
}

#[test]
fn flags_that_are_set_replace_the_file() {
    let file = "{timeout: 1m, limits: {sessions: 2}, hosts: [a]}";
    let flags =
        json!({"timeout": null, "hosts": [" "], "limits.sessions": "3", "login.user": "007\r"});
    let server = read(file, flags).unwrap();
    assert_eq!(
        server,
        read(
            "{timeout: 1m, limits: {sessions: 3}, hosts: [a], login: {user: 007}}",
            json!({})
        )
        .unwrap()
    );
    let error = read(file, json!({"limits.sessions": "many"}))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("flag or environment variable: limits.sessions: expected an integer"),
        "{error}"
    );
}
