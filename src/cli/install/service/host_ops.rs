//! File operations and commands on the host. Paths are relative to a root directory that tests can
//! replace.

use std::{
    fs, io,
    os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, fchown},
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::Context;
use rustix::fs::OFlags;
use tokio::{process::Command, time::timeout};
use warren_fs::path_owner::{NOBODY, find_owner};
use warren_terminal::{exit::CliError, files::absolute};

/// Timeout for any command. The slowest one stops an agent, which includes its drain.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);
/// Variables that may hold secrets, which are not passed to commands.
const SECRET_VARIABLES: [&str; 3] = ["REGISTRATION_JWT", "WARREN_SITE_KEY", "WARREN_PROXY"];
const LOG_LINES: &str = "12";

/// The UID and GID of the service user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ServiceIds {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// The owner of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileOwner {
    Root,
    /// Owned by root, and readable by the service user's group.
    RootForService,
    Service,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum FileContent {
    Text(String),
    /// Text that must never be printed.
    Secret(String),
    /// A copy of the file at this path.
    Copy(PathBuf),
}

impl From<String> for FileContent {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl FileContent {
    pub(super) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) | Self::Secret(text) => Some(text.as_bytes()),
            Self::Copy(_) => None,
        }
    }
}

impl std::fmt::Debug for FileContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Text(text) => write!(f, "Text({text:?})"),
            Self::Secret(_) => f.write_str("Secret(…)"),
            Self::Copy(from) => write!(f, "Copy({})", from.display()),
        }
    }
}

/// The host that a plan is applied to.
#[derive(Debug)]
pub(super) struct Machine {
    root: PathBuf,
    /// The name of the service user.
    user: String,
}

/// A unit's properties, as reported by `systemctl show`.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct UnitState {
    active_state: ActiveState,
    /// Exit code of the most recent main process.
    pub(super) exit_status: Option<i32>,
    /// Whether the unit's files changed after systemd loaded them.
    pub(super) needs_daemon_reload: bool,
    pid: Option<u32>,
}

/// The values of a unit's `ActiveState` property that the installer tells apart.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum ActiveState {
    Active,
    Failed,
    #[default]
    Other,
}

impl UnitState {
    fn parse(text: &str) -> Self {
        let active_state = match Self::property(text, "ActiveState") {
            Some("active") => ActiveState::Active,
            Some("failed") => ActiveState::Failed,
            _ => ActiveState::Other,
        };

        // systemd reports 0 if the service has no process.
        let pid = Self::property(text, "MainPID")
            .and_then(|pid| pid.parse().ok())
            .filter(|pid| *pid != 0);

        Self {
            active_state,
            exit_status: Self::property(text, "ExecMainStatus")
                .and_then(|status| status.parse().ok()),
            needs_daemon_reload: Self::property(text, "NeedDaemonReload") == Some("yes"),
            pid,
        }
    }

    /// Returns the value of `key` in the output of `systemctl show`.
    fn property<'a>(text: &'a str, key: &str) -> Option<&'a str> {
        text.lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    }

    pub(super) fn is_active(&self) -> bool {
        self.active_state == ActiveState::Active
    }

    pub(super) fn is_failed(&self) -> bool {
        self.active_state == ActiveState::Failed
    }

    /// Returns whether the running process's binary has been deleted or replaced.
    pub(super) fn is_binary_replaced(&self) -> bool {
        let program = self
            .pid
            .and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        program.is_some_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
    }
}

impl Machine {
    /// Creates a handle to the host. `root` defaults to `/`, and `user` is the name of the service
    /// user.
    pub(super) fn new(root: Option<PathBuf>, user: String) -> Self {
        Self {
            root: root.unwrap_or_else(|| PathBuf::from("/")),
            user,
        }
    }

    fn uses_real_root_dir(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Maps an absolute path to its location under this machine's root directory, which is `/`
    /// except in tests.
    pub(super) fn resolve_path(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns the UID to treat as root: 0, or the current user's UID if a test has replaced the
    /// root directory.
    pub(super) fn root_uid(&self) -> u32 {
        if self.uses_real_root_dir() {
            0
        } else {
            rustix::process::geteuid().as_raw()
        }
    }

    /// Returns whether the UID is in the range for login accounts (see login.defs). Always `false`
    /// if a test has replaced the root directory.
    pub(super) fn is_login_account(&self, ids: ServiceIds) -> bool {
        const MIN_LOGIN_UID: u32 = 1_000;
        self.uses_real_root_dir() && ids.uid >= MIN_LOGIN_UID
    }

    pub(super) fn has_systemd(&self) -> bool {
        self.resolve_path(Path::new("/run/systemd/system")).is_dir()
    }

    /// Fails unless the process runs as root and systemd is running.
    pub(super) fn check_prerequisites(&self) -> Result<(), CliError> {
        if rustix::process::geteuid().as_raw() != self.root_uid() {
            let message =
                "this command must be run as root; use sudo, or preview the changes with --dry-run";
            return Err(CliError::refused(message));
        }
        if !self.has_systemd() {
            let message = "systemd is not running on this machine; configure your service manager to run \
                        `warren agent` or `warren gateway` directly, or use a container";
            return Err(CliError::unreachable(message));
        }
        Ok(())
    }

    /// Returns the service user's IDs, or `None` if the user does not exist.
    pub(super) async fn service_ids(&self) -> Option<ServiceIds> {
        Some(ServiceIds {
            uid: self.query_id("-u").await?,
            gid: self.query_id("-g").await?,
        })
    }

    /// Returns the number that `id` prints for the service user with `flag`.
    async fn query_id(&self, flag: &str) -> Option<u32> {
        let output = self.output(&["id", flag, &self.user]).await.ok()?;
        if !output.status.success() {
            return None;
        }

        String::from_utf8_lossy(&output.stdout).trim().parse().ok()
    }

    pub(super) async fn unit_state(&self, unit: &str) -> anyhow::Result<UnitState> {
        let properties = "--property=ActiveState,ExecMainStatus,MainPID,NeedDaemonReload";
        let result = self
            .output(&["systemctl", "show", properties, unit])
            .await?;
        Ok(UnitState::parse(&String::from_utf8_lossy(&result.stdout)))
    }

    pub(super) async fn command_succeeds(&self, argv: &[&str]) -> bool {
        self.output(argv)
            .await
            .is_ok_and(|result| result.status.success())
    }

    /// Returns the unit's most recent log lines, or none if there is no journal.
    pub(super) async fn journal_tail(&self, unit: &str) -> Vec<String> {
        self.read_journal(&["--unit", unit]).await
    }

    /// Like [`Self::journal_tail`], but only since the unit's last start.
    pub(super) async fn journal_since_start(&self, unit: &str) -> Vec<String> {
        let show_command = [
            "systemctl",
            "show",
            "--value",
            "--property=InvocationID",
            unit,
        ];
        let invocation_id = self
            .output(&show_command)
            .await
            .map(|result| result.stdout)
            .unwrap_or_default();

        let filter = format!(
            "_SYSTEMD_INVOCATION_ID={}",
            String::from_utf8_lossy(&invocation_id).trim()
        );
        self.read_journal(&[&filter]).await
    }

    async fn read_journal(&self, filter: &[&str]) -> Vec<String> {
        let options: &[&str] = &[
            "--lines",
            LOG_LINES,
            "--no-pager",
            "--output",
            "cat",
            "--quiet",
        ];
        let result = output(Command::new("journalctl").args(filter).args(options)).await;
        let stdout = result.map(|result| result.stdout).unwrap_or_default();
        String::from_utf8_lossy(&stdout)
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// Runs a command and fails unless it exits successfully.
    pub(super) async fn run(&self, argv: &[impl AsRef<str>]) -> anyhow::Result<()> {
        let (program, args) = argv.split_first().context("empty command")?;
        let mut command = Command::new(program.as_ref());
        run_to_success(command.args(args.iter().map(AsRef::as_ref))).await
    }

    /// Creates an empty file as the service user rather than as root. That user controls the
    /// directory and could have placed a symlink at this path.
    pub(super) async fn touch_as_service_user(&self, path: &Path) -> anyhow::Result<()> {
        let ids = self.require_service_ids().await?;
        let mut command = Command::new("touch");
        command
            .arg("--")
            .arg(self.resolve_path(path))
            .uid(ids.uid)
            .gid(ids.gid);
        run_to_success(&mut command).await
    }

    async fn output(&self, argv: &[&str]) -> anyhow::Result<Output> {
        let (program, args) = argv.split_first().context("empty command")?;
        output(Command::new(program).args(args)).await
    }

    pub(super) async fn create_dir(
        &self,
        path: &Path,
        mode: u32,
        owner: FileOwner,
    ) -> anyhow::Result<()> {
        let dir = warren_fs::path_owner::as_parent_owner(self.resolve_path(path), |path| {
            fs::create_dir_all(path)?;
            let no_follow = (OFlags::NOFOLLOW | OFlags::DIRECTORY).bits().cast_signed();
            let mut options = fs::OpenOptions::new();
            let dir = options.read(true).custom_flags(no_follow).open(path)?;
            // This fails if a link has led to another user's directory, which root would give away.
            dir.set_permissions(fs::Permissions::from_mode(mode))?;
            Ok(dir)
        })?;
        self.set_owner_and_mode(&dir, mode, owner).await
    }

    /// Atomically writes a file with the given mode and owner.
    pub(super) async fn write_file(
        &self,
        path: &Path,
        mode: u32,
        owner: FileOwner,
        content: &FileContent,
    ) -> anyhow::Result<()> {
        let resolved = self.resolve_path(path);
        let dir = resolved
            .parent()
            .context("the path has no parent directory")?;
        fs::create_dir_all(dir)?;

        // The temporary file has mode 0600.
        let mut temp_file = tempfile::Builder::new()
            .prefix(".warren-")
            .tempfile_in(dir)?;
        match content {
            FileContent::Text(text) | FileContent::Secret(text) => {
                io::Write::write_all(&mut temp_file, text.as_bytes())?
            }
            FileContent::Copy(from) => {
                io::copy(&mut fs::File::open(from)?, &mut temp_file)?;
            }
        }

        self.set_owner_and_mode(temp_file.as_file(), mode, owner)
            .await?;
        temp_file.as_file().sync_all()?;
        temp_file.persist(&resolved)?;
        Ok(())
    }

    /// Durably copies a file or directory into `dir`, which only root can read. `cp` runs as the
    /// user who controls `path`, who could replace a directory with a link during the copy.
    pub(super) async fn back_up(&self, path: &Path, dir: &Path) -> anyhow::Result<()> {
        self.create_dir(dir, 0o700, FileOwner::Root).await?;
        let dir = self.resolve_path(dir);
        let path = absolute(self.resolve_path(path));
        let name = path.file_name().context("the path has no file name")?;

        // That user cannot enter `dir`, but can write to a working directory inside it.
        let staging = tempfile::tempdir_in(&dir)?;
        let mut command = Command::new("cp");
        if let Some(uid) = find_owner(&path)? {
            chown(staging.path(), Some(uid), None)?;
            let service = self.service_ids().await.filter(|ids| ids.uid == uid);
            let gid = service.map_or(NOBODY, |ids| ids.gid);

            // That user can trace the process, so it gets neither root's terminal nor environment.
            command = Command::new("setsid");
            command
                .env_clear()
                .args(["--wait", "setpriv", "--clear-groups"]);
            command
                .args([format!("--reuid={uid}"), format!("--regid={gid}")])
                .arg("cp");
        }

        command.args(["-a", "--"]).arg(&path).arg(".");
        run_to_success(command.current_dir(staging.path())).await?;

        fs::rename(staging.path().join(name), dir.join(name))?;
        run_to_success(Command::new("sync").arg("-f").arg(&dir)).await
    }

    /// Sets a file's owner and mode. It takes an open file, because another process could replace a
    /// path.
    async fn set_owner_and_mode(
        &self,
        file: &fs::File,
        mode: u32,
        owner: FileOwner,
    ) -> anyhow::Result<()> {
        let (uid, gid) = match owner {
            FileOwner::Root => (self.root_uid(), None),
            FileOwner::RootForService => {
                (self.root_uid(), Some(self.require_service_ids().await?.gid))
            }
            FileOwner::Service => {
                let ids = self.require_service_ids().await?;
                (ids.uid, Some(ids.gid))
            }
        };
        // Change the owner first, so that the new mode never grants access to the old owner or
        // group.
        fchown(file, Some(uid), gid)?;
        Ok(file.set_permissions(fs::Permissions::from_mode(mode))?)
    }

    async fn require_service_ids(&self) -> anyhow::Result<ServiceIds> {
        self.service_ids()
            .await
            .with_context(|| format!("user {} does not exist", self.user))
    }
}

async fn output(command: &mut Command) -> anyhow::Result<Output> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    for variable in SECRET_VARIABLES {
        command.env_remove(variable);
    }
    let finished = timeout(COMMAND_TIMEOUT, command.output()).await;
    finished
        .map_err(|_| anyhow::anyhow!("command timed out after {}s", COMMAND_TIMEOUT.as_secs()))?
        .with_context(|| format!("failed to run {}", command.as_std().get_program().display()))
}

async fn run_to_success(command: &mut Command) -> anyhow::Result<()> {
    let result = output(command).await?;
    if result.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&result.stderr);
    Err(anyhow::anyhow!(
        "command failed ({}): {}",
        result.status,
        text.trim()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_state_is_parsed() {
        let state = UnitState::parse(
            "ExecMainStatus=3\nMainPID=0\nActiveState=failed\nNeedDaemonReload=no\n",
        );
        assert_eq!(
            state,
            UnitState {
                active_state: ActiveState::Failed,
                exit_status: Some(3),
                needs_daemon_reload: false,
                pid: None
            }
        );
        assert!(state.is_failed() && !state.is_active() && !state.is_binary_replaced());
        assert!(UnitState::parse("ActiveState=active\nNeedDaemonReload=yes\n").needs_daemon_reload);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    #[ignore = "needs root"]
    async fn backup_copies_only_what_the_owner_can_read() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for dir in ["state", "private"] {
            fs::create_dir_all(path(dir).join("agent")).unwrap();
            fs::write(path(dir).join("agent/key"), dir).unwrap();
        }
        fs::set_permissions(path("private"), fs::Permissions::from_mode(0o700)).unwrap();
        chown(path("state"), Some(NOBODY), None).unwrap();
        std::os::unix::fs::symlink("../private", path("state/link")).unwrap();
        let machine = Machine::new(Some(root.path().to_owned()), "nobody".to_owned());
        for (from, is_copied) in [("/state/link/agent", false), ("/state/agent", true)] {
            let result = machine.back_up(Path::new(from), Path::new("/backup")).await;
            assert_eq!(result.is_ok(), is_copied, "{result:?}");
            assert_eq!(path("backup/agent/key").exists(), is_copied);
        }
    }

    #[tokio::test]
    async fn create_dir_does_not_follow_symlinks() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::new(Some(root.path().to_owned()), "warren".to_owned());
        fs::create_dir(root.path().join("another")).unwrap();
        std::os::unix::fs::symlink("another", root.path().join("link")).unwrap();
        assert!(
            machine
                .create_dir(Path::new("/link"), 0o777, FileOwner::Root)
                .await
                .is_err()
        );
        machine
            .create_dir(Path::new("/real"), 0o711, FileOwner::Root)
            .await
            .unwrap();
        let mode = |name: &str| {
            fs::metadata(root.path().join(name))
                .unwrap()
                .permissions()
                .mode()
                & 0o777
        };
        assert_ne!(mode("another"), 0o777);
        assert_eq!(mode("real"), 0o711);
    }

    #[test]
    fn paths_are_resolved_under_root() {
        let at = |root: Option<&str>| Machine::new(root.map(PathBuf::from), "warren".to_owned());
        let machine = at(Some("/tmp/x"));
        assert_eq!(
            machine.resolve_path(Path::new("/etc/warren")),
            Path::new("/tmp/x/etc/warren")
        );
        assert_eq!(at(None).resolve_path(Path::new("/etc")), Path::new("/etc"));
        let is_login =
            [0, 999, 1_000].map(|uid| at(None).is_login_account(ServiceIds { uid, gid: 1 }));
        assert_eq!(is_login, [false, false, true]);
    }
}
