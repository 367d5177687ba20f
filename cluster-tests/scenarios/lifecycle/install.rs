//! Tests `warren agent install` and `uninstall` with a real gateway. A script replaces systemd: it
//! starts and stops the real agent with the unit and the settings that were written.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

use serde_json::Value;
use warren_testkit::{CliOutput, Site, warren};

/// Shell scripts that replace system commands, by name. `FAKE_ROOT` is the fake machine's root
/// directory.
const FAKE_COMMANDS: [(&str, &str); 5] = [
    (
        "id",
        "case $1 in -u) exec /usr/bin/id -u;; -g) exec /usr/bin/id -g;; esac",
    ),
    (
        "systemd-sysusers",
        r#"echo "systemd-sysusers $*" >>"$FAKE_ROOT/told""#,
    ),
    ("userdel", r#"echo "userdel $*" >>"$FAKE_ROOT/told""#),
    ("journalctl", r#"tail -n 12 "$FAKE_ROOT/log""#),
    ("systemctl", SYSTEMCTL),
];
const SYSTEMCTL: &str = r#"
root=$FAKE_ROOT pid=$FAKE_ROOT/pid unit=$FAKE_ROOT/etc/systemd/system/warren-agent.service
runs() { [ -f "$pid" ] && grep -qs '^State:.[^ZX]' "/proc/$(cat "$pid")/status"; }
stop() {
    if runs; then kill "$(cat "$pid")"; while runs; do sleep 0.05; done; fi
    rm -rf "$pid" "$root/run/warren-agent"
}
start() {
    mkdir -p "$root/run/warren-agent" "$root/var/lib/warren"
    sed "s|/etc/warren|$root/etc/warren|" "$root/etc/warren/agent.yaml" >"$root/seen.yaml"
    program=$(sed -n 's|^ExecStart=\([^ ]*\) agent --config /etc/warren/agent.yaml$|\1|p' "$unit")
    env -i setsid "$root$program" agent --config "$root/seen.yaml" --data-dir "$root/var/lib/warren/agent" \
        --ready-file "$root/run/warren-agent/ready.json" </dev/null >>"$root/log" 2>&1 &
    echo $! >"$pid"
}
case $1 in
is-enabled) [ -f "$root/enabled" ]; exit ;;
show) if runs; then echo ActiveState=active; elif [ -f "$pid" ]; then echo ActiveState=failed; else echo ActiveState=inactive; fi; exit ;;
esac
echo "systemctl $*" >>"$root/told"
case $1 in
enable) touch "$root/enabled" ;;
disable) rm -f "$root/enabled"; stop ;;
stop) stop ;;
start) start ;;
restart | reload) stop; start ;;
esac
"#;

/// A directory that acts as a machine's root file system.
pub(crate) struct FakeMachine<'a> {
    site: &'a Site,
    pub(crate) root: PathBuf,
    /// A `PATH` that starts with the directory `commands` of the site.
    pub(crate) path: String,
}

impl<'a> FakeMachine<'a> {
    pub(crate) fn new(site: &'a Site) -> Self {
        let root = site.path("machine");
        let commands = site.path("commands");
        fs::create_dir_all(root.join("run/systemd/system")).unwrap();
        fs::create_dir_all(&commands).unwrap();
        for (name, script) in FAKE_COMMANDS {
            // If this process wrote the file, another test's child could inherit it and cause
            // `ETXTBSY`.
            let mut write = Command::new("sh");
            write.args([
                "-c",
                r#"printf '#!/bin/sh\n%s\n' "$1" >"$2" && chmod 755 "$2""#,
                "sh",
                script,
            ]);
            assert!(write.arg(commands.join(name)).status().unwrap().success());
        }
        let path = format!("{}:{}", commands.display(), std::env::var("PATH").unwrap());
        Self { site, root, path }
    }

    /// Runs `warren agent VERB ARGS` against the fake machine.
    fn run_agent_command(&self, verb: &str, args: &[&str]) -> CliOutput {
        let root = self.root.to_str().unwrap();
        let egress: &[&str] = if args.contains(&"--gateway") {
            &["--egress-allow", "*"]
        } else {
            &[]
        };
        let full_args = [&["agent", verb, "--root", root], args, egress].concat();
        self.site
            .run_with_env(&full_args, &[("PATH", &self.path), ("FAKE_ROOT", root)])
    }

    fn resolve(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    fn file_mode(&self, path: &str) -> u32 {
        fs::metadata(self.resolve(path)).unwrap().mode() & 0o777
    }

    /// Returns and clears the log of system commands that were run.
    fn take_system_commands(&self) -> Vec<String> {
        let commands_log = fs::read_to_string(self.resolve("told")).unwrap_or_default();
        let _ = fs::remove_file(self.resolve("told"));
        commands_log.lines().map(str::to_owned).collect()
    }
}

impl Drop for FakeMachine<'_> {
    fn drop(&mut self) {
        let systemctl = self.site.path("commands").join("systemctl");
        let _ = Command::new(systemctl)
            .arg("stop")
            .env("FAKE_ROOT", &self.root)
            .status();
    }
}

#[test]
fn install_joins_group_and_uninstall_leaves_it() {
    let site = Site::with_agents(2);
    let machine = FakeMachine::new(&site);
    let token = site.create_token(&[]);
    let url = site.url();
    let any = format!("{}:0", site.listen_addr().ip());
    let flags = [
        "--gateway",
        &url,
        "--name",
        "installed",
        "--peer-listen",
        &any,
    ];

    // A dry run first. It must change nothing.
    let dry = machine
        .run_agent_command(
            "install",
            &[&flags[..], &["--token", &token, "--dry-run"]].concat(),
        )
        .assert_success();
    assert!(
        dry.stdout.contains("NoNewPrivileges=yes") && !dry.stdout.contains(&token),
        "{dry:?}"
    );
    assert!(!machine.resolve("etc").exists());

    let installed = machine
        .run_agent_command("install", &[&flags[..], &["--token", &token]].concat())
        .assert_success();
    let view = installed.try_json().unwrap();
    let id = view["agent"].as_str().unwrap();
    site.wait_for_members(3);
    assert_eq!(
        (&view["ready"], site.member(id)["name"].as_str()),
        (&Value::Bool(true), Some("installed"))
    );
    assert_eq!(
        machine.take_system_commands(),
        [
            "systemd-sysusers /etc/sysusers.d/warren.conf",
            "systemctl daemon-reload",
            "systemctl enable warren-agent.service",
            "systemctl restart warren-agent.service",
        ]
    );
    let unit =
        fs::read_to_string(machine.resolve("etc/systemd/system/warren-agent.service")).unwrap();
    let settings = fs::read_to_string(machine.resolve("etc/warren/agent.yaml")).unwrap();
    assert!(
        settings.contains("@/etc/warren/agent.token")
            && settings.contains("/etc/warren/agent.ca.pem"),
        "{settings}"
    );
    for text in [
        &unit,
        &settings,
        &installed.stderr,
        &fs::read_to_string(machine.resolve("log")).unwrap(),
    ] {
        assert!(!text.contains(&token), "the token in {text}");
    }
    assert!(
        !machine.resolve("etc/warren/agent.token").exists(),
        "the token file is deleted after enrollment"
    );
    assert_eq!(
        (
            machine.file_mode("etc/warren/agent.yaml"),
            machine.file_mode("usr/local/bin/warren")
        ),
        (0o640, 0o755)
    );

    // A repeated installation changes nothing.
    let again = machine.run_agent_command("install", &[]).assert_success();
    assert_eq!(
        again.try_json().unwrap()["changes"],
        Value::Array(Vec::new()),
        "{again:?}"
    );
    assert!(machine.take_system_commands().is_empty());

    // A config file that is newer than the process, as after a manual edit, causes a reload.
    let file = fs::File::options()
        .append(true)
        .open(machine.resolve("etc/warren/agent.yaml"))
        .unwrap();
    file.set_modified(SystemTime::now()).unwrap();
    machine.run_agent_command("install", &[]).assert_success();
    assert_eq!(
        machine.take_system_commands(),
        ["systemctl reload warren-agent.service"]
    );

    let refused = machine.run_agent_command("install", &["--name", "other"]);
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(
        refused.stderr.contains("name: installed -> other"),
        "{refused:?}"
    );
    let forced = machine
        .run_agent_command("install", &["--name", "other", "--force"])
        .assert_success();
    assert_eq!(
        forced.try_json().unwrap()["agent"],
        id,
        "the identity stays"
    );
    assert_eq!(
        machine.take_system_commands(),
        ["systemctl reload warren-agent.service"]
    );

    // A reinstalled agent keeps its identity.
    let uninstalled = machine.run_agent_command("uninstall", &[]).assert_success();
    assert!(
        uninstalled.try_json().unwrap()["left"] == false
            && machine.resolve("etc/warren/agent.yaml").exists(),
        "{uninstalled:?}"
    );
    let reinstalled = machine.run_agent_command("install", &[]).assert_success();
    assert_eq!(reinstalled.try_json().unwrap()["agent"], id);
    site.wait_for_members(3);

    machine
        .run_agent_command("uninstall", &["--leave", "--purge"])
        .assert_success();
    let revoked = site.run_json(&["agents", "show", id]);
    assert_eq!(revoked["status"], "revoked", "{revoked}");
    site.wait_for_members(2);
    for removed in [
        "etc/warren",
        "var/lib/warren",
        "usr/local/bin/warren",
        "etc/systemd/system/warren-agent.service",
        "etc/sysusers.d/warren.conf",
    ] {
        assert!(!machine.resolve(removed).exists(), "{removed}");
    }
    assert_eq!(
        machine.take_system_commands().last().unwrap(),
        "userdel warren"
    );
}

#[test]
fn second_install_command_destroys_neither_the_site_key_nor_the_identity() {
    let site = Site::builder().start();
    site.run(&["groups", "create", "staging"]).assert_success();
    let machine = FakeMachine::new(&site);
    let url = site.url();
    let any = format!("{}:0", site.listen_addr().ip());
    let install = |group: &str, key: &str, extra: &[&str]| {
        let token = site.create_token_for(group, &[]);
        let flags = [
            "--gateway",
            &url,
            "--peer-listen",
            &any,
            "--token",
            &token,
            "--site-key",
            key,
        ];
        machine.run_agent_command("install", &[&flags[..], extra].concat())
    };
    let read = |path: &Path| fs::read_to_string(path).unwrap().trim().to_owned();
    let backups_of = |name: &str| -> Vec<String> {
        let dirs = fs::read_dir(machine.resolve("var/backups/warren"))
            .into_iter()
            .flatten();
        let mut dirs: Vec<_> = dirs.map(|dir| dir.unwrap().path()).collect();
        dirs.sort();
        assert!(
            dirs.iter()
                .all(|dir| fs::metadata(dir).unwrap().mode() & 0o777 == 0o700)
        );
        dirs.iter()
            .map(|dir| dir.join(name))
            .filter(|path| path.exists())
            .map(|path| read(&path))
            .collect()
    };
    let [production_key, staging_key] =
        [(); 2].map(|()| warren_identity::SiteKey::generate().to_string());
    install("site", &production_key, &[]).assert_success();
    let key_file = machine.resolve("etc/warren/agent.site-key");
    let identity = read(&machine.resolve("var/lib/warren/agent/agent.key"));
    machine.take_system_commands();

    for (group, key, extra, reason) in [
        ("staging", &staging_key, &[][..], "the token is for group"),
        ("staging", &production_key, &[], "the token is for group"),
        (
            "staging",
            &staging_key,
            &["--force"],
            "the token is for group",
        ),
        (
            "staging",
            &staging_key,
            &["--re-enroll"],
            "a different site key",
        ),
        ("site", &staging_key, &[], "a different site key"),
    ] {
        let refused = install(group, key, extra);
        assert_eq!(refused.code, 3, "{refused:?}");
        assert!(
            refused.stderr.contains(reason) && refused.stderr.contains("--instance"),
            "{refused:?}"
        );
        assert_eq!(read(&key_file), production_key);
    }
    assert!(machine.take_system_commands().is_empty());

    let replaced = install("staging", &staging_key, &["--re-enroll", "--force"]).assert_success();
    assert_eq!(replaced.try_json().unwrap()["group"], "staging");
    assert_eq!(read(&key_file), staging_key);
    assert_eq!(backups_of("agent/agent.key"), [identity]);
    machine
        .run_agent_command("uninstall", &["--purge"])
        .assert_success();
    assert_eq!(backups_of("agent.site-key"), [production_key, staging_key]);
    assert_eq!(backups_of("agent/agent.key").len(), 2);
}

#[test]
fn export_never_overwrites_a_file() {
    let site = Site::builder().start();
    let data = site.path("gateway/data");
    let key = site.site_key();
    let before = fs::read(&key).unwrap();
    let refused = site.run(&[
        "gateway",
        "--data-dir",
        data.to_str().unwrap(),
        "--export",
        &key,
    ]);
    assert!(
        refused.code == 3 && refused.stderr.contains("already exists"),
        "{refused:?}"
    );
    assert_eq!(fs::read(&key).unwrap(), before);
}

#[test]
fn failed_install_prints_agent_log_and_can_be_repaired() {
    let site = Site::builder().start();
    let machine = FakeMachine::new(&site);
    let any = format!("{}:0", site.listen_addr().ip());
    let line = [
        "--gateway",
        &site.url(),
        "--peer-listen",
        &any,
        "--token",
        "not-a-token",
    ];
    let refused = machine.run_agent_command("install", &line);
    // The script does not pass on the agent's exit code.
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(
        refused.stderr.contains("exited and will not be restarted")
            && refused.stderr.contains("malformed"),
        "{refused:?}"
    );
    assert_eq!(
        (
            machine.file_mode("etc/warren/agent.token"),
            machine.file_mode("etc/warren")
        ),
        (0o600, 0o755)
    );

    // A valid token repairs the installation. The group's only agent cannot leave, so it keeps
    // running.
    let token = site.create_token(&[]);
    let id = machine
        .run_agent_command("install", &["--token", &token])
        .assert_success()
        .try_json()
        .unwrap()["agent"]
        .clone();
    let rejected = machine.run_agent_command("uninstall", &["--leave"]);
    assert!(
        rejected.code == 3 && rejected.stderr.contains("could not leave its group"),
        "{rejected:?}"
    );
    assert_eq!(
        machine
            .run_agent_command("install", &[])
            .assert_success()
            .try_json()
            .unwrap()["agent"],
        id
    );
}

#[test]
fn install_needs_an_egress_choice() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("run/systemd/system")).unwrap();
    let mut command = warren();
    command
        .args([
            "agent",
            "install",
            "--token",
            "t",
            "--gateway",
            "https://g",
            "--root",
        ])
        .arg(root.path());
    command.env("PATH", root.path());
    let undecided = CliOutput::from(command.output().unwrap());
    assert!(
        undecided.code == 2 && undecided.stderr.contains("--egress-allow"),
        "{undecided:?}"
    );
    assert!(!root.path().join("etc").exists());
}

#[test]
fn install_without_systemd_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let mut command = warren();
    command
        .args([
            "agent",
            "install",
            "--gateway",
            "https://g",
            "--token",
            "t",
            "--root",
        ])
        .arg(root.path());
    let answer = CliOutput::from(command.output().unwrap());
    assert!(
        answer.code == 4 && answer.stderr.contains("systemd is not running"),
        "{answer:?}"
    );
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}
