//! File operations and commands on the host. Paths are relative to a root directory that tests can replace.

use std::{
    fs, io,
    os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::Context;
use rustix::fs::OFlags;
use tokio::{process::Command, time::timeout};

use crate::exit::{Exit, Failure};

/// Timeout for any command. The slowest one stops an agent, which includes its drain.
const COMMAND_WITHIN: Duration = Duration::from_secs(150);
/// Variables that may hold secrets, which are not passed to commands.
const OWN_VARIABLES: [&str; 2] = ["REGISTRATION_JWT", "WARREN_PROXY"];
const LOG_LINES: &str = "12";

/// The UID and GID of the service user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ids {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// The owner of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner {
    Root,
    /// Owned by root, and readable by the service user's group.
    RootForService,
    Service,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Content {
    Text(String),
    /// Text that must never be printed.
    Secret(String),
    /// A copy of the file at this path.
    Copy(PathBuf),
}

impl From<String> for Content {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl Content {
    pub(super) fn text(&self) -> Option<&[u8]> {
        match self {
            Self::Text(text) | Self::Secret(text) => Some(text.as_bytes()),
            Self::Copy(_) => None,
        }
    }
}

impl std::fmt::Debug for Content {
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
pub(super) struct State {
    active: String,
    /// Exit code of the most recent main process.
    pub(super) status: Option<i32>,
    /// Whether the unit's files changed after systemd loaded them.
    pub(super) is_unread: bool,
    pid: Option<u32>,
}

impl State {
    fn parse(text: &str) -> Self {
        let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let pid = value("MainPID").and_then(|pid| pid.parse().ok()).filter(|pid| *pid != 0);
        Self {
            active: value("ActiveState").unwrap_or_default().to_owned(),
            status: value("ExecMainStatus").and_then(|status| status.parse().ok()),
            is_unread: value("NeedDaemonReload") == Some("yes"),
            pid,
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.active == "active"
    }

    pub(super) fn is_failed(&self) -> bool {
        self.active == "failed"
    }

    /// Returns whether the running process's binary has been deleted or replaced.
    pub(super) fn is_stale(&self) -> bool {
        let program = self.pid.and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")).ok());
        program.is_some_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
    }
}

impl Machine {
    /// `root` defaults to `/`, and `user` is the name of the service user.
    pub(super) fn new(root: Option<PathBuf>, user: String) -> Self {
        Self { root: root.unwrap_or_else(|| PathBuf::from("/")), user }
    }

    fn is_real(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Maps an absolute path to its location under the root directory.
    pub(super) fn real(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns 0, or the current user's UID under a test root.
    pub(super) fn root_id(&self) -> u32 {
        if self.is_real() { 0 } else { rustix::process::geteuid().as_raw() }
    }

    /// Returns whether the UID is in the range for login accounts (see login.defs). Always `false` under a
    /// test root, where any user may act as the service user.
    pub(super) fn is_person(&self, ids: Ids) -> bool {
        const FIRST_PERSON: u32 = 1_000;
        self.is_real() && ids.uid >= FIRST_PERSON
    }

    pub(super) fn has_systemd(&self) -> bool {
        self.real(Path::new("/run/systemd/system")).is_dir()
    }

    /// Fails unless the process runs as root and systemd is running.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if rustix::process::geteuid().as_raw() != self.root_id() {
            return Err(Failure::new(
                Exit::Refused,
                "this command must be run as root; use sudo, or preview the changes with --dry-run",
            ));
        }
        if !self.has_systemd() {
            let told = "systemd is not running on this machine; configure your service manager to run \
                        `warren agent` or `warren gateway` directly, or use a container";
            return Err(Failure::unreachable(told));
        }
        Ok(())
    }

    /// Returns the service user's IDs, or `None` if the user does not exist.
    pub(super) async fn ids(&self) -> Option<Ids> {
        let number = async |flag: &'static str| {
            let said =
                self.output(&["id", flag, &self.user]).await.ok().filter(|said| said.status.success())?;
            String::from_utf8_lossy(&said.stdout).trim().parse().ok()
        };
        Some(Ids { uid: number("-u").await?, gid: number("-g").await? })
    }

    pub(super) async fn state(&self, unit: &str) -> anyhow::Result<State> {
        let properties = "--property=ActiveState,ExecMainStatus,MainPID,NeedDaemonReload";
        let said = self.output(&["systemctl", "show", properties, unit]).await?;
        Ok(State::parse(&String::from_utf8_lossy(&said.stdout)))
    }

    pub(super) async fn succeeds(&self, words: &[&str]) -> bool {
        self.output(words).await.is_ok_and(|said| said.status.success())
    }

    /// Returns the unit's most recent log lines, or none if there is no journal.
    pub(super) async fn log(&self, unit: &str) -> Vec<String> {
        let words =
            ["journalctl", "--unit", unit, "--lines", LOG_LINES, "--no-pager", "--output", "cat", "--quiet"];
        let said = self.output(&words).await.map(|said| said.stdout).unwrap_or_default();
        String::from_utf8_lossy(&said).lines().map(str::to_owned).collect()
    }

    /// Like [`Self::journal_tail`], but only since the unit's last start.
    pub(super) async fn log_of_start(&self, unit: &str) -> Vec<String> {
        let shown = ["systemctl", "show", "--value", "--property=InvocationID", unit];
        let start = self.output(&shown).await.map(|said| said.stdout).unwrap_or_default();
        let start = format!("_SYSTEMD_INVOCATION_ID={}", String::from_utf8_lossy(&start).trim());
        let words = ["journalctl", &start, "--lines", LOG_LINES, "--no-pager", "--output", "cat", "--quiet"];
        let said = self.output(&words).await.map(|said| said.stdout).unwrap_or_default();
        String::from_utf8_lossy(&said).lines().map(str::to_owned).collect()
    }

    /// Runs a command and fails unless it exits successfully.
    pub(super) async fn run(&self, words: &[impl AsRef<str>]) -> anyhow::Result<()> {
        let (program, args) = words.split_first().context("empty command")?;
        let mut command = Command::new(program.as_ref());
        must_succeed(output(command.args(args.iter().map(AsRef::as_ref))).await?)
    }

    /// Creates an empty file as the service user rather than as root. That user controls the directory and
    /// could have placed a symlink at this path.
    pub(super) async fn note(&self, path: &Path) -> anyhow::Result<()> {
        let ids = self.service().await?;
        let mut command = Command::new("touch");
        command.arg("--").arg(self.real(path)).uid(ids.uid).gid(ids.gid);
        must_succeed(output(&mut command).await?)
    }

    async fn output(&self, words: &[&str]) -> anyhow::Result<Output> {
        let (program, args) = words.split_first().context("empty command")?;
        output(Command::new(program).args(args)).await
    }

    pub(super) async fn folder(&self, path: &Path, mode: u32, owner: Owner) -> anyhow::Result<()> {
        let real = self.real(path);
        fs::create_dir_all(&real)?;
        let only_itself = (OFlags::NOFOLLOW | OFlags::DIRECTORY).bits().cast_signed();
        let folder = fs::OpenOptions::new().read(true).custom_flags(only_itself).open(&real)?;
        self.give(&folder, mode, owner).await
    }

    /// Atomically writes a file with the given mode and owner.
    pub(super) async fn write(
        &self,
        path: &Path,
        mode: u32,
        owner: Owner,
        content: &Content,
    ) -> anyhow::Result<()> {
        let real = self.real(path);
        let folder = real.parent().context("the path has no parent directory")?;
        fs::create_dir_all(folder)?;
        // The temporary file has mode 0600.
        let mut draft = tempfile::Builder::new().prefix(".warren-").tempfile_in(folder)?;
        match content {
            Content::Text(text) | Content::Secret(text) => io::Write::write_all(&mut draft, text.as_bytes())?,
            Content::Copy(from) => {
                io::copy(&mut fs::File::open(from)?, &mut draft)?;
            }
        }
        self.give(draft.as_file(), mode, owner).await?;
        draft.as_file().sync_all()?;
        draft.persist(&real)?;
        Ok(())
    }

    /// Removes a file. Succeeds if it does not exist.
    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        gone(fs::remove_file(self.real(path)))
    }

    pub(super) fn remove_folder(&self, path: &Path) -> io::Result<()> {
        gone(fs::remove_dir_all(self.real(path)))
    }

    /// Takes an open file rather than a path, which another process could replace.
    async fn give(&self, open: &fs::File, mode: u32, owner: Owner) -> anyhow::Result<()> {
        let (uid, gid) = match owner {
            Owner::Root => (self.root_id(), None),
            Owner::RootForService => (self.root_id(), Some(self.service().await?.gid)),
            Owner::Service => {
                let ids = self.service().await?;
                (ids.uid, Some(ids.gid))
            }
        };
        // Change the owner first, so that the new mode never grants access to the old owner or group.
        fchown(open, Some(uid), gid)?;
        Ok(open.set_permissions(fs::Permissions::from_mode(mode))?)
    }

    async fn service(&self) -> anyhow::Result<Ids> {
        self.ids().await.with_context(|| format!("user {} does not exist", self.user))
    }
}

async fn output(command: &mut Command) -> anyhow::Result<Output> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    for variable in OWN_VARIABLES {
        command.env_remove(variable);
    }
    let ended = timeout(COMMAND_WITHIN, command.output()).await;
    ended
        .map_err(|_| anyhow::anyhow!("command timed out after {}s", COMMAND_WITHIN.as_secs()))?
        .with_context(|| format!("failed to run {}", command.as_std().get_program().display()))
}

fn must_succeed(said: Output) -> anyhow::Result<()> {
    if said.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&said.stderr);
    Err(anyhow::anyhow!("command failed ({}): {}", said.status, text.trim()))
}

fn gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_systemd_says_is_read() {
        let state = State::parse("ExecMainStatus=3\nMainPID=0\nActiveState=failed\nNeedDaemonReload=no\n");
        assert_eq!(state, State { active: "failed".into(), status: Some(3), is_unread: false, pid: None });
        assert!(state.is_failed() && !state.is_active() && !state.is_stale());
        assert!(State::parse("ActiveState=active\nNeedDaemonReload=yes\n").is_unread);
    }

    #[tokio::test]
    async fn a_link_in_the_place_of_a_folder_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let machine = Machine::new(Some(root.path().to_owned()), "warren".to_owned());
        fs::create_dir(root.path().join("another")).unwrap();
        std::os::unix::fs::symlink("another", root.path().join("link")).unwrap();
        assert!(machine.folder(Path::new("/link"), 0o777, Owner::Root).await.is_err());
        machine.folder(Path::new("/real"), 0o711, Owner::Root).await.unwrap();
        let mode = |name: &str| fs::metadata(root.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_ne!(mode("another"), 0o777);
        assert_eq!(mode("real"), 0o711);
    }

    #[test]
    fn paths_of_the_machine_are_below_its_root() {
        let at = |root: Option<&str>| Machine::new(root.map(PathBuf::from), "warren".to_owned());
        let machine = at(Some("/tmp/x"));
        assert_eq!(machine.real(Path::new("/etc/warren")), Path::new("/tmp/x/etc/warren"));
        assert_eq!(at(None).real(Path::new("/etc")), Path::new("/etc"));
        let persons = [0, 999, 1_000].map(|uid| at(None).is_person(Ids { uid, gid: 1 }));
        assert_eq!(persons, [false, false, true]);
    }
}
