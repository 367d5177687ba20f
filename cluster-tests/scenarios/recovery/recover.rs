//! `warren recover` after permanent loss of quorum: a survivor becomes the only voter, and a former
//! member that returns rejoins.

use std::{fs, time::Duration};

use warren_testkit::{CliOutput, GROUP, Site, caller, eventually, target};

fn run_recover(site: &Site, agent: usize, extra: &[&str]) -> CliOutput {
    let data = site.agents[agent].data_dir();
    let mut args = vec!["recover", "--data-dir", data.to_str().unwrap()];
    args.extend(extra);
    site.run(&args)
}

#[test]
fn recover_rebuilds_group_from_survivor_and_former_member_rejoins() {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    // The survivor must have the resource, even if it is not the leader.
    site.wait_for_members(3);
    let running = run_recover(&site, 0, &["--yes"]);
    assert_eq!(running.code, 3, "{running:?}");
    assert!(
        running.stderr.contains("is in use by another process"),
        "{running:?}"
    );
    site.agents[0].process.kill();
    let unnecessary = run_recover(&site, 0, &["--yes"]);
    assert_eq!(unnecessary.code, 3, "{unnecessary:?}");
    assert!(
        unnecessary.stderr.contains("recovery is not needed"),
        "{unnecessary:?}"
    );

    // One member loses its disk. The other one returns after the recovery.
    site.agents[1].process.kill();
    site.agents[2].process.kill();
    fs::remove_dir_all(site.agents[1].data_dir()).unwrap();
    let dry_run = run_recover(&site, 0, &["--dry-run"])
        .assert_success()
        .try_json()
        .unwrap();
    assert_eq!(
        (&dry_run["recovered"], &dry_run["revision"]),
        (&false.into(), &1.into()),
        "{dry_run}"
    );
    assert_eq!(
        dry_run["members"].as_array().map(Vec::len),
        Some(3),
        "{dry_run}"
    );
    let unconfirmed = run_recover(&site, 0, &[]);
    assert_eq!(unconfirmed.code, 2, "{unconfirmed:?}");
    assert!(
        unconfirmed
            .stderr
            .contains(&format!("({}) at ", site.agents[1].id))
            && unconfirmed.stderr.contains("will lose its vote"),
        "{unconfirmed:?}"
    );
    let recovered = run_recover(&site, 0, &["--yes"])
        .assert_success()
        .try_json()
        .unwrap();
    assert_eq!(recovered["recovered"], true, "{recovered}");
    assert!(recovered["next_epoch"].as_u64() > Some(1), "{recovered}");
    assert!(
        run_recover(&site, 0, &["--yes"])
            .assert_success()
            .stdout
            .contains("\"recovered\": false"),
        "recovery is idempotent"
    );

    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    let late = site.create_resource("late", target::echo());
    caller::open_echo(late).unwrap();

    // Anyone with an agent's key could claim a recovery, so an admin confirms it. The former member
    // then discards its log and rejoins with the same ID.
    let survivor = site.agents[0].id.clone();
    let lost = site.agents[1].id.clone();
    site.run(&["groups", "recover", GROUP, "--agent", &survivor, "--yes"])
        .assert_success();
    site.run(&["agents", "revoke", &lost]).assert_success();
    site.agents[2].restart();
    eventually(
        "the former member learns of the recovery",
        Duration::from_secs(30),
        || {
            site.agents[2]
                .process
                .log()
                .contains("group continued without this agent, rejoining")
                .then_some(())
        },
    );
    site.wait_for_members(2);
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
        caller::open_echo(late).unwrap();
    }
    caller::open_echo(site.create_resource("later", target::echo())).unwrap();
    site.add_agent("agent-4", &[]);
    site.wait_for_members(3);
    let (status, _) = eventually("the group is healthy", Duration::from_secs(30), || {
        Some(site.status()).filter(|status| status["state"] == "healthy")
    });
    assert_eq!(status["revision"], 3, "{status}");
}
