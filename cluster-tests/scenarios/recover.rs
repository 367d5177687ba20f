//! `warren recover` after permanent loss of quorum: a survivor forms a new group, which excludes the former
//! members.

use std::{fs, time::Duration};

use warren_testkit::{Answer, GROUP, Site, caller, eventually, target};

fn recover(site: &Site, agent: usize, more: &[&str]) -> Answer {
    let data = site.agents[agent].data();
    let mut args = vec!["recover", "--data-dir", data.to_str().unwrap()];
    args.extend(more);
    site.run(&args)
}

#[test]
fn a_survivor_becomes_the_group_and_a_former_member_stays_out() {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let running = recover(&site, 0, &["--yes"]);
    assert_eq!(running.code, 3, "{running:?}");
    assert!(running.stderr.contains("is in use by another process"), "{running:?}");
    site.agents[0].process.kill();
    let needless = recover(&site, 0, &["--yes"]);
    assert_eq!(needless.code, 3, "{needless:?}");
    assert!(needless.stderr.contains("recovery is not needed"), "{needless:?}");

    // One member loses its disk. The other one returns after the recovery.
    site.agents[1].process.kill();
    site.agents[2].process.kill();
    fs::remove_dir_all(site.agents[1].data()).unwrap();
    let shown = recover(&site, 0, &["--dry-run"]).ok().try_json().unwrap();
    assert_eq!((&shown["recovered"], &shown["revision"]), (&false.into(), &1.into()), "{shown}");
    assert_eq!(shown["members"].as_array().map(Vec::len), Some(3), "{shown}");
    let unasked = recover(&site, 0, &[]);
    assert_eq!(unasked.code, 2, "{unasked:?}");
    assert!(
        unasked.stderr.contains(&format!("({}) at ", site.agents[1].id))
            && unasked.stderr.contains("will be removed permanently"),
        "{unasked:?}"
    );
    let done = recover(&site, 0, &["--yes"]).ok().try_json().unwrap();
    assert_eq!(done["recovered"], true, "{done}");
    assert!(done["next_epoch"].as_u64() > Some(1), "{done}");
    assert!(
        recover(&site, 0, &["--yes"]).ok().stdout.contains("\"recovered\": false"),
        "recovery is idempotent"
    );

    site.agents[0].restart();
    site.agents[0].process.ready();
    let late = site.resource("late", target::echo());
    caller::open_echo(late).unwrap();

    // Anyone with an agent's key could claim a recovery, so the former member keeps running until an admin
    // revokes it.
    site.agents[2].restart();
    eventually("the former member learns of the recovery", Duration::from_secs(30), || {
        site.agents[2].process.log().contains("waiting for the gateway to confirm").then_some(())
    });
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
        caller::open_echo(late).unwrap();
    }
    caller::open_echo(site.resource("later", target::echo())).unwrap();

    for lost in [1, 2] {
        let id = site.agents[lost].id.clone();
        site.run(&["agents", "revoke", &id]).ok();
    }
    eventually("the agent logs its revocation", Duration::from_secs(30), || {
        site.agents[2].process.log().contains("this agent has been revoked").then_some(())
    });
    let former = site.agents[2].id.clone();
    let before = site.spread("echo").get(&former).copied();
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
    }
    assert_eq!(site.spread("echo").get(&former).copied(), before, "it carries no session");
    let status = site.status();
    assert_eq!(status["leader"], site.agents[0].id.as_str(), "{status}");
    for name in ["agent-4", "agent-5"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(3);
    let status = site.json(&["groups", "status", GROUP]);
    assert_eq!((&status["state"], &status["revision"]), (&"healthy".into(), &3.into()), "{status}");
}
