//! Tests of install and uninstall plans for hosts in various states.

use std::{
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use clap::Parser;
use warren_core::{id::GroupId, settings::config_reader::ConfigError};
use warren_process::serve::PACKAGED_BINARY_PATH;
use warren_terminal::exit::{CliError, Exit};

use super::{
    describe,
    detect::{Enrollment, ExistingFile, HostState},
    existing_agent::AgentIdFile,
    host_ops::{FileContent, FileOwner, ServiceIds},
    is_agent_data_dir,
    paths::{BINARY_PATH, InstallPaths, PACKAGED_SYSUSERS},
    plan::{self, InstallPlan, InstallStep},
    settings, systemd_unit, uninstall_plan,
};
use crate::service::flags::{AgentInstallArgs, AgentServiceCommand};

const SERVICE: ServiceIds = ServiceIds { uid: 990, gid: 991 };
const FLAGS: &str = "--gateway https://gateway --name a";

fn paths() -> InstallPaths {
    InstallPaths::agent(None)
}

fn args(line: &str) -> AgentInstallArgs {
    #[derive(Parser)]
    struct Cli {
        #[command(subcommand)]
        command: AgentServiceCommand,
    }
    let words = ["agent", "install"]
        .into_iter()
        .chain(line.split_whitespace());
    let AgentServiceCommand::Install(args) = Cli::try_parse_from(words).unwrap().command else {
        panic!("an installation")
    };
    *args
}

fn fresh_host() -> HostState {
    HostState {
        current_exe: "/media/usb/warren".into(),
        backup_dir: paths().backup_dir("now"),
        ..HostState::default()
    }
}

fn plan(line: &str, host: &HostState) -> Result<InstallPlan, (Exit, String)> {
    let args = args(line);
    let paths = InstallPaths::agent(args.selector.instance.clone());
    let message = |error: anyhow::Error| {
        let exit = error.chain().find_map(|cause| match cause.downcast_ref() {
            Some(error) => Some(CliError::exit_code(error)),
            None => cause.is::<ConfigError>().then_some(Exit::Usage),
        });
        (exit.unwrap_or(Exit::Failed), format!("{error:#}"))
    };
    let settings = settings::merge_settings(&paths, &args, host.file_text(&paths.config()))
        .map_err(message)?;
    let token = args.site.token.clone();
    let options = plan::InstallOptions {
        settings,
        token,
        start: !args.no_start,
        force: args.force,
        re_enroll: args.re_enroll,
    };
    plan::plan_install(&paths, &options, host).map_err(|failure: CliError| message(failure.into()))
}

/// Returns the host's state after the plan has been applied and the agent has enrolled.
fn simulate(plan: &InstallPlan, mut host: HostState) -> HostState {
    host.service_ids = Some(SERVICE);
    for step in &plan.steps {
        match step {
            InstallStep::Write {
                path,
                mode,
                owner,
                content,
            } => {
                let (uid, gid) = match owner {
                    FileOwner::Root => (0, 0),
                    FileOwner::RootForService => (0, SERVICE.gid),
                    FileOwner::Service => (SERVICE.uid, SERVICE.gid),
                };
                let content = match content {
                    FileContent::Text(text) | FileContent::Secret(text) => {
                        text.clone().into_bytes()
                    }
                    FileContent::Copy(_) => {
                        host.binary_is_current = true;
                        Vec::new()
                    }
                };
                host.files.insert(
                    path.clone(),
                    ExistingFile {
                        content,
                        mode: *mode,
                        uid,
                        gid,
                    },
                );
            }
            InstallStep::CreateDir { path, .. } => {
                host.dirs.insert(path.clone());
            }
            InstallStep::Remove(path) => {
                host.files.remove(path);
            }
            InstallStep::Touch(_)
            | InstallStep::BackUp { .. }
            | InstallStep::RemoveDirAll(_)
            | InstallStep::RemoveIfEmpty(_)
            | InstallStep::Run(_)
            | InstallStep::Restart { .. }
            | InstallStep::Reload { .. }
            | InstallStep::VerifyLeftGroup { .. } => {}
            InstallStep::AwaitReady => {
                (host.active, host.ready) = (true, true);
                host.enrollment = Enrollment::Enrolled(Some(AgentIdFile {
                    agent: "agt-1".to_owned(),
                    group: GroupId::from_random(1),
                }));
            }
        }
    }
    host.enabled = true;
    host.needs_daemon_reload = false;
    host.stale = false;
    if host.enrollment.has_left() {
        host.enrollment = Enrollment::NotEnrolled;
    }
    host
}

fn lines(plan: &InstallPlan) -> Vec<String> {
    plan.steps.iter().map(describe::describe_step).collect()
}

fn installed() -> HostState {
    simulate(
        &plan(&format!("{FLAGS} --token eyJ"), &fresh_host()).unwrap(),
        fresh_host(),
    )
}

#[test]
fn fresh_install_plans_all_steps_in_order() {
    let plan = plan(&format!("{FLAGS} --token eyJhush"), &fresh_host()).unwrap();
    assert_eq!(
        lines(&plan),
        [
            "write /etc/sysusers.d/warren.conf (mode 0644, owner root)",
            "run systemd-sysusers /etc/sysusers.d/warren.conf",
            "create /etc/warren (mode 0755, owner root)",
            "write /etc/warren/agent.yaml (mode 0640, owner root, readable by the service)",
            "write /usr/local/bin/warren (copy of /media/usb/warren; mode 0755, owner root)",
            "write /etc/systemd/system/warren-agent.service (mode 0644, owner root)",
            "run systemctl daemon-reload",
            "run systemctl enable warren-agent.service",
            "write /etc/warren/agent.token (contents redacted; mode 0600, owned by the service user)",
            "run systemctl restart warren-agent.service",
            "wait for the service to become ready",
            "remove /etc/warren/agent.token",
        ]
    );
    let output = describe::describe_plan(&plan);
    assert!(
        output.contains("    token: \"@/etc/warren/agent.token\"\n"),
        "{output}"
    );
    assert!(
        output.contains(
            "    ExecStart=/usr/local/bin/warren agent --config /etc/warren/agent.yaml\n"
        ),
        "{output}"
    );
    assert!(
        !output.contains("hush") && !format!("{plan:?}").contains("hush"),
        "{output}"
    );
}

#[test]
fn site_key_is_written_once_and_redacted() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("site.key");
    std::fs::write(&key, format!("{}\n", *warren_identity::SiteKey::generate())).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let line = format!("{FLAGS} --site-key {}", key.display());
    let first = plan(&format!("{line} --token eyJ"), &fresh_host()).unwrap();
    assert!(
        lines(&first).contains(
            &"write /etc/warren/agent.site-key (contents redacted; mode 0600, owned by the service user)"
                .to_owned()
        )
    );
    let secret = std::fs::read_to_string(&key).unwrap();
    assert!(
        !describe::describe_plan(&first).contains(secret.trim())
            && !format!("{first:?}").contains(secret.trim())
    );
    assert_eq!(
        plan(&line, &simulate(&first, fresh_host()))
            .unwrap()
            .changes,
        Vec::<String>::new()
    );
}

/// Like [`installed`], with the data directory that the agent has created.
fn installed_with_data() -> HostState {
    let mut host = installed();
    host.dirs.insert(paths().data_dir());
    host
}

#[test]
fn reinstall_is_idempotent() {
    let host = installed();
    for line in ["", FLAGS, &format!("{FLAGS} --token eyJother")] {
        let again = plan(line, &host).unwrap();
        assert_eq!(
            lines(&again),
            ["wait for the service to become ready"],
            "{line}"
        );
        assert!(again.changes.is_empty(), "{again:?}");
    }
    let stopped = HostState {
        active: false,
        ready: false,
        ..installed()
    };
    assert_eq!(
        lines(&plan("", &stopped).unwrap()),
        [
            "run systemctl restart warren-agent.service",
            "wait for the service to become ready"
        ]
    );
    let mut world_readable = installed();
    world_readable
        .files
        .get_mut(&paths().config())
        .unwrap()
        .mode = 0o644;
    assert!(
        lines(&plan("", &world_readable).unwrap())[0].starts_with("write /etc/warren/agent.yaml")
    );
}

#[test]
fn interrupted_install_is_resumed() {
    let not_reloaded = HostState {
        needs_daemon_reload: true,
        ..installed_with_data()
    };
    assert_eq!(
        lines(&plan("", &not_reloaded).unwrap()),
        [
            "run systemctl daemon-reload",
            "run systemctl restart warren-agent.service",
            "wait for the service to become ready"
        ]
    );
    let stale = HostState {
        stale: true,
        ..installed_with_data()
    };
    let again = plan("", &stale).unwrap();
    assert_eq!(
        lines(&again),
        [
            "run systemctl reload warren-agent.service",
            "wait for the service to become ready"
        ]
    );
    assert_eq!(
        lines(&plan("", &simulate(&again, stale)).unwrap()),
        ["wait for the service to become ready"]
    );
}

#[test]
fn unenrolled_agent_requires_token() {
    for host in [
        // The config file still names the token file, which was deleted after enrollment.
        HostState {
            enrollment: Enrollment::NotEnrolled,
            ready: false,
            active: false,
            ..installed()
        },
        HostState {
            enrollment: Enrollment::Left,
            ready: false,
            active: false,
            ..installed()
        },
    ] {
        let (exit, message) = plan("", &host).unwrap_err();
        assert!(
            exit == Exit::Usage && message.contains("not enrolled yet"),
            "{message}"
        );
        assert!(plan("--token eyJ", &host).is_ok());
    }
    let file = ExistingFile {
        content: b"gateways: [https://g]\ntoken: \"@/srv/site.jwt\"\n".to_vec(),
        mode: 0o640,
        uid: 0,
        gid: SERVICE.gid,
    };
    let mut elsewhere = fresh_host();
    elsewhere.files.insert(paths().config(), file);
    assert!(plan("", &elsewhere).is_ok());
}

#[test]
fn empty_token_is_ignored() {
    let mut args = args(FLAGS);
    args.site.token = Some(String::new());
    let settings = settings::merge_settings(&paths(), &args, None).unwrap();
    assert!(!settings.text.contains("token"), "{}", settings.text);
}

#[test]
fn different_binary_is_installed_with_a_hot_restart() {
    let host = HostState {
        binary_is_current: false,
        ..installed_with_data()
    };
    let upgrade = plan("", &host).unwrap();
    assert_eq!(
        lines(&upgrade),
        [
            "write /usr/local/bin/warren (copy of /media/usb/warren; mode 0755, owner root)",
            "run systemctl reload warren-agent.service",
            "wait for the service to become ready",
        ]
    );
    assert_eq!(
        upgrade.changes,
        [
            "installed binary /usr/local/bin/warren",
            "reloaded warren-agent.service"
        ]
    );
}

#[test]
fn changed_setting_requires_force_and_keeps_others() {
    let mut host = installed();
    let file = host.files.get_mut(&paths().config()).unwrap();
    file.content =
        b"# ours\ngateways: [https://gateway]\nname: a\negress: {deny: [10.0.0.0/8]}\n".to_vec();
    let before = file.content.clone();
    assert!(
        plan("--name a", &host).unwrap().changes.is_empty(),
        "the user's file is unchanged"
    );

    let (exit, message) = plan("--name b --proxy http://u:hush@p:1", &host).unwrap_err();
    assert_eq!(exit, Exit::Refused);
    assert!(
        message.contains("(name: a -> b)")
            && message.contains("--force")
            && !message.contains("hush"),
        "{message}"
    );

    // Adding a setting is not a conflict.
    let added = plan("--proxy http://u:hush@p:1 --metrics 127.0.0.1:9101", &host).unwrap();
    assert!(
        added.changes[0].contains("proxy: (unset) -> (redacted)"),
        "{added:?}"
    );

    let forced = plan("--name b --force", &host).unwrap();
    let updated = simulate(&forced, host);
    let text = updated.file_text(&paths().config()).unwrap();
    assert!(
        text.contains("name: b\n")
            && text.contains("10.0.0.0/8")
            && text.contains("https://gateway"),
        "{text}"
    );
    assert_eq!(updated.files[&paths().config_backup()].content, before);
    assert!(forced.changes[0].contains("name: a -> b"), "{forced:?}");
    assert!(lines(&forced).contains(&"run systemctl restart warren-agent.service".to_owned()));
}

#[test]
fn packaged_files_are_not_overwritten() {
    let mut host = HostState {
        packaged: true,
        current_exe: PACKAGED_BINARY_PATH.into(),
        service_ids: Some(SERVICE),
        ..fresh_host()
    };
    let file = ExistingFile {
        content: systemd_unit::render_sysusers(&paths()).into_bytes(),
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    host.files.insert(PACKAGED_SYSUSERS.into(), file);
    let comments = ExistingFile {
        content: b"# nothing yet\n".to_vec(),
        mode: 0o640,
        uid: 0,
        gid: SERVICE.gid,
    };
    host.files.insert(paths().config(), comments);
    host.dirs.insert("/etc/warren".into());
    let plan = plan(&format!("{FLAGS} --token eyJ"), &host).unwrap();
    assert_eq!(
        lines(&plan)[..2],
        [
            "write /etc/warren/agent.yaml (mode 0640, owner root, readable by the service)",
            "run systemctl enable warren-agent.service",
        ]
    );
    assert!(
        !lines(&plan)
            .iter()
            .any(|line| line.contains("/etc/systemd") || line.contains(BINARY_PATH)),
        "{plan:?}"
    );

    // This unit predates the package. If it stayed, it would keep running the old binary.
    let old_unit = systemd_unit::render_unit(&paths(), Path::new(BINARY_PATH));
    let file = ExistingFile {
        content: old_unit.into_bytes(),
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    host.files.insert(paths().unit_file(), file);
    host.enabled = true;
    let plan = self::plan(&format!("{FLAGS} --token eyJ"), &host).unwrap();
    let steps = [
        "remove /etc/systemd/system/warren-agent.service",
        "run systemctl daemon-reload",
        "run systemctl reenable warren-agent.service",
    ];
    assert!(
        lines(&plan).windows(3).any(|lines| lines == steps),
        "{plan:?}"
    );
    host.files.get_mut(&paths().unit_file()).unwrap().content =
        b"[Service]\n# A local change\n".to_vec();
    let plan = self::plan(&format!("{FLAGS} --token eyJ"), &host).unwrap();
    assert!(!lines(&plan).contains(&steps[0].to_owned()), "{plan:?}");

    host.current_exe = "/media/usb/warren".into();
    let (exit, message) = self::plan(&format!("{FLAGS} --token eyJ"), &host).unwrap_err();
    assert!(
        exit == Exit::Refused && message.contains("/usr/bin/warren"),
        "{message}"
    );
}

#[test]
fn foreign_unit_requires_force() {
    let mut host = installed();
    host.files.get_mut(&paths().unit_file()).unwrap().content =
        b"[Service]\nExecStart=/opt/warren\n".to_vec();
    let (exit, message) = plan("", &host).unwrap_err();
    assert!(
        exit == Exit::Refused
            && message.contains("warren-agent.service` exists and was not created by Warren"),
        "{message}"
    );
    let forced = plan("--force", &host).unwrap();
    assert!(
        lines(&forced).contains(&"run systemctl daemon-reload".to_owned()),
        "{forced:?}"
    );
}

#[test]
fn custom_data_dir_gets_drop_in() {
    let plan = plan(
        &format!("{FLAGS} --token eyJ --data-dir /data/warren"),
        &fresh_host(),
    )
    .unwrap();
    let lines = lines(&plan);
    for line in [
        "create /data/warren (mode 0700, owned by the service user)",
        "write /etc/systemd/system/warren-agent.service.d/data-dir.conf (mode 0644, owner root)",
    ] {
        assert!(lines.iter().any(|host| host == line), "{line} in {lines:?}");
    }
    let (exit, message) = self::plan(
        &format!("{FLAGS} --token eyJ --data-dir /home/ann/warren"),
        &fresh_host(),
    )
    .unwrap_err();
    assert!(
        exit == Exit::Usage && message.contains("cannot access `/home/ann/warren`"),
        "{message}"
    );
}

#[test]
fn invalid_flags_fail_during_planning() {
    for (line, word) in [
        (FLAGS, "not enrolled yet"),
        ("--token eyJ", "gateways: required"),
        (
            "--gateway https://g --token eyJ --metrics nowhere",
            "metrics",
        ),
        (
            "--gateway https://g --token eyJ --instance acme",
            "--peer-listen",
        ),
    ] {
        let (exit, message) = plan(line, &fresh_host()).unwrap_err();
        assert!(
            exit == Exit::Usage && message.contains(word),
            "{line}: {message}"
        );
    }
}

#[test]
fn instance_has_separate_files_and_user() {
    let line = format!("{FLAGS} --token eyJ --instance acme --peer-listen 0.0.0.0:7401 --no-start");
    let plan = plan(&line, &fresh_host()).unwrap();
    let output = describe::describe_plan(&plan);
    for text in [
        "write /etc/warren/agent-acme.yaml (",
        "    data_dir: /var/lib/warren-agent-acme\n",
        "write /etc/sysusers.d/warren-agent-acme.conf (",
        "run systemd-sysusers /etc/sysusers.d/warren-agent-acme.conf\n",
        "    User=warren-acme\n",
        "write /etc/warren/agent-acme.token (",
        "write /etc/systemd/system/warren-agent-acme.service (",
        "run systemctl enable warren-agent-acme.service\n",
    ] {
        assert!(output.contains(text), "{text} in {output}");
    }
    assert!(
        lines(&plan)
            .iter()
            .all(|line| !line.contains("restart") && !line.contains("wait")),
        "{output}"
    );

    // The default agent's directory is not accessible to other users.
    let (exit, message) = self::plan(
        &format!("{line} --data-dir /var/lib/warren/agent-acme"),
        &fresh_host(),
    )
    .unwrap_err();
    assert!(
        exit == Exit::Usage
            && message.contains("move the directory to `/var/lib/warren-agent-acme`"),
        "{message}"
    );

    // An instance's user is removed even if other agents remain.
    let acme = InstallPaths::agent(Some("acme".parse().unwrap()));
    let host = HostState {
        has_other_units: true,
        ..simulate(&plan, fresh_host())
    };
    let options = uninstall_plan::UninstallOptions {
        data_dir: acme.data_dir(),
        ..uninstall_options(false, true)
    };
    let removal = lines(&uninstall_plan::plan_uninstall(&acme, &options, &host).unwrap());
    let last = [
        "run userdel warren-acme",
        "remove /etc/sysusers.d/warren-agent-acme.conf",
    ];
    assert!(removal.ends_with(&last.map(str::to_owned)), "{removal:?}");
}

#[test]
fn login_account_is_neither_used_nor_removed() {
    let host = HostState {
        is_login_account: true,
        service_ids: Some(SERVICE),
        ..fresh_host()
    };
    let (exit, message) = plan(&format!("{FLAGS} --token eyJ"), &host).unwrap_err();
    assert!(
        exit == Exit::Refused && message.contains("is a login account"),
        "{message}"
    );
    assert!(plan(&format!("{FLAGS} --token eyJ --force"), &host).is_ok());
    let installed = HostState {
        is_login_account: true,
        ..installed()
    };
    let plan =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(false, true), &installed)
            .unwrap();
    assert!(
        !lines(&plan).iter().any(|line| line.contains("userdel")),
        "{plan:?}"
    );
}

fn uninstall_options(leave: bool, purge: bool) -> uninstall_plan::UninstallOptions {
    uninstall_plan::UninstallOptions {
        leave,
        purge,
        data_dir: PathBuf::from("/var/lib/warren/agent"),
        is_agent_data_dir: true,
    }
}

#[test]
fn uninstall_keeps_identity_and_config() {
    let plan =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(false, false), &installed())
            .unwrap();
    assert_eq!(
        lines(&plan),
        [
            "run systemctl disable --now warren-agent.service",
            "remove /etc/systemd/system/warren-agent.service",
            "run systemctl daemon-reload",
        ]
    );
    let nothing =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(false, false), &fresh_host())
            .unwrap();
    assert_eq!(nothing, InstallPlan::default());
}

#[test]
fn agent_leaves_group_before_purge() {
    let mut host = installed();
    host.dirs.insert("/var/lib/warren/agent".into());
    let plan =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(true, true), &host).unwrap();
    assert_eq!(
        lines(&plan),
        [
            "create empty file /var/lib/warren/agent/leave-requested as the service user",
            "run systemctl stop warren-agent.service",
            "verify that the agent has left its group",
            "run systemctl disable --now warren-agent.service",
            "remove /etc/systemd/system/warren-agent.service",
            "run systemctl daemon-reload",
            "copy /var/lib/warren/agent to /var/backups/warren/agent-now",
            "remove /var/lib/warren/agent and its contents",
            "copy /etc/warren/agent.yaml to /var/backups/warren/agent-now",
            "remove /etc/warren/agent.yaml",
            "remove /etc/warren if it is empty",
            "remove /var/lib/warren if it is empty",
            "run userdel warren",
            "remove /etc/sysusers.d/warren.conf",
            "remove /usr/local/bin/warren",
        ]
    );
    let stopped = HostState {
        active: false,
        ..installed()
    };
    let error = uninstall_plan::plan_uninstall(&paths(), &uninstall_options(true, false), &stopped)
        .unwrap_err();
    assert!(error.to_string().contains("is not running"), "{error}");
    // A rerun after a failed step, when the agent has already left its group.
    let halfway = HostState {
        enrollment: Enrollment::Left,
        active: false,
        ..installed()
    };
    let resumed =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(true, true), &halfway).unwrap();
    assert_eq!(
        lines(&resumed)[0],
        "run systemctl disable --now warren-agent.service"
    );
}

#[test]
fn uninstall_removes_drop_in_and_reloads_systemd() {
    let host = simulate(
        &plan(
            &format!("{FLAGS} --token eyJ --data-dir /data/warren"),
            &fresh_host(),
        )
        .unwrap(),
        fresh_host(),
    );
    let mut of_package = HostState {
        packaged: true,
        ..host
    };
    of_package.files.remove(&paths().unit_file());
    let plan =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(false, false), &of_package)
            .unwrap();
    assert_eq!(
        lines(&plan)[1..],
        [
            "remove /etc/systemd/system/warren-agent.service.d/data-dir.conf",
            "remove /etc/systemd/system/warren-agent.service.d if it is empty",
            "run systemctl daemon-reload",
        ]
    );
}

#[test]
fn dir_with_foreign_files_is_not_agent_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    assert!(is_agent_data_dir(&dir.path().join("absent")).unwrap());
    // The files of an agent that is awaiting approval.
    for name in [
        "agent.key",
        "boot-id",
        "pending-approval",
        "group.lock",
        "boot-id.7sFq-x_A.new",
    ] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    assert!(is_agent_data_dir(dir.path()).unwrap());
    std::fs::create_dir(dir.path().join("photos")).unwrap();
    assert!(!is_agent_data_dir(dir.path()).unwrap());
}

#[test]
fn purge_keeps_shared_and_foreign_files() {
    let mut host = HostState {
        has_other_units: true,
        ..installed()
    };
    let plan =
        uninstall_plan::plan_uninstall(&paths(), &uninstall_options(false, true), &host).unwrap();
    let shared = ["userdel", "sysusers", BINARY_PATH, "/etc/warren if"];
    assert!(
        lines(&plan)
            .iter()
            .all(|line| shared.iter().all(|word| !line.contains(word))),
        "{plan:?}"
    );

    host.dirs
        .insert(Path::new("/var/lib/warren/agent").to_owned());
    let foreign_dir = uninstall_plan::UninstallOptions {
        is_agent_data_dir: false,
        ..uninstall_options(false, true)
    };
    let error = uninstall_plan::plan_uninstall(&paths(), &foreign_dir, &host).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("contains files that do not belong to an agent"),
        "{error}"
    );
}

#[test]
fn secret_files_become_absolute_and_other_sources_stay() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let text = "secrets:\n  a: {source: 'file:a.txt', for: ['db:1']}\n  b: {source: 'env:B', for: ['db:1']}\n";
    std::fs::write(&config, text).unwrap();
    let line = format!("{FLAGS} --token eyJ --config {}", config.path().display());
    let host = simulate(&plan(&line, &fresh_host()).unwrap(), fresh_host());
    let text = host.file_text(&paths().config()).unwrap();
    let file = format!("file:{}/a.txt", std::env::current_dir().unwrap().display());
    assert!(text.contains(&file) && text.contains("env:B"), "{text}");
}

#[test]
fn relative_folder_is_rejected() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "folders:\n  docs: {path: docs}\n").unwrap();
    let line = format!("{FLAGS} --token eyJ --config {}", config.path().display());
    let (_, message) = plan(&line, &fresh_host()).unwrap_err();
    assert!(message.contains("expected an absolute path"), "{message}");
}

#[test]
fn config_paths_become_absolute_and_the_proxy_is_redacted() {
    let dir = tempfile::tempdir().unwrap();
    let cwd = std::env::current_dir().unwrap();
    let up = "../".repeat(cwd.components().count() - 1);
    let name = format!("{up}{}", dir.path().strip_prefix("/").unwrap().display());
    let authority =
        warren_identity::CertificateAuthority::generate(std::time::SystemTime::now()).unwrap();
    std::fs::write(dir.path().join("ca.pem"), authority.bundle_pem()).unwrap();
    let config = dir.path().join("more.yaml");
    let settings =
        |password: &str| format!("extra_ca: [{name}/ca.pem]\nproxy: http://u:{password}@p:3128\n");
    std::fs::write(&config, settings("hush")).unwrap();
    let line = format!("{FLAGS} --config {}", config.display());
    let host = simulate(
        &plan(&format!("{line} --token eyJ"), &fresh_host()).unwrap(),
        fresh_host(),
    );
    let text = host.file_text(&paths().config()).unwrap();
    let absolute = cwd.join(&name);
    assert!(
        text.contains(&format!("{}/ca.pem", absolute.display())) && text.contains("u:hush@p"),
        "{text}"
    );

    std::fs::write(&config, settings("quiet")).unwrap();
    let (exit, message) = plan(&line, &host).unwrap_err();
    assert!(
        exit == Exit::Refused && message.contains("proxy: (redacted) -> (redacted)"),
        "{message}"
    );
    let output = describe::describe_plan(&plan(&format!("{line} --force"), &host).unwrap());
    assert!(
        !output.contains("quiet") && !output.contains("hush"),
        "{output}"
    );
}

#[test]
fn re_enroll_discards_previous_identity() {
    let host = installed_with_data();
    let (exit, message) = plan("--re-enroll", &host).unwrap_err();
    assert!(
        exit == Exit::Usage && message.contains("--token"),
        "{message}"
    );
    let re_enroll = plan("--re-enroll --token eyJ", &host).unwrap();
    assert_eq!(
        lines(&re_enroll),
        [
            "run systemctl stop warren-agent.service",
            "copy /var/lib/warren/agent to /var/backups/warren/agent-now",
            "remove /var/lib/warren/agent and its contents",
            "write /etc/warren/agent.token (contents redacted; mode 0600, owned by the service user)",
            "run systemctl restart warren-agent.service",
            "wait for the service to become ready",
            "remove /etc/warren/agent.token",
        ]
    );
    assert!(
        re_enroll.changes[0].starts_with("discarded the identity of agt-1"),
        "{re_enroll:?}"
    );
}

#[test]
fn gateway_install_needs_no_token() {
    let paths = InstallPaths::gateway();
    let given = warren_gateway::config::GatewayOverrides::default()
        .with(serde_json::json!({"public_url": "https://gateway.example.com"}));
    let settings =
        super::gateway::merge_settings(&paths, &given, Default::default(), None).unwrap();
    let options = plan::InstallOptions {
        settings,
        token: None,
        start: true,
        force: false,
        re_enroll: false,
    };
    let plan = plan::plan_install(&paths, &options, &fresh_host()).unwrap();
    assert_eq!(
        lines(&plan)[3..],
        [
            "write /etc/warren/gateway.yaml (mode 0640, owner root, readable by the service)",
            "write /usr/local/bin/warren (copy of /media/usb/warren; mode 0755, owner root)",
            "write /etc/systemd/system/warren-gateway.service (mode 0644, owner root)",
            "run systemctl daemon-reload",
            "run systemctl enable warren-gateway.service",
            "run systemctl restart warren-gateway.service",
            "wait for the service to become ready",
        ]
    );
    let output = describe::describe_plan(&plan);
    assert!(
        output.contains("ExecStart=/usr/local/bin/warren gateway --config"),
        "{output}"
    );
}

#[test]
fn egress_allow_flag_replaces_the_allow_list_and_keeps_other_rules() {
    let args = args(&format!(
        "{FLAGS} --egress-allow db.corp:5432,10.0.0.0/8 --egress-allow *.corp"
    ));
    let installed = "egress: {allow: [old.corp], deny: [10.9.0.0/16]}";
    let text = settings::merge_settings(&paths(), &args, Some(installed))
        .unwrap()
        .text;
    let expected = serde_json::json!({ "allow": ["db.corp:5432", "10.0.0.0/8", "*.corp"], "deny": ["10.9.0.0/16"] });
    assert_eq!(
        settings::parse_mapping("test", &text).unwrap()["egress"],
        expected
    );
}
