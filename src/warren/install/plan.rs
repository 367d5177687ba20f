//! Computes the plan for an installation from the user's options and the host's state, without side effects.

use std::path::{Path, PathBuf};

use super::{
    found::{File, Found},
    machine::{Content, Owner},
    paths::{BINARY_PATH, CONFIG_DIR, InstallPaths, PACKAGED_BINARY_PATH, PACKAGED_SYSUSERS, STATE_DIR},
    settings::Settings,
    unit,
};
use crate::exit::{Exit, Failure};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Folder {
        path: PathBuf,
        mode: u32,
        owner: Owner,
    },
    Write {
        path: PathBuf,
        mode: u32,
        owner: Owner,
        content: Content,
    },
    /// Creates an empty file as the service user, because root must not write to a directory that another
    /// user controls.
    Note(PathBuf),
    Remove(PathBuf),
    /// Removes a directory and its contents.
    RemoveFolder(PathBuf),
    RemoveIfEmpty(PathBuf),
    Run(Vec<String>),
    /// Waits until the service is ready.
    AwaitReady,
    /// Checks that the stopped agent has left its group. If not, restarts the agent and aborts the plan.
    CheckLeft,
}

/// The steps to apply, and a description of each resulting change.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) changes: Vec<String>,
}

/// What the user asked `install` to do.
#[derive(Debug)]
pub(super) struct Wish {
    pub(super) settings: Settings,
    pub(super) token: Option<String>,
    pub(super) start: bool,
    pub(super) force: bool,
    /// Whether to discard the agent's identity first.
    pub(super) anew: bool,
}

pub(super) fn install(paths: &InstallPaths, wish: &Wish, found: &Found) -> Result<Plan, Failure> {
    refuse(paths, wish, found)?;
    let (program, copies) = program(found);
    let mut plan = Plan::default();
    let forgotten;
    let found = if wish.anew && found.folders.contains(&wish.settings.data_dir) {
        forgotten = forget(paths, wish, found, &mut plan);
        &forgotten
    } else {
        found
    };
    user(paths, found, &mut plan);
    let restarts_for = plan.steps.len();
    settings(paths, wish, found, &mut plan);
    if copies && !found.program_is_there {
        let content = Content::Copy(found.program.clone());
        plan.steps.push(Step::Write { path: program.clone(), mode: 0o755, owner: Owner::Root, content });
        plan.changes.push(format!("installed binary {}", program.display()));
    }
    let before_units = plan.steps.len();
    units(paths, wish, found, &program, &mut plan);
    if plan.steps.len() > before_units || found.unread {
        plan.steps.push(systemctl(&["daemon-reload"]));
    }
    let differs = plan.steps.len() > restarts_for;
    if hides_the_package(paths, found) {
        // The existing enablement symlink points to the removed unit.
        plan.steps.push(systemctl(&["reenable", &paths.unit()]));
    } else if !found.enabled {
        plan.steps.push(systemctl(&["enable", &paths.unit()]));
        plan.changes.push(format!("enabled {}", paths.unit()));
    }
    // An agent that is ready is already enrolled and needs no token.
    let token = wish.token.as_ref().filter(|_| !found.ready);
    if let Some(token) = token {
        let write = Step::Write {
            path: paths.token(),
            mode: 0o600,
            owner: Owner::Service,
            content: Content::Secret(format!("{token}\n")),
        };
        plan.steps.push(write);
    }
    if wish.start {
        if differs || token.is_some() || !found.active || found.stale {
            plan.steps.push(systemctl(&["restart", &paths.unit()]));
            plan.changes.push(format!(
                "{} {}",
                if found.active { "restarted" } else { "started" },
                paths.unit()
            ));
        }
        plan.steps.push(Step::AwaitReady);
        if token.is_some() || found.files.contains_key(&paths.token()) {
            plan.steps.push(Step::Remove(paths.token()));
        }
    }
    Ok(plan)
}

/// Adds the steps that stop the agent and delete its identity. Returns the host's state after those steps.
fn forget(paths: &InstallPaths, wish: &Wish, found: &Found, plan: &mut Plan) -> Found {
    let folder = &wish.settings.data_dir;
    if found.active {
        plan.steps.push(systemctl(&["stop", &paths.unit()]));
    }
    plan.steps.push(Step::RemoveFolder(folder.clone()));
    plan.changes.push(match &found.agent {
        Some(id) => format!(
            "discarded the identity of {id}; if that agent is still in the group, run `warren agents revoke {id}`"
        ),
        None => "discarded the previous agent data".to_owned(),
    });
    let mut found = found.clone();
    found.folders.remove(folder);
    (found.active, found.ready, found.enrolled, found.agent) = (false, false, false, None);
    found
}

/// Fails if the options are invalid or, without `--force`, conflict with what is installed.
fn refuse(paths: &InstallPaths, wish: &Wish, found: &Found) -> Result<(), Failure> {
    let data_dir = &wish.settings.data_dir;
    if ["/home", "/root", "/run/user", "/tmp", "/var/tmp"].iter().any(|hidden| data_dir.starts_with(hidden)) {
        let told = format!(
            "the service cannot access `{}`; choose a --data-dir that is not in a home directory or a temporary directory",
            data_dir.display()
        );
        return Err(Failure::usage(told));
    }
    if paths.instance.is_some() && data_dir.starts_with(STATE_DIR) {
        let told = format!(
            "`{}` is not accessible to this instance's user ({}); stop {}, move the directory to `{}`, and update data_dir in `{}`",
            data_dir.display(),
            paths.user(),
            paths.unit(),
            paths.data_dir().display(),
            paths.config().display()
        );
        return Err(Failure::usage(told));
    }
    if wish.anew && wish.token.is_none() {
        return Err(Failure::usage("--re-enroll requires a registration token; pass --token @FILE"));
    }
    if !paths.is_gateway
        && !found.enrolled
        && wish.token.is_none()
        && !found.files.contains_key(&paths.token())
        && !names_a_token(paths, &wish.settings.text)
    {
        return Err(Failure::usage(
            "this agent is not enrolled yet; create a token with `warren tokens create --group GROUP` and pass it with --token @FILE",
        ));
    }
    if wish.force {
        return Ok(());
    }
    let refused =
        |told: String| Err(Failure::new(Exit::Refused, format!("{told}; use --force to install anyway")));
    if found.person {
        return refused(format!(
            "user {} is a login account, so anyone who logs in as that user could read the service's private keys; rename that account",
            paths.user()
        ));
    }
    if found.packaged && found.program != Path::new(PACKAGED_BINARY_PATH) {
        return refused(format!(
            "Warren is already installed from a package; upgrade the package and run {PACKAGED_BINARY_PATH} instead"
        ));
    }
    let strange = found.text(&paths.unit_file()).filter(|text| !unit::is_ours(text));
    if strange.is_some() && !of_package(paths, found) {
        return refused(format!("`{}` exists and was not created by Warren", paths.unit_file().display()));
    }
    let mut changes = wish.settings.conflicts.clone();
    let ca = wish.settings.ca.as_ref().zip(found.files.get(&paths.ca()));
    if ca.is_some_and(|(given, there)| *given != there.content) {
        changes.push(format!("{}: different CA certificate", paths.ca().display()));
    }
    match changes.as_slice() {
        [] => Ok(()),
        changes => {
            let what = if paths.is_gateway { "a gateway" } else { "an agent" };
            refused(format!("{what} is already installed with different settings ({})", changes.join("; ")))
        }
    }
}

/// Returns whether the settings have a token other than the installer's temporary token file.
fn names_a_token(paths: &InstallPaths, settings: &str) -> bool {
    let own = paths.token().display().to_string();
    settings.lines().any(|line| line.starts_with("token:") && !line.contains(&own))
}

/// Returns the path of the binary that the service runs, and whether it must be copied there.
fn program(found: &Found) -> (PathBuf, bool) {
    if [PACKAGED_BINARY_PATH, BINARY_PATH].iter().any(|path| found.program == Path::new(path)) {
        (found.program.clone(), false)
    } else {
        (PathBuf::from(BINARY_PATH), true)
    }
}

fn user(paths: &InstallPaths, found: &Found, plan: &mut Plan) {
    let packaged = Path::new(PACKAGED_SYSUSERS);
    let of_package = paths.instance.is_none() && found.files.contains_key(packaged);
    let file = if of_package { packaged.to_owned() } else { paths.sysusers() };
    let wrote = !of_package && write(found, plan, &file, 0o644, Owner::Root, unit::sysusers(paths));
    if wrote || found.service.is_none() {
        plan.steps.push(run(&["systemd-sysusers", &file.display().to_string()]));
        plan.changes.push(format!("created user {}", paths.user()));
    }
}

fn settings(paths: &InstallPaths, wish: &Wish, found: &Found, plan: &mut Plan) {
    if !found.folders.contains(Path::new(CONFIG_DIR)) {
        plan.steps.push(Step::Folder { path: CONFIG_DIR.into(), mode: 0o755, owner: Owner::Root });
    }
    if let Some(ca) = &wish.settings.ca {
        // The certificate was validated as PEM, so it is text.
        let text = String::from_utf8_lossy(ca).into_owned();
        if write(found, plan, &paths.ca(), 0o644, Owner::Root, text) {
            plan.changes.push(format!("wrote CA certificate {}", paths.ca().display()));
        }
    }
    if let Some(key) = &wish.settings.site_key
        && write(found, plan, &paths.site_key(), 0o600, Owner::Service, Content::Secret(key.to_string()))
    {
        plan.changes.push(format!("wrote site key {}", paths.site_key().display()));
    }
    let text = wish.settings.text.clone();
    let former = found.text(&paths.config()).filter(|former| *former != text && has_settings(former));
    if let Some(former) = former {
        write(found, plan, &paths.config_backup(), 0o640, Owner::RootForService, former.to_owned());
    }
    if write(found, plan, &paths.config(), 0o640, Owner::RootForService, text) {
        let told = match wish.settings.changes.as_slice() {
            [] => String::new(),
            changes => format!(" ({})", changes.join("; ")),
        };
        plan.changes.push(format!("wrote config file {}{told}", paths.config().display()));
    }
    let data_dir = &wish.settings.data_dir;
    if !data_dir.starts_with(paths.state_dir()) && !found.folders.contains(data_dir) {
        plan.steps.push(Step::Folder { path: data_dir.clone(), mode: 0o700, owner: Owner::Service });
        plan.changes.push(format!("created directory {}", data_dir.display()));
    }
}

fn has_settings(text: &str) -> bool {
    text.lines().any(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'))
}

/// Returns whether the service uses a package's unit, which the installer must not write.
fn of_package(paths: &InstallPaths, found: &Found) -> bool {
    found.packaged && paths.instance.is_none() && found.program == Path::new(PACKAGED_BINARY_PATH)
}

/// Returns whether a previously generated unit overrides the package's unit and would keep running the old
/// binary.
fn hides_the_package(paths: &InstallPaths, found: &Found) -> bool {
    of_package(paths, found) && found.text(&paths.unit_file()).is_some_and(unit::is_ours)
}

fn units(paths: &InstallPaths, wish: &Wish, found: &Found, program: &Path, plan: &mut Plan) {
    let unit = paths.unit_file();
    if hides_the_package(paths, found) {
        plan.changes.push(format!("removed unit {} in favor of the packaged unit", unit.display()));
        plan.steps.push(Step::Remove(unit));
    } else if !of_package(paths, found) {
        let text = unit::text(paths, program);
        if write(found, plan, &unit, 0o644, Owner::Root, text) {
            plan.changes.push(format!("wrote unit {}", unit.display()));
        }
    }
    let (drop_in, data_dir) = (paths.drop_in(), &wish.settings.data_dir);
    if data_dir.starts_with(paths.state_dir()) {
        if found.files.contains_key(&drop_in) {
            plan.steps.push(Step::Remove(drop_in));
        }
        return;
    }
    let folder = drop_in.parent().unwrap_or(&drop_in);
    if !found.folders.contains(folder) {
        plan.steps.push(Step::Folder { path: folder.to_owned(), mode: 0o755, owner: Owner::Root });
    }
    if write(found, plan, &drop_in, 0o644, Owner::Root, unit::drop_in(data_dir)) {
        plan.changes.push(format!("granted the service write access to {}", data_dir.display()));
    }
}

/// Adds a write step unless the file is already up to date. Returns whether it added one.
fn write(
    found: &Found,
    plan: &mut Plan,
    path: &Path,
    mode: u32,
    owner: Owner,
    content: impl Into<Content>,
) -> bool {
    let content = content.into();
    let right = |file: &File| {
        content.text() == Some(file.content.as_slice()) && file.mode == mode && found.owns(owner, file)
    };
    if found.files.get(path).is_some_and(right) {
        return false;
    }
    plan.steps.push(Step::Write { path: path.to_owned(), mode, owner, content });
    true
}

pub(super) fn systemctl(args: &[&str]) -> Step {
    Step::Run(std::iter::once("systemctl").chain(args.iter().copied()).map(str::to_owned).collect())
}

pub(super) fn run(words: &[&str]) -> Step {
    Step::Run(words.iter().map(|word| (*word).to_owned()).collect())
}
