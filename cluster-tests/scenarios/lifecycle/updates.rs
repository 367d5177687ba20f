//! Managed updates, with releases that the real minisign has signed. `packaging/systemd/test-updates`
//! covers what needs systemd.

use std::{
    env::consts::ARCH,
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::{FileExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde_json::json;
use warren_testkit::{
    CliOutput, GROUP, LaunchEnv, Site, caller, eventually,
    faults::disk::SmallDisk,
    load::SessionLoad,
    ports,
    requirements::{Requirement, require},
    target, warren_binary,
};

use super::hot_restart::{assert_no_failure, assert_working, open_sessions, upgrade};

const TIMEOUT: Duration = Duration::from_secs(120);
const INSTALLED: &str = env!("CARGO_PKG_VERSION");
/// Later than any real version, and as long.
const NEXT: &str = "7.0.0";

fn run(command: &mut Command) -> String {
    let output = CliOutput::from(command.output().unwrap());
    output.assert_success().stdout
}

/// Holds a release key, and publishes releases at a site's gateway.
struct Vendor {
    secret_key: PathBuf,
    public_key: String,
    release_dir: PathBuf,
}

impl Vendor {
    fn new(site: &Site, name: &str) -> Self {
        require(&[Requirement::Program("minisign")]);
        let secret_key = site.path(&format!("{name}.key"));
        let public_key = site.path(&format!("{name}.pub"));
        let mut generate = Command::new("minisign");
        run(generate
            .arg("-GWs")
            .arg(&secret_key)
            .arg("-p")
            .arg(&public_key));
        let public_key = fs::read_to_string(public_key).unwrap();
        let release_dir = site.path("gateway/data/releases");
        fs::create_dir_all(&release_dir).unwrap();
        Self {
            secret_key,
            public_key: public_key.lines().last().unwrap().to_owned(),
            release_dir,
        }
    }

    fn binary(&self, version: &str) -> PathBuf {
        let name = format!("warren-{version}-linux-{ARCH}");
        self.release_dir.join(name)
    }

    fn signature(&self, version: &str) -> PathBuf {
        self.binary(version).with_added_extension("minisig")
    }

    fn sign(&self, version: &str) {
        let mut sign = Command::new("minisign");
        run(sign
            .arg("-Ss")
            .arg(&self.secret_key)
            .arg("-m")
            .arg(self.binary(version)));
    }

    fn publish_script(&self, version: &str, script: &str) {
        fs::write(self.binary(version), format!("#!/bin/sh\n{script}\n")).unwrap();
        self.sign(version);
    }

    /// Adds an agent that has pinned this vendor's key.
    fn add_agent(&self, site: &mut Site, launch_env: LaunchEnv, name: &str) {
        // Nothing needs to listen there.
        let socket = site.path("notify").display().to_string();
        let launch_env = launch_env.with_env("NOTIFY_SOCKET", socket);
        let agent = site.add_agent_in(&launch_env, name, &["--release-key", &self.public_key]);
        agent.process.expect_successors();
    }
}

/// Copies the binary under test, and makes the copy report `version`.
fn copy_as_version(version: &str, path: &Path) {
    const STAMP: &str = "warren-version:";
    run(Command::new("strip")
        .arg("-o")
        .arg(path)
        .arg(warren_binary()));
    let mut search = Command::new("grep");
    let found = run(search.env("LC_ALL", "C").args(["-abo", STAMP]).arg(path));
    let file = File::options().write(true).open(path).unwrap();
    for line in found.lines() {
        let offset: u64 = line.split(':').next().unwrap().parse().unwrap();
        let offset = offset + STAMP.len() as u64;
        file.write_all_at(version.as_bytes(), offset).unwrap();
    }
    let executable = fs::Permissions::from_mode(0o755);
    file.set_permissions(executable).unwrap();
}

fn set_version(site: &Site, version: &str) {
    site.run_json(&["updates", "set", version, "--all"]);
}

/// Publishes the next version as a release that starts only once the returned file exists.
fn publish_behind_gate(site: &Site, vendor: &Vendor) -> PathBuf {
    let binary = site.path("next");
    let gate = site.path("gate");
    copy_as_version(NEXT, &binary);
    let script = format!(
        r#"until [ -e '{}' ]; do sleep 0.05; done; exec '{}' "$@""#,
        gate.display(),
        binary.display()
    );
    vendor.publish_script(NEXT, &script);
    gate
}

fn start_trial(site: &Site) {
    let log = || site.agents[0].process.log();
    let count = || log().matches("starting its trial").count();
    let before = count();
    set_version(site, NEXT);
    eventually("the trial starts", TIMEOUT, || {
        (count() > before).then_some(())
    });
}

#[track_caller]
fn wait_for_version(site: &Site, agent: usize, version: &str) {
    eventually(&format!("agent {agent} runs {version}"), TIMEOUT, || {
        let member = site.member(&site.agents[agent].id);
        (member["version"] == version && member["tunnels"] != 0).then_some(())
    });
}

/// Waits until the group's update has failed.
#[track_caller]
fn wait_for_failure(site: &Site, state: &str, message: &str) {
    let (attempt, _) = eventually("the update fails", TIMEOUT, || {
        let attempt = site.api.get("updates")["attempts"][0].clone();
        // Another attempt follows an interrupted one.
        let ends = [state, "refused", "rolled_back"];
        ends.contains(&attempt["state"].as_str()?)
            .then_some(attempt)
    });
    assert_eq!(attempt["state"], state, "{attempt}");
    assert!(
        attempt["message"].to_string().contains(message),
        "{attempt}"
    );
    eventually("the gateway has audited the failure", TIMEOUT, || {
        let audit = site.api.list("audit?action=agents.upgrade");
        audit.to_string().contains(message).then_some(())
    });
}

/// Like [`wait_for_failure`], for a failure that the first agent records too.
#[track_caller]
fn wait_for_failure_at_site(site: &Site, state: &str, message: &str) {
    wait_for_failure(site, state, message);
    let name = if state != "rolled_back" {
        "sessions"
    } else {
        "changes"
    };
    let file = site.agents[0]
        .data_dir()
        .join(format!("audit.{name}.jsonl"));
    eventually("the site has audited the failure", TIMEOUT, || {
        fs::read_to_string(&file)
            .ok()?
            .contains(message)
            .then_some(())
    });
}

/// Calls `action` after the release has failed its trial, and before the previous version is back.
fn before_rollback<T>(site: &Site, action: impl FnOnce() -> T) -> T {
    wait_for_version(site, 0, NEXT);
    // The first rollback fails, because its process cannot open the audit log.
    let audit_log = site.agents[0].data_dir().join("audit.secrets.jsonl");
    fs::remove_file(&audit_log).unwrap();
    fs::create_dir(&audit_log).unwrap();
    eventually("the rollback fails", TIMEOUT, || {
        let log = site.agents[0].process.log();
        let (_, log) = log.split_once("rolling back")?;
        log.contains("hot restart failed").then_some(())
    });
    let result = action();
    fs::remove_dir(&audit_log).unwrap();
    result
}

fn conditions_of(site: &Site, agent: &str) -> String {
    site.member(agent)["conditions"].to_string()
}

#[test]
#[ignore = "needs minisign and binutils"]
fn agents_that_opted_in_update_one_at_a_time_without_a_failed_session() {
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-1");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-2");
    site.add_agent("container", &["--release-key", &vendor.public_key]);
    site.wait_for_members(3);
    let echo = site.create_resource("echo", target::echo());
    let mut sessions = open_sessions(echo, 9);
    let load = SessionLoad::opens(echo, 1, Duration::from_millis(100));

    copy_as_version(NEXT, &vendor.binary(NEXT));
    vendor.sign(NEXT);
    set_version(&site, NEXT);
    eventually("both agents have updated", TIMEOUT, || {
        (site.gateway.log().matches("agent updated").count() == 2).then_some(())
    });
    assert_working(&mut sessions);
    assert_no_failure(load);
    let log = site.gateway.log();
    let steps = log.lines().filter(|line| line.contains("runtime::rollout"));
    let starts: Vec<_> = steps.map(|line| line.contains("updating agent")).collect();
    assert_eq!(starts, [true, false, true, false], "{log}");
    wait_for_version(&site, 0, NEXT);
    wait_for_version(&site, 1, NEXT);
    let container = site.member(&site.agents[2].id);
    assert_eq!(container["version"], INSTALLED);
    let conditions = container["conditions"].to_string();
    assert!(conditions.contains("outdated") && conditions.contains("without systemd"));

    // Both kinds of restart go through the installed binary, which must find the release.
    let pid = upgrade(&site.agents[0].process);
    let release = format!("agent.releases/{NEXT}/warren");
    let runs_release = |pid| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap();
        String::from_utf8_lossy(&command).contains(&release)
    };
    assert!(runs_release(pid));
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    assert!(runs_release(site.agents[0].process.pid()));

    // It runs by itself if the release keeps failing to start, here for lack of its audit log.
    site.run_json(&["updates", "hold", "--all"]);
    let agent = &mut site.agents[0];
    agent.process.kill();
    let audit_log = agent.data_dir().join("audit.secrets.jsonl");
    fs::remove_file(&audit_log).unwrap();
    fs::create_dir(&audit_log).unwrap();
    for _ in 0..3 {
        agent.restart();
        agent.process.wait(TIMEOUT);
    }
    fs::remove_dir(&audit_log).unwrap();
    agent.restart();
    agent.process.wait_ready();
    assert!(!runs_release(agent.process.pid()));

    // It verifies the release each time, and no gateway can then go below that version.
    fs::write(agent.data_dir().join(&release), "#!/bin/sh\n").unwrap();
    let error = agent.process.upgrade().unwrap_err();
    assert!(error.contains("does not match its signature"), "{error}");
    agent.restart();
    agent.process.wait_ready();
    wait_for_version(&site, 0, INSTALLED);
    vendor.publish_script("6.0.0", "exit 1");
    set_version(&site, "6.0.0");
    wait_for_failure_at_site(&site, "refused", "not newer");

    // A damaged record must not pass for an agent that has never been updated.
    let agent = &site.agents[0];
    fs::write(agent.data_dir().join("agent.releases/state.json"), "{").unwrap();
    let error = agent.process.upgrade().unwrap_err();
    assert!(error.contains("state.json"), "{error}");
}

#[test]
#[ignore = "needs minisign and binutils"]
fn faulty_release_rolls_back_and_stops_the_rollout() {
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-1");
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let address = ports::reserve();
    let fragile = TcpListener::bind(address).unwrap();
    site.create_resource("fragile", address);
    let mut sessions = open_sessions(echo, 2);

    vendor.publish_script("7.0.1", "exit 1");
    set_version(&site, "7.0.1");
    wait_for_failure_at_site(&site, "rolled_back", "the new process exited");
    assert!(site.run_json(&["updates", "status"])["stopped_versions"]["7.0.1"].is_string());
    assert!(
        site.run_text(&["status"])
            .stdout
            .contains("has stopped updating agents")
    );
    assert!(conditions_of(&site, &site.agents[0].id).contains("update_failed"));

    let gate = publish_behind_gate(&site, &vendor);
    start_trial(&site);
    drop(fragile);
    fs::write(&gate, "").unwrap();
    let _repaired = before_rollback(&site, || TcpListener::bind(address).unwrap());
    wait_for_failure_at_site(&site, "rolled_back", "fragile now fails its health check");
    wait_for_version(&site, 0, INSTALLED);
    assert_working(&mut sessions);

    fs::remove_file(&gate).unwrap();
    start_trial(&site);
    site.agents[0].restart();
    wait_for_failure_at_site(&site, "rolled_back", "crashed or was killed");
    wait_for_version(&site, 0, INSTALLED);
    eventually("the agent serves", TIMEOUT, || caller::open_echo(echo).ok());
    let release = site.agents[0].data_dir().join("agent.releases").join(NEXT);
    eventually("the release is deleted", TIMEOUT, || {
        (!release.exists()).then_some(())
    });
}

#[test]
#[ignore = "needs minisign and binutils"]
fn release_is_neither_kept_nor_blamed_while_its_agent_has_no_quorum() {
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-1");
    site.grow_to(3, &LaunchEnv::default(), &[]);
    let gate = publish_behind_gate(&site, &vendor);
    start_trial(&site);
    site.agents[1].process.kill();
    site.agents[2].process.kill();
    fs::write(gate, "").unwrap();
    before_rollback(&site, || ());
    wait_for_failure_at_site(&site, "interrupted", "not healthy either");
    assert!(
        site.agents[0]
            .process
            .log()
            .contains("its group has no quorum")
    );
    assert_eq!(site.api.get("updates")["stopped_versions"], json!({}));
    wait_for_version(&site, 0, INSTALLED);
}

#[test]
#[ignore = "needs minisign"]
fn transfer_obeys_the_bandwidth_limit_and_a_hold_and_resumes_after_a_restart() {
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-1");
    site.wait_for_members(1);
    site.run_json(&["groups", "update", GROUP, "--bandwidth", "256kbit"]);
    eventually("the limit applies", TIMEOUT, || {
        site.agents[0].process.log().find("bandwidth limit set")
    });
    // This takes longer than the timeout.
    vendor.publish_script(NEXT, &format!("exit 1\n{}", "#".repeat(8 << 20)));
    set_version(&site, NEXT);
    let releases = site.agents[0].data_dir().join("agent.releases");
    eventually("a part arrives", TIMEOUT, || {
        let part = releases.join(NEXT).join("warren").metadata().ok()?;
        (part.len() > 0).then_some(())
    });
    site.run_json(&["updates", "hold", "--all"]);
    eventually("the hold stops the transfer", TIMEOUT, || {
        site.gateway.log().find("the transfer has paused")
    });
    site.run_json(&["groups", "update", GROUP, "--bandwidth", "none"]);
    site.agents[0].restart();

    // The signature matches only if these bytes are not sent again.
    let binary = File::options().write(true).open(vendor.binary(NEXT));
    binary.unwrap().write_all_at(b"changed", 0).unwrap();
    start_trial(&site);
}

#[test]
#[ignore = "needs minisign"]
fn release_that_the_vendor_has_not_signed_as_that_version_never_runs() {
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    let attacker = Vendor::new(&site, "attacker");
    vendor.add_agent(&mut site, LaunchEnv::default(), "agent-1");
    site.wait_for_members(1);
    let evidence = site.path("it-ran");
    let script = format!("touch '{}' # harmless", evidence.display());
    let binary = vendor.binary(NEXT);
    let assert_refused = |message| {
        set_version(&site, NEXT);
        wait_for_failure_at_site(&site, "refused", message);
        assert!(!evidence.exists());
    };

    fs::write(&binary, &script).unwrap();
    let unsigned = site.run(&["updates", "set", NEXT, "--all"]);
    assert!(
        unsigned.code != 0 && unsigned.stderr.contains("no signed release"),
        "{unsigned:?}"
    );
    let other_platform = vendor
        .release_dir
        .join(format!("warren-{NEXT}-linux-other"));
    fs::write(other_platform.with_added_extension("minisig"), "").unwrap();
    fs::write(other_platform, "").unwrap();
    set_version(&site, NEXT);
    wait_for_failure(&site, "interrupted", "a gateway cannot read");
    fs::write(vendor.signature(NEXT), "").unwrap();
    assert_refused("no valid signature file");

    attacker.publish_script(NEXT, &script);
    assert_refused("not signed with a key that the site has pinned");

    vendor.publish_script(NEXT, &script);
    let signed = fs::read_to_string(&binary).unwrap();
    for changed in [
        &signed.replace("harmless", "modified"),
        &signed[..signed.len() - 3],
    ] {
        fs::write(&binary, changed).unwrap();
        assert_refused("does not match its signature");
    }

    vendor.publish_script("0.0.1", &script);
    fs::copy(vendor.binary("0.0.1"), &binary).unwrap();
    let old_signature = fs::read_to_string(vendor.signature("0.0.1")).unwrap();
    fs::write(vendor.signature(NEXT), &old_signature).unwrap();
    assert_refused("the signature is for another file");
    fs::write(vendor.signature(NEXT), old_signature.replace("0.0.1", NEXT)).unwrap();
    assert_refused("does not match its signature");
    assert_eq!(
        site.run_json(&["updates", "status"])["stopped_versions"],
        json!({})
    );
}

#[test]
#[ignore = "needs root, minisign and binutils"]
fn disk_that_fills_at_any_step_of_an_update_leaves_a_working_agent() {
    require(&[Requirement::Namespaces]);
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    let disk = SmallDisk::mount(&site.path("agent-1/data"), 96 << 10);
    vendor.add_agent(&mut site, disk.launch_env(), "agent-1");
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    vendor.publish_script(NEXT, "exit 1");

    // There is room when the transfer begins, but writing the binary fails.
    let release = disk.path().join("agent.releases").join(NEXT);
    fs::create_dir_all(&release).unwrap();
    symlink("/dev/full", release.join("warren")).unwrap();
    set_version(&site, NEXT);
    wait_for_failure(&site, "refused", "No space left");
    caller::open_echo(echo).unwrap();

    // The Raft log keeps some room, because a group without quorum is not offered a release.
    let gate = publish_behind_gate(&site, &vendor);
    let ballast = disk.path().join("ballast");
    fs::write(&ballast, vec![0; 48 << 20]).unwrap();
    site.run_json(&["updates", "set", NEXT, "--group", GROUP]);
    wait_for_failure(&site, "interrupted", "of free space");
    caller::open_echo(echo).unwrap();
    fs::remove_file(ballast).unwrap();
    eventually("the update continues by itself", TIMEOUT, || {
        let log = site.agents[0].process.log();
        log.contains("starting its trial").then_some(())
    });

    // The release has been saved, but its trial cannot be.
    disk.fill();
    fs::write(gate, "").unwrap();
    // The agent frees a block now and then. If the trial gets it first, the release stays.
    let (version, _) = eventually("the trial ends", TIMEOUT, || {
        disk.fill();
        let log = site.agents[0].process.log();
        let (_, log) = log.split_once("starting its trial")?;
        let kept = log.contains("update installed").then_some(NEXT);
        log.contains("update failed").then_some(INSTALLED).or(kept)
    });
    wait_for_version(&site, 0, version);
    eventually("the agent serves", TIMEOUT, || caller::open_echo(echo).ok());
}

#[test]
#[ignore = "needs root, minisign and binutils"]
fn release_whose_trial_cannot_be_saved_is_rolled_back() {
    require(&[Requirement::Namespaces]);
    let mut site = Site::builder().start();
    let vendor = Vendor::new(&site, "vendor");
    // The releases have a disk to themselves, so that nothing else frees a block on it.
    let disk = SmallDisk::mount(&site.path("agent-1/data/agent.releases"), 96 << 10);
    vendor.add_agent(&mut site, disk.launch_env(), "agent-1");
    site.wait_for_members(1);
    let gate = publish_behind_gate(&site, &vendor);
    start_trial(&site);

    disk.fill();
    fs::write(gate, "").unwrap();

    eventually("the release rolls back", TIMEOUT, || {
        let log = site.agents[0].process.log();
        let has_ended = log.contains("could not write to its disk");
        (log.contains("rolling back") && has_ended).then_some(())
    });
    wait_for_version(&site, 0, INSTALLED);
}

#[test]
#[ignore = "needs binutils"]
fn agent_outside_the_support_window_is_flagged_but_still_serves() {
    let mut site = Site::builder().start();
    let binary = site.path("old-binary");
    copy_as_version("0.0.1", &binary);
    // Another test's child may have inherited the file while it was open for writing.
    eventually("the copy can run", TIMEOUT, || {
        Command::new(&binary).arg("-V").output().ok()
    });
    site.add_agent_in(&LaunchEnv::with_binary(binary), "old", &[]);
    eventually("the agent is flagged", TIMEOUT, || {
        conditions_of(&site, &site.agents[0].id)
            .contains("version_too_old")
            .then_some(())
    });
    caller::open_echo(site.create_resource("echo", target::echo())).unwrap();
    assert_eq!(
        site.run_json(&["updates", "status"])["agent_counts"],
        json!({ "0.0.1": 1 })
    );
}
