//! Agents or the gateway's store go back in time, and the newest config comes back without a manual
//! step. The control plane's simulation has every combination of restored agents and stores.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use warren_api::v1;
use warren_testkit::{
    AgentProcess, CliOutput, GROUP, Site, caller, eventually, load::SessionLoad, poll_until, ports,
    target,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test(quick)]
fn only_agent_restored_from_a_snapshot_gets_its_config_back() {
    let mut site = Site::with_agents(1);
    let old = site.create_resource("old", target::echo());
    let backup = back_up_agent(&site, 0);
    for edit in 1..=20 {
        describe(&site, "old", &format!("edit {edit}"));
    }
    let new = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);

    site.agents[0].restart();
    wait_until_restored(&site, &acknowledged, &[old, new]);
    assert_eq!(count_restores(&site), 0, "a restart is not a rollback");
    assert_eq!(revision(&read_config(&site)), revision(&acknowledged));

    // The second time, the snapshot is also from an earlier epoch.
    for round in 1..=2 {
        let acknowledged = read_config(&site);
        restore_agents(&mut site, &[(0, &backup)]);
        wait_until_restored(&site, &acknowledged, &[old, new]);
        eventually("the restore is audited", TIMEOUT, || {
            (count_restores(&site) == round).then_some(())
        });
        assert_eq!(revision(&read_config(&site)), revision(&acknowledged));
        assert_writable(&site, &format!("after-{round}"));
    }
}

#[test]
fn agent_restored_from_when_it_was_alone_does_not_count_as_a_quorum() {
    let mut site = Site::with_agents(1);
    let backup = back_up_agent(&site, 0);
    site.add_agent("agent-2", &[]);
    wait_until_in_sync(&site, 0);
    let port = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);

    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    restore_agents(&mut site, &[(0, &backup)]);
    wait_until_restored(&site, &acknowledged, &[port]);
    // It elects itself in the old epoch. The gateway does not count that, and gives it a new one.
    let has_new_epoch = || {
        site.api
            .list("audit")
            .to_string()
            .contains("groups.start-epoch")
    };
    eventually("the group has a new epoch", TIMEOUT, || {
        has_new_epoch().then_some(())
    });
    eventually("the restore is audited", TIMEOUT, || {
        (count_restores(&site) > 0).then_some(())
    });
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_writable(&site, "after");
}

#[test]
fn change_survives_a_power_loss_right_after_it_is_acknowledged_and_a_restore_of_the_store() {
    let mut site = Site::with_agents(3);
    site.create_resource("echo", target::echo());
    let backup = back_up_store(&mut site);
    let address = ports::reserve();
    site.run(&[
        "resources",
        "update",
        "echo",
        "--group",
        GROUP,
        "--listen",
        &address.to_string(),
    ])
    .assert_success();
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    site.kill_gateway();

    copy_dir(&backup, &site.path("gateway/data"));
    site.restart_gateway();
    site.agents.iter_mut().for_each(AgentProcess::restart);
    eventually("the resource serves on its new port", TIMEOUT, || {
        caller::open_echo(address).ok()
    });
}

#[test]
fn merge_has_no_window_and_reports_its_conflicts() {
    let mut site = Site::with_agents(1);
    let shared = site.create_resource("shared", target::echo());
    site.create_resource("deleted", target::echo());
    let store = back_up_store(&mut site);
    let agent = back_up_agent(&site, 0);
    site.run(&["resources", "delete", "deleted", "--group", GROUP])
        .assert_success();
    let admin = site.admin_client();
    // More revisions than the history lists.
    for number in 0..120 {
        let request = v1::Resource {
            group: GROUP.into(),
            name: format!("old-{number}"),
            target: Some("db:1".into()),
            ..Default::default()
        };
        admin
            .call::<_, v1::Resource>("Resources/Create", request, TIMEOUT)
            .unwrap();
    }
    describe(&site, "shared", "before the restore");
    let newest = go_back_in_time(&mut site, &store, &agent);
    site.wait_for_members(1);
    let port = site.create_resource("new", target::echo());
    for edit in 0..10 {
        describe(&site, "shared", &format!("edit {edit}"));
    }
    describe(&site, "shared", "after the restore");

    restore_agents(&mut site, &[(0, &newest)]);
    // The new resource may have taken a lost port by chance, which is another conflict.
    let has_conflict = || {
        let status = site.status();
        let conditions = status["conditions"].as_array().unwrap().iter();
        conditions
            .map(ToString::to_string)
            .any(|text| text.contains("config_conflict") && text.contains("resource shared"))
    };
    eventually("the conflict is a condition", TIMEOUT, || {
        has_conflict().then_some(())
    });
    let config = read_config(&site)["config"].to_string();
    assert!(
        ["\"new\"", "old-119", "after the restore"]
            .iter()
            .all(|text| config.contains(text))
            && !config.contains("deleted"),
        "{config}"
    );
    eventually("the new resource serves on its port", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    let audit = site
        .run_list(&["audit", "list", "--action", "config.conflict"])
        .to_string();
    assert!(audit.contains("before the restore"), "{audit}");
    assert!(caller::open_echo(shared).is_err());
    eventually("the resource's status has the cause", TIMEOUT, || {
        site.resource("shared")
            .to_string()
            .contains("config_conflict")
            .then_some(())
    });
    describe(&site, "shared", "after the restore");
    eventually(
        "setting the value again resolves the conflict",
        TIMEOUT,
        || (!has_conflict()).then_some(()),
    );
    eventually("the resource serves again", TIMEOUT, || {
        caller::open_echo(shared).ok()
    });
}

#[test]
fn closed_port_admits_nobody_after_the_store_is_restored() {
    let mut site = Site::with_agents(1);
    let port = site.create_resource("echo", target::echo());
    let backup = back_up_store(&mut site);
    site.run(&[
        "resources",
        "update",
        "echo",
        "--group",
        GROUP,
        "--callers",
        "token",
    ])
    .assert_success();
    let closed = revision(&read_config(&site));
    site.kill_gateway();
    copy_dir(&backup, &site.path("gateway/data"));

    let load = SessionLoad::opens(port, 4, Duration::from_millis(10));
    site.restart_gateway();
    wait_until_in_sync(&site, closed);
    assert!(load.finish().iter().all(|attempt| attempt.outcome.is_err()));
}

#[test]
fn restored_store_waits_for_an_offline_group_and_a_restarted_one_does_not() {
    let mut site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    site.run_json(&["groups", "create", "other"]);
    let token = site.create_token_for("other", &[]);
    let other = site.start_agent("other", &token, &[]);
    let create = |site: &Site, name: &str| {
        site.run(&[
            "resources",
            "create",
            name,
            "--group",
            "other",
            "--target",
            "127.0.0.1:1",
        ])
    };
    let wait_for_port = |site: &Site, name: &str| {
        eventually("the other group gets a port", TIMEOUT, || {
            create(site, name).resource_exists().then_some(())
        });
        eventually("its agent has the resource", TIMEOUT, || {
            let saved = fs::read_to_string(other.data_dir().join("group.config")).ok()?;
            saved.contains(&format!(r#""{name}\""#)).then_some(())
        });
    };
    let apply = |site: &Site, limit: &str| {
        let setup = format!("groups:\n  {GROUP}:\n    bandwidth: {limit}\n");
        site.run(&["apply", "-f", &site.write_file("setup.yaml", &setup)])
    };
    let wait_for_hold = |site: &Site| {
        eventually("the group awaits a report", TIMEOUT, || {
            site.status()
                .to_string()
                .contains("config_unconfirmed")
                .then_some(())
        });
    };
    let assert_held = |output: CliOutput| {
        let is_held = output.code != 0 && format!("{output:?}").contains("store was restored");
        assert!(is_held, "{output:?}");
    };
    let data = site.path("gateway/data");
    let backup = site.path("backup");
    let maintain = |site: &Site, flags: &[&str]| {
        site.run(&[&["gateway", "--data-dir", data.to_str().unwrap()], flags].concat())
            .assert_success();
    };
    wait_for_port(&site, "first");
    site.agents[0].process.kill();
    site.kill_gateway();
    copy_dir(&data, &backup);
    site.restart_gateway();
    wait_for_port(&site, "lost");
    apply(&site, "1Mbit").assert_success();

    // The files are reverted in place, so only the other group's config reveals the restore.
    site.kill_gateway();
    for name in ["gateway.db", "gateway.db-wal"] {
        fs::write(data.join(name), fs::read(backup.join(name)).unwrap()).unwrap();
    }
    site.restart_gateway();
    wait_for_hold(&site);
    assert_held(apply(&site, "2Mbit"));
    wait_for_port(&site, "new");
    let lease = [
        "callers",
        "create",
        "job",
        "--allow",
        "other/first",
        "--dedicated-port",
    ];
    site.run(&lease).assert_success();
    eventually("status says how to end the wait", TIMEOUT, || {
        let status = site.run(&["status"]).stdout;
        (status.contains("from a reserve") && status.contains("--accept-restore")).then_some(())
    });
    maintain(&site, &["--accept-restore"]);
    apply(&site, "2Mbit").assert_success();

    site.kill_gateway();
    let export = site.path("store.jsonl");
    maintain(&site, &["--export", export.to_str().unwrap()]);
    for name in ["gateway.db", "gateway.db-wal", "gateway.db-shm"] {
        drop(fs::remove_file(data.join(name)));
    }
    maintain(&site, &["--import", export.to_str().unwrap()]);
    site.restart_gateway();
    assert_held(apply(&site, "3Mbit"));
    assert_eq!(read_config(&site)["stale"], true);
    site.agents[0].restart();
    wait_for_port(&site, "last");
    assert_eq!(read_config(&site)["stale"], false);

    // A copy of the whole directory differs from the original only in its files' creation times.
    site.agents[0].process.kill();
    site.kill_gateway();
    copy_dir(&data, &backup);
    copy_dir(&backup, &data);
    site.restart_gateway();
    assert_held(apply(&site, "4Mbit"));
    wait_for_port(&site, "after-copy");
}

#[test]
fn rollback_brings_resources_back_on_their_ports() {
    let site = Site::with_agents(1);
    let ports = ["one", "two"].map(|name| site.create_resource(name, target::echo()));
    let before = revision(&read_config(&site)).to_string();
    for name in ["one", "two"] {
        site.run(&["resources", "delete", name, "--group", GROUP])
            .assert_success();
    }
    site.run(&["config", "rollback", &before, "--group", GROUP])
        .assert_success();
    for port in ports {
        caller::open_echo(port).unwrap();
    }
}

/// Copies a running agent's data directory, as a snapshot of its VM would.
pub(crate) fn back_up_agent(site: &Site, index: usize) -> PathBuf {
    let agent = &site.agents[index];
    let backup = site.path(&format!("backup-{index}"));
    agent.process.freeze();
    copy_dir(&agent.data_dir(), &backup);
    agent.process.thaw();
    backup
}

/// Restores the store and the only agent. Returns a copy of what the agent had.
fn go_back_in_time(site: &mut Site, store: &Path, agent: &Path) -> PathBuf {
    let newest = site.path("newest");
    site.agents[0].process.kill();
    copy_dir(&site.agents[0].data_dir(), &newest);
    site.kill_gateway();
    copy_dir(store, &site.path("gateway/data"));
    site.restart_gateway();
    restore_agents(site, &[(0, agent)]);
    newest
}

fn back_up_store(site: &mut Site) -> PathBuf {
    let backup = site.path("backup-gateway");
    site.kill_gateway();
    copy_dir(&site.path("gateway/data"), &backup);
    site.restart_gateway();
    site.wait_for_members(site.agents.len());
    backup
}

pub(crate) fn restore_agents(site: &mut Site, backups: &[(usize, &Path)]) {
    backups
        .iter()
        .for_each(|(index, _)| site.agents[*index].process.kill());
    for (index, backup) in backups {
        copy_dir(backup, &site.agents[*index].data_dir());
        site.agents[*index].restart();
    }
}

/// Replaces `to` with a copy of `from`.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .status()
        .unwrap();
    assert!(copied.success(), "failed to copy {}", from.display());
}

fn describe(site: &Site, resource: &str, description: &str) {
    site.run(&[
        "resources",
        "update",
        resource,
        "--group",
        GROUP,
        "--description",
        description,
    ])
    .assert_success();
}

fn read_config(site: &Site) -> Value {
    site.run_json(&["config", "get", "--group", GROUP])
}

fn revision(config: &Value) -> u64 {
    config["revision"]
        .as_u64()
        .unwrap_or_else(|| panic!("no revision in {config}"))
}

pub(crate) fn count_restores(site: &Site) -> usize {
    site.api
        .list("audit")
        .to_string()
        .matches("config.restore")
        .count()
}

/// Waits until the agent's config file lists the port.
pub(crate) fn wait_for_port_in_agents_file(site: &Site, index: usize, port: SocketAddr) {
    let text = &format!(r#"{}\""#, port.port());
    let file = site.agents[index].data_dir().join("group.config");
    eventually("the agent has saved the config", TIMEOUT, || {
        fs::read_to_string(&file)
            .ok()
            .filter(|saved| saved.contains(text))
    });
}

/// Waits until every port serves, and checks that the config is the acknowledged one.
fn wait_until_restored(site: &Site, acknowledged: &Value, ports: &[SocketAddr]) {
    for port in ports {
        let served = poll_until(TIMEOUT, || caller::open_echo(*port).ok());
        assert!(
            served.is_some(),
            "port {port} does not serve: {}",
            site.status()
        );
    }
    assert!(acknowledged["config"].is_object(), "{acknowledged}");
    assert_eq!(read_config(site)["config"], acknowledged["config"]);
}

/// Waits until every agent votes and has the group's revision, which is at least `min_revision`.
fn wait_until_in_sync(site: &Site, min_revision: u64) {
    let is_in_sync = |status: &Value| {
        let votes = |member: &&Value| member["role"] == "voter" || member["role"] == "leader";
        let voters = status["members"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(votes);
        revision(status) >= min_revision
            && voters
                .filter(|member| member["revision"] == status["revision"])
                .count()
                == site.agents.len()
    };
    let in_sync = poll_until(TIMEOUT, || Some(site.status()).filter(is_in_sync));
    assert!(
        in_sync.is_some(),
        "not every agent votes at revision {min_revision}: {}",
        site.status()
    );
}

/// Checks that a new resource is acknowledged, listed and served.
fn assert_writable(site: &Site, name: &str) {
    let port = site.create_resource(name, target::echo());
    describe(site, name, "edited");
    let listed = site
        .api
        .list(&format!("resources?group={GROUP}"))
        .to_string();
    assert!(listed.contains(name), "{listed}");
    caller::open_echo(port).unwrap();
}
