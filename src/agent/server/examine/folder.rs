//! Checks the data directory: ownership, writability, free space and fsync latency.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::Path,
    time::{Duration, Instant},
};

use tokio::task::spawn_blocking;
use warren_identity::owner;

use super::{
    Check, FOLDER_WITHIN, Sheet,
    check::Hop,
    verdict::{self, Seen},
};
use crate::{config::AgentConfig, system};

/// Number of test writes, enough that one slow fsync does not affect the median.
const SYNCS: usize = 5;
/// Size of each test write in bytes, roughly that of a Raft log entry.
const WRITE: usize = 4096;

pub(super) async fn look(config: &AgentConfig, sheet: &mut Sheet<'_>) {
    let path = config.data_dir.clone();
    let looking = spawn_blocking(move || {
        let seen = see(&path);
        let place = if let Seen::Absent { above, .. } = &seen { above } else { &path };
        (system::disk_usage(place), seen)
    });
    let (disk, seen) = match sheet.step(FOLDER_WITHIN, looking).await {
        Ok(timed) => match timed.came {
            Ok(seen) => seen,
            Err(panicked) => (None, Seen::Hidden(panicked.into())),
        },
        Err(late) => return sheet.note(verdict::late(Hop::DataDir, late)),
    };
    sheet.note(verdict::folder(&config.data_dir, &seen));
    if let Some((used, size)) = disk {
        sheet.note(verdict::space(used, size));
    }
    match seen {
        Seen::Ours { syncs: Ok(syncs) } => sheet.note(verdict::sync(syncs, config.raft_profile)),
        Seen::Others { .. } => {
            sheet.note(Check::skipped(Hop::DiskLatency, "the data directory is owned by another user"));
        }
        Seen::Absent { .. } => {
            sheet.note(Check::skipped(Hop::DiskLatency, "the data directory does not exist yet"))
        }
        Seen::Ours { syncs: Err(_) } | Seen::NotAFolder | Seen::Hidden(_) => {}
    }
}

fn see(path: &Path) -> Seen {
    let facts = match fs::metadata(path) {
        Ok(facts) => facts,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let above = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            let above = above.ancestors().skip(1).find(|above| above.exists()).unwrap_or(Path::new("/"));
            return Seen::Absent { above: above.to_owned(), would: may_write(above) };
        }
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Seen::NotAFolder,
        Err(error) => return Seen::Hidden(error),
    };
    if !facts.is_dir() {
        return Seen::NotAFolder;
    }
    match other_owner(&facts) {
        Some((owner, we)) => Seen::Others { owner, we },
        None => Seen::Ours { syncs: syncs_in(path) },
    }
}

/// Returns the owner's UID and this process's UID, if they differ.
#[cfg(unix)]
fn other_owner(facts: &fs::Metadata) -> Option<(u32, u32)> {
    use std::os::unix::fs::MetadataExt;

    let (owner, we) = (facts.uid(), rustix::process::geteuid().as_raw());
    (owner != we).then_some((owner, we))
}

/// Always returns `None`: Windows uses ACLs, so only a test write shows who has access.
#[cfg(not(unix))]
fn other_owner(_facts: &fs::Metadata) -> Option<(u32, u32)> {
    None
}

/// Checks for write permission without creating anything.
#[cfg(unix)]
fn may_write(folder: &Path) -> io::Result<()> {
    use rustix::fs::{Access, AtFlags, CWD, accessat};

    Ok(accessat(CWD, folder, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)?)
}

/// Always succeeds: on Windows, write permission is unknown until it is tried.
#[cfg(not(unix))]
fn may_write(_folder: &Path) -> io::Result<()> {
    Ok(())
}

/// Times several synced writes to a temporary file in `dir`, then removes the file.
fn syncs_in(folder: &Path) -> io::Result<Vec<Duration>> {
    let path = folder.join(format!("doctor.{:016x}.new", rand::random::<u64>()));
    let mut file = owner::private(OpenOptions::new().write(true).create_new(true)).open(&path)?;
    let synced = (0..SYNCS).map(|_| write_synced(&mut file)).collect();
    drop(file);
    fs::remove_file(&path)?;
    synced
}

fn write_synced(file: &mut File) -> io::Result<Duration> {
    let begun = Instant::now();
    file.write_all(&[0; WRITE])?;
    file.sync_data()?;
    Ok(begun.elapsed())
}
