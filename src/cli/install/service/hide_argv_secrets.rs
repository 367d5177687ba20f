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
use warren_identity::SiteKey;

use crate::secret_flags::SecretFlags;

/// A flag that may hold a secret.
struct SecretFlag {
    name: &'static str,
    /// The equivalent environment variable.
    variable: &'static str,
    /// Whether a value is the name of a file, which may stay visible.
    is_file: fn(&[u8]) -> bool,
}

const AGENT_FLAGS: &[SecretFlag] = &[
    SecretFlag {
        name: "--token",
        variable: "REGISTRATION_JWT",
        is_file: has_file_prefix,
    },
    SecretFlag {
        name: "--proxy",
        variable: "WARREN_PROXY",
        is_file: has_file_prefix,
    },
    SecretFlag {
        name: "--site-key",
        variable: "WARREN_SITE_KEY",
        is_file: |value| !value.starts_with(SiteKey::PREFIX.as_bytes()),
    },
];
/// The `--proxy` of `connect` is only a listen address.
const CONNECT_FLAGS: &[SecretFlag] = &[SecretFlag {
    name: "--token",
    variable: "WARREN_TOKEN",
    is_file: has_file_prefix,
}];

/// Re-executes the process with any secrets moved from its command line to its environment. Returns
/// `Ok` if there are no secrets to hide.
pub fn hide_secrets(command: SecretFlags) -> anyhow::Result<()> {
    let arguments = env::args_os().skip(1).collect::<Vec<_>>();
    let (visible, secrets) = extract_secrets(command, &arguments);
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
fn extract_secrets(
    command: SecretFlags,
    arguments: &[OsString],
) -> (Vec<OsString>, Vec<(&'static str, OsString)>) {
    let flags = match command {
        SecretFlags::Agent => AGENT_FLAGS,
        SecretFlags::Connect => CONNECT_FLAGS,
    };

    let mut visible = Vec::new();
    let mut secrets = Vec::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        // What follows belongs to another program.
        if command == SecretFlags::Connect && argument == "--exec" {
            visible.extend([argument].into_iter().chain(rest).cloned());
            break;
        }

        let next = rest.as_slice().first();
        let secret = flags
            .iter()
            .find_map(|flag| Some((flag, flag.secret_in(argument, next)?)));
        let Some((flag, value)) = secret else {
            visible.push(argument.clone());
            continue;
        };

        // In this form the value is the next argument, which must be hidden too.
        if argument == flag.name {
            rest.next();
        }
        secrets.push((flag.variable, value.to_owned()));
    }

    (visible, secrets)
}

impl SecretFlag {
    /// Returns the secret if `argument` is this flag, as `--flag=VALUE` or with its value in `next`.
    fn secret_in<'a>(&self, argument: &'a OsStr, next: Option<&'a OsString>) -> Option<&'a OsStr> {
        let value = match argument.as_bytes().strip_prefix(self.name.as_bytes())? {
            [] => next?.as_os_str(),
            [b'=', value @ ..] => OsStr::from_bytes(value),
            _ => return None,
        };
        (!(self.is_file)(value.as_bytes())).then_some(value)
    }
}

fn has_file_prefix(value: &[u8]) -> bool {
    value.starts_with(b"@")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extract_from(line: &str) -> (String, Vec<(&'static str, OsString)>) {
        let command = if line.starts_with("connect") {
            SecretFlags::Connect
        } else {
            SecretFlags::Agent
        };
        let (visible, secrets) = extract_secrets(
            command,
            &line.split(' ').map(OsString::from).collect::<Vec<_>>(),
        );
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
    fn value_that_reads_like_a_command_changes_nothing() {
        let (visible, secrets) = extract_from("doctor --instance connect --site-key wsk_a");
        assert_eq!(visible, "doctor --instance connect");
        assert_eq!(secrets, [("WARREN_SITE_KEY", "wsk_a".into())]);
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
