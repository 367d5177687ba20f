//! Runs the install commands that come with a registration token, and follows the new group's
//! status.

use std::{env::consts::ARCH, fs, path::Path, process::Command, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    CliOutput, GROUP, Site, eventually, ports,
    requirements::{Requirement, require},
    servers::load_balancer::{LoadBalancer, Program},
    target, warren_binary,
};

use crate::{
    lifecycle::install::FakeMachine,
    network::middleboxes::{GATEWAY_FLAGS, terminating_config, write_certificates},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Uses a child process, because a concurrent fork could inherit the open file and cause ETXTBSY.
fn write_script(path: &Path, script: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$2" && chmod 755 "$2""#;
    assert!(
        Command::new("sh")
            .args(["-c", write, "sh", script])
            .arg(path)
            .status()
            .unwrap()
            .success()
    );
}

/// Creates a token over REST, and returns the response with the site key filled in.
fn create_token(site: &Site, mut request: Value) -> Value {
    request["group"] = GROUP.into();
    request["site_key_placeholder"] = true.into();
    let mut curl = Command::new("curl");
    curl.args([
        "-sSf",
        "--noproxy",
        "*",
        "--cacert",
        &site.ca_path(),
        "--oauth2-bearer",
        &site.admin_token(),
    ]);
    let output = curl
        .args([
            "-d",
            &request.to_string(),
            &format!("{}/v1/tokens", site.url()),
        ])
        .output();
    let key = fs::read_to_string(site.site_key()).unwrap();
    serde_json::from_str(
        &CliOutput::from(output.unwrap())
            .assert_success()
            .stdout
            .replace("<SITE_KEY>", &key),
    )
    .unwrap()
}

fn linux_command(created: &Value) -> String {
    let command = created["install"]["linux"]["command"].as_str();
    command.unwrap().to_owned()
}

/// Runs a command as the site's admin would, except that it downloads to the site's directory.
fn run_install_command(site: &Site, machine: &FakeMachine<'_>, command: &str) -> CliOutput {
    let downloads = site.path("downloads");
    fs::create_dir_all(&downloads).unwrap();
    let command = command.replace("/usr/local/bin", downloads.to_str().unwrap());
    let mut shell = Command::new("sh");
    shell.env_clear().env("PATH", &machine.path);
    shell.env("FAKE_ROOT", &machine.root);
    shell.env("WARREN_EGRESS_ALLOW", "*");
    let output = shell.args(["-c", &command]).output().unwrap();
    assert_eq!(fs::read_dir(downloads).unwrap().count(), 0);
    output.into()
}

#[test]
#[ignore = "needs curl"]
fn gateway_offers_its_own_binary_to_a_command_that_has_not_expired() {
    require(&[Requirement::Program("curl")]);
    let site = Site::builder().start();
    let machine = FakeMachine::new(&site);
    let command = linux_command(&create_token(&site, json!({})));
    let help = run_install_command(&site, &machine, &format!("{command} --help")).assert_success();
    assert!(help.stdout.contains("warren agent install"), "{help:?}");

    let key = command.split("/v1/downloads/").nth(1).unwrap();
    let expiry = key.split('.').nth(1).unwrap();
    let extended = command.replace(expiry, &format!("9{expiry}"));
    let refused = run_install_command(&site, &machine, &extended);
    assert!(refused.stderr.contains("403"), "{refused:?}");
    let expiring = linux_command(&create_token(&site, json!({ "ttl": "1s" })));
    eventually("the command says that it has expired", TIMEOUT, || {
        let output = run_install_command(&site, &machine, &format!("{expiring} --help"));
        output.stderr.contains("command has expired").then_some(())
    });

    let closed = target::refusing().port();
    let blocked = command.replace(
        &format!(":{}/", site.listen_addr().port()),
        &format!(":{closed}/"),
    );
    let unreachable = run_install_command(&site, &machine, &blocked);
    assert!(
        unreachable
            .stderr
            .contains("in the firewall, or set https_proxy"),
        "{unreachable:?}"
    );
}

fn wait_for_reason(site: &Site, reason: &str) -> Value {
    eventually(reason, TIMEOUT, || {
        Some(site.status()).filter(|status| status["reason"] == reason)
    })
    .0
}

#[test]
#[ignore = "needs curl and HAProxy"]
fn linux_command_installs_an_agent_behind_a_balancer_that_terminates_tls() {
    require(&[Requirement::Program("curl")]);
    let front = ports::reserve();
    let metrics = ports::reserve();
    let install = json!({ "gateway_url": format!("wss://{front}"), "version": "1.2.3" });
    let site = Site::builder()
        .gateway_args(GATEWAY_FLAGS)
        .gateway_config(&json!({ "install": install }).to_string())
        .start();
    write_certificates(&site);
    let config = terminating_config(&site, "HAProxy", front, &[site.listen_addr()]);
    let _balancer = LoadBalancer::start(Program::Haproxy, &site.path("haproxy"), &config, front);
    let request = json!({ "agent_display_name": "Rack 4", "agent_external_id": "i-1", "agent_labels": { "zone": "dmz" } });

    // The release's binary adds what a test machine needs: its root, free ports and the balancer's
    // certificate.
    let machine = FakeMachine::new(&site);
    let settings = site.path("extra.yaml");
    let extra = json!({ "peer_listen": "127.0.0.1:0", "metrics": metrics, "extra_ca": [site.path("lb.crt")], "labels": ["zone=lan"] });
    fs::write(&settings, extra.to_string()).unwrap();
    let binary = format!(
        r#"exec '{}' "$@" --root "$FAKE_ROOT" --config '{}'"#,
        warren_binary().display(),
        settings.display()
    );
    let release = site.path(&format!("gateway/data/releases/warren-1.2.3-linux-{ARCH}"));
    write_script(&release, &binary);
    fs::write(release.with_added_extension("minisig"), "").unwrap();
    let command = linux_command(&create_token(&site, request));
    let marker = site.path("it-ran");
    write_script(&release, &format!("touch '{}'", marker.display()));
    let altered = run_install_command(&site, &machine, &command);
    assert!(altered.stderr.contains("did NOT match"), "{altered:?}");
    assert!(altered.code != 0 && !marker.exists());
    write_script(&release, &binary);
    run_install_command(&site, &machine, &command).assert_success();

    let agent = wait_for_reason(&site, "single_agent")["members"][0].clone();
    assert_eq!(
        (&agent["display_name"], &agent["labels"]),
        (&json!("Rack 4"), &json!({ "zone": "dmz" }))
    );
    site.set_secret("db", "hush", &["--for", "db.corp:5432"])
        .assert_success();

    // An agent cannot set the labels that lists filter by, and those labels select no agent.
    let listed = |flags: &[&str]| {
        site.run_list(&[&["agents", "list"], flags].concat())
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(
        (
            listed(&["--label", "zone=dmz", "--external-id", "i-1"]),
            listed(&["--label", "zone=lan"])
        ),
        (1, 0)
    );
    let echo = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "db",
        "--group",
        GROUP,
        "--target",
        &echo,
        "--selector",
        "zone=dmz",
    ];
    assert_eq!(site.run_json(&create)["total_agents"], 0);
    site.run_json(&["resources", "update", "db", "--selector", "zone=lan"]);
    site.run_json(&[
        "agents",
        "update",
        agent["id"].as_str().unwrap(),
        "--label",
        "zone=",
    ]);
    eventually("the routing label selects the agent", TIMEOUT, || {
        let resource = site.run_json(&["resources", "update", "db", "--display-name", "Orders"]);
        (resource["total_agents"] == 1 && resource["display_name"] == "Orders").then_some(())
    });

    site.run_json(&["groups", "update", GROUP, "--expected-agents", "1"]);
    assert_eq!(wait_for_reason(&site, "ok")["state"], "healthy");
    site.run_json(&["groups", "update", GROUP, "--expected-agents", "2"]);
    let status = wait_for_reason(&site, "fewer_agents_than_expected");
    assert_eq!(
        status["conditions"][0]["message"],
        "fewer agents are online than expected: 1 of 2"
    );
    let config = machine.root.join("seen.yaml");
    let data = machine.root.join("var/lib/warren/agent");
    eventually("doctor reports the missing agent", TIMEOUT, || {
        let doctor = site.run(&[
            "doctor",
            "--config",
            config.to_str().unwrap(),
            "--data-dir",
            data.to_str().unwrap(),
        ]);
        doctor
            .stdout
            .contains("fewer_agents_than_expected")
            .then_some(())
    });
}

#[test]
#[ignore = "needs curl and Helm"]
fn helm_command_renders_the_agent_chart() {
    require(&[Requirement::Program("curl"), Requirement::Program("helm")]);
    let config = "install: {gateway_url: 'wss://[2001:db8::1]:8443', image: 'registry.example:5000/warren', version: '1.20'}";
    let site = Site::builder().gateway_config(config).start();
    let created = create_token(&site, json!({ "max_uses": 2 }));
    let command = created["install"]["helm"]["command"].as_str().unwrap();
    let mut shell = Command::new("sh");
    shell.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    shell.env("WARREN_EGRESS_ALLOW", "db.corp:5432,10.0.0.0/8");
    let output = shell
        .args(["-c", &command.replacen("upgrade --install", "template", 1)])
        .output();
    let manifests = CliOutput::from(output.unwrap()).assert_success().stdout;
    let key = fs::read_to_string(site.site_key()).unwrap();
    let token = created["token"].as_str().unwrap();
    for text in [
        "replicas: 2\n",
        "- db.corp:5432\n",
        "- 10.0.0.0/8\n",
        "wss://[2001:db8::1]:8443",
        "registry.example:5000/warren:1.20",
        token,
        &key,
        "WARREN_SITE_KEY",
    ] {
        assert!(
            manifests.contains(text),
            "{text} is missing from {manifests}"
        );
    }
    let printed = site
        .run_text(&["tokens", "create", "--group", GROUP, "--install", "helm"])
        .assert_success();
    assert!(
        printed.stdout.contains(" | helm upgrade --install ")
            && printed.stdout.lines().count() == 1,
        "{printed:?}"
    );
}
