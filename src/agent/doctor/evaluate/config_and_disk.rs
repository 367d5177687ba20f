//! Evaluates the agent's config, data directory and disk.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use warren_agent_config::AgentConfig;
use warren_core::{
    group::state::HealthState,
    settings::config_reader::ConfigError,
    status::host_usage::{HostUsage, UsageMetric},
};
use warren_group::RaftProfile;

use super::format_millis;
use crate::check_result::{CheckKind, CheckResult};

/// The state in which `doctor` found the data directory.
#[derive(Debug)]
pub(crate) enum DataDirState {
    /// The directory is owned by the current user, or that user is root. Holds the latency of each
    /// test write.
    OwnedByCurrentUser {
        latencies: io::Result<Vec<Duration>>,
    },
    /// The directory is owned by another user. Holds the owner's UID and the current user's.
    OwnedByOtherUser {
        owner: u32,
        current_uid: u32,
    },
    Absent {
        /// The nearest ancestor that exists.
        ancestor: PathBuf,
        can_create: io::Result<()>,
    },
    NotADirectory,
    Inaccessible(io::Error),
}

pub(crate) fn config_check(config: &AgentConfig) -> CheckResult {
    let gateways = config
        .gateways
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let message = format!("agent `{}`, gateway {gateways}", config.name);
    CheckKind::Config.passed(message)
}

pub(crate) fn invalid_config_check(error: &ConfigError) -> CheckResult {
    let hint = "this command accepts the same config file, flags and environment variables as `warren \
                  agent`; for an installed agent, use --config /etc/warren/agent.yaml";
    CheckKind::Config.failed(error.to_string(), hint)
}

pub(crate) fn data_dir_check(path: &Path, state: &DataDirState) -> CheckResult {
    let dir = path.display();
    let hint = "set --data-dir to a directory that is writable by the user the agent runs as, or run this check as that user";

    match state {
        DataDirState::OwnedByCurrentUser { latencies: Ok(_) } => {
            CheckKind::DataDir.passed(format!("{dir} is writable"))
        }
        DataDirState::OwnedByCurrentUser {
            latencies: Err(error),
        } => {
            let hint = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "free up space on this disk"
                }
                _ => hint,
            };
            CheckKind::DataDir.failed(format!("{dir} is not writable: {error}"), hint)
        }
        DataDirState::OwnedByOtherUser { owner, current_uid } => CheckKind::DataDir.warning(
            format!(
                "{dir} is owned by UID {owner}, but `warren doctor` is running as UID {current_uid}"
            ),
            "run this command as root or as the user that runs the agent",
        ),
        DataDirState::Absent {
            can_create: Ok(()), ..
        } => CheckKind::DataDir.passed(format!(
            "{dir} does not exist yet and will be created on first start"
        )),
        DataDirState::Absent {
            ancestor,
            can_create: Err(error),
        } => {
            let message = format!(
                "{dir} does not exist and cannot be created in {}: {error}",
                ancestor.display()
            );
            CheckKind::DataDir.failed(message, hint)
        }
        DataDirState::NotADirectory => {
            CheckKind::DataDir.failed(format!("{dir} is not a directory"), hint)
        }
        DataDirState::Inaccessible(error) => {
            CheckKind::DataDir.failed(format!("failed to access {dir}: {error}"), hint)
        }
    }
}

/// Evaluates disk space with the thresholds that a running agent uses. Sizes are in bytes.
pub(crate) fn disk_space_check(used: u64, size: u64) -> CheckResult {
    let mut usage = HostUsage::default();
    usage.record(UsageMetric::Disk, used, size, 0);
    let disk = usage.get(UsageMetric::Disk);
    let free = size.saturating_sub(used);
    let message = format!(
        "{:.1} GB free ({}% used)",
        free as f64 / 1e9,
        disk.permille() / 10
    );
    let hint = "free up disk space; an agent with a full disk cannot store config changes";
    match disk.status {
        HealthState::Up => CheckKind::DiskSpace.passed(message),
        HealthState::Suspect => CheckKind::DiskSpace.warning(message, hint),
        HealthState::Down => CheckKind::DiskSpace.failed(message, hint),
    }
}

/// Evaluates fsync latency against the Raft profile. `latencies` must not be empty.
pub(crate) fn disk_latency_check(
    mut latencies: Vec<Duration>,
    profile: RaftProfile,
) -> CheckResult {
    latencies.sort_unstable();
    let median = latencies[latencies.len() / 2];
    let worst = latencies[latencies.len() - 1];
    let message = format!(
        "fsync median {}, max {} ({} writes)",
        format_millis(median),
        format_millis(worst),
        latencies.len()
    );

    let max = profile.max_sync_time();
    if median <= max {
        return CheckKind::DiskLatency.passed(message).with_duration(median);
    }

    let explanation = format!(
        "fsync latency above {} can cause unnecessary leader elections with the `{profile}` Raft profile",
        format_millis(max)
    );
    let fix = match profile {
        RaftProfile::SlowDisk => "reduce other I/O on this disk or use a faster one",
        RaftProfile::Lan | RaftProfile::Wan => {
            "reduce other I/O on this disk or set `raft_profile: slow-disk` on every agent in the group"
        }
    };

    CheckKind::DiskLatency
        .warning(message, format!("{explanation}; {fix}"))
        .with_duration(median)
}
