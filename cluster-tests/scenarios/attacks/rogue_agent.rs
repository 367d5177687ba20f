//! A compromised agent sends false group snapshots. Callers, ports and other customers must be
//! unaffected.

use std::{net::SocketAddr, time::Duration};

use warren_api::v1::{GroupSnapshot, Member};
use warren_testkit::{GROUP, Site, caller, eventually, http, target, tls::AgentCredentials};

mod agent;
mod false_snapshots;
mod forged_requests;

use agent::{AgentIdentity, RogueAgent};
use false_snapshots::{RealNames, SnapshotGenerator};

/// The number of random sequences, each with three false snapshots.
const SEQUENCES: u64 = 110;

/// The attack's targets: a group with a resource, and another customer's group.
struct Victims {
    site: Site,
    echo: SocketAddr,
    other: SocketAddr,
}

impl Victims {
    fn new() -> Self {
        let mut site = Site::with_agents(3);
        let echo = site.create_resource("echo", target::echo());
        site.run(&["customers", "create", "acme"]).assert_success();
        site.run(&["groups", "create", "far", "--customer", "acme"])
            .assert_success();
        let token = site.run_json(&["tokens", "create", "--group", "far", "--customer", "acme"]);
        let mut far = site.start_agent("far-1", token["token"].as_str().unwrap(), &[]);
        far.process.wait_ready();
        site.agents.push(far);
        let target = target::echo().to_string();
        let created = site.run_json(&[
            "resources",
            "create",
            "--group",
            "far",
            "far-echo",
            "--target",
            &target,
        ]);
        let other: SocketAddr = created["listen"].as_str().unwrap().parse().unwrap();
        // If the gateway had no report from the agent yet, the resource is applied in the
        // background.
        eventually("the other group serves", Duration::from_secs(30), || {
            caller::open_echo(other).ok()
        });
        Self { site, echo, other }
    }

    fn real_names(&self) -> RealNames {
        let agents = self.site.agents[..3]
            .iter()
            .map(|agent| agent.id.clone())
            .collect();
        RealNames {
            agents,
            resources: vec!["echo".into()],
        }
    }

    /// Opens enough sessions for each agent to get one, and asserts that all succeed.
    fn assert_sessions_open(&self) {
        for _ in 0..3 {
            caller::open_echo(self.echo).unwrap();
        }
        caller::open_echo(self.other).unwrap();
    }

    fn assert_resources(&self, group: &str, expected: &[(&str, SocketAddr)]) {
        let listed = self.site.run_list(&["resources", "list", "--group", group]);
        let listed = listed.as_array().unwrap().iter();
        let listed: Vec<_> = listed
            .map(|resource| {
                (
                    resource["name"].as_str().unwrap(),
                    resource["listen"].as_str().unwrap().to_owned(),
                )
            })
            .collect();
        let expected: Vec<_> = expected
            .iter()
            .map(|(name, listen)| (*name, listen.to_string()))
            .collect();
        assert_eq!(listed, expected);
    }
}

#[test]
fn false_reports_from_non_member_agent_have_no_effect() {
    let victims = Victims::new();
    let site = &victims.site;
    let rogue = RogueAgent::connect(site, AgentIdentity::enroll(site, &site.create_token(&[])));
    for seed in 0..SEQUENCES {
        let mut generator = SnapshotGenerator::new(seed, victims.real_names());
        for _ in 0..3 {
            rogue.send_snapshot(generator.false_snapshot(&rogue.id));
        }
        victims.assert_sessions_open();
    }
    assert!(rogue.is_connected());
    assert_eq!(rogue.session_count(), 0, "no caller was sent to it");
    victims.assert_resources(GROUP, &[("echo", victims.echo)]);
    victims.assert_resources("far", &[("far-echo", victims.other)]);
    let status = site.status();
    assert_eq!(
        (&status["quorum"], &status["revision"]),
        (&true.into(), &1.into()),
        "{status}"
    );
    let has_honest_leader = site.agents[..3]
        .iter()
        .any(|agent| status["leader"] == agent.id.as_str());
    assert!(has_honest_leader, "{status}");
    // Admins' edits still reach the real members.
    let late = site.create_resource("late", target::echo());
    caller::open_echo(late).unwrap();
    let audit = site.api.list("audit").to_string();
    assert!(!audit.contains(&format!("agent {}", rogue.id)), "{audit}");
}

#[test]
fn false_reports_from_voter_affect_only_its_own_sessions() {
    let mut victims = Victims::new();
    let mut compromised = victims.site.agents.remove(2);
    compromised.process.kill();
    let rogue = RogueAgent::connect(
        &victims.site,
        AgentIdentity::from_data_dir(&compromised.id, &compromised.data_dir()),
    );
    let real_names = || {
        let mut real_names = victims.real_names();
        real_names.agents.truncate(2);
        real_names.agents.push(compromised.id.clone());
        real_names
    };
    for seed in 0..SEQUENCES {
        let mut generator = SnapshotGenerator::new(1_000 + seed, real_names());
        for _ in 0..3 {
            rogue.send_snapshot(generator.false_snapshot(&rogue.id));
        }
        victims.assert_sessions_open();
    }
    // An agent's key is not enough to submit a change in an admin's name.
    let id = rogue.id.clone();
    let key = AgentCredentials::load(&compromised.data_dir());
    let forged = forged_requests::propose_config(&mut victims.site, (&id, &key)).unwrap();
    assert_eq!(forged["Err"], "bad_gateway_signature", "{forged}");
    let site = &victims.site;

    let echo = [("echo", victims.echo)];
    site.run(&["agents", "revoke", &rogue.id]).assert_success();
    eventually("the tunnel is closed", Duration::from_secs(5), || {
        (!rogue.is_connected()).then_some(())
    });
    let before = rogue.session_count();
    for _ in 0..10 {
        victims.assert_sessions_open();
    }
    assert_eq!(rogue.session_count(), before);
    victims.assert_resources(GROUP, &echo);
    for agent in &site.agents[..2] {
        let served = site
            .sessions_per_member("echo")
            .get(&agent.id)
            .copied()
            .unwrap_or_default();
        assert!(served > 0, "{} serves", agent.id);
    }
    let refused = forged_requests::propose_config(&mut victims.site, (&id, &key)).unwrap_err();
    // The error depends on whether the group has already removed the revoked member.
    let is_rejected = |text: &str| {
        ["is not a member of this group", "was revoked"]
            .iter()
            .any(|no| text.contains(no))
    };
    assert!(is_rejected(&refused.to_string()), "{refused}");
}

#[test]
fn snapshot_that_would_expand_in_memory_is_rejected_before_decoding() {
    let mut site = Site::builder().start();
    let metrics = site.gateway.address("metrics");
    let rogue = RogueAgent::connect(&site, AgentIdentity::enroll(&site, &site.create_token(&[])));
    // Only the first snapshot has a deadline, which encoding the large one can exceed on a busy
    // machine.
    rogue.send_snapshot(GroupSnapshot::default());
    rogue.send_snapshot(GroupSnapshot {
        members: vec![Member::default(); 600_000],
        ..Default::default()
    });
    eventually("the snapshot is rejected", Duration::from_secs(30), || {
        let count = http::sum_samples(
            &http::metrics(metrics),
            "warren_gateway_rejected_total",
            "invalid_snapshot",
        );
        (count > 0.0 && site.gateway.log().contains("too many fields")).then_some(())
    });
    eventually("status names the cause", Duration::from_secs(30), || {
        site.api
            .get(&format!("agents/{}", rogue.id))
            .to_string()
            .contains("report_rejected")
            .then_some(())
    });
}
