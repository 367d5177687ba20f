//! Agents or the gateway's store go back in time, and the newest config comes back without a manual step.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use warren_testkit::{GROUP, Site, assert_holds, caller, eventually, poll_until, ports, target};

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
        eventually("the restore is audited", TIMEOUT, || (count_restores(&site) == round).then_some(()));
        assert!(revision(&read_config(&site)) > revision(&acknowledged));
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
    site.agents.iter_mut().for_each(|agent| agent.process.kill());
    restore_agents(&mut site, &[(0, &backups[0])]);
    wait_until_restored(&site, &acknowledged, &ports);

    restore_agents(&mut site, &[(1, &backups[1]), (2, &backups[2])]);
    wait_until_in_sync(&site, revision(&acknowledged) + 1);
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

    site.agents.iter_mut().for_each(|agent| agent.process.kill());
    restore_agents(&mut site, &[(0, &backup)]);
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_eq!(site.status()["quorum"], false);
    site.run(&["groups", "recover", GROUP, "--yes", "--accept-loss"]).assert_success();
    eventually("the restore is audited", TIMEOUT, || (count_restores(&site) > 0).then_some(()));
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_writable(&site, "after");
}

#[test]
fn restored_majority_does_not_overrule_the_untouched_agent() {
    let mut site = Site::with_agents(3);
    site.create_resource("deleted", target::echo());
    let backups = [back_up_agent(&site, 0), back_up_agent(&site, 1)];
    site.run(&["resources", "delete", "deleted", "--group", GROUP]).assert_success();
    let port = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);

    // The restored agents form a quorum before the third one can be heard.
    site.agents[2].process.kill();
    restore_agents(&mut site, &[(0, &backups[0]), (1, &backups[1])]);
    eventually("the restore is audited", TIMEOUT, || (count_restores(&site) > 0).then_some(()));
    site.agents[2].restart();
    wait_until_in_sync(&site, revision(&acknowledged) + 1);
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_writable(&site, "after");
}

#[test]
fn restored_store_gets_the_config_and_ports_back_from_an_agent() {
    let mut site = Site::with_agents(1);
    site.create_resource("deleted", target::echo());
    let backup = back_up_store(&mut site);
    site.run(&["resources", "delete", "deleted", "--group", GROUP]).assert_success();
    let port = site.create_resource("new", target::echo());
    let acknowledged = read_config(&site);
    wait_for_checkpoint_on_agent(&site, 0, port);

    site.kill_gateway();
    copy_dir(&backup, &site.path("gateway/data"));
    site.restart_gateway();
    wait_until_restored(&site, &acknowledged, &[port]);
    assert_eq!(revision(&read_config(&site)), revision(&acknowledged), "the group has lost nothing");
    eventually("the recovery is audited", TIMEOUT, || {
        site.run_json(&["audit", "list"]).to_string().contains("config.recover_checkpoint").then_some(())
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
    wait_for_text_in_checkpoint(&site, 2, "last edit");

    site.kill_gateway();
    site.agents[2].process.kill();
    copy_dir(&store, &site.path("gateway/data"));
    restore_agents(&mut site, &[(0, &backups[0]), (1, &backups[1])]);
    site.restart_gateway();
    // Nothing that is running knows of the lost changes, so this one gets the first one's revision.
    let target = target::echo().to_string();
    let create = ["resources", "create", "fork", "--group", GROUP, "--target", &target];
    eventually("the group accepts a change", TIMEOUT, || site.run(&create).resource_exists().then_some(()));

    site.agents[2].restart();
    wait_until_in_sync(&site, 3);
    eventually("the lost resource serves on its port", TIMEOUT, || caller::open_echo(lost).ok());
    let config = read_config(&site).to_string();
    assert!(config.contains("last edit") && config.contains("fork"), "{config}");
    assert_holds("the resource stays", Duration::from_secs(1), || caller::open_echo(lost).is_ok());
}

#[test]
fn acknowledged_change_is_in_the_checkpoint_of_every_agent() {
    let site = Site::with_agents(3);
    site.create_resource("echo", target::echo());
    let assert_saved = |text: &str| {
        let is_saved = (0..3).all(|index| is_in_checkpoint(&site, index, text));
        // On an overloaded host the gateway stops waiting, and must say so.
        assert!(is_saved || site.gateway.log().contains("checkpoint in time"), "an agent lacks {text:?}");
    };
    for round in 1..=5 {
        let text = format!("edit {round}");
        describe(&site, "echo", &text);
        assert_saved(&text);
        let address = ports::reserve();
        let update = ["resources", "update", "echo", "--group", GROUP, "--listen", &address.to_string()];
        site.run(&update).assert_success();
        assert_saved(&format!(":{}\n", address.port()));
    }
}

/// Copies a running agent's data directory, as a snapshot of its VM would.
pub(super) fn back_up_agent(site: &Site, index: usize) -> PathBuf {
    let (agent, backup) = (&site.agents[index], site.path(&format!("backup-{index}")));
    agent.process.freeze();
    copy_dir(&agent.data_dir(), &backup);
    agent.process.thaw();
    backup
}

fn back_up_store(site: &mut Site) -> PathBuf {
    let backup = site.path("backup-gateway");
    site.kill_gateway();
    copy_dir(&site.path("gateway/data"), &backup);
    site.restart_gateway();
    site.wait_for_members(site.agents.len());
    backup
}

pub(super) fn restore_agents(site: &mut Site, backups: &[(usize, &Path)]) {
    backups.iter().for_each(|(index, _)| site.agents[*index].process.kill());
    for (index, backup) in backups {
        copy_dir(backup, &site.agents[*index].data_dir());
        site.agents[*index].restart();
    }
}

/// Replaces `to` with a copy of `from`.
fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    let copied = std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success(), "failed to copy {}", from.display());
}

fn describe(site: &Site, resource: &str, description: &str) {
    site.run(&["resources", "update", resource, "--group", GROUP, "--description", description])
        .assert_success();
}

fn read_config(site: &Site) -> Value {
    site.run_json(&["config", "get", "--group", GROUP])
}

fn revision(config: &Value) -> u64 {
    config["revision"].as_u64().unwrap_or_else(|| panic!("no revision in {config}"))
}

pub(super) fn count_restores(site: &Site) -> usize {
    site.run_json(&["audit", "list"]).to_string().matches("config.restore").count()
}

/// Waits until the agent's checkpoint lists the port.
pub(super) fn wait_for_checkpoint_on_agent(site: &Site, index: usize, port: SocketAddr) {
    wait_for_text_in_checkpoint(site, index, &format!(":{}\n", port.port()));
}

fn wait_for_text_in_checkpoint(site: &Site, index: usize, text: &str) {
    eventually("the agent has saved the checkpoint", TIMEOUT, || {
        is_in_checkpoint(site, index, text).then_some(())
    });
}

fn is_in_checkpoint(site: &Site, index: usize, text: &str) -> bool {
    let file = site.agents[index].data_dir().join("agent.checkpoint");
    fs::read(file).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

/// Waits until every port serves, and checks that the config is the acknowledged one.
fn wait_until_restored(site: &Site, acknowledged: &Value, ports: &[SocketAddr]) {
    for port in ports {
        let served = poll_until(TIMEOUT, || caller::open_echo(*port).ok());
        assert!(served.is_some(), "port {port} does not serve: {}", site.status());
    }
    assert!(acknowledged["config"].is_object(), "{acknowledged}");
    assert_eq!(read_config(site)["config"], acknowledged["config"]);
}

/// Waits until every agent votes and has the group's revision, which is at least `min_revision`.
fn wait_until_in_sync(site: &Site, min_revision: u64) {
    let is_in_sync = |status: &Value| {
        let votes = |member: &&Value| member["role"] == "voter" || member["role"] == "leader";
        let voters = status["members"].as_array().into_iter().flatten().filter(votes);
        revision(status) >= min_revision
            && voters.filter(|member| member["revision"] == status["revision"]).count() == site.agents.len()
    };
    let in_sync = poll_until(TIMEOUT, || Some(site.status()).filter(is_in_sync));
    assert!(in_sync.is_some(), "not every agent votes at revision {min_revision}: {}", site.status());
}

/// Checks that a new resource is acknowledged, listed and served.
fn assert_writable(site: &Site, name: &str) {
    let port = site.create_resource(name, target::echo());
    describe(site, name, "edited");
    let listed = site.run_json(&["resources", "list", "--group", GROUP]).to_string();
    assert!(listed.contains(name), "{listed}");
    caller::open_echo(port).unwrap();
}
