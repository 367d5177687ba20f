//! Makes the installed binary run the release that a managed update has put in the data directory.
//!
//! The service cannot write to the installed binary, so that one always remains to fall back on. It
//! verifies the release's signature at each start. Every later release must therefore keep the
//! format of `agent.releases`, and the config keys `data_dir` and `release_keys`.

use std::{
    env,
    os::{
        fd::AsRawFd,
        unix::{
            fs::{FileExt, MetadataExt},
            process::CommandExt,
        },
    },
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use rustix::io::{FdFlags, fcntl_setfd};
use serde_json::Value;
use warren_agent::{admit_release_start, find_current_release};
use warren_agent_config::DEFAULT_DATA_DIR;
use warren_core::settings::config_reader::parse_yaml;
use warren_fs::path_owner::find_owner;
use warren_terminal::output;

use super::{ENVIRONMENT_VARIABLE, old_process::find_program};
use crate::serve::{AgentArgs, PACKAGED_BINARY_PATH};

/// Holds the path of the installed binary, in a process that runs a release instead.
pub(super) const INSTALLED_BINARY: &str = "WARREN_INSTALLED_BINARY";

/// Replaces this process with the current release, if there is one.
///
/// # Errors
///
/// Fails only in a hot restart, in which the old process can carry on. Otherwise, an old agent is
/// better than none.
pub(in crate::serve) fn run_current_release(args: &AgentArgs) -> anyhow::Result<()> {
    if env::var_os(INSTALLED_BINARY).is_some() {
        // The kernel has named this process after the release's descriptor.
        #[cfg(target_os = "linux")]
        rustix::thread::set_name(c"warren")?;
        return Ok(());
    }
    let is_hot_restart = env::var_os(ENVIRONMENT_VARIABLE).is_some();
    let result = exec_current_release(args, is_hot_restart);
    match result.context("failed to start the release that an update has installed") {
        Err(error) if !is_hot_restart => {
            output::print_stderr(format_args!(
                "warning: {error:#}; running the installed version"
            ));
            Ok(())
        }
        result => result,
    }
}

#[allow(clippy::disallowed_methods, reason = "runs before serving")]
fn exec_current_release(args: &AgentArgs, is_hot_restart: bool) -> anyhow::Result<()> {
    // The file may have keys that only the release knows, so this does not validate it.
    let text = args.config.as_deref().map(warren_fs::text_file::read);
    let text = text.and_then(Result::ok).unwrap_or_default();
    let mut settings = parse_yaml("", &text).unwrap_or_default();
    args.site.keys().apply_to(&mut settings);

    let data_dir = Path::new(settings["data_dir"].as_str().unwrap_or(DEFAULT_DATA_DIR));
    let keys = match &settings["release_keys"] {
        Value::Array(keys) => keys,
        key => std::slice::from_ref(key),
    };
    let keys: Vec<_> = keys
        .iter()
        .filter_map(|key| key.as_str()?.parse().ok())
        .collect();
    // A site without keys has opted out. If the file is invalid, loading it will say why.
    if keys.is_empty() {
        return Ok(());
    }

    // Even under that user's ID, the release would have root's terminal and environment.
    for path in args.config.as_deref().into_iter().chain([data_dir]) {
        let is_own = find_owner(path)?.is_none();
        ensure!(is_own, "`{}` belongs to another user", path.display());
    }

    let Some((path, file)) = find_current_release(data_dir, &keys)? else {
        return Ok(());
    };
    // Its owner can still write to the file that was verified.
    let is_own = [0, rustix::process::geteuid().as_raw()].contains(&file.metadata()?.uid());
    ensure!(is_own, "`{}` belongs to another user", path.display());

    let is_admitted = is_hot_restart || args.dump_config || admit_release_start(data_dir);
    ensure!(is_admitted, "its latest starts have failed");

    let mut magic = [0; 2];
    file.read_exact_at(&mut magic, 0)?;
    if magic == *b"#!" {
        // A script's interpreter opens the descriptor's path again.
        fcntl_setfd(&file, FdFlags::empty())?;
    }

    let mut command = Command::new(format!("/proc/self/fd/{}", file.as_raw_fd()));
    command.arg0(path).args(env::args_os().skip(1));
    Err(command.env(INSTALLED_BINARY, find_program()?).exec().into())
}

/// Returns why an agent that was installed as `program` cannot take managed updates.
pub(super) fn find_update_obstacle(program: &Path) -> Option<&'static str> {
    if program == Path::new(PACKAGED_BINARY_PATH) {
        Some("a package manager has installed it")
    } else if env::var_os("NOTIFY_SOCKET").is_none() {
        // Only systemd both follows a hot restart and starts the previous binary after a crash.
        Some("it runs in a container, or without systemd")
    } else {
        None
    }
}

/// Returns the path of the installed binary if this process runs a release instead.
pub(super) fn installed_binary() -> Option<PathBuf> {
    env::var_os(INSTALLED_BINARY).map(PathBuf::from)
}
