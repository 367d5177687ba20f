//! A rolling upgrade under load, during which one agent is also downgraded.
//!
//! `WARREN_OLD_BIN` is the path of the older binary. `cluster-tests/upgrade/test-mixed-versions`
//! builds one and runs this test.

use std::{env, time::Duration};

use warren_testkit::{GROUP, LaunchEnv, Site, caller, eventually, load::SessionLoad, target};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than an agent needs to drain and exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);

/// Creates a resource and appends its name to `edits`.
fn write_config_change(site: &Site, edits: &mut Vec<String>) {
    let name = format!("edit-{}", edits.len());
    let create = [
        "resources",
        "create",
        &name,
        "--group",
        GROUP,
        "--target",
        "127.0.0.1:9",
    ];
    eventually(&format!("{name} is written"), TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
    edits.push(name);
}

/// Restarts one agent with another binary. Writes a config change while it is down, and another
/// afterward.
fn restart_agent_with_version(
    site: &mut Site,
    index: usize,
    place: &LaunchEnv,
    edits: &mut Vec<String>,
) {
    site.agents[index].process.terminate();
    site.agents[index].process.wait(SHUTDOWN_TIMEOUT);
    write_config_change(site, edits);
    site.agents[index].restart_in(place.clone());
    site.agents[index].process.wait_ready();
    site.wait_for_members(3);
    write_config_change(site, edits);
    site.wait_for_members(3);
}

#[test]
#[ignore = "needs an earlier binary; run `just test-mixed-versions COMMIT`"]
fn rolling_upgrade_and_downgrade_lose_no_session_or_config() {
    let old = env::var_os("WARREN_OLD_BIN").expect("WARREN_OLD_BIN must name an earlier binary");
    let old = LaunchEnv::with_binary(old);
    let new = LaunchEnv::default();
    let mut site = Site::builder().gateway_in(old.clone()).start();
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent_in(&old, name, &[]);
    }
    site.wait_for_members(3);
    let echo = site.create_resource("echo", target::echo());
    let mut edits = Vec::new();
    write_config_change(&site, &mut edits);

    site.upgrade_gateway(new.clone());
    site.wait_for_members(3);
    write_config_change(&site, &mut edits);
    eventually("callers are served", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });

    let opens = SessionLoad::opens(echo, 4, Duration::from_millis(40));
    for index in [0, 1] {
        restart_agent_with_version(&mut site, index, &new, &mut edits);
    }
    // Once all members support the newer version's features, the group's log may contain them. Then
    // a downgrade is no longer possible.
    restart_agent_with_version(&mut site, 1, &old, &mut edits);
    for index in [1, 2] {
        restart_agent_with_version(&mut site, index, &new, &mut edits);
    }
    let results = opens.finish();
    assert!(results.len() > 200, "{} sessions", results.len());
    let failed: Vec<_> = results
        .iter()
        .filter(|opened| opened.outcome.is_err())
        .collect();
    assert!(
        failed.is_empty(),
        "{} of {} failed: {failed:#?}",
        failed.len(),
        results.len()
    );

    let listed = site.run_list(&["resources", "list", "--group", GROUP]);
    for name in &edits {
        let known = listed
            .as_array()
            .unwrap()
            .iter()
            .any(|resource| resource["name"] == name.as_str());
        assert!(known, "{name} was written: {listed}");
    }
}
