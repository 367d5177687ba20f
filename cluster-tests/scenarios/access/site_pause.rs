//! `warren agent pause` and `resume`.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{AgentProcess, GROUP, Site, assert_holds, caller, eventually, target};

use crate::{access::site_audit_log, availability::two_agents::ConfigWriter};

const TIMEOUT: Duration = Duration::from_secs(60);

fn run_at(site: &Site, agent: &AgentProcess, verb: &str) -> Value {
    site.run_json(&[
        "agent",
        verb,
        "--data-dir",
        agent.data_dir().to_str().unwrap(),
    ])
}

fn wait_for_paused(site: &Site, count: usize) {
    eventually(
        &format!("the gateway shows {count} paused agents"),
        TIMEOUT,
        || {
            let status = site.status();
            let paused = status["members"]
                .as_array()?
                .iter()
                .filter(|member| member.to_string().contains("paused by the site"));
            (paused.count() == count).then_some(())
        },
    );
}

fn assert_stays_closed(echo: SocketAddr) {
    assert_holds("no session opens", Duration::from_secs(1), || {
        caller::open_echo(echo).is_err()
    });
}

#[test]
fn pause_spreads_and_outlasts_a_recovery_by_the_cloud() {
    let mut site = Site::with_agents(3);
    let target = target::CountingEcho::new();
    let echo = site.create_resource("echo", target.address);
    ConfigWriter::default().assert_healed(&site, 3);
    let sessions: Vec<_> = (0..9).map(|_| caller::open_echo(echo).unwrap().0).collect();

    assert_eq!(run_at(&site, &site.agents[0], "pause")["paused"], true);
    sessions
        .into_iter()
        .for_each(|session| caller::expect_reset(session, TIMEOUT));
    eventually("the target has no connections", TIMEOUT, || {
        (target.open_connections() == 0).then_some(())
    });
    wait_for_paused(&site, 3);
    assert_stays_closed(echo);

    // The cloud removes the agent that paused, and restarts the group from another one.
    site.agents[..2]
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    site.run(&["agents", "revoke", &site.agents[0].id, "--force"])
        .assert_success();
    site.agents[2].restart();
    site.agents[2].process.wait_ready();
    eventually("the group is recovered", TIMEOUT, || {
        let output = site.run(&["groups", "recover", GROUP, "--yes"]);
        (output.code == 0 || output.stderr.contains("has quorum")).then_some(())
    });
    site.run(&["agents", "enable", &site.agents[2].id]);
    site.add_agent("newcomer", &[]);
    wait_for_paused(&site, 2);
    assert_stays_closed(echo);

    // Without a site key, only the agent that paused has the key that resumes the group.
    let resumed = run_at(&site, &site.agents[2], "resume");
    assert!(
        resumed["unconfirmed_agents"]
            .as_array()
            .unwrap()
            .contains(&json!("newcomer")),
        "{resumed}"
    );
    wait_for_paused(&site, 1);
    eventually("that agent serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    run_at(&site, &site.agents[3], "pause");
    wait_for_paused(&site, 2);
}

#[test]
fn any_agent_with_the_site_key_resumes_the_group() {
    let mut site = Site::builder().start();
    let key = site.site_key();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &["--site-key", &key]);
    }
    site.wait_for_members(2);
    let echo = site.create_resource("echo", target::echo());
    run_at(&site, &site.agents[0], "pause");
    wait_for_paused(&site, 2);
    assert_eq!(run_at(&site, &site.agents[1], "resume")["paused"], false);
    wait_for_paused(&site, 0);
    eventually("the group serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    assert_eq!(
        site_audit_log::search(&site, &["--event", "paused"])[0]["at_agent"],
        "agent-1"
    );
}

#[test(quick)]
fn stopped_agent_is_paused_before_it_serves() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    site.agents[0].process.kill();
    let unconfirmed = site.run(&[
        "agent",
        "pause",
        "--data-dir",
        site.agents[0].data_dir().to_str().unwrap(),
    ]);
    assert!(
        unconfirmed.code == 4 && unconfirmed.stderr.contains("not confirmed"),
        "{unconfirmed:?}"
    );
    site.agents[0].restart();
    assert_stays_closed(echo);
    wait_for_paused(&site, 1);
}
