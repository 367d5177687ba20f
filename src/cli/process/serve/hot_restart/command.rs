//! `warren agent upgrade` and `warren gateway upgrade`.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::time::sleep;
use warren_core::timeouts;
use warren_gateway::store::clock::now_ms;
use warren_terminal::{exit::CliError, output::OutputFormat, runtime::run_as_owner};

use super::owner_files::{OwnerMark, Upgrade, UpgradeResult};
use crate::timeouts::OldProcessTimeouts;

/// Longer than the timeouts of the running process together, and shorter than systemd's for a
/// reload.
const TIMEOUT: Duration = {
    let steps = OldProcessTimeouts::DEFAULT;
    let total = steps
        .prepare
        .saturating_add(steps.ready)
        .saturating_add(steps.finish);
    timeouts::after(total, 25_000)
};
/// How long the result may take after the process has given up its mark.
const RESULT_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Data directory of the running process [default: that of the config file, or the usual one]
    #[arg(long, env = "WARREN_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Config file of the running process, in which to look up the data directory
    #[arg(long, env = "WARREN_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
struct DataDirSetting {
    data_dir: Option<PathBuf>,
}

/// Asks the running process for a hot restart, and waits for the result. `role` is "agent" or
/// "gateway".
pub fn run(
    args: &UpgradeArgs,
    role: &str,
    default_dir: &Path,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let data_dir = find_data_dir(args)?.unwrap_or_else(|| default_dir.to_owned());
    let upgrade = run_as_owner(&data_dir, async || {
        loop {
            let Some(pid) = find_holder(&data_dir, role)? else {
                let message = format!(
                    "no {role} is running with the data directory `{}`, or it is still starting",
                    data_dir.display()
                );
                return Err(CliError::unreachable(message).into());
            };
            if let Some(upgrade) = request(pid, &data_dir, role).await? {
                return Ok(upgrade);
            }
        }
    })?;

    let Upgrade {
        pid,
        version,
        previous_pid,
        previous_version,
    } = &upgrade;
    let message = format!(
        "The {role} now runs version {version} as process {pid}. Process {previous_pid} (version {previous_version}) exits when its sessions have ended."
    );
    format.show_result(&upgrade, message)
}

/// Makes the agent that uses `data_dir` read its config again, as SIGHUP does. Returns `false` if no
/// agent has finished starting there. Root must call this as the owner of the directory.
pub fn request_reload(data_dir: &Path) -> anyhow::Result<bool> {
    let Some(pid) = find_holder(data_dir, "agent")? else {
        return Ok(false);
    };
    kill_process(pid, Signal::HUP).context("failed to signal the agent; run this as root")?;
    Ok(true)
}

/// Returns `None` if a hot restart that was already in progress has replaced the process.
async fn request(pid: Pid, data_dir: &Path, role: &str) -> anyhow::Result<Option<Upgrade>> {
    let requested_ms = now_ms();
    kill_process(pid, Signal::USR2).with_context(|| {
        format!(
            "failed to signal process {}; run this as root",
            pid.as_raw_pid()
        )
    })?;

    let mut deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match UpgradeResult::load(data_dir) {
            // A result from the future is from before the clock was set back.
            Some(result) if (requested_ms..=now_ms()).contains(&result.started_ms) => {
                match result.outcome {
                    Ok(upgrade) => return Ok(Some(upgrade)),
                    Err(reason) if find_holder(data_dir, role)? == Some(pid) => {
                        bail!("the upgrade failed, and the old process is still running: {reason}")
                    }
                    Err(reason) => bail!("the upgrade failed: {reason}"),
                }
            }
            Some(UpgradeResult {
                outcome: Ok(earlier),
                ..
            }) if is_same_process(earlier.previous_pid, pid)
                && find_holder(data_dir, role)? != Some(pid) =>
            {
                return Ok(None);
            }
            _ => {}
        }

        // The old process no longer holds the lock, so its result is either imminent or lost.
        if find_holder(data_dir, role)? != Some(pid) {
            deadline = deadline.min(Instant::now() + RESULT_TIMEOUT);
        }
        sleep(timeouts::LOCAL_POLL).await;
    }

    let state = match find_holder(data_dir, role)? {
        Some(holder) if holder == pid => "it is still running".to_owned(),
        Some(holder) => format!("process {} has taken over", holder.as_raw_pid()),
        None => "nothing is running now".to_owned(),
    };
    let message = format!(
        "process {} reported no result, and {state}; see its log",
        pid.as_raw_pid()
    );
    Err(CliError::unreachable(message).into())
}

fn is_same_process(number: u32, pid: Pid) -> bool {
    number.try_into() == Ok(pid.as_raw_pid())
}

fn find_holder(data_dir: &Path, role: &str) -> anyhow::Result<Option<Pid>> {
    OwnerMark::find_holder(data_dir, role).with_context(|| {
        format!(
            "failed to access `{}`; run this as root or as the service's user",
            data_dir.display()
        )
    })
}

#[allow(clippy::disallowed_methods, reason = "one-shot command")]
fn find_data_dir(args: &UpgradeArgs) -> Result<Option<PathBuf>, CliError> {
    let (None, Some(path)) = (&args.data_dir, &args.config) else {
        return Ok(args.data_dir.clone());
    };

    let text = warren_fs::text_file::read(path)
        .map_err(|error| unreadable_config(path).with_source(error))?;
    // The parser's own message would quote the file, which may hold a token.
    let setting: Option<DataDirSetting> = serde_saphyr::from_str(&text).map_err(|_| {
        unreadable_config(path).with_source("it is not valid YAML; check it with --dump-config")
    })?;
    Ok(setting.and_then(|setting| setting.data_dir))
}

fn unreadable_config(path: &Path) -> CliError {
    CliError::usage(format!("failed to read config file `{}`", path.display()))
}
