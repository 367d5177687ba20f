//! A rolling upgrade under load, during which one agent is also downgraded.
//!
//! `WARREN_OLD_BIN` is the path of the older binary. `cluster-tests/upgrade/test-mixed-versions` builds one
//! and runs this test.

use std::{env, time::Duration};

use warren_testkit::{GROUP, Place, Site, caller, eventually, opens::Opens, target};

const SOON: Duration = Duration::from_secs(30);
/// Longer than an agent needs to drain and exit.
const STOPS_WITHIN: Duration = Duration::from_secs(40);

/// Creates a resource and appends its name to `edits`.
fn edit(site: &Site, edits: &mut Vec<String>) {
    let name = format!("edit-{}", edits.len());
    let create = ["resources", "create", &name, "--group", GROUP, "--target", "127.0.0.1:9"];
    eventually(&format!("{name} is written"), SOON, || site.run(&create).was_made().then_some(()));
    edits.push(name);
}

/// Restarts one agent with another binary. Writes a config change while it is down, and another afterward.
fn change(site: &mut Site, index: usize, place: &Place, edits: &mut Vec<String>) {
    site.agents[index].process.terminate();
    site.agents[index].process.wait(STOPS_WITHIN);
    edit(site, edits);
    site.agents[index].start_in(place.clone());
    site.agents[index].process.ready();
    site.wait_for_members(3);
    edit(site, edits);
    site.wait_for_members(3);
}

#[test]
#[ignore = "needs an earlier binary; run `just test-mixed-versions COMMIT`"]
fn a_site_is_upgraded_piece_by_piece_and_one_agent_goes_back() {
    let old = env::var_os("WARREN_OLD_BIN").expect("WARREN_OLD_BIN must name an earlier binary");
    let (old, new) = (Place::running(old), Place::default());
    let mut site = Site::builder().gateway_in(old.clone()).start();
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent_in(&old, name, &[]);
    }
    site.wait_for_members(3);
    let echo = site.resource("echo", target::echo());
    let mut edits = Vec::new();
    edit(&site, &mut edits);

    site.upgrade_gateway(new.clone());
    site.wait_for_members(3);
    edit(&site, &mut edits);
    eventually("callers are served", SOON, || caller::open_echo(echo).ok());

    let opens = Opens::start(echo, 4, Duration::from_millis(40));
    for index in [0, 1] {
        change(&mut site, index, &new, &mut edits);
    }
    // Once all members support the newer version's features, the group's log may contain them. Then a
    // downgrade is no longer possible.
    change(&mut site, 1, &old, &mut edits);
    for index in [1, 2] {
        change(&mut site, index, &new, &mut edits);
    }
    let done = opens.finish();
    assert!(done.len() > 200, "{} sessions", done.len());
    let failed: Vec<_> = done.iter().filter(|opened| opened.outcome.is_err()).collect();
    assert!(failed.is_empty(), "{} of {} failed: {failed:#?}", failed.len(), done.len());

    let listed = site.json(&["resources", "list", "--group", GROUP]);
    for name in &edits {
        let known = listed.as_array().unwrap().iter().any(|resource| resource["name"] == name.as_str());
        assert!(known, "{name} was written: {listed}");
    }
}
