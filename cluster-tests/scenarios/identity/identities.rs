//! Agent identities survive restores of either side and long outages, and a real copy is still
//! caught.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use serde_json::Value;
use warren_testkit::{
    FakeClock, GROUP, Site, caller, eventually, http, poll_until, target, warren_in,
};

use crate::{
    availability::two_agents::ConfigWriter, recovery::config_restore::wait_for_port_in_agents_file,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const DAY_S: i64 = 86_400;

#[test]
#[ignore = "needs libfaketime"]
fn restored_store_adopts_certificates_that_were_renewed_twice_since() {
    let (mut site, clock, echo) = site_in_the_past(12, "");
    export_store(&site);
    for days_ago in [8, 4] {
        renew_at(&mut site, &clock, days_ago);
    }
    import_store(&mut site);
    wait_for_audit(&site, "agents.adopt-certificate");
    renew_at(&mut site, &clock, 0);
    assert_serves_without_clone(&site, echo);
}

#[test]
fn restored_store_relearns_agents_groups_and_revocations() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    export_store(&site);
    let newcomer = site.add_agent("agent-3", &[]).id.clone();
    site.wait_for_members(3);
    let revoked = site.agents[1].id.clone();
    site.run(&["agents", "revoke", &revoked]).assert_success();
    let proofs = site.agents[0].data_dir().join("agent.revocations");
    // An earlier version stores no proofs, and fails below.
    poll_until(Duration::from_secs(10), || proofs.exists().then_some(()));
    site.run(&["groups", "create", "later"]).assert_success();
    let mut stranded = site.start_agent("agent-4", &site.create_token_for("later", &[]), &[]);
    let stranded_id = stranded.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();

    import_store(&mut site);
    wait_for_status(&site, &revoked, "revoked");
    wait_for_status(&site, &newcomer, "active");
    // The group may have been deleted after the backup, which only an admin knows.
    wait_for_status(&site, &stranded_id, "awaiting_approval");
    site.run(&["agents", "approve", &stranded_id])
        .assert_success();
    wait_for_status(&site, &stranded_id, "active");
    assert_eq!(show(&site, &stranded_id)["group"], "later");
    site.wait_for_members(2);
    assert_serves_without_clone(&site, echo);
}

#[test]
fn store_that_predates_both_agents_lets_the_survivor_continue() {
    let mut site = Site::with_agents(1);
    let mut writer = ConfigWriter::default();
    export_store(&site);
    let [survivor, lost] = ["agent-2", "agent-3"].map(|name| site.add_agent(name, &[]).id.clone());
    site.wait_for_members(3);
    let first = site.agents[0].id.clone();
    site.run(&["agents", "revoke", &first]).assert_success();
    site.agents.remove(0);
    eventually("the first agent is removed", TIMEOUT, || {
        site.member(&first).is_null().then_some(())
    });
    writer.assert_healed(&site, 2);
    let echo = site.create_resource("echo", target::echo());
    wait_for_port_in_agents_file(&site, 0, echo);
    let proofs = site.agents[0].data_dir().join("agent.revocations");
    eventually(
        "the survivor has the proof of the revocation",
        TIMEOUT,
        || proofs.exists().then_some(()),
    );

    site.kill_gateway();
    site.agents.truncate(1);
    import_store(&mut site);
    wait_for_status(&site, &survivor, "awaiting_approval");
    site.run(&["agents", "approve", &survivor]).assert_success();
    wait_for_audit(&site, "config.recover");
    wait_for_status(&site, &first, "revoked");
    // Every member that the store knows is revoked, but this agent must not start a second Raft
    // log.
    let _newcomer = site.start_agent("agent-4", &site.create_token(&["--allow-relay"]), &[]);
    writer.assert_healed(&site, 2);
    caller::open_echo(echo).unwrap();

    site.run(&["agents", "revoke", &lost]).assert_success();
    eventually("the lost agent is removed", TIMEOUT, || {
        site.member(&lost).is_null().then_some(())
    });
}

#[test]
fn agent_from_before_a_second_bootstrap_joins_with_its_config() {
    let mut site = Site::builder().start();
    export_store(&site);
    let old = site.add_agent("old", &[]).id.clone();
    let first = site.create_resource("first", target::echo());
    wait_for_port_in_agents_file(&site, 0, first);

    // Nothing that is running knows that the group has a Raft log.
    site.agents[0].process.kill();
    import_store(&mut site);
    site.add_agent("new", &[]);
    let second = site.create_resource("second", target::echo());
    site.agents[0].restart();
    wait_for_status(&site, &old, "awaiting_approval");
    site.run(&["agents", "approve", &old]).assert_success();
    ConfigWriter::default().assert_healed(&site, 2);
    for port in [first, second] {
        eventually("the resource serves", TIMEOUT, || {
            caller::open_echo(port).ok()
        });
    }
}

#[test]
fn new_agent_does_not_bootstrap_while_a_forgotten_agent_awaits_approval() {
    let mut site = Site::builder().start();
    export_store(&site);
    site.run(&["groups", "create", "later"]).assert_success();
    let mut forgotten = site.start_agent("old", &site.create_token_for("later", &[]), &[]);
    let id = forgotten.process.wait_ready()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let target = target::echo().to_string();
    site.run(&[
        "resources",
        "create",
        "echo",
        "--group",
        "later",
        "--target",
        &target,
    ])
    .assert_success();

    import_store(&mut site);
    wait_for_status(&site, &id, "awaiting_approval");
    let newcomer = site.start_agent("new", &site.create_token_for("later", &[]), &[]);
    let has_bootstrapped = || newcomer.process.log().contains("bootstrapping the group");
    eventually("the new agent has tried to join", TIMEOUT, || {
        (has_bootstrapped() || newcomer.process.log().contains("failed to join")).then_some(())
    });
    assert!(!has_bootstrapped(), "the group has two Raft logs");

    site.run(&["agents", "approve", &id]).assert_success();
    eventually("both agents serve the resource", TIMEOUT, || {
        let resource = site.api.try_get("groups/later/resources/echo")?;
        (resource["healthy_agents"] == 2).then_some(())
    });
    assert!(!has_bootstrapped(), "the group has two Raft logs");
}

#[test]
#[ignore = "needs libfaketime"]
fn expired_certificate_is_renewed_within_grace_period_or_after_approval() {
    let (mut site, clock, echo) = site_in_the_past(60, "certificate_grace_period: 20d\n");
    let id = site.agents[0].id.clone();
    let old_ca = fs::read(site.ca_path()).unwrap();
    // The whole site is off for ten days, and misses a CA rotation.
    site.agents[0].process.kill();
    site.kill_gateway();
    clock.set_offset(-50 * DAY_S);
    for step in ["begin", "force-finish"] {
        let mut rotate = warren_in(&clock.launch_env());
        rotate
            .args(["gateway", "--rotate-ca", step, "--data-dir"])
            .arg(site.path("gateway/data"));
        assert!(rotate.output().unwrap().status.success(), "{step}");
    }
    site.restart_gateway();
    // The agent reads the gateway's own CA file, and must not find the new CA there.
    let new_ca = fs::read(site.ca_path()).unwrap();
    fs::write(site.ca_path(), old_ca).unwrap();
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    fs::write(site.ca_path(), new_ca).unwrap();
    wait_for_status(&site, &id, "active");
    assert_serves_without_clone(&site, echo);

    let metrics = site.agents[0].process.address("metrics");
    site.agents[0].process.freeze();
    site.kill_gateway();
    clock.set_offset(0);
    site.restart_gateway();
    site.agents[0].process.thaw();
    let command = format!("warren agents approve {id}");
    eventually("the agent is not ready, and names the fix", TIMEOUT, || {
        let (status, body) = http::get(metrics, "/readyz").ok()?;
        (status == 503 && body.contains("certificate expired") && body.contains(&command))
            .then_some(())
    });
    assert!(
        show(&site, &id).to_string().contains("certificate_expired"),
        "{}",
        show(&site, &id)
    );
    site.run(&["agents", "approve", &id]).assert_success();
    wait_for_status(&site, &id, "active");
    assert_serves_without_clone(&site, echo);
    eventually("the agent is ready", TIMEOUT, || {
        (http::get(metrics, "/readyz").ok()?.0 == 200).then_some(())
    });
}

#[test]
#[ignore = "needs libfaketime"]
fn agent_restored_with_an_expired_certificate_is_not_a_clone() {
    let (mut site, clock, echo) = site_in_the_past(8, "");
    let id = site.agents[0].id.clone();
    let data = site.agents[0].data_dir();
    let snapshot = site.path("snapshot");
    site.agents[0].process.kill();
    copy_dir(&data, &snapshot);
    for days_ago in [4, 0] {
        renew_at(&mut site, &clock, days_ago);
    }
    site.agents[0].process.kill();
    copy_dir(&snapshot, &data);
    site.agents[0].restart();
    wait_for_audit(&site, "agents.restore-detected");
    wait_for_status(&site, &id, "active");
    assert!(show(&site, &id)["restore_detect_time"].is_string());
    assert_serves_without_clone(&site, echo);
}

#[test]
#[ignore = "needs libfaketime"]
fn flagged_agent_that_is_restored_renews_without_an_admin() {
    let (mut site, clock, echo) = site_in_the_past(8, "");
    let id = site.agents[0].id.clone();
    let data = site.agents[0].data_dir();
    let snapshot = site.path("snapshot");
    site.agents[0].process.kill();
    copy_dir(&data, &snapshot);
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    eventually("the original is connected", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    let copy = site.copy_agent(0, "copy");
    wait_for_audit(&site, "agents.clone-detected");
    drop(copy);
    site.agents[0].process.kill();
    copy_dir(&snapshot, &data);
    // The snapshot's certificate has expired by now.
    renew_at(&mut site, &clock, 0);
    eventually("sessions are served", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    assert!(
        show(&site, &id)["clone_detect_time"].is_string(),
        "the flag stays for an admin to see"
    );
}

#[test]
fn running_copy_is_refused_and_the_flag_can_be_cleared() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let follower = 1 - site.leader_index();
    let id = site.agents[follower].id.clone();
    let mut sessions: Vec<_> = (0..6).map(|_| caller::open_echo(echo).unwrap().0).collect();
    let mut copy = site.copy_agent(follower, "copy");
    eventually("status shows the clone", TIMEOUT, || {
        site.run_text(&["agents", "show", &id])
            .stdout
            .contains("warren agents clear-clone")
            .then_some(())
    });
    eventually("the copy logs why it is refused", TIMEOUT, || {
        copy.process
            .log()
            .contains("another process is using this agent's identity")
            .then_some(())
    });
    // Uninstalling the copy must not remove the original from the group.
    fs::write(site.path("copy/data/leave-requested"), "").unwrap();
    copy.process.terminate();
    eventually("the copy exits", TIMEOUT, || copy.process.exit_status());
    assert!(
        copy.process.log().contains("not leaving the group"),
        "{}",
        copy.process.log()
    );
    assert!(
        sessions
            .iter_mut()
            .all(|session| caller::round_trip(session, b"undisturbed").is_ok())
    );
    site.run(&["agents", "clear-clone", &id]).assert_success();
    site.wait_for_members(2);
    site.create_resource("after", target::echo());
    site.agents[follower].restart();
    site.agents[follower].process.wait_ready();
    site.wait_for_members(2);
    assert!(show(&site, &id)["clone_detect_time"].is_null());
    wait_for_audit(&site, "agents.clear-clone");
}

#[test]
fn displaced_copy_leaves_the_group_to_the_original() {
    let mut site = Site::with_agents(2);
    let mut writer = ConfigWriter::default();
    writer.assert_healed(&site, 2);
    let follower = 1 - site.leader_index();
    let mut copy = site.copy_agent(follower, "copy");
    wait_for_audit(&site, "agents.clone-detected");
    // The copy runs while the original is offline, so the other agent replicates to it.
    site.agents[follower].process.kill();
    copy.restart();
    copy.process.wait_ready();
    let id = copy.id.clone();
    writer.wait_until_writable(&site);
    let is_current = |site: &Site| site.member(&id)["revision"] == site.status()["revision"];
    eventually("the copy has the change", TIMEOUT, || {
        is_current(&site).then_some(())
    });

    let earlier = copy.process.log().len();
    site.agents[follower].restart();
    site.agents[follower].process.wait_ready();
    writer.wait_until_writable(&site);
    eventually("the original has the changes", 2 * TIMEOUT, || {
        is_current(&site).then_some(())
    });
    eventually("the copy stops voting", 2 * TIMEOUT, || {
        copy.process.log()[earlier..]
            .contains("Raft suspended")
            .then_some(())
    });
}

#[test]
fn copies_that_take_turns_are_a_clone() {
    let mut site = Site::with_agents(1);
    let data = site.agents[0].data_dir();
    let old = site.path("old");
    let new = site.path("new");
    let id = site.agents[0].id.clone();
    let run = |site: &mut Site| {
        site.agents[0].restart();
        site.agents[0].process.wait_ready();
        site.agents[0].process.kill();
    };
    site.agents[0].process.kill();
    copy_dir(&data, &old);
    run(&mut site);
    copy_dir(&data, &new);
    copy_dir(&old, &data);
    run(&mut site);
    wait_for_audit(&site, "agents.restore-detected");
    assert!(show(&site, &id)["clone_detect_time"].is_null());
    copy_dir(&new, &data);
    run(&mut site);
    wait_for_audit(&site, "agents.clone-detected");
}

#[test]
fn ambiguous_name_says_which_agent_is_offline() {
    let mut site = Site::with_agents(1);
    let old = site.agents[0].id.clone();
    site.agents[0].process.kill();
    fs::remove_dir_all(site.agents[0].data_dir()).unwrap();
    site.agents[0].restart();
    for scope in [&[][..], &["--group", GROUP][..]] {
        let args = [&["agents", "revoke", "agent-1"][..], scope].concat();
        eventually("both agents are listed", TIMEOUT, || {
            let has_namesake = site.api.list("agents").as_array()?.len() == 2;
            let error = has_namesake.then(|| site.run(&args).stderr)?;
            (error.contains(&format!("{old} (offline, last seen ")) && error.contains("(online"))
                .then_some(())
        });
    }
}

/// Starts a site with one agent and one resource, whose clock is `days_ago` behind.
fn site_in_the_past(days_ago: i64, gateway_config: &str) -> (Site, FakeClock, SocketAddr) {
    let clock = FakeClock::new();
    clock.set_offset(-days_ago * DAY_S);
    let config = format!("certificate_lifetime: 7d\n{gateway_config}");
    let mut site = Site::builder()
        .gateway_config(&config)
        .gateway_in(clock.launch_env())
        .start();
    site.add_agent_in(&clock.launch_env(), "agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    (site, clock, echo)
}

/// Moves the clock forward, and restarts the first agent so that it notices at once and renews.
fn renew_at(site: &mut Site, clock: &FakeClock, days_ago: i64) {
    let path = site.agents[0].data_dir().join("agent.crt");
    let before = fs::read(&path).unwrap();
    site.agents[0].process.kill();
    clock.set_offset(-days_ago * DAY_S);
    for _ in 0..2 {
        // The second start presents the new certificate.
        site.agents[0].restart();
        let renewed = poll_until(TIMEOUT, || (fs::read(&path).ok()? != before).then_some(()));
        assert!(
            renewed.is_some(),
            "no renewal {days_ago} days ago:\n{}",
            site.agents[0].process.log()
        );
        site.agents[0].process.wait_ready();
    }
}

fn run_store_command(site: &Site, flag: &str) {
    let data = site.path("gateway/data");
    let file = site.path("store.jsonl");
    site.run(&[
        "gateway",
        "--data-dir",
        data.to_str().unwrap(),
        flag,
        file.to_str().unwrap(),
    ])
    .assert_success();
}

fn export_store(site: &Site) {
    drop(fs::remove_file(site.path("store.jsonl")));
    run_store_command(site, "--export");
}

/// Restores the store on a gateway that has also lost its revocation journal.
fn import_store(site: &mut Site) {
    site.kill_gateway();
    for name in [
        "gateway.db",
        "gateway.db-wal",
        "gateway.db-shm",
        "revocations.journal",
    ] {
        drop(fs::remove_file(site.path("gateway/data").join(name)));
    }
    run_store_command(site, "--import");
    site.restart_gateway();
}

/// Replaces the directory `to` with a copy of `from`.
fn copy_dir(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let name = entry.unwrap().file_name();
        fs::copy(from.join(&name), to.join(&name)).unwrap();
    }
}

fn show(site: &Site, id: &str) -> Value {
    site.api
        .try_get(&format!("agents/{id}"))
        .unwrap_or_default()
}

fn wait_for_status(site: &Site, id: &str, status: &str) {
    let reached = poll_until(TIMEOUT, || {
        (show(site, id)["status"] == status).then_some(())
    });
    assert!(
        reached.is_some(),
        "{id} is not {status}: {}\n{}",
        show(site, id),
        site.gateway.log()
    );
}

fn audit_log(site: &Site) -> String {
    site.api.list("audit").to_string()
}

fn wait_for_audit(site: &Site, action: &str) {
    let found = poll_until(TIMEOUT, || audit_log(site).contains(action).then_some(()));
    assert!(found.is_some(), "no `{action}` in {}", audit_log(site));
}

fn assert_serves_without_clone(site: &Site, echo: SocketAddr) {
    eventually("sessions are served", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    assert!(
        !audit_log(site).contains("agents.clone-detected"),
        "{}",
        audit_log(site)
    );
}
