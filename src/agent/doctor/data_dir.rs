//! Checks the data directory: ownership, writability, free space and fsync latency.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

use tokio::task::spawn_blocking;
use warren_agent::system_usage;
use warren_agent_config::AgentConfig;
use warren_identity::permissions;

use super::{
    CheckRunner,
    check_result::CheckKind,
    evaluate::{self, DataDirState},
};

/// Number of test writes, enough that one slow fsync does not affect the median.
const TEST_WRITE_COUNT: usize = 5;
/// Size of each test write in bytes, roughly that of a Raft log entry.
const TEST_WRITE_SIZE: usize = 4096;

pub(super) async fn check_data_dir(config: &AgentConfig, runner: &mut CheckRunner<'_>) {
    let path = config.data_dir.clone();
    let inspection = spawn_blocking(move || {
        let state = inspect_dir(&path);
        let existing_dir = if let DataDirState::Absent { ancestor, .. } = &state {
            ancestor
        } else {
            &path
        };
        (system_usage::disk_usage(existing_dir), state)
    });

    let (disk, state) = match runner.run_step(runner.timeouts.step, inspection).await {
        Ok(timed) => timed
            .result
            .unwrap_or_else(|error| (None, DataDirState::Inaccessible(error.into()))),
        Err(timed_out) => {
            return runner.record(evaluate::timed_out_result(CheckKind::DataDir, timed_out));
        }
    };

    runner.record(evaluate::data_dir_check(&config.data_dir, &state));
    if let Some(disk) = disk {
        runner.record(evaluate::disk_space_check(disk.used, disk.limit));
    }

    match state {
        DataDirState::OwnedByCurrentUser {
            latencies: Ok(latencies),
        } => runner.record(evaluate::disk_latency_check(latencies, config.raft_profile)),
        DataDirState::OwnedByOtherUser { .. } => {
            runner.record(
                CheckKind::DiskLatency.skipped("the data directory is owned by another user"),
            );
        }
        DataDirState::Absent { .. } => {
            runner.record(CheckKind::DiskLatency.skipped("the data directory does not exist yet"))
        }
        DataDirState::OwnedByCurrentUser { latencies: Err(_) }
        | DataDirState::NotADirectory
        | DataDirState::Inaccessible(_) => {}
    }
}

fn inspect_dir(path: &Path) -> DataDirState {
    let metadata = match fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let ancestor = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            let ancestor = ancestor
                .ancestors()
                .skip(1)
                .find(|ancestor| ancestor.exists())
                .unwrap_or(Path::new("/"));
            return DataDirState::Absent {
                ancestor: ancestor.to_owned(),
                can_create: check_writable(ancestor),
            };
        }
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            return DataDirState::NotADirectory;
        }
        Err(error) => return DataDirState::Inaccessible(error),
    };

    if !metadata.is_dir() {
        return DataDirState::NotADirectory;
    }

    match owner_and_own_uid_if_different(&metadata) {
        Some((owner, current_uid)) => DataDirState::OwnedByOtherUser { owner, current_uid },
        None => DataDirState::OwnedByCurrentUser {
            latencies: measure_fsync_latency(path),
        },
    }
}

/// Returns the owner's UID and this process's UID, if they differ and neither root nor an `fsGroup`
/// makes up for that.
#[cfg(unix)]
fn owner_and_own_uid_if_different(metadata: &fs::Metadata) -> Option<(u32, u32)> {
    use std::os::unix::fs::MetadataExt;

    let owner = metadata.uid();
    let current_uid = rustix::process::geteuid().as_raw();
    (owner != current_uid && current_uid != 0 && !permissions::is_fs_group_dir(metadata))
        .then_some((owner, current_uid))
}

/// Always returns `None`: Windows uses ACLs, so only a test write shows who has access.
#[cfg(not(unix))]
fn owner_and_own_uid_if_different(_metadata: &fs::Metadata) -> Option<(u32, u32)> {
    None
}

/// Checks for write permission without creating anything.
#[cfg(unix)]
fn check_writable(dir: &Path) -> io::Result<()> {
    use rustix::fs::{Access, AtFlags, CWD, accessat};

    Ok(accessat(
        CWD,
        dir,
        Access::WRITE_OK | Access::EXEC_OK,
        AtFlags::EACCESS,
    )?)
}

/// Always succeeds: on Windows, write permission is unknown until it is tried.
#[cfg(not(unix))]
fn check_writable(_dir: &Path) -> io::Result<()> {
    Ok(())
}

/// Times several synced writes to a temporary file in `dir`, then removes the file.
fn measure_fsync_latency(dir: &Path) -> io::Result<Vec<Duration>> {
    let path = dir.join(format!("doctor.{:016x}.new", rand::random::<u64>()));
    let mut file = permissions::with_private_mode(OpenOptions::new().write(true).create_new(true))
        .open(&path)?;
    let latencies = (0..TEST_WRITE_COUNT)
        .map(|_| time_synced_write(&mut file))
        .collect();
    drop(file);
    fs::remove_file(&path)?;
    latencies
}

fn time_synced_write(file: &mut File) -> io::Result<Duration> {
    let start = Instant::now();
    file.write_all(&[0; TEST_WRITE_SIZE])?;
    file.sync_data()?;
    Ok(start.elapsed())
}
