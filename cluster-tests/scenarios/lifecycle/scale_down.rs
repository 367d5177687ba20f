//! Scaling down a StatefulSet: the removed agents leave the group, but agents that only restart do
//! not.

use std::{fs, time::Duration};

use warren_testkit::{FakeKubernetesApi, GROUP, Site, caller, eventually, target};

use crate::availability::two_agents::ConfigWriter;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the IDs of the agents that the gateway has revoked.
fn revoked_agent_ids(site: &Site) -> Vec<String> {
    let agents = site.api.list(&format!("agents?group={GROUP}"));
    let agents = agents
        .as_array()
        .unwrap()
        .iter()
        .filter(|agent| agent["status"] == "revoked");
    agents
        .map(|agent| agent["id"].as_str().unwrap().to_owned())
        .collect()
}

/// Starts a group whose agents are the pods of a StatefulSet.
fn start_stateful_set(replicas: u8) -> (Site, FakeKubernetesApi) {
    let mut site = Site::builder().start();
    let kubernetes = FakeKubernetesApi::start("warren", replicas.into(), &site.path("account"));
    let file = site.path("agent.yaml");
    let api = kubernetes.address();
    let account = site.path("account");
    fs::write(
        &file,
        format!(
            "kubernetes: {{api_server: '{api}', service_account_dir: {}}}\n",
            account.display()
        ),
    )
    .unwrap();
    for ordinal in 0..replicas {
        let name = format!("warren-{ordinal}");
        let pod = format!("site/warren-{ordinal}");
        site.add_agent(
            &name,
            &[
                "--drain-timeout",
                "2s",
                "--pod",
                &pod,
                "--config",
                file.to_str().unwrap(),
            ],
        );
    }
    site.wait_for_members(replicas.into());
    (site, kubernetes)
}

#[test]
fn scale_down_without_quorum_is_completed_by_the_gateway() {
    let (mut site, kubernetes) = start_stateful_set(3);
    // Without the remaining agent, the group cannot spare either of the others.
    site.agents[0].process.freeze();
    kubernetes.scale(1);
    site.agents[1..]
        .iter()
        .for_each(|agent| agent.process.terminate());
    for agent in &mut site.agents[1..] {
        assert!(
            agent.process.wait(TIMEOUT).success(),
            "{}",
            agent.process.log()
        );
    }
    site.agents[0].process.thaw();
    assert_eq!(
        revoked_agent_ids(&site).len(),
        2,
        "{}",
        site.agents[1].process.log()
    );
    ConfigWriter::default().assert_healed(&site, 1);
}

#[test]
fn scaled_down_agents_leave_group_and_rejoin_with_new_ids() {
    let (mut site, kubernetes) = start_stateful_set(5);
    let echo = site.create_resource("echo", target::echo());

    // An agent that restarts while its pod is still in the StatefulSet keeps its identity.
    let before = site.agents[4].id.clone();
    site.agents[4].process.terminate();
    site.agents[4].process.wait(TIMEOUT);
    site.agents[4].restart();
    assert_eq!(site.agents[4].process.wait_ready()["id"], before.as_str());
    site.wait_for_members(5);

    // Scale from five to three. Both agents stop at the same time.
    kubernetes.scale(3);
    let removed = [3, 4].map(|ordinal| site.agents[ordinal].id.clone());
    for ordinal in [3, 4] {
        site.agents[ordinal].process.terminate();
    }
    for ordinal in [3, 4] {
        let status = site.agents[ordinal].process.wait(TIMEOUT);
        let log = site.agents[ordinal].process.log();
        // The group's response to a removed member can be lost, and the gateway then confirms the
        // removal.
        let has_left = log.contains("left the group") || log.contains("the gateway will remove");
        assert!(status.success() && has_left, "{log}");
    }
    site.wait_for_members(3);
    eventually("the group is healthy", TIMEOUT, || {
        (site.status()["state"] == "healthy").then_some(())
    });
    // The group removes them shortly after the gateway.
    let is_removed = |id: &String| {
        let member = site.member(id);
        member.is_null() || member["status"] == "revoked"
    };
    eventually("both agents are removed", TIMEOUT, || {
        removed.iter().all(is_removed).then_some(())
    });
    assert!(
        removed
            .iter()
            .all(|id| revoked_agent_ids(&site).contains(id)),
        "{removed:?}"
    );
    // The removed agents no longer count toward quorum: two of three is a majority, but two of five
    // is not.
    let first = site.leader_index().min(2);
    site.agents[first].process.kill();
    eventually("edits succeed with one agent down", TIMEOUT, || {
        site.run(&[
            "resources",
            "create",
            "more",
            "--group",
            GROUP,
            "--target",
            "127.0.0.1:1",
        ])
        .code
        .eq(&0)
        .then_some(())
    });
    caller::open_echo(echo).unwrap();
    site.agents[first].restart();
    site.agents[first].process.wait_ready();
    site.wait_for_members(3);

    // Scales from three back to five, with the old disks.
    kubernetes.scale(5);
    for ordinal in [3, 4] {
        site.agents[ordinal].restart();
        let id = site.agents[ordinal].process.wait_ready()["id"]
            .as_str()
            .unwrap()
            .to_owned();
        assert!(!removed.contains(&id), "an id is used once");
        site.agents[ordinal].id = id;
    }
    site.wait_for_members(5);
    assert_eq!(revoked_agent_ids(&site).len(), 2);

    // Scaling to zero and back keeps all identities.
    kubernetes.scale(0);
    let ids = [0, 1, 2, 3, 4].map(|ordinal| site.agents[ordinal].id.clone());
    for agent in &site.agents {
        agent.process.terminate();
    }
    for agent in &mut site.agents {
        agent.process.wait(TIMEOUT);
        agent.restart();
    }
    for (agent, id) in site.agents.iter_mut().zip(ids) {
        assert_eq!(agent.process.wait_ready()["id"], id.as_str());
    }
    site.wait_for_members(5);
}
