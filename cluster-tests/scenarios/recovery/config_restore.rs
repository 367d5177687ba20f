//! Agents or the gateway's store go back in time, and the newest config comes back without a manual
//! step.

use std::{
    fs,
    io::Read,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use warren_api::v1;
use warren_testkit::{
    AgentProcess, GROUP, Site, assert_holds, caller, eventually, load::SessionLoad, poll_until,
    ports, target,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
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
fn all_agents_restored_from_different_moments_get_their_config_back() {
    let mut site = Site::with_agents(3);
    let mut backups = Vec::new();
    let mut ports = Vec::new();
    for index in 0..3 {
        backups.push(back_up_agent(&site, index));
        ports.push(site.create_resource(&format!("echo-{index}"), target::echo()));
    }
    let disabled = site.agents[2].id.clone();
    site.run(&["agents", "disable", &disabled]).assert_success();
    let acknowledged = read_config(&site);

    // One agent cannot form a quorum, but it serves the newest config.
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    restore_agents(&mut site, &[(0, &backups[0])]);
    wait_until_restored(&site, &acknowledged, &ports);

    restore_agents(&mut site, &[(1, &backups[1]), (2, &backups[2])]);
    wait_until_in_sync(&site, revision(&acknowledged));
    wait_until_restored(&site, &acknowledged, &ports);
    eventually("the agent is still disabled", TIMEOUT, || {
        (site.member_status(&disabled) == "disabled").then_some(())
    });
    assert_writable(&site, "after");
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
        site.run_list(&["audit", "list"])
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
fn restored_majority_does_not_overrule_the_untouched_agent() {
    let mut site = Site::with_agents(3);
    site.create_resource("deleted", target::echo());
    let backups = [back_up_agent(&site, 0), back_up_agent(&site, 1)];
    site.run(&["resources", "delete", "deleted", "--group", GROUP])
        .assert_success();
    let port = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);

    // The restored agents form a quorum before the third one can be heard.
    site.agents[2].process.kill();
    restore_agents(&mut site, &[(0, &backups[0]), (1, &backups[1])]);
    eventually("the restore is audited", TIMEOUT, || {
        (count_restores(&site) > 0).then_some(())
    });
    site.agents[2].restart();
    wait_until_in_sync(&site, revision(&acknowledged));
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_writable(&site, "after");
}

#[test]
fn restored_store_gets_the_config_and_ports_back_from_an_agent() {
    let mut site = Site::with_agents(1);
    site.create_resource("deleted", target::echo());
    let backup = back_up_store(&mut site);
    site.run(&["resources", "delete", "deleted", "--group", GROUP])
        .assert_success();
    let port = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);
    wait_for_port_in_agents_file(&site, 0, port);

    site.kill_gateway();
    copy_dir(&backup, &site.path("gateway/data"));
    site.restart_gateway();
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_eq!(
        revision(&read_config(&site)),
        revision(&acknowledged),
        "the group has lost nothing"
    );
    eventually("the recovery is audited", TIMEOUT, || {
        site.run_list(&["audit", "list"])
            .to_string()
            .contains("config.recover")
            .then_some(())
    });
    assert_writable(&site, "after");
}

#[test]
fn changes_on_both_sides_survive_when_the_store_and_a_majority_are_restored() {
    let mut site = Site::with_agents(3);
    let store = back_up_store(&mut site);
    let backups = [back_up_agent(&site, 0), back_up_agent(&site, 1)];
    let lost = site.create_resource("lost", target::echo());
    describe(&site, "lost", "last edit");
    wait_for_text_in_agents_file(&site, 2, "last edit");

    site.kill_gateway();
    site.agents[2].process.kill();
    copy_dir(&store, &site.path("gateway/data"));
    restore_agents(&mut site, &[(0, &backups[0]), (1, &backups[1])]);
    site.restart_gateway();
    // Nothing that is running knows of the lost changes, so this one gets the first one's revision.
    let target = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "fork",
        "--group",
        GROUP,
        "--target",
        &target,
    ];
    eventually("the group accepts a change", TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });

    site.agents[2].restart();
    wait_until_in_sync(&site, 3);
    eventually("the lost resource serves on its port", TIMEOUT, || {
        caller::open_echo(lost).ok()
    });
    let config = read_config(&site).to_string();
    assert!(
        config.contains("last edit") && config.contains("fork"),
        "{config}"
    );
    assert_holds("the resource stays", Duration::from_secs(1), || {
        caller::open_echo(lost).is_ok()
    });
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
    site.create_resource("shared", target::echo());
    site.create_resource("deleted", target::echo());
    let store = back_up_store(&mut site);
    let agent = back_up_agent(&site, 0);
    site.run(&["resources", "delete", "deleted", "--group", GROUP])
        .assert_success();
    let admin = site.admin_client();
    // More revisions than the history or the head of a config lists.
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
    describe(&site, "shared", "after the restore");

    restore_agents(&mut site, &[(0, &newest)]);
    let has_conflict = || site.status().to_string().contains("config_conflict");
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
    describe(&site, "shared", "after the restore");
    eventually(
        "setting the value again resolves the conflict",
        TIMEOUT,
        || (!has_conflict()).then_some(()),
    );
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
fn agent_that_returns_with_a_later_config_gets_no_sessions_under_the_old_rule() {
    let mut site = Site::with_agents(1);
    let port = site.create_resource("db", target::echo());
    let store = back_up_store(&mut site);
    let old = back_up_agent(&site, 0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let private = listener.local_addr().unwrap().to_string();
    site.run(&[
        "resources",
        "update",
        "db",
        "--group",
        GROUP,
        "--target",
        &private,
        "--callers",
        "token",
    ])
    .assert_success();
    let newest = go_back_in_time(&mut site, &store, &old);
    eventually("the old target serves", TIMEOUT, || {
        caller::open_echo(port).ok()
    });

    restore_agents(&mut site, &[(0, &newest)]);
    let callers = SessionLoad::opens(port, 4, Duration::from_millis(10));
    wait_until_in_sync(&site, 2);
    callers.finish();
    // Health checks connect too, but send nothing.
    site.agents[0].process.kill();
    listener.set_nonblocking(true).unwrap();
    for mut connection in listener.incoming().map_while(Result::ok) {
        assert_eq!(
            connection.read(&mut [0]).unwrap_or(0),
            0,
            "a caller without a token has reached the new target"
        );
    }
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
    site.run_list(&["audit", "list"])
        .to_string()
        .matches("config.restore")
        .count()
}

/// Waits until the agent's config file lists the port.
pub(crate) fn wait_for_port_in_agents_file(site: &Site, index: usize, port: SocketAddr) {
    wait_for_text_in_agents_file(site, index, &format!(r#"{}\""#, port.port()));
}

fn wait_for_text_in_agents_file(site: &Site, index: usize, text: &str) {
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
        .run_list(&["resources", "list", "--group", GROUP])
        .to_string();
    assert!(listed.contains(name), "{listed}");
    caller::open_echo(port).unwrap();
}
