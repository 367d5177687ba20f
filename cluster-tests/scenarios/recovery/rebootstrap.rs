//! The gateway restores a group's config after all of the group's agents lose their disks.

use std::{fs, time::Duration};

use warren_testkit::{
    GROUP, Site, caller, eventually,
    requirements::{Requirement, require},
    servers::http_app,
    target,
};

use crate::resources::http_resources::{create_caller_token, curl};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn config_and_ports_are_restored_after_only_agent_loses_its_disk() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    let old = site.agents[0].id.clone();
    let stolen = site.create_token(&[]);
    site.agents[0].process.kill();
    fs::remove_dir_all(site.agents[0].data_dir()).unwrap();
    let thief = site.start_agent("agent-1-new", &stolen, &[]);
    eventually("the old agent is reported as unresponsive", TIMEOUT, || {
        (site.member_status(&old) == "no_response").then_some(())
    });
    // Only an operator can confirm that the old agent will not return, by revoking it.
    site.run(&["agents", "revoke", &old]).assert_success();
    eventually(
        "an agent with an older token waits for approval",
        TIMEOUT,
        || {
            site.status()
                .to_string()
                .contains("replacement_approval_required")
                .then_some(())
        },
    );
    assert!(
        caller::open_echo(echo).is_err()
            && !thief.process.log().contains("bootstrapping the group")
    );
    drop(thief);
    let waiting = site.run_json(&["agents", "show", "agent-1-new"]);
    site.run(&[
        "agents",
        "revoke",
        waiting["id"].as_str().unwrap(),
        "--force",
    ])
    .assert_success();
    let mut new = site.start_agent("agent-2", &site.create_token(&[]), &[]);
    new.process.wait_ready();
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    let status = site.status();
    assert_eq!(status["members"].as_array().unwrap().len(), 1, "{status}");
    eventually("the restore is audited", TIMEOUT, || {
        site.api
            .list("audit")
            .to_string()
            .contains("config.restore")
            .then_some(())
    });
}

#[test]
#[ignore = "needs curl"]
fn secret_is_restored_after_all_agents_are_replaced() {
    const PASSWORD: &str = "canary-7be1";
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let key = site.site_key();
    let app = http_app::mirror();
    for name in ["old-1", "old-2"] {
        site.add_agent(name, &["--site-key", &key]);
    }
    site.wait_for_members(2);
    site.set_secret(
        "erp",
        PASSWORD,
        &["--for", &app.to_string(), "--min-tls", "none"],
    )
    .assert_success();
    let url = format!(
        "https://{}/",
        site.create_resource_with("erp", app, &["--http", "bearer=secret:erp"])
    );
    let bearer = format!(
        "Authorization: Bearer {}",
        create_caller_token(&site, "etl", "site/*")
    );
    assert!(curl(&site, &["-H", &bearer, &url]).contains(PASSWORD));

    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    let new = ["new-1", "new-2"]
        .map(|name| site.start_agent(name, &site.create_token(&[]), &["--site-key", &key]));
    let old: Vec<_> = site.agents.iter().map(|agent| agent.id.as_str()).collect();
    let names_only_old_agents = |text: &str| {
        assert!(
            old.iter().all(|id| text.contains(id)) && text.matches("agt-").count() == old.len(),
            "{text}"
        );
    };
    let (advice, _) = eventually("a new agent logs whom to revoke", TIMEOUT, || {
        let log = new[1].process.log();
        Some(
            log.split_once("the group's log is on ")?
                .1
                .split_once("warren agents revoke")?
                .0
                .to_owned(),
        )
    });
    names_only_old_agents(&advice);
    let (condition, _) = eventually("the status names the old agents", TIMEOUT, || {
        let status = site.status();
        let mut conditions = status["conditions"].as_array()?.iter();
        Some(
            conditions.find(|condition| condition["code"] == "log_holders_offline")?["message"]
                .to_string(),
        )
    });
    names_only_old_agents(&condition);

    for id in old {
        site.run(&["agents", "revoke", id]).assert_success();
    }
    eventually("the new agents use the secret", TIMEOUT, || {
        curl(&site, &["-H", &bearer, &url])
            .contains(PASSWORD)
            .then_some(())
    });
    site.wait_for_members(2);
    let listed = site
        .run_list(&["secrets", "list", "--group", GROUP])
        .to_string();
    assert!(listed.contains("erp"), "{listed}");
}
