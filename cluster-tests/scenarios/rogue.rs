//! A compromised agent sends false group snapshots. Callers, ports and other customers must be unaffected.

use std::{net::SocketAddr, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target, tls::Credentials};

mod agent;
mod forge;
mod lies;

use agent::{Identity, Rogue};
use lies::{Liar, Truth};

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
        let echo = site.resource("echo", target::echo());
        site.run(&["customers", "create", "acme"]).ok();
        site.run(&["groups", "create", "far", "--customer", "acme"]).ok();
        let token = site.json(&["tokens", "create", "--group", "far", "--customer", "acme"]);
        let mut far = site.start_agent("far-1", token["token"].as_str().unwrap(), &[]);
        far.process.ready();
        site.agents.push(far);
        let target = target::echo().to_string();
        let made = site.json(&["resources", "create", "--group", "far", "far-echo", "--target", &target]);
        let other = made["listen"].as_str().unwrap().parse().unwrap();
        Self { site, echo, other }
    }

    fn truth(&self) -> Truth {
        let agents = self.site.agents[..3].iter().map(|agent| agent.id.clone()).collect();
        Truth { agents, resources: vec!["echo".into()] }
    }

    /// Opens enough sessions for each agent to get one, and asserts that all succeed.
    fn are_well(&self) {
        for _ in 0..3 {
            caller::open_echo(self.echo).unwrap();
        }
        caller::open_echo(self.other).unwrap();
    }

    fn has_resources(&self, group: &str, expected: &[(&str, SocketAddr)]) {
        let listed = self.site.json(&["resources", "list", "--group", group]);
        let listed = listed.as_array().unwrap().iter();
        let listed: Vec<_> = listed
            .map(|resource| {
                (resource["name"].as_str().unwrap(), resource["listen"].as_str().unwrap().to_owned())
            })
            .collect();
        let expected: Vec<_> = expected.iter().map(|(name, listen)| (*name, listen.to_string())).collect();
        assert_eq!(listed, expected);
    }
}

#[test]
fn an_agent_that_only_enrolled_changes_nothing() {
    let victims = Victims::new();
    let site = &victims.site;
    let rogue = Rogue::connect(site, Identity::enrol(site, &site.token(&[])));
    for seed in 0..SEQUENCES {
        let mut liar = Liar::new(seed, victims.truth());
        for _ in 0..3 {
            rogue.say(liar.lie(&rogue.id));
        }
        victims.are_well();
    }
    assert!(rogue.is_connected());
    assert_eq!(rogue.sessions(), 0, "no caller was sent to it");
    victims.has_resources(GROUP, &[("echo", victims.echo)]);
    victims.has_resources("far", &[("far-echo", victims.other)]);
    let status = site.status();
    assert_eq!((&status["quorum"], &status["revision"]), (&true.into(), &1.into()), "{status}");
    let leads = site.agents[..3].iter().any(|agent| status["leader"] == agent.id.as_str());
    assert!(leads, "{status}");
    // Admins' edits still reach the real members.
    let late = site.resource("late", target::echo());
    caller::open_echo(late).unwrap();
    let told = site.json(&["audit", "list"]).to_string();
    assert!(!told.contains(&format!("agent {}", rogue.id)), "{told}");
}

#[test]
fn a_voter_that_lies_has_its_own_sessions_and_nothing_more() {
    let mut victims = Victims::new();
    let mut taken = victims.site.agents.remove(2);
    taken.process.kill();
    let rogue = Rogue::connect(&victims.site, Identity::stolen(&taken.id, &taken.data()));
    let truth = || {
        let mut truth = victims.truth();
        truth.agents.truncate(2);
        truth.agents.push(taken.id.clone());
        truth
    };
    for seed in 0..SEQUENCES {
        let mut liar = Liar::new(1_000 + seed, truth());
        for _ in 0..3 {
            rogue.say(liar.lie(&rogue.id));
        }
        victims.are_well();
    }
    // An agent's key is not enough to submit a change in an admin's name.
    let (id, key) = (rogue.id.clone(), Credentials::of_agent(&taken.data()));
    let forged = forge::resource(&mut victims.site, (&id, &key), "admin", "forged").unwrap();
    assert!(forged["answer"]["Err"]["not_permitted"].is_string(), "{forged}");
    let site = &victims.site;

    let echo = [("echo", victims.echo)];
    site.run(&["agents", "revoke", &rogue.id]).ok();
    eventually("the tunnel is closed", Duration::from_secs(5), || (!rogue.is_connected()).then_some(()));
    let before = rogue.sessions();
    for _ in 0..10 {
        victims.are_well();
    }
    assert_eq!(rogue.sessions(), before);
    // Ports that only this agent had reported are closed again.
    eventually("the fake resources are removed", Duration::from_secs(30), || {
        let listed = site.json(&["resources", "list", "--group", GROUP]);
        (listed.as_array().unwrap().len() == 1).then_some(())
    });
    victims.has_resources(GROUP, &echo);
    for agent in &site.agents[..2] {
        let served = site.spread("echo").get(&agent.id).copied().unwrap_or_default();
        assert!(served > 0, "{} serves", agent.id);
    }
    let refused = forge::resource(&mut victims.site, (&id, &key), "admin", "forged").unwrap_err();
    // The error depends on whether the group has already removed the revoked member.
    let is_out =
        |text: &str| ["is not a member of this group", "was revoked"].iter().any(|no| text.contains(no));
    assert!(is_out(&refused.to_string()), "{refused}");
}
