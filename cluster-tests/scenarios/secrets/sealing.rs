//! Storing secrets: loading and confirming the site key, and rejecting values that are not sealed.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use warren_api::v1;
use warren_core::group::signed_config::{
    RevisionInput, Setting, SignedConfig, StoredSecret, testing,
};
use warren_identity::SiteKey;
use warren_testkit::{
    GROUP, Site, eventually,
    requirements::{Requirement, require},
    rpc::{RpcClient, RpcError, peer, signer::gateway_key},
    tls::AgentCredentials,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const PLAINTEXT: &str = "plaintext-marker";
const POLICY: [&str; 2] = ["--for", "db.corp:5432"];

#[test]
#[ignore = "needs curl and script"]
fn only_values_sealed_for_a_confirmed_site_key_are_stored() {
    require(&[Requirement::Program("curl"), Requirement::Program("script")]);
    let mut site = Site::builder().start();
    let config = site.path("agent.yaml").display().to_string();
    fs::write(&config, "{}").unwrap();
    site.add_agent("agent-1", &["--config", &config]);
    site.wait_for_members(1);

    site_key_is_loaded_on_reload(&site, &config);
    key_is_required_without_a_terminal(&site);
    fingerprint_is_confirmed_in_a_terminal(&site);
    replaced_key_is_an_error_until_it_is_passed(&site);

    site.add_agent("agent-2", &[]);
    site.wait_for_members(2);
    eventually("the agent without a key is reported", TIMEOUT, || {
        let (code, screen) = set_in_terminal(&site, "db", GROUP, "");
        (code == 3 && screen.contains("different site keys")).then_some(())
    });
    plaintext_is_rejected_everywhere(&mut site);
}

fn site_key_is_loaded_on_reload(site: &Site, config: &str) {
    let refused = site.set_secret("db", "first", &POLICY);
    assert!(
        refused
            .stderr
            .contains("no connected agent has loaded a site key"),
        "{refused:?}"
    );
    fs::write(config, format!("site_key: {}", site.site_key())).unwrap();
    site.agents[0].process.send_sighup();
    let (stored, _) = eventually("the agent has loaded the key", TIMEOUT, || {
        Some(site.set_secret("db", "first", &POLICY)).filter(|answer| answer.code == 0)
    });
    let policy = &stored.try_json().unwrap()["policy"];
    assert_eq!(policy["servers"], json!(["db.corp:5432"]));
    assert_eq!(policy["uses"], json!(["database", "authorization"]));
    assert_eq!(list_secrets(site)[0]["policy"], *policy);
}

fn key_is_required_without_a_terminal(site: &Site) {
    let file = site.path("value").display().to_string();
    fs::write(&file, "second").unwrap();
    let set = [
        "secrets",
        "set",
        "new",
        "--group",
        GROUP,
        "--from-file",
        &file,
    ];
    let refused = site.run(&[&set[..], &POLICY].concat());
    assert!(
        refused.code == 2 && refused.stderr.contains("--site-key is required"),
        "{refused:?}"
    );
    assert_eq!(
        site.set_secret("new", "second", &[]).code,
        2,
        "--for is required"
    );
    assert_eq!(list_secrets(site).len(), 1);
}

fn fingerprint_is_confirmed_in_a_terminal(site: &Site) {
    let fingerprint = current_key(site).public().fingerprint();
    for answer in ["no\n", "\n"] {
        let (code, screen) = set_in_terminal(site, "new", GROUP, answer);
        assert!(code == 2 && screen.contains(&fingerprint), "{screen}");
        assert_eq!(list_secrets(site).len(), 1);
    }
    let (code, screen) = set_in_terminal(site, "new", GROUP, "yes\n");
    assert!(code == 0 && screen.contains("db.corp:5432"), "{screen}");
    assert_eq!(list_secrets(site).len(), 2);
    let (code, screen) = set_in_terminal(site, "new", GROUP, "");
    assert!(code == 0 && !screen.contains("[y/N]"), "{screen}");
}

fn replaced_key_is_an_error_until_it_is_passed(site: &Site) {
    let old_key = current_key(site).public().to_string();
    fs::write(site.site_key(), SiteKey::generate().as_bytes()).unwrap();
    site.agents[0].process.send_sighup();
    let new_key = current_key(site).public().to_string();
    let (listed, _) = eventually("the agent reports the new key", TIMEOUT, || {
        Some(list_by_grpc(site)).filter(|listed| {
            listed
                .site_keys
                .iter()
                .any(|agent| agent.public_key == new_key)
        })
    });
    for spelling in [GROUP, listed.group_id.as_str()] {
        let (code, screen) = set_in_terminal(site, "db", spelling, "yes\n");
        assert!(code == 3 && screen.contains("has changed"), "{screen}");
    }
    let file = site.path("value").display().to_string();
    let set = [
        "secrets",
        "set",
        "db",
        "--group",
        GROUP,
        "--from-file",
        &file,
        "--site-key",
        &old_key,
    ];
    let refused = site.run(&[&set[..], &POLICY].concat());
    assert!(
        refused
            .stderr
            .contains("a site key that no connected agent has loaded"),
        "{refused:?}"
    );
    assert_eq!(list_by_grpc(site).secrets, listed.secrets);

    site.set_secret("db", "third", &POLICY).assert_success();
    let (code, screen) = set_in_terminal(site, "db", GROUP, "");
    assert_eq!(code, 0, "{screen}");
}

fn plaintext_is_rejected_everywhere(site: &mut Site) {
    let before = list_by_grpc(site);
    let fingerprint = current_key(site).public().fingerprint();
    let mut responses = String::new();
    for value in [
        PLAINTEXT.to_owned(),
        format!("warren-secret-1.{fingerprint}.{PLAINTEXT}"),
        format!("warren-secret-1.{fingerprint}.{PLAINTEXT}.{PLAINTEXT}"),
        format!("warren-secret-1.{PLAINTEXT}.e30.AAAA"),
    ] {
        let response = put_by_rest(site, &value);
        assert!(response.ends_with("\n400"), "{response}");
        responses += &response;

        let request = v1::SetSecretRequest {
            group: GROUP.to_owned(),
            name: "db".to_owned(),
            sealed_value: value,
        };
        let response = site
            .admin_client()
            .call::<_, v1::Secret>("Secrets/Set", request, TIMEOUT);
        let Err(RpcError::Status { reason, message }) = response else {
            panic!("{response:?}")
        };
        assert_eq!(reason, "invalid");
        responses += &message;
    }
    let response = propose_as_gateway(site, &before.group_id);
    assert!(response.contains("secret_not_sealed"), "{response}");
    assert_eq!(list_by_grpc(site).secrets, before.secrets);

    let logs: String = site
        .agents
        .iter()
        .map(|agent| agent.process.log())
        .collect();
    for text in [
        responses,
        response,
        logs,
        site.gateway.log(),
        site.run(&["audit", "list"]).assert_success().stdout,
    ] {
        assert!(!text.contains(PLAINTEXT), "{text}");
    }
    for directory in site
        .agents
        .iter()
        .map(|agent| agent.data_dir())
        .chain([site.path("gateway/data")])
    {
        assert_no_plaintext_in(&directory);
    }
}

/// Runs `secrets set` on a pseudoterminal and types `input`. Returns the exit code and the screen's
/// text.
fn set_in_terminal(site: &Site, name: &str, group: &str, input: &str) -> (i32, String) {
    let cli = site.cli();
    let file = site.path("value");
    let line = format!(
        "'{}' secrets set {name} --group {group} --from-file '{}' {}",
        cli.get_program().display(),
        file.display(),
        POLICY.join(" ")
    );
    let mut script = Command::new("script");
    for (variable, value) in cli.get_envs() {
        match value {
            Some(value) => script.env(variable, value),
            None => script.env_remove(variable),
        };
    }
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let mut child = script
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // A command that asks nothing may have exited already.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// Returns the response body, followed by a line with the status code.
fn put_by_rest(site: &Site, sealed_value: &str) -> String {
    let authorization = format!("authorization: Bearer {}", site.admin_token());
    let output = Command::new("curl")
        .args([
            "--silent",
            "--cacert",
            &site.ca_path(),
            "--header",
            &authorization,
            "--request",
            "PUT",
        ])
        .args([
            "--header",
            "content-type: application/json",
            "--write-out",
            "\n%{http_code}",
        ])
        .args([
            "--data",
            &json!({ "sealed_value": sealed_value }).to_string(),
        ])
        .arg(format!("{}/v1/groups/{GROUP}/secrets/db", site.url()))
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Sends the leader a plaintext value with a valid gateway signature, as a modified gateway could.
fn propose_as_gateway(site: &mut Site, group_id: &str) -> String {
    let secret = StoredSecret {
        text: PLAINTEXT.to_owned(),
        author: "mallory".to_owned(),
        at_ms: 1,
    };
    let key = gateway_key(site);
    let input = RevisionInput {
        group: group_id.parse().unwrap(),
        key: &key,
        ..testing::input_at(1)
    };
    let config = SignedConfig::default().edit(
        vec![Setting::Secret("db".parse().unwrap(), Some(secret.into()))],
        input,
    );
    let command = json!({ "install": { "update": config } });
    let ask = json!({ "propose": { "request": "1".repeat(32), "at_ms": 0, "command": command } })
        .to_string();
    let (answer, _) = eventually("the leader answers", TIMEOUT, || {
        let leader = site.leader_index();
        let address = site.agents[leader].process.address("peer");
        let to = &site.agents[leader];
        let from = &site.agents[1 - leader];
        let proposal = peer::ProposeRequest {
            envelope: Some(peer::Envelope {
                epoch: 1,
                group: group_id.to_owned(),
                from: from.id.clone(),
                to: to.id.clone(),
            }),
            timeout_ms: 5_000,
            proposal: ask.clone().into(),
        };
        let rpc = RpcClient::to_peer(address, &to.id, &AgentCredentials::load(&from.data_dir()));
        match rpc
            .call::<_, peer::ProposeResponse>("Peer/Propose", proposal, TIMEOUT)
            .ok()?
            .outcome?
        {
            peer::ProposeOutcome::Decided(json) => Some(json),
            peer::ProposeOutcome::Failed(_) => None,
        }
    });
    String::from_utf8(answer).unwrap()
}

fn assert_no_plaintext_in(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            assert_no_plaintext_in(&path);
        } else if let Ok(bytes) = fs::read(&path) {
            assert!(
                !String::from_utf8_lossy(&bytes).contains(PLAINTEXT),
                "{}",
                path.display()
            );
        }
    }
}

fn current_key(site: &Site) -> SiteKey {
    SiteKey::from_text(&fs::read_to_string(site.site_key()).unwrap()).unwrap()
}

fn list_secrets(site: &Site) -> Vec<Value> {
    site.run_list(&["secrets", "list", "--group", GROUP])
        .as_array()
        .unwrap()
        .clone()
}

fn list_by_grpc(site: &Site) -> v1::ListSecretsResponse {
    site.admin_client()
        .call(
            "Secrets/List",
            v1::ListSecretsRequest {
                group: GROUP.to_owned(),
            },
            TIMEOUT,
        )
        .unwrap()
}
