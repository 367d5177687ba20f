//! Gives `doctor` the environment of the service that it examines.
//!
//! The shell's variables say nothing about the service. With the shell's proxy, for example, every
//! check would pass for an agent that cannot connect.

use std::{env, os::unix::process::CommandExt, path::Path, process::Command};

use anyhow::Context;
use warren_install::installed_unit::unit_environment;
use warren_net::dial::{Proxy, proxy_env};
use warren_terminal::{output::print_stderr, runtime::run_command};

/// Set once the process has the service's environment.
const MARKER: &str = "WARREN_DOCTOR_UNIT";
/// The shell's settings that stay. The first three carry flags that were removed from the command line.
const KEPT: [&str; 5] = [
    "REGISTRATION_JWT",
    "WARREN_PROXY",
    "WARREN_SITE_KEY",
    "WARREN_CONFIG",
    "WARREN_OUTPUT",
];
/// The agent's own variables that lack the prefix `WARREN_`, apart from those that select a proxy.
const UNPREFIXED_SETTINGS: [&str; 6] = [
    "REGISTRATION_JWT",
    "NAME",
    "APP_HOST",
    "APP_PORT",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// Executes this command again with the variables of `unit`, which uses `config_file`. Returns if
/// that has been done, or if there is no systemd.
pub(super) fn enter(unit: &str, config_file: &Path) -> anyhow::Result<()> {
    if env::var_os(MARKER).is_some() {
        return Ok(());
    }
    let Some(variables) = run_command(async { Ok(unit_environment(unit).await) })? else {
        print_stderr(format_args!("Using config file {}", config_file.display()));
        return Ok(());
    };

    print_stderr(format_args!(
        "Checking {unit}, with its user, its environment and {}",
        config_file.display()
    ));
    if let Some((name, url)) = proxy_env::proxy_url()
        && variables.get(name) != Some(&url)
        && env::var_os("WARREN_PROXY").is_none()
        && let Ok(proxy) = Proxy::parse(&url, None)
    {
        print_stderr(format_args!(
            "note: the service does not inherit this shell's proxy ({proxy}); to test it, add --proxy \"${name}\""
        ));
    }

    let from_service = variables.iter().filter(|(name, _)| is_agent_setting(name));
    let from_shell = env::vars_os().filter(|(name, _)| {
        let name = name.to_string_lossy();
        KEPT.contains(&&*name) || !is_agent_setting(&name)
    });
    let error = Command::new(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env_clear()
        .envs(from_service)
        .envs(from_shell)
        .env(MARKER, unit)
        .exec();
    Err(error).context("failed to run the checks with the service's environment")
}

/// Returns whether the service's value of this variable replaces the shell's.
///
/// The new process starts as root, and the service's user may be able to edit its `EnvironmentFile`. A
/// variable such as `LD_PRELOAD` or `PATH` would then run that user's code.
fn is_agent_setting(name: &str) -> bool {
    name.starts_with("WARREN_")
        || name.to_ascii_lowercase().ends_with("_proxy")
        || UNPREFIXED_SETTINGS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_that_choose_code_are_not_taken_from_the_service() {
        for name in ["https_proxy", "NO_PROXY", "WARREN_CA", "SSL_CERT_FILE"] {
            assert!(is_agent_setting(name), "{name}");
        }
        for name in ["PATH", "LD_PRELOAD", "LD_LIBRARY_PATH", "GCONV_PATH"] {
            assert!(!is_agent_setting(name), "{name}");
        }
    }
}
