//! Agents enroll without copied files: with a ServiceAccount token, or a token that has the CA's
//! fingerprint.

use std::{fs, time::Duration};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use warren_testkit::{AgentProcess, FakeKubernetesApi, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(45);
/// Most clusters have this issuer, so only their keys tell them apart.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The key with which a cluster signs its ServiceAccount tokens.
struct ClusterKey(EcdsaKeyPair);

impl ClusterKey {
    fn generate() -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap())
    }

    fn jwks(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| URL_SAFE_NO_PAD.encode(coordinate));
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": "1", "use": "sig", "x": x, "y": y}]})
    }

    /// Signs a valid token of the account `site/agent`, with `changes` to its claims.
    fn sign(&self, changes: &Value) -> String {
        let expiry = jiff::Timestamp::now().as_second() + 600;
        let mut claims = json!({"iss": ISSUER, "sub": "system:serviceaccount:site:agent", "aud": ["warren"], "exp": expiry});
        claims
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        let parts = [json!({"alg": "ES256", "kid": "1"}), claims];
        let signed = parts
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = self
            .0
            .sign(&SystemRandom::new(), signed.as_bytes())
            .unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

/// Starts an agent that has no CA file.
fn start_agent(site: &Site, name: &str, token: &str, flags: &[&str]) -> AgentProcess {
    let url = site.url();
    let data = site.path(name).join("data").display().to_string();
    let own = [
        "agent",
        "--name",
        name,
        "--gateway",
        &url,
        "--data-dir",
        &data,
        "--token",
        token,
    ];
    let args = [&own[..], &["--peer-listen", "127.0.0.1:0"], flags].concat();
    site.launch_agent(name, args.into_iter().map(String::from).collect(), &[])
}

fn declare_account(site: &Site, mut rule: Value) {
    rule["namespace"] = "site".into();
    rule["name"] = "agent".into();
    let file = site.path("setup.json");
    fs::write(
        &file,
        json!({"groups": {"site": {"service_accounts": [rule]}}}).to_string(),
    )
    .unwrap();
    site.run(&["apply", "-f", file.to_str().unwrap()])
        .assert_success();
}

#[test]
fn only_the_declared_account_enrolls_and_replaces_its_predecessor() {
    let site = Site::builder().start();
    let key = ClusterKey::generate();
    let echo = site.create_resource("echo", target::echo());
    declare_account(&site, json!({"issuer": ISSUER, "keys": key.jwks()}));
    let data = site.path("gateway/data").display().to_string();
    let fingerprint = site
        .run_text(&["ca", "--fingerprint", "--data-dir", &data])
        .assert_success()
        .stdout;
    let pinned = ["--ca-fingerprint", fingerprint.trim()];

    let just_now = jiff::Timestamp::now().as_second() - 1;
    let refused = [
        (
            key.sign(&json!({"sub": "system:serviceaccount:other:agent"})),
            "unknown_service_account",
        ),
        (
            key.sign(&json!({"sub": "system:serviceaccount:site:default"})),
            "unknown_service_account",
        ),
        (key.sign(&json!({"aud": [ISSUER]})), "token_wrong_audience"),
        (key.sign(&json!({"exp": just_now})), "token_expired"),
        (
            key.sign(&json!({"iss": "https://other.example"})),
            "unknown_cluster",
        ),
        (ClusterKey::generate().sign(&json!({})), "unknown_cluster"),
    ];
    for (token, reason) in &refused {
        let mut agent = start_agent(&site, "intruder", token, &pinned);
        let code = agent.process.wait(TIMEOUT).code();
        let log = agent.process.log();
        assert!(
            code == Some(3) && log.contains(reason),
            "{reason}: exit code {code:?}, {log}"
        );
    }
    let audit = site.run_list(&["audit", "list", "--action", "agents.enroll", "--failed"]);
    assert_eq!(audit.as_array().unwrap().len(), refused.len(), "{audit:#}");

    let token = key.sign(&json!({}));
    let mut first = start_agent(&site, "agent-0", &token, &pinned);
    let first_id = first.process.wait_ready()["id"].clone();
    eventually("the resource serves", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    first.process.terminate();
    first.process.wait(TIMEOUT);
    fs::remove_dir_all(first.data_dir()).unwrap();
    let _second = start_agent(&site, "agent-0", &token, &pinned);
    eventually("the group serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    eventually("the predecessor is no longer listed", TIMEOUT, || {
        site.member(first_id.as_str().unwrap())
            .is_null()
            .then_some(())
    });
}

#[test]
fn pod_in_the_gateways_cluster_waits_until_it_is_declared() {
    let dir = tempfile::tempdir().unwrap();
    let key = ClusterKey::generate();
    let api = FakeKubernetesApi::start("agent", 1, dir.path());
    api.put(
        "/.well-known/openid-configuration",
        &json!({"issuer": ISSUER}).to_string(),
    );
    api.put("/openid/v1/jwks", &key.jwks().to_string());
    api.put("/api/v1/namespaces/warren/configmaps/ca", "{}");
    let cluster = format!(
        "api_server: '{}', service_account_dir: '{}'",
        api.address(),
        dir.path().display()
    );
    let site = Site::builder()
        .gateway_config(&format!(
            "kubernetes: {{{cluster}, ca_config_map: warren/ca}}"
        ))
        .start();

    let [config, token] =
        ["agent.yaml", "projected"].map(|name| dir.path().join(name).display().to_string());
    fs::write(
        &config,
        format!("kubernetes: {{{cluster}, pod: site/agent-0}}"),
    )
    .unwrap();
    fs::write(&token, key.sign(&json!({"exp": 1}))).unwrap();
    let flags = ["--config", &config, "--ca-config-map", "warren/ca"];
    let mut agent = start_agent(&site, "agent-0", &format!("@{token}"), &flags);
    eventually("the pod is refused", TIMEOUT, || {
        agent
            .process
            .log()
            .contains("unknown_cluster")
            .then_some(())
    });
    declare_account(&site, json!({"cluster": "local"}));
    fs::write(&token, key.sign(&json!({}))).unwrap();
    agent.process.wait_ready();

    // A gateway that has lost both its data directory and its store does not replace the CA.
    let [config, data] =
        ["gateway.yaml", "empty"].map(|name| dir.path().join(name).display().to_string());
    fs::write(
        &config,
        format!("kubernetes: {{{cluster}, ca_config_map: warren/ca}}"),
    )
    .unwrap();
    let refused = site.run(&["gateway", "--config", &config, "--data-dir", &data]);
    assert!(
        refused.stderr.contains("of ConfigMap warren/ca"),
        "{refused:?}"
    );
}

#[test]
fn registration_token_identifies_its_gateway() {
    let site = Site::builder().start();
    let other = Site::builder().start();
    let token = site.create_token(&[]);
    let misdirected = start_agent(&other, "misdirected", &token, &[]);
    start_agent(&site, "agent-1", &token, &[])
        .process
        .wait_ready();
    eventually("the other gateway is not trusted", TIMEOUT, || {
        misdirected
            .process
            .log()
            .contains("does not have the fingerprint")
            .then_some(())
    });

    // The token outlives a rotation of the CA.
    let data = site.path("gateway/data").display().to_string();
    let old_ca = fs::read_to_string(site.ca_path()).unwrap();
    site.run(&["groups", "create", "plant"]).assert_success();
    let plant = site.create_token_for("plant", &[]);
    for step in ["begin", "force-finish"] {
        site.run(&["gateway", "--data-dir", &data, "--rotate-ca", step])
            .assert_success();
    }
    eventually("the gateway has the new CA", TIMEOUT, || {
        (!fs::read_to_string(site.ca_path()).ok()?.contains(&old_ca)).then_some(())
    });
    start_agent(&site, "agent-2", &plant, &[])
        .process
        .wait_ready();
}
