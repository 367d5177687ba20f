//! Inspects the host for an existing installation.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, BufRead, BufReader, Read},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::Context;
use rustix::fs::OFlags;
use warren_core::id::GroupId;
use warren_terminal::files::if_exists;

use super::{
    existing_agent::{AgentIdFile, backup_timestamp},
    host_ops::{FileOwner, Machine, ServiceIds},
    paths::{
        BINARY_PATH, CONFIG_DIR, InstallPaths, LEFT_GROUP_MARKER, PACKAGED_SYSUSERS,
        PACKAGED_UNIT_DIRS, UNIT_DIR,
    },
};

/// The contents, mode and owner of a small file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ExistingFile {
    pub(super) content: Vec<u8>,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// What the installer found on the host.
#[derive(Debug, Clone, Default)]
pub(super) struct HostState {
    /// The path of the running binary.
    pub(super) current_exe: PathBuf,
    /// Whether the installed binary is identical to the running one.
    pub(super) binary_is_current: bool,
    /// Whether a system package installed the binary and the unit.
    pub(super) packaged: bool,
    pub(super) files: BTreeMap<PathBuf, ExistingFile>,
    pub(super) dirs: BTreeSet<PathBuf>,
    /// The UID that the installer treats as root: 0, except in tests.
    pub(super) root_uid: u32,
    /// `None` if the service user does not exist yet.
    pub(super) service_ids: Option<ServiceIds>,
    /// Whether the service user is a login account rather than a system account.
    pub(super) is_login_account: bool,
    pub(super) enabled: bool,
    pub(super) active: bool,
    pub(super) failed: bool,
    /// Whether the service is running and has written its ready file.
    pub(super) ready: bool,
    /// Whether the binary or configuration changed after the service started, for example in an
    /// interrupted installation.
    pub(super) stale: bool,
    /// Whether the unit changed after systemd last loaded it.
    pub(super) needs_daemon_reload: bool,
    pub(super) enrollment: Enrollment,
    /// A new directory for copies of what this command replaces or deletes.
    pub(super) backup_dir: PathBuf,
    /// Whether other agents or a gateway are installed.
    pub(super) has_other_units: bool,
}

/// What the data directory says about the agent's identity.
#[derive(Debug, Clone, Default)]
pub(super) enum Enrollment {
    #[default]
    NotEnrolled,
    /// The IDs are `None` if `agent.json` cannot be parsed.
    Enrolled(Option<AgentIdFile>),
    /// The agent has permanently left its group. It discards its identity at its next start.
    Left,
}

impl Enrollment {
    fn detect(machine: &Machine, data_dir: &Path) -> anyhow::Result<Self> {
        let left_marker = read_file(&machine.resolve_path(&data_dir.join(LEFT_GROUP_MARKER)))?;
        let id_file = read_file(&machine.resolve_path(&data_dir.join("agent.json")))?;

        // An agent that has left its group keeps its old identity until its next start.
        if left_marker.is_some() {
            return Ok(Self::Left);
        }

        Ok(match id_file {
            Some(file) => Self::Enrolled(serde_json::from_slice(&file.content).ok()),
            None => Self::NotEnrolled,
        })
    }

    pub(super) const fn is_enrolled(&self) -> bool {
        matches!(self, Self::Enrolled(_))
    }

    pub(super) const fn has_left(&self) -> bool {
        matches!(self, Self::Left)
    }

    pub(super) fn agent(&self) -> Option<&str> {
        self.ids().map(|ids| ids.agent.as_str())
    }

    pub(super) fn group(&self) -> Option<GroupId> {
        self.ids().map(|ids| ids.group)
    }

    const fn ids(&self) -> Option<&AgentIdFile> {
        match self {
            Self::Enrolled(ids) => ids.as_ref(),
            Self::NotEnrolled | Self::Left => None,
        }
    }
}

impl HostState {
    /// Inspects the host. `data_dir` is the service's data directory.
    pub(super) async fn detect(
        machine: &Machine,
        paths: &InstallPaths,
        data_dir: &Path,
    ) -> anyhow::Result<Self> {
        let current_exe = std::env::current_exe().context("failed to locate the warren binary")?;
        let service_ids = machine.service_ids().await;
        let mut host = Self {
            binary_is_current: files_are_equal(
                &current_exe,
                &machine.resolve_path(Path::new(BINARY_PATH)),
            )?,
            packaged: PACKAGED_UNIT_DIRS.iter().any(|units| {
                machine
                    .resolve_path(&Path::new(units).join("warren-agent.service"))
                    .exists()
            }),
            current_exe,
            root_uid: machine.root_uid(),
            service_ids,
            is_login_account: service_ids.is_some_and(|ids| machine.is_login_account(ids)),
            has_other_units: other_units_exist(machine, paths)?,
            backup_dir: paths.backup_dir(&backup_timestamp()),
            ..Self::default()
        };

        host.detect_files(machine, paths, data_dir)?;
        host.enrollment = Enrollment::detect(machine, data_dir)?;
        if machine.has_systemd() {
            host.detect_unit(machine, paths).await?;
        }
        Ok(host)
    }

    /// Records the files and directories of the installation that exist.
    fn detect_files(
        &mut self,
        machine: &Machine,
        paths: &InstallPaths,
        data_dir: &Path,
    ) -> anyhow::Result<()> {
        let files = [
            paths.config(),
            paths.config_backup(),
            paths.ca(),
            paths.token(),
            paths.site_key(),
            paths.operator_key(),
            paths.store_password(),
            paths.unit_file(),
            paths.drop_in_file(),
            paths.sysusers_file(),
            PathBuf::from(PACKAGED_SYSUSERS),
        ];
        for path in files {
            if let Some(file) = read_file(&machine.resolve_path(&path))? {
                self.files.insert(path, file);
            }
        }

        let drop_ins = paths.drop_in_file().parent().map(Path::to_owned);
        let dirs = [
            Some(PathBuf::from(CONFIG_DIR)),
            drop_ins,
            Some(data_dir.to_owned()),
        ];
        self.dirs.extend(
            dirs.into_iter()
                .flatten()
                .filter(|path| machine.resolve_path(path).is_dir()),
        );
        Ok(())
    }

    /// Records what systemd knows about the service.
    async fn detect_unit(&mut self, machine: &Machine, paths: &InstallPaths) -> anyhow::Result<()> {
        let unit = paths.unit();
        self.enabled = machine
            .command_succeeds(&["systemctl", "is-enabled", "--quiet", &unit])
            .await;

        let state = machine.unit_state(&unit).await?;
        self.active = state.is_active();
        self.failed = state.is_failed();
        self.needs_daemon_reload = state.needs_daemon_reload;

        let read_at_start = [
            paths.config(),
            paths.ca(),
            paths.unit_file(),
            paths.drop_in_file(),
        ]
        .map(|path| machine.resolve_path(&path));
        self.stale = state.is_binary_replaced()
            || changed_since_service_start(
                &read_at_start,
                &machine.resolve_path(&paths.runtime_dir()),
            )
            .context(
                "failed to check whether the configuration changed after the service started",
            )?;
        self.ready = state.is_active() && machine.resolve_path(&paths.ready_file()).exists();
        Ok(())
    }

    pub(super) fn file_text(&self, path: &Path) -> Option<&str> {
        self.files
            .get(path)
            .and_then(|file| std::str::from_utf8(&file.content).ok())
    }

    pub(super) fn has_owner(&self, owner: FileOwner, file: &ExistingFile) -> bool {
        let service = self.service_ids;
        match owner {
            FileOwner::Root => file.uid == self.root_uid,
            FileOwner::RootForService => {
                file.uid == self.root_uid && service.is_some_and(|ids| ids.gid == file.gid)
            }
            FileOwner::Service => service.is_some_and(|ids| ids.uid == file.uid),
        }
    }
}

/// Returns whether any other Warren unit is installed.
fn other_units_exist(machine: &Machine, paths: &InstallPaths) -> anyhow::Result<bool> {
    let dir = machine.resolve_path(Path::new(UNIT_DIR));
    let entries = if_exists(fs::read_dir(&dir))
        .with_context(|| format!("failed to read `{}`", dir.display()))?;
    let Some(entries) = entries else {
        return Ok(false);
    };

    let mut names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.any(|name| {
        name.starts_with("warren-") && name.ends_with(".service") && name != paths.unit()
    }))
}

/// Reads a file, or returns `None` if it does not exist.
///
/// The service user may control the file, so this never blocks on a FIFO and limits the size.
pub(super) fn read_file(path: &Path) -> anyhow::Result<Option<ExistingFile>> {
    const MAX_FILE_BYTES: u64 = 1 << 20;
    let context = || format!("failed to read `{}`", path.display());

    let nonblocking = OFlags::NONBLOCK.bits().cast_signed();
    let mut options = fs::OpenOptions::new();
    options.read(true).custom_flags(nonblocking);
    let opened = warren_fs::path_owner::as_parent_owner(path, |path| options.open(path));
    let Some(file) = if_exists(opened).with_context(context)? else {
        return Ok(None);
    };

    let metadata = file.metadata().with_context(context)?;
    let mut content = Vec::new();
    file.take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut content)
        .with_context(context)?;
    if content.len() as u64 > MAX_FILE_BYTES {
        anyhow::bail!(
            "`{}` exceeds the size limit of {MAX_FILE_BYTES} bytes",
            path.display()
        );
    }

    let mode = metadata.mode() & 0o7777;
    Ok(Some(ExistingFile {
        content,
        mode,
        uid: metadata.uid(),
        gid: metadata.gid(),
    }))
}

/// Returns whether any of `files` is newer than `runtime_dir`, which systemd creates at each start.
fn changed_since_service_start(files: &[PathBuf], runtime_dir: &Path) -> io::Result<bool> {
    let Some(start) = modified_time(runtime_dir)? else {
        return Ok(false);
    };

    let mut last: Option<SystemTime> = None;
    for path in files {
        last = last.max(modified_time(path)?);
    }
    Ok(last.is_some_and(|last| last > start))
}

/// Returns when `path` was last modified, or `None` if it does not exist.
fn modified_time(path: &Path) -> io::Result<Option<SystemTime>> {
    if_exists(fs::metadata(path).and_then(|metadata| metadata.modified()))
}

/// Compares two files without loading them into memory. Returns `false` if `other` does not exist.
fn files_are_equal(one: &Path, other: &Path) -> io::Result<bool> {
    match (fs::metadata(one), fs::metadata(other)) {
        (Ok(one), Ok(other)) if one.len() == other.len() => {}
        _ => return Ok(false),
    }

    let mut one = BufReader::new(fs::File::open(one)?);
    let mut other = BufReader::new(fs::File::open(other)?);
    loop {
        let left = one.fill_buf()?;
        let right = other.fill_buf()?;
        let length = left.len().min(right.len());

        if length == 0 {
            return Ok(left.len() == right.len());
        }
        if left[..length] != right[..length] {
            return Ok(false);
        }

        one.consume(length);
        other.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn read_file_never_blocks_and_limits_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        assert!(read_file(&path("absent")).unwrap().is_none());
        assert!(read_file(dir.path()).is_err());
        fs::write(path("small"), "text").unwrap();
        assert_eq!(read_file(&path("small")).unwrap().unwrap().content, b"text");
        assert!(
            std::process::Command::new("mkfifo")
                .arg(path("pipe"))
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(
            read_file(&path("pipe")).unwrap().unwrap().content,
            b"",
            "the FIFO has no writer"
        );
        std::os::unix::fs::symlink("/dev/zero", path("endless")).unwrap();
        assert!(read_file(&path("endless")).is_err());
        fs::File::create(path("large"))
            .unwrap()
            .set_len(1 << 30)
            .unwrap();
        assert!(read_file(&path("large")).is_err());
    }

    #[test]
    fn config_modified_after_start_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let [settings, absent, run] =
            ["settings", "absent", "run"].map(|name| dir.path().join(name));
        fs::write(&settings, "").unwrap();
        let files = [settings.clone(), absent];
        assert!(
            !changed_since_service_start(&files, &run).unwrap(),
            "nothing was started"
        );
        fs::create_dir(&run).unwrap();
        let at = |time: SystemTime| {
            fs::File::options()
                .append(true)
                .open(&settings)?
                .set_modified(time)
        };
        let started = fs::metadata(&run).unwrap().modified().unwrap();
        for (time, changed) in [
            (started - Duration::from_secs(1), false),
            (started, false),
            (started + Duration::from_millis(1), true),
        ] {
            at(time).unwrap();
            assert_eq!(changed_since_service_start(&files, &run).unwrap(), changed);
        }
    }

    #[test]
    fn files_are_compared_by_content() {
        let dir = tempfile::tempdir().unwrap();
        let [one, other] = ["one", "other"].map(|name| dir.path().join(name));
        let mut text = vec![7_u8; 20_000];
        fs::write(&one, &text).unwrap();
        assert!(!files_are_equal(&one, &other).unwrap());
        fs::write(&other, &text).unwrap();
        assert!(files_are_equal(&one, &other).unwrap());
        text[19_999] = 8;
        fs::write(&other, &text).unwrap();
        assert!(!files_are_equal(&one, &other).unwrap());
    }
}
