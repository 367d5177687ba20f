//! Evaluates the agent's config, data directory and disk.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use warren_core::{
    fields::ConfigError,
    state::Verdict,
    vitals::{Vital, Vitals},
};
use warren_group::Profile;

use super::ms;
use crate::{
    config::AgentConfig,
    examine::check::{Check, Hop},
};

/// The state in which `doctor` found the data directory.
#[derive(Debug)]
pub(in crate::examine) enum Seen {
    /// Owned by the current user. Holds the latency of each test write.
    Ours {
        syncs: io::Result<Vec<Duration>>,
    },
    /// Owned by another user. Holds both UIDs.
    Others {
        owner: u32,
        we: u32,
    },
    Absent {
        /// The nearest ancestor that exists.
        above: PathBuf,
        would: io::Result<()>,
    },
    NotAFolder,
    Hidden(io::Error),
}

pub(in crate::examine) fn settings(config: &AgentConfig) -> Check {
    let gateways = config.gateways.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let seen = format!("agent `{}`, gateway {gateways}", config.name);
    Check::ok(Hop::Config, seen)
}

pub(in crate::examine) fn wrong_settings(error: &ConfigError) -> Check {
    let advice = "this command accepts the same config file, flags and environment variables as `warren \
                  agent`; for an installed agent, use --config /etc/warren/agent.yaml";
    Check::failed(Hop::Config, error.to_string(), advice)
}

pub(in crate::examine) fn folder(path: &Path, seen: &Seen) -> Check {
    let shown = path.display();
    let elsewhere = "set --data-dir to a directory that is writable by the user the agent runs as, or run this check as that user";
    match seen {
        Seen::Ours { syncs: Ok(_) } => Check::ok(Hop::DataDir, format!("{shown} is writable")),
        Seen::Ours { syncs: Err(error) } => {
            let advice = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free up space on this disk",
                _ => elsewhere,
            };
            Check::failed(Hop::DataDir, format!("{shown} is not writable: {error}"), advice)
        }
        Seen::Others { owner, we: 0 } => Check::ok(
            Hop::DataDir,
            format!("{shown} is owned by UID {owner} (write test skipped when running as root)"),
        ),
        Seen::Others { owner, we } => Check::warn(
            Hop::DataDir,
            format!("{shown} is owned by UID {owner}, but `warren doctor` is running as UID {we}"),
        )
        .advise("run this command as root or as the user that runs the agent"),
        Seen::Absent { would: Ok(()), .. } => {
            Check::ok(Hop::DataDir, format!("{shown} does not exist yet and will be created on first start"))
        }
        Seen::Absent { above, would: Err(error) } => {
            let seen =
                format!("{shown} does not exist and cannot be created in {}: {error}", above.display());
            Check::failed(Hop::DataDir, seen, elsewhere)
        }
        Seen::NotAFolder => Check::failed(Hop::DataDir, format!("{shown} is not a directory"), elsewhere),
        Seen::Hidden(error) => {
            Check::failed(Hop::DataDir, format!("failed to access {shown}: {error}"), elsewhere)
        }
    }
}

/// Evaluates disk space with the thresholds that a running agent uses. Sizes are in bytes.
pub(in crate::examine) fn space(used: u64, size: u64) -> Check {
    let mut vitals = Vitals::default();
    vitals.read(Vital::Disk, used, size, 0);
    let (disk, free) = (vitals.of(Vital::Disk), size.saturating_sub(used));
    let seen = format!("{:.1} GB free ({}% used)", free as f64 / 1e9, disk.permille() / 10);
    let advice = "free up disk space; an agent with a full disk cannot store config changes";
    match disk.verdict {
        Verdict::Up => Check::ok(Hop::DiskSpace, seen),
        Verdict::Suspect => Check::warn(Hop::DiskSpace, seen).advise(advice),
        Verdict::Down => Check::failed(Hop::DiskSpace, seen, advice),
    }
}

/// Evaluates fsync latency against the Raft profile. `latencies` must not be empty.
pub(in crate::examine) fn sync(mut syncs: Vec<Duration>, profile: Profile) -> Check {
    syncs.sort_unstable();
    let (median, worst) = (syncs[syncs.len() / 2], syncs[syncs.len() - 1]);
    let seen = format!("fsync median {}, max {} ({} writes)", ms(median), ms(worst), syncs.len());
    let max = profile.sync_max();
    if median <= max {
        return Check::ok(Hop::DiskLatency, seen).took(median);
    }
    let why = format!(
        "fsync latency above {} can cause unnecessary leader elections with the `{}` Raft profile",
        ms(max),
        profile.as_str()
    );
    let what = match profile {
        Profile::SlowDisk => "reduce other I/O on this disk or use a faster one",
        Profile::Lan | Profile::Wan => {
            "reduce other I/O on this disk or set `raft_profile: slow-disk` on every agent in the group"
        }
    };
    Check::warn(Hop::DiskLatency, seen).took(median).advise(format!("{why}; {what}"))
}
