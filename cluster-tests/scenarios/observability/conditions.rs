//! Status, `/readyz`, `doctor`, metrics and alerts agree on why something cannot serve, and name
//! the fix.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{
    ExtraGateway, GROUP, Postgres, Site, caller, eventually, http,
    servers::alert_receivers::WebhookReceiver, target, warren,
};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Returns the condition with this code of a group, agent or resource in the CLI's JSON.
fn condition(subject: &Value, code: &str) -> Option<Value> {
    subject["conditions"]
        .as_array()?
        .iter()
        .find(|condition| condition["code"] == code)
        .cloned()
}

fn wait_for_resource_condition(site: &Site, resource: &str, code: &str) -> Value {
    let found = eventually(&format!("{resource} has {code}"), TIMEOUT, || {
        let list = site.api.try_list(&format!("resources?group={GROUP}"))?;
        condition(
            list.as_array()?
                .iter()
                .find(|one| one["name"] == resource)?,
            code,
        )
    });
    found.0
}

fn wait_for_series(metrics: SocketAddr, name: &str, labels: &str) {
    eventually(&format!("{name}{{{labels}}}"), TIMEOUT, || {
        (http::sum_samples(&http::metrics(metrics), name, labels) == 1.0).then_some(())
    });
}

fn wait_for_alert(hook: &WebhookReceiver, code: &str) -> Value {
    let found = eventually(&format!("an alert for {code}"), TIMEOUT, || {
        let firing = hook
            .requests()
            .into_iter()
            .map(|request| request.json()["data"]["conditions"].clone());
        firing
            .flat_map(|alerts| alerts.as_array().cloned().unwrap_or_default())
            .find(|alert| alert["code"] == code)
    });
    found.0
}

fn notify_config(hook: &WebhookReceiver) -> String {
    format!(
        "notify: [{{name: ops, webhook: {{url: '{}'}}}}]\n",
        hook.url()
    )
}

#[test]
fn port_held_by_another_process_is_reported_and_retried() {
    let hook = WebhookReceiver::start(&[]);
    let mut site = Site::builder()
        .gateway_config(&notify_config(&hook))
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let port = site.create_resource("echo", target::echo());
    site.kill_gateway();
    let (other_process, _) =
        eventually("the port is free", TIMEOUT, || TcpListener::bind(port).ok());
    site.restart_gateway();

    let found = wait_for_resource_condition(&site, "echo", "port_unavailable");
    assert!(
        found["message"]
            .as_str()
            .unwrap()
            .contains(&port.to_string()),
        "{found}"
    );
    eventually("the group is down", TIMEOUT, || {
        (site.status()["reason"] == "all_resources_down").then_some(())
    });
    let text = site.run_text(&["groups", "status", GROUP]).stdout;
    assert!(
        text.contains("fix: stop the process that holds the port"),
        "{text}"
    );
    let metrics = site.gateway.address("metrics");
    let (status, body) = http::get(metrics, "/readyz").unwrap();
    assert!(
        status == 200,
        "the gateway serves its other resources: {body}"
    );
    wait_for_series(
        metrics,
        "warren_gateway_resource_condition",
        "condition=\"port_unavailable\"",
    );
    let alert = wait_for_alert(&hook, "port_unavailable");
    assert!(
        alert["advice"]
            .as_str()
            .unwrap()
            .starts_with(found["advice"].as_str().unwrap()),
        "{alert}"
    );

    drop(other_process);
    eventually("the gateway takes the port", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    eventually("the condition clears", TIMEOUT, || {
        (site.status()["resources"][0]["conditions"] == json!([])).then_some(())
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn port_held_on_a_peer_gateway_is_reported() {
    let postgres = Postgres::start(&[]);
    let hook = WebhookReceiver::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder()
        .gateway_args(&shared)
        .gateway_config(&notify_config(&hook))
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let port = site.create_resource("echo", target::echo()).port();
    let _other_process = TcpListener::bind(("127.0.0.2", port)).unwrap();
    let _second = ExtraGateway::start(&site, 2, &shared);
    let found = wait_for_resource_condition(&site, "echo", "port_unavailable");
    assert!(
        found["message"].as_str().unwrap().contains("127.0.0.2"),
        "{found}"
    );
    wait_for_alert(&hook, "port_unavailable");
}

#[test]
fn resource_conditions_name_their_cause() {
    let mut site = Site::builder().start();
    let config = site.path("agent.yaml");
    fs::write(&config, "egress: {allow: ['*'], deny: [127.0.0.66/32]}\n").unwrap();
    site.add_agent("agent-1", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);
    let echo = target::echo().to_string();
    let cases: [(&str, &[&str]); 4] = [
        ("egress_denied", &["--target", "127.0.0.66:80"]),
        (
            "no_selected_agent",
            &["--target", &echo, "--agents", "nobody"],
        ),
        ("service_missing", &["--folder", "invoices"]),
        (
            "secret_unavailable",
            &[
                "--target",
                &echo,
                "--postgres",
                "user=app,password=secret:missing",
            ],
        ),
    ];
    for (code, flags) in cases {
        let name = code.replace('_', "-");
        site.run(&[&["resources", "create", &name, "--group", GROUP], flags].concat())
            .assert_success();
        wait_for_resource_condition(&site, &name, code);
    }
    let metrics = site.agents[0].process.address("metrics");
    wait_for_series(
        metrics,
        "warren_agent_resource_condition",
        "condition=\"egress_denied\"",
    );

    site.run(&["agents", "drain", "agent-1", "--force"])
        .assert_success();
    eventually("the group is drained", TIMEOUT, || {
        condition(&site.status(), "all_agents_drained")
    });
    wait_for_series(
        metrics,
        "warren_condition",
        "condition=\"all_agents_drained\"",
    );
    assert_eq!(http::get(metrics, "/readyz").unwrap().0, 503);
}

#[test]
fn replacement_that_cannot_join_is_not_ready_and_status_names_its_predecessor() {
    let mut site = Site::with_agents(1);
    let port = site.create_resource("echo", target::echo());
    let old = site.agents[0].id.clone();
    let token = site.create_token(&[]);
    site.agents[0].process.kill();
    site.kill_gateway();
    site.restart_gateway();
    assert_eq!(
        site.member_status(&old),
        "no_response",
        "a restarted gateway knows that the agent had joined"
    );

    // No other test uses this address, so the port stays free until the agent takes it.
    let metrics = TcpListener::bind("127.0.37.4:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let data_dir = site.path("new/data").display().to_string();
    let address = metrics.to_string();
    let url = site.url();
    let ca = site.ca_path();
    let flags = [
        "--data-dir",
        &data_dir,
        "--metrics",
        &address,
        "--gateway",
        &url,
        "--ca",
        &ca,
    ];
    let own = [
        "agent",
        "--name",
        "agent-1",
        "--peer-listen",
        "127.0.0.1:0",
        "--token",
        &token,
    ];
    let mut new = site.launch_agent(
        "new",
        own.iter().chain(&flags).map(ToString::to_string).collect(),
        &[],
    );
    let (id, _) = eventually("the new agent is connected", TIMEOUT, || {
        let status = site.status();
        let member = status["members"]
            .as_array()?
            .iter()
            .find(|one| one["id"] != old && one["tunnels"] != 0)?;
        condition(member, "not_joined").and(member["id"].as_str().map(str::to_owned))
    });
    // The gateway can report this before the agent does.
    eventually("the agent reports that it has not joined", TIMEOUT, || {
        let (status, body) = http::get(metrics, "/readyz").ok()?;
        (status == 503 && body.contains("[not_joined]")).then_some(())
    });
    let doctor = warren().arg("doctor").args(flags).output().unwrap();
    let report = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        doctor.status.code() == Some(1) && report.contains("not_joined"),
        "{doctor:?}"
    );

    let replaced =
        condition(&site.member(&old), "replaced").unwrap_or_else(|| panic!("{}", site.status()));
    let text = site.run_text(&["groups", "status", GROUP]).stdout;
    assert!(
        text.contains(&format!("warren agents revoke {old}")),
        "{replaced}: {text}"
    );
    let gateway = site.gateway.address("metrics");
    wait_for_series(
        gateway,
        "warren_gateway_agent_condition",
        &format!("id=\"{old}\",condition=\"replaced\""),
    );
    wait_for_series(
        gateway,
        "warren_gateway_agent_condition",
        &format!("id=\"{id}\",condition=\"not_joined\""),
    );

    site.run(&["agents", "revoke", &old, "--force"])
        .assert_success();
    // The token predates the outage, so it may have been stolen.
    let (approval, _) = eventually("the status asks for an approval", TIMEOUT, || {
        let member = site.member(&id);
        condition(&member, "replacement_approval_required")
            .filter(|_| condition(&member, "not_joined").is_none())
    });
    let text = site.run_text(&["agents", "list"]).stdout;
    assert!(
        text.contains(&format!("warren agents approve {id}")),
        "{approval}: {text}"
    );
    site.run(&["agents", "approve", &id]).assert_success();
    new.process.wait_ready();
    eventually("the advice has repaired the group", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    assert_eq!(http::get(metrics, "/readyz").unwrap().0, 200);
}

#[test]
fn advice_stays_true_while_a_group_loses_its_agents() {
    let mut site = Site::with_agents(3);
    let ids: Vec<String> = site.agents.iter().map(|agent| agent.id.clone()).collect();
    let mut untruths = Vec::new();
    let mut expect =
        |is_true: bool, text: &str| untruths.extend((!is_true).then(|| text.to_owned()));

    site.create_resource_with("pinned", target::echo(), &["--agents", "agent-3"]);
    site.run(&["agents", "drain", "agent-3", "--force"])
        .assert_success();
    eventually("the resource is disabled", TIMEOUT, || {
        (site.resource("pinned")["state"] == "disabled").then_some(())
    });
    let text = site.run_text(&["groups", "status", GROUP]).stdout;
    expect(
        text.contains("drained") && !text.contains("unreachable"),
        &text,
    );

    let metrics = site.agents[2].process.address("metrics");
    site.run(&["agents", "revoke", &ids[2], "--force"])
        .assert_success();
    let (body, _) = eventually("the agent knows that it is revoked", TIMEOUT, || {
        let has_tunnels =
            http::sum_samples(&http::metrics(metrics), "warren_agent_tunnels", "") > 0.0;
        Some(http::get(metrics, "/readyz").ok()?.1)
            .filter(|body| body.contains("[revoked]") && !has_tunnels)
    });
    expect(body.matches("fix:").count() == 1, &body);

    site.agents[1].process.kill();
    eventually("quorum is lost", TIMEOUT, || {
        (site.status()["quorum"] == false).then_some(())
    });
    let warning = site
        .run_text(&["agents", "revoke", &ids[1], "--force"])
        .assert_success()
        .stderr;
    expect(!warning.contains("missing agents"), &warning);

    eventually("the survivor has quorum", TIMEOUT, || {
        (site.status()["quorum"] == true).then_some(())
    });
    site.agents[0].process.kill();
    let (status, _) = eventually("the gateway notices", TIMEOUT, || {
        let status = site.status();
        let is_offline = status["members"]
            .as_array()?
            .iter()
            .all(|member| member["tunnels"] == 0);
        is_offline.then_some(status)
    });
    expect(
        status["quorum"] == false && status["leader"] == "",
        &status.to_string(),
    );
    assert!(untruths.is_empty(), "{}", untruths.join("\n\n"));
}
