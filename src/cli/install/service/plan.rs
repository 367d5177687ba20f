//! Computes the plan for an installation from the user's options and the host's state, without side
//! effects.

use std::path::{Path, PathBuf};

use warren_process::serve::PACKAGED_BINARY_PATH;
use warren_terminal::exit::CliError;

use super::{
    detect::{Enrollment, HostState},
    existing_agent::{check_token_group, replaces_site_key, site_key_conflict},
    host_ops::{FileContent, FileOwner},
    paths::{BINARY_PATH, CONFIG_DIR, InstallPaths, PACKAGED_SYSUSERS, STATE_DIR},
    settings::MergedSettings,
    systemd_unit,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InstallStep {
    CreateDir {
        path: PathBuf,
        mode: u32,
        owner: FileOwner,
    },
    Write {
        path: PathBuf,
        mode: u32,
        owner: FileOwner,
        content: FileContent,
    },
    /// Creates an empty file as the service user, because root must not write to a directory that
    /// another user controls.
    Touch(PathBuf),
    /// Copies a file or directory into the directory `to`, which only root can read.
    BackUp {
        path: PathBuf,
        to: PathBuf,
    },
    Remove(PathBuf),
    /// Removes a directory and its contents.
    RemoveDirAll(PathBuf),
    RemoveIfEmpty(PathBuf),
    Run(Vec<String>),
    /// Starts the service, after stopping it if it is running.
    Restart {
        unit: String,
    },
    /// Switches the running service to the new binary and config with a hot restart.
    Reload {
        unit: String,
    },
    /// Waits until the service is ready.
    AwaitReady,
    /// Checks that the stopped agent has left its group. If not, restarts the agent and aborts the
    /// plan.
    VerifyLeftGroup {
        marker: PathBuf,
        agent: Option<String>,
    },
}

impl InstallStep {
    /// Returns whether the step checks the outcome of earlier steps.
    pub(super) const fn is_check(&self) -> bool {
        matches!(self, Self::AwaitReady | Self::VerifyLeftGroup { .. })
    }
}

/// The mode and owner of a file that the installer writes.
#[derive(Debug, Clone, Copy)]
struct FileAccess {
    mode: u32,
    owner: FileOwner,
}

impl FileAccess {
    const EXECUTABLE: Self = Self {
        mode: 0o755,
        owner: FileOwner::Root,
    };
    const PUBLIC: Self = Self {
        mode: 0o644,
        owner: FileOwner::Root,
    };
    const CONFIG: Self = Self {
        mode: 0o640,
        owner: FileOwner::RootForService,
    };
    const SECRET: Self = Self {
        mode: 0o600,
        owner: FileOwner::Service,
    };
}

/// The steps to apply, and a description of each resulting change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InstallPlan {
    pub(super) steps: Vec<InstallStep>,
    pub(super) changes: Vec<String>,
}

impl InstallPlan {
    /// Adds a step that runs a command.
    pub(super) fn run(&mut self, argv: &[&str]) {
        let argv = argv.iter().map(ToString::to_string).collect();
        self.steps.push(InstallStep::Run(argv));
    }

    fn append(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.changes.extend(other.changes);
    }

    /// Adds a step that saves a copy of `path`, which a later step replaces or deletes.
    pub(super) fn back_up(&mut self, path: &Path, host: &HostState) {
        self.steps.push(InstallStep::BackUp {
            path: path.to_owned(),
            to: host.backup_dir.clone(),
        });
        self.changes.push(format!(
            "backed up {} to {}",
            path.display(),
            host.backup_dir.display()
        ));
    }
}

/// What the user asked `install` to do.
#[derive(Debug)]
pub(super) struct InstallOptions {
    pub(super) settings: MergedSettings,
    pub(super) token: Option<String>,
    pub(super) start: bool,
    pub(super) force: bool,
    /// Whether to discard the agent's identity first.
    pub(super) re_enroll: bool,
}

pub(super) fn plan_install(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
) -> Result<InstallPlan, CliError> {
    check_preconditions(paths, options, host)?;

    let program = service_binary(host);
    let mut plan = InstallPlan::default();
    let reset_host;
    let host = if options.re_enroll && host.dirs.contains(&options.settings.data_dir) {
        reset_host = plan_discard_identity(paths, options, host, &mut plan);
        &reset_host
    } else {
        host
    };

    plan_user(paths, host, &mut plan);

    let mut files = InstallPlan::default();
    plan_config_files(paths, options, host, &mut files);
    plan_binary(host, program, &mut files);

    let mut units = InstallPlan::default();
    plan_units(paths, options, host, program, &mut units);

    let has_unit_changed = !units.steps.is_empty() || host.needs_daemon_reload;
    let needs_restart = has_unit_changed || !files.steps.is_empty();
    plan.append(files);
    plan.append(units);
    if has_unit_changed {
        plan.run(&["systemctl", "daemon-reload"]);
    }

    plan_enable(paths, host, &mut plan);

    // An agent that is ready is already enrolled and needs no token.
    let token = if host.ready {
        None
    } else {
        options.token.as_ref()
    };
    if let Some(token) = token {
        let FileAccess { mode, owner } = FileAccess::SECRET;
        plan.steps.push(InstallStep::Write {
            path: paths.token(),
            mode,
            owner,
            content: FileContent::Secret(format!("{token}\n")),
        });
    }

    if options.start {
        if needs_restart || token.is_some() || !host.active || host.stale {
            plan_restart(paths, options, host, has_unit_changed, &mut plan);
        }
        plan.steps.push(InstallStep::AwaitReady);
        if token.is_some() || host.files.contains_key(&paths.token()) {
            plan.steps.push(InstallStep::Remove(paths.token()));
        }
    }

    Ok(plan)
}

/// Adds the step that copies the running binary to `program`, unless it is already there.
fn plan_binary(host: &HostState, program: &Path, plan: &mut InstallPlan) {
    if program == host.current_exe.as_path() || host.binary_is_current {
        return;
    }

    let content = FileContent::Copy(host.current_exe.clone());
    plan_write(host, plan, program, FileAccess::EXECUTABLE, content);
    plan.changes
        .push(format!("installed binary {}", program.display()));
}

fn plan_enable(paths: &InstallPaths, host: &HostState, plan: &mut InstallPlan) {
    if shadows_packaged_unit(paths, host) {
        // The existing enablement symlink points to the removed unit.
        plan.run(&["systemctl", "reenable", &paths.unit()]);
    } else if !host.enabled {
        plan.run(&["systemctl", "enable", &paths.unit()]);
        plan.changes.push(format!("enabled {}", paths.unit()));
    }
}

/// Adds the step that starts or restarts the service, with a hot restart if that is enough.
fn plan_restart(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    has_unit_changed: bool,
    plan: &mut InstallPlan,
) {
    // A hot restart keeps the unit's settings and the data directory.
    let is_hot = host.ready && !has_unit_changed && host.dirs.contains(&options.settings.data_dir);
    let unit = paths.unit();
    let (step, action) = if is_hot {
        (InstallStep::Reload { unit }, "reloaded")
    } else if host.active {
        (InstallStep::Restart { unit }, "restarted")
    } else {
        (InstallStep::Restart { unit }, "started")
    };

    plan.steps.push(step);
    plan.changes.push(format!("{action} {}", paths.unit()));
}

/// Adds the steps that stop the agent and delete its identity. Returns the host's state after those
/// steps.
fn plan_discard_identity(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    plan: &mut InstallPlan,
) -> HostState {
    let dir = &options.settings.data_dir;
    if host.active {
        plan.run(&["systemctl", "stop", &paths.unit()]);
    }

    plan.changes.push(match host.enrollment.agent() {
        Some(id) => format!(
            "discarded the identity of {id}; if that agent is still in the group, run `warren agents revoke {id}`"
        ),
        None => "discarded the previous agent data".to_owned(),
    });
    plan.back_up(dir, host);
    plan.steps.push(InstallStep::RemoveDirAll(dir.clone()));

    let mut host = host.clone();
    host.dirs.remove(dir);
    host.active = false;
    host.ready = false;
    host.enrollment = Enrollment::NotEnrolled;
    host
}

/// Fails if the options are invalid or, without `--force`, conflict with what is installed.
fn check_preconditions(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
) -> Result<(), CliError> {
    let data_dir = &options.settings.data_dir;

    if is_hidden_from_service(data_dir) {
        let message = format!(
            "the service cannot access `{}`; choose a --data-dir that is not in a home directory or a temporary directory",
            data_dir.display()
        );
        return Err(CliError::usage(message));
    }

    if paths.instance.is_some() && data_dir.starts_with(STATE_DIR) {
        let message = format!(
            "`{}` is not accessible to this instance's user ({}); stop {}, move the directory to `{}`, and update data_dir in `{}`",
            data_dir.display(),
            paths.user(),
            paths.unit(),
            paths.data_dir().display(),
            paths.config().display()
        );
        return Err(CliError::usage(message));
    }

    if options.re_enroll && options.token.is_none() {
        return Err(CliError::usage(
            "--re-enroll requires a registration token; pass --token @FILE",
        ));
    }
    if !paths.is_gateway
        && !host.enrollment.is_enrolled()
        && options.token.is_none()
        && !host.files.contains_key(&paths.token())
        && !has_user_configured_token(paths, &options.settings)
    {
        return Err(CliError::usage(
            "this agent is not enrolled yet; create a token with `warren tokens create --group GROUP` and pass it with --token @FILE",
        ));
    }

    if !options.re_enroll {
        check_token_group(options.token.as_deref(), host.enrollment.group())?;
    }

    if options.force {
        return Ok(());
    }
    check_conflicts(paths, options, host)
}

/// Fails if the installation would replace or rely on something that only `--force` allows.
fn check_conflicts(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
) -> Result<(), CliError> {
    if has_other_site_key(paths, options, host) {
        return Err(site_key_conflict());
    }

    if host.is_login_account {
        return Err(needs_force(&format!(
            "user {} is a login account, so anyone who logs in as that user could read the service's private keys; rename that account",
            paths.user()
        )));
    }

    if host.packaged && host.current_exe != Path::new(PACKAGED_BINARY_PATH) {
        return Err(needs_force(&format!(
            "Warren is already installed from a package; upgrade the package and run {PACKAGED_BINARY_PATH} instead"
        )));
    }

    let has_foreign_unit = host
        .file_text(&paths.unit_file())
        .is_some_and(|text| !systemd_unit::is_generated(text));
    if has_foreign_unit && !uses_packaged_unit(paths, host) {
        return Err(needs_force(&format!(
            "`{}` exists and was not created by Warren",
            paths.unit_file().display()
        )));
    }

    let changes = list_conflicting_settings(paths, options, host);
    if changes.is_empty() {
        return Ok(());
    }
    let what = if paths.is_gateway {
        "a gateway"
    } else {
        "an agent"
    };
    Err(needs_force(&format!(
        "{what} is already installed with different settings ({})",
        changes.join("; ")
    )))
}

/// Describes each installed setting or file that would get a different value.
fn list_conflicting_settings(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
) -> Vec<String> {
    let mut changes = options.settings.conflicts.clone();

    if let Some(new_ca) = &options.settings.ca
        && let Some(existing) = host.files.get(&paths.ca())
        && *new_ca != existing.content
    {
        changes.push(format!(
            "{}: different CA certificate",
            paths.ca().display()
        ));
    }

    for (path, text) in &options.settings.secret_copies {
        if has_other_content(host, path, text) {
            changes.push(format!("{}: different content", path.display()));
        }
    }
    changes
}

fn needs_force(problem: &str) -> CliError {
    CliError::refused(format!("{problem}; use --force to install anyway"))
}

/// Returns whether the systemd unit's sandbox hides `path`.
pub(super) fn is_hidden_from_service(path: &Path) -> bool {
    ["/home", "/root", "/run/user", "/tmp", "/var/tmp"]
        .iter()
        .any(|hidden| path.starts_with(hidden))
}

fn has_other_content(host: &HostState, path: &Path, text: &str) -> bool {
    let installed = host.files.get(path);
    installed.is_some_and(|file| file.content != text.as_bytes())
}

fn has_other_site_key(paths: &InstallPaths, options: &InstallOptions, host: &HostState) -> bool {
    let installed = host
        .files
        .get(&paths.site_key())
        .map(|file| file.content.as_slice());
    replaces_site_key(
        options.settings.site_key.as_deref().map(String::as_str),
        installed,
    )
}

/// Returns whether the settings have a token other than the installer's temporary token file.
fn has_user_configured_token(paths: &InstallPaths, settings: &MergedSettings) -> bool {
    let Some(token) = &settings.token else {
        return false;
    };
    token.strip_prefix('@').map(Path::new) != Some(&paths.token())
}

/// Returns the path of the binary that the service runs.
fn service_binary(host: &HostState) -> &Path {
    let is_installed = [PACKAGED_BINARY_PATH, BINARY_PATH]
        .iter()
        .any(|path| host.current_exe == Path::new(path));
    if is_installed {
        &host.current_exe
    } else {
        Path::new(BINARY_PATH)
    }
}

fn plan_user(paths: &InstallPaths, host: &HostState, plan: &mut InstallPlan) {
    let packaged = Path::new(PACKAGED_SYSUSERS);
    let is_packaged = paths.instance.is_none() && host.files.contains_key(packaged);
    let file = if is_packaged {
        packaged.to_owned()
    } else {
        paths.sysusers_file()
    };

    let wrote = !is_packaged
        && plan_write(
            host,
            plan,
            &file,
            FileAccess::PUBLIC,
            systemd_unit::render_sysusers(paths),
        );
    if wrote || host.service_ids.is_none() {
        plan.run(&["systemd-sysusers", &file.display().to_string()]);
        plan.changes.push(format!("created user {}", paths.user()));
    }
}

fn plan_config_files(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    plan: &mut InstallPlan,
) {
    if !host.dirs.contains(Path::new(CONFIG_DIR)) {
        let path = CONFIG_DIR.into();
        plan.steps.push(InstallStep::CreateDir {
            path,
            mode: 0o755,
            owner: FileOwner::Root,
        });
    }

    if let Some(ca) = &options.settings.ca {
        // The certificate was validated as PEM, so it is text.
        let text = String::from_utf8_lossy(ca).into_owned();
        if plan_write(host, plan, &paths.ca(), FileAccess::PUBLIC, text) {
            plan.changes
                .push(format!("wrote CA certificate {}", paths.ca().display()));
        }
    }

    plan_secret_files(paths, options, host, plan);
    plan_config_file(paths, options, host, plan);

    let data_dir = &options.settings.data_dir;
    if !data_dir.starts_with(paths.state_dir()) && !host.dirs.contains(data_dir) {
        plan.steps.push(InstallStep::CreateDir {
            path: data_dir.clone(),
            mode: 0o700,
            owner: FileOwner::Service,
        });
        plan.changes
            .push(format!("created directory {}", data_dir.display()));
    }
}

/// Adds the steps that write the site key and other secrets, after backing up different ones.
fn plan_secret_files(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    plan: &mut InstallPlan,
) {
    if has_other_site_key(paths, options, host) {
        plan.back_up(&paths.site_key(), host);
    }
    if let Some(key) = &options.settings.site_key {
        let key = FileContent::Secret(key.to_string());
        if plan_write(host, plan, &paths.site_key(), FileAccess::SECRET, key) {
            plan.changes
                .push(format!("wrote site key {}", paths.site_key().display()));
        }
    }

    for (path, text) in &options.settings.secret_copies {
        if has_other_content(host, path, text) {
            plan.back_up(path, host);
        }
        let content = FileContent::Secret(text.to_string());
        if plan_write(host, plan, path, FileAccess::SECRET, content) {
            plan.changes.push(format!("wrote {}", path.display()));
        }
    }
}

/// Adds the steps that write the config file, and keep a copy of the previous one.
fn plan_config_file(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    plan: &mut InstallPlan,
) {
    let text = options.settings.text.clone();
    if let Some(previous) = host.file_text(&paths.config())
        && previous != text
        && has_settings(previous)
    {
        plan_write(
            host,
            plan,
            &paths.config_backup(),
            FileAccess::CONFIG,
            previous.to_owned(),
        );
    }

    if plan_write(host, plan, &paths.config(), FileAccess::CONFIG, text) {
        let message = match options.settings.changes.as_slice() {
            [] => String::new(),
            changes => format!(" ({})", changes.join("; ")),
        };
        plan.changes.push(format!(
            "wrote config file {}{message}",
            paths.config().display()
        ));
    }
}

fn has_settings(text: &str) -> bool {
    text.lines()
        .any(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'))
}

/// Returns whether the service uses a package's unit, which the installer must not write.
fn uses_packaged_unit(paths: &InstallPaths, host: &HostState) -> bool {
    host.packaged && paths.instance.is_none() && host.current_exe == Path::new(PACKAGED_BINARY_PATH)
}

/// Returns whether a previously generated unit overrides the package's unit and would keep running
/// the old binary.
fn shadows_packaged_unit(paths: &InstallPaths, host: &HostState) -> bool {
    uses_packaged_unit(paths, host)
        && host
            .file_text(&paths.unit_file())
            .is_some_and(systemd_unit::is_generated)
}

fn plan_units(
    paths: &InstallPaths,
    options: &InstallOptions,
    host: &HostState,
    program: &Path,
    plan: &mut InstallPlan,
) {
    let unit = paths.unit_file();
    if shadows_packaged_unit(paths, host) {
        plan.changes.push(format!(
            "removed unit {} in favor of the packaged unit",
            unit.display()
        ));
        plan.steps.push(InstallStep::Remove(unit));
    } else if !uses_packaged_unit(paths, host) {
        let text = systemd_unit::render_unit(paths, program);
        if plan_write(host, plan, &unit, FileAccess::PUBLIC, text) {
            plan.changes.push(format!("wrote unit {}", unit.display()));
        }
    }

    let drop_in = paths.drop_in_file();
    let data_dir = &options.settings.data_dir;
    if data_dir.starts_with(paths.state_dir()) {
        if host.files.contains_key(&drop_in) {
            plan.steps.push(InstallStep::Remove(drop_in));
        }
        return;
    }

    let dir = drop_in.parent().unwrap_or(&drop_in);
    if !host.dirs.contains(dir) {
        plan.steps.push(InstallStep::CreateDir {
            path: dir.to_owned(),
            mode: 0o755,
            owner: FileOwner::Root,
        });
    }

    if plan_write(
        host,
        plan,
        &drop_in,
        FileAccess::PUBLIC,
        systemd_unit::render_drop_in(data_dir),
    ) {
        plan.changes.push(format!(
            "granted the service write access to {}",
            data_dir.display()
        ));
    }
}

/// Adds a write step unless the file is already up to date. Returns whether it added one.
fn plan_write(
    host: &HostState,
    plan: &mut InstallPlan,
    path: &Path,
    FileAccess { mode, owner }: FileAccess,
    content: impl Into<FileContent>,
) -> bool {
    let content = content.into();
    if let Some(file) = host.files.get(path)
        && content.text() == Some(file.content.as_slice())
        && file.mode == mode
        && host.has_owner(owner, file)
    {
        return false;
    }

    plan.steps.push(InstallStep::Write {
        path: path.to_owned(),
        mode,
        owner,
        content,
    });
    true
}
