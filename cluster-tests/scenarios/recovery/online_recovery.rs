//! Recovery from the gateway of a larger group that has lost its majority, while the survivors keep
//! running.

use std::time::Duration;

use warren_testkit::{GROUP, Site, caller, eventually, target};

use crate::availability::two_agents::ConfigWriter;

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn admin_recovers_a_group_of_five_without_interrupting_sessions() {
    let mut site = Site::with_agents(5);
    let mut writer = ConfigWriter::default();
    let echo = site.create_resource("echo", target::echo());
    writer.assert_healed(&site, 5);
    let unnecessary = site.run(&["groups", "recover", GROUP, "--yes"]);
    assert!(
        unnecessary.code == 3 && unnecessary.stderr.contains("has quorum"),
        "{unnecessary:?}"
    );

    site.agents[..3]
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    let (plan, _) = eventually("the group can be recovered", TIMEOUT, || {
        let output = site.run(&["groups", "recover", GROUP, "--dry-run"]);
        output.try_json().filter(|_| output.code == 0)
    });
    assert_eq!(
        (&plan["recovered"], &plan["behind"]),
        (&false.into(), &false.into()),
        "{plan}"
    );
    assert!(
        site.agents[3..]
            .iter()
            .any(|agent| plan["survivor"] == agent.id.as_str()),
        "{plan}"
    );
    let unconfirmed = site.run(&["groups", "recover", GROUP]);
    assert!(
        unconfirmed.code == 2 && unconfirmed.stderr.contains("only voter"),
        "{unconfirmed:?}"
    );
    assert!(!writer.try_write(&site), "nothing has changed so far");

    let mut sessions: Vec<_> = (0..8).map(|_| caller::open_echo(echo).unwrap().0).collect();
    let recovered = site.run_json(&["groups", "recover", GROUP, "--yes"]);
    assert_eq!(recovered["recovered"], true, "{recovered}");
    writer.assert_healed(&site, 2);
    sessions
        .iter_mut()
        .for_each(|session| caller::round_trip(session, b"still there?").unwrap());
    let audit = site.api.list("audit").to_string();
    assert!(
        audit.contains("groups.recover") && audit.contains("groups.start-epoch"),
        "{audit}"
    );

    // Together, the former members are a majority of the old epoch.
    site.agents[..3]
        .iter_mut()
        .for_each(|agent| agent.restart());
    writer.assert_healed(&site, 5);
}

#[test]
fn revoking_the_lost_voters_recovers_the_group() {
    let mut site = Site::with_agents(3);
    let mut writer = ConfigWriter::default();
    writer.assert_healed(&site, 3);
    site.agents[..2]
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    for agent in &site.agents[..2] {
        site.run(&["agents", "revoke", &agent.id]).assert_success();
    }
    writer.wait_until_writable(&site);
    site.add_agent("replacement", &[]);
    writer.assert_healed(&site, 2);
}
