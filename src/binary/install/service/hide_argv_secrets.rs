//! Removes secrets from the process's command line, which every local user can read.
//!
//! The process re-executes itself with the secrets in its environment, which only root and the same
//! user can read.

use std::{
    env,
    ffi::{OsStr, OsString},
    os::unix::{ffi::OsStrExt, process::CommandExt},
    process::Command,
};

use anyhow::Context;

/// Each flag that may hold a secret, with its equivalent environment variable.
const AGENT_SECRET_FLAGS: [(&str, &str); 3] = [
    ("--token", "REGISTRATION_JWT"),
    ("--proxy", "WARREN_PROXY"),
    ("--site-key", "WARREN_SITE_KEY"),
];
const CONNECT_SECRET_FLAGS: [(&str, &str); 1] = [("--token", "WARREN_TOKEN")];

/// Re-executes the process with any secrets moved from its command line to its environment. Returns
/// `Ok` if there are no secrets to hide.
pub fn hide_secrets() -> anyhow::Result<()> {
    let arguments = env::args_os().skip(1).collect::<Vec<_>>();
    let (visible, secrets) = extract_secrets(&arguments);
    if secrets.is_empty() {
        return Ok(());
    }
    let program = env::current_exe().context("failed to locate the warren binary")?;
    Err(Command::new(program)
        .arg0(env::args_os().next().unwrap_or_default())
        .args(visible)
        .envs(secrets)
        .exec())
    .context("failed to re-execute warren in order to remove the secret from its command line")
}

/// Splits `arguments` into those that may stay visible, and environment variables for the secrets.
fn extract_secrets(arguments: &[OsString]) -> (Vec<OsString>, Vec<(&'static str, OsString)>) {
    let mut visible = Vec::new();
    let mut secrets = Vec::new();
    let mut rest = arguments.iter();
    // `connect` reads its token from a different variable, and its --proxy is only a listen
    // address.
    let is_connect = arguments
        .iter()
        .take_while(|argument| *argument != "agent")
        .any(|argument| argument == "connect");
    let secret_flags = if is_connect {
        &CONNECT_SECRET_FLAGS[..]
    } else {
        &AGENT_SECRET_FLAGS[..]
    };
    while let Some(argument) = rest.next() {
        if is_connect && argument == "--exec" {
            visible.extend([argument].into_iter().chain(rest).cloned());
            break;
        }
        let flag = |flag: &str, argument: &OsString| -> Option<OsString> {
            let after = argument.as_bytes().strip_prefix(flag.as_bytes())?;
            match after {
                [] => rest.clone().next().cloned(),
                [b'=', value @ ..] => Some(OsStr::from_bytes(value).to_owned()),
                _ => None,
            }
        };
        let secret = secret_flags
            .iter()
            .find_map(|(name, variable)| Some((*name, *variable, flag(name, argument)?)));
        match secret {
            Some((name, variable, value)) if !names_a_file(name, value.as_bytes()) => {
                if argument == name {
                    rest.next();
                }
                secrets.push((variable, value));
            }
            _ => visible.push(argument.clone()),
        }
    }
    (visible, secrets)
}

fn names_a_file(flag: &str, value: &[u8]) -> bool {
    match flag {
        "--site-key" => !value.starts_with(warren_identity::SiteKey::PREFIX.as_bytes()),
        _ => value.starts_with(b"@"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract_from(line: &str) -> (String, Vec<(&'static str, OsString)>) {
        let (visible, secrets) =
            extract_secrets(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        let visible = visible
            .iter()
            .map(|word| word.to_str().unwrap())
            .collect::<Vec<_>>()
            .join(" ");
        (visible, secrets)
    }

    #[test]
    fn site_key_is_hidden_unless_it_is_a_file() {
        let (visible, secrets) = extract_from("agent install --site-key wsk_a --force");
        assert_eq!(visible, "agent install --force");
        assert_eq!(secrets, [("WARREN_SITE_KEY", "wsk_a".into())]);
        assert_eq!(
            extract_from("agent --site-key site.key").0,
            "agent --site-key site.key"
        );
    }

    #[test]
    fn connect_token_is_hidden_but_exec_args_are_untouched() {
        let (visible, secrets) =
            extract_from("connect --token wrn_a --proxy 127.0.0.1:1 s/db --exec curl --token b");
        assert_eq!(
            visible,
            "connect --proxy 127.0.0.1:1 s/db --exec curl --token b"
        );
        assert_eq!(secrets, [("WARREN_TOKEN", "wrn_a".into())]);
    }

    #[test]
    fn only_inline_secrets_are_removed() {
        let (visible, secrets) =
            extract_from("agent install --token eyJ --name a --proxy=http://u:p@h:1 --force");
        assert_eq!(visible, "agent install --name a --force");
        assert_eq!(
            secrets,
            [
                ("REGISTRATION_JWT", "eyJ".into()),
                ("WARREN_PROXY", "http://u:p@h:1".into())
            ]
        );
        for line in [
            "agent install --token @site.jwt",
            "agent install --token=@site.jwt --name a",
            "agent install --token",
        ] {
            assert_eq!(extract_from(line), (line.to_owned(), Vec::new()));
        }
    }
}
