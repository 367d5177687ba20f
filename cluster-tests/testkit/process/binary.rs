//! Locates or builds the `warren` binary, and creates commands that run it.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use serde_json::Value;

use crate::{
    LaunchEnv,
    process::timers::{SHORT_TIMERS_VARIABLE, is_measuring},
};

/// Environment variables that the binary reads besides `WARREN_*`.
const UNPREFIXED_ENV_VARS: [&str; 10] = [
    "REGISTRATION_JWT",
    "NAME",
    "APP_HOST",
    "APP_PORT",
    "HTTPS_PROXY",
    "https_proxy",
    "ALL_PROXY",
    "all_proxy",
    "NO_PROXY",
    "no_proxy",
];

/// The binary under test: `WARREN_BIN` if set, otherwise built from this workspace with the tests'
/// profile.
pub fn warren_binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| env::var_os("WARREN_BIN").map_or_else(build_warren, PathBuf::from))
}

/// Returns a command that runs the binary without inheriting Warren settings from the environment.
pub fn warren() -> Command {
    warren_in(&LaunchEnv::default())
}

/// Like [`warren`], in the given launch environment.
pub fn warren_in(launch_env: &LaunchEnv) -> Command {
    let binary = launch_env
        .binary
        .as_deref()
        .unwrap_or_else(|| warren_binary());
    let mut command = match &*launch_env.prefix {
        [] => Command::new(binary),
        [program, args @ ..] => {
            let mut command = Command::new(program);
            command.args(args).arg(binary);
            command
        }
    };
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("WARREN_")
            || name.starts_with("OTEL_")
            || UNPREFIXED_ENV_VARS.contains(&&*name)
        {
            command.env_remove(&*name);
        }
    }
    if !is_measuring() {
        command.env(SHORT_TIMERS_VARIABLE, "1");
    }
    command.envs(launch_env.env.iter().cloned());
    command
}

/// A command that runs cargo in this workspace, as from the user's shell.
///
/// Cargo describes the package to each program that it runs, in variables. Some build scripts watch
/// the same variables, so a cargo that inherited them would rebuild those crates and their
/// dependents (`findings/ring-rebuilds-under-cargo.sh`).
pub fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            cargo.env_remove(name);
        }
    }
    cargo
}

/// Builds the binary. `cargo test` builds a package's binary only for the tests of that package, so
/// this package must do it.
fn build_warren() -> PathBuf {
    let mut cargo = cargo();
    cargo.args([
        "build",
        "--quiet",
        "--message-format=json-render-diagnostics",
    ]);
    if !cfg!(debug_assertions) {
        cargo.args(["--release", "--package", "warren"]);
    }
    let output = cargo.stderr(Stdio::inherit()).output().expect("run cargo");
    assert!(
        output.status.success(),
        "cargo build of the warren binary failed"
    );

    // Where cargo puts its files depends on its version and settings.
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    messages
        .map(|message| message.expect("cargo prints JSON"))
        .filter(|message| message["target"]["name"] == "warren")
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .expect("cargo names the binary")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Checks every build script, so that a new dependency that watches such a variable is caught
    /// too.
    #[test]
    fn nested_cargo_inherits_no_variable_that_triggers_rebuild() {
        let executable = env::current_exe().unwrap();
        let cargo = cargo();
        // This test is in build/PACKAGE/HASH/out.
        let packages = fs::read_dir(executable.ancestors().nth(4).unwrap()).unwrap();
        let outputs: String = packages
            .flat_map(|package| fs::read_dir(package.unwrap().path()).unwrap())
            .filter_map(|unit| fs::read_to_string(unit.unwrap().path().join("run/stdout")).ok())
            .collect();
        let watched: Vec<_> = outputs
            .lines()
            .filter_map(|line| line.split_once(":rerun-if-env-changed="))
            .collect();
        assert!(!watched.is_empty());
        for (_, name) in watched {
            let is_set_by_cargo = name.starts_with("CARGO_") || name == "OUT_DIR";
            let is_removed = cargo.get_envs().any(|(removed, _)| removed == name);
            assert!(
                !is_set_by_cargo || is_removed || env::var_os(name).is_none(),
                "{name} is inherited"
            );
        }
    }
}
