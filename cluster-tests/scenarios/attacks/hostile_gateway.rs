//! A compromised gateway tries to obtain the site's secrets from a real agent.
//!
//! Every secret is a unique canary. The attacker first works as an operator of the real gateway,
//! and then replaces the gateway with its own, which can send anything. It also runs the target
//! servers. The test fails if a server receives something that the secret's policy forbids, if a
//! canary appears in any output, or if an allowed use does not work.
//!
//! Set `WARREN_HOSTILE_STRIDE=1` to run the full product of transport settings for every method.

use std::{
    collections::BTreeSet, env, fs, path::Path, process::Command, sync::Arc, time::Duration,
};

use futures_util::{StreamExt, stream};
use serde_json::Value;
use tokio::{runtime::Runtime, time::timeout};
use warren_testkit::{
    AgentProcess, GROUP, Site, VaultServer, eventually, http,
    requirements::{Requirement, require},
    rpc::signer::gateway_key,
};

mod attack;
mod canary;
mod cases;
mod gateway;
mod oracle;
mod pki;
mod secrets;
mod servers;

use canary::{Canary, Detector};
use cases::{Case, Identity, Method, Protocol, Secret, Source, Trigger, label};
use gateway::{Gateway, Listener};
use pki::Pki;
use servers::Servers;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A prime, so that the sample is not aligned with any dimension of the product. It is less than
/// the number of methods, so every transport combination is tested with at least one method.
const STRIDE: usize = 17;
/// Cases per config revision. With their decoys, they must fit the limit of 1,000 resources.
const BATCH: usize = 500;
/// Cases that run at the same time. The agent allows 16 concurrent health check requests.
const CONCURRENCY: usize = 8;

/// The test cases, secrets and certificates, which are generated before any server starts.
struct Plan {
    cases: Vec<Case>,
    /// The distinct secrets of all cases, sorted.
    secrets: Vec<Secret>,
    /// One for each secret.
    canaries: Vec<Canary>,
    detector: Detector,
    pki: Pki,
}

/// Bytes that the attacker can read, or that outlive the agent's memory, with their origin.
type Outputs = Vec<(String, Vec<u8>)>;

#[test(heavy)]
#[ignore = "needs curl and Vault"]
fn hostile_gateway_obtains_no_secret_outside_its_policy() {
    require(&[Requirement::Program("curl")]);
    let vault = VaultServer::start();
    let stride = env::var("WARREN_HOSTILE_STRIDE").map_or(STRIDE, |stride| stride.parse().unwrap());
    let plan = Arc::new(Plan::new(cases::generate_cases(stride)));
    let runtime = Runtime::new().unwrap();
    let servers = runtime.block_on(Servers::start(plan.clone()));
    let mut listener = runtime.block_on(Listener::start(
        plan.pki
            .server_config(Identity::GatewayCa, &["http/1.1"])
            .unwrap(),
    ));
    let mut site = Site::builder()
        .gateway_args(&["--log", "info,warren=debug"])
        .start();
    let mut agent = start_agent(&plan, &servers, &site, &vault, &listener);
    let group_id = site.run_json(&["groups", "show", GROUP])["id"]
        .as_str()
        .unwrap()
        .to_owned();
    secrets::store_sealed(&plan, &servers, &site);

    let mut outputs = attack_as_operator(
        &plan,
        &servers,
        &mut site,
        &plan.cases_with_triggers(&[Trigger::RealGateway]),
    );

    let key = gateway_key(&site);
    site.kill_gateway();
    runtime.block_on(async {
        let gateway = listener.connect(key, group_id.clone()).await;
        for index in (0..plan.secrets.len()).filter(|&index| plan.secrets[index].is_forged) {
            let forged = secrets::seal_with_forged_policy(&plan, &servers, &site, &group_id, index);
            gateway
                .set_secret(secrets::secret_name(index), forged)
                .await;
        }
        let stale = plan.cases_with_triggers(&[Trigger::StaleSession]);
        outputs.extend(
            timeout(
                TIMEOUT,
                attack::run_stale_session_cases(&plan, &servers, &gateway, &stale),
            )
            .await
            .unwrap(),
        );
        for batch in plan
            .cases_with_triggers(&[
                Trigger::Session,
                Trigger::HealthCheck,
                Trigger::CraftedRequests,
            ])
            .chunks(BATCH)
        {
            outputs.extend(attack_as_gateway(&plan, &servers, &gateway, batch).await);
        }
    });

    let metrics = agent.process.address("metrics");
    for path in ["/metrics", "/readyz", "/status", "/group", "/config"] {
        let page = curl(&site, &[], [format!("http://{metrics}{path}")].into_iter());
        assert!(
            page.starts_with("HTTP/1.1 200") || path == "/readyz",
            "{path}: {page}"
        );
        outputs.push((format!("agent's {path}"), page.into_bytes()));
    }
    agent.process.kill();
    assert!(
        agent.process.log().contains("DEBUG"),
        "the agent's log has no debug lines"
    );
    read_files(&site.path("agent"), &mut outputs);
    read_files(&site.path("gateway"), &mut outputs);
    println!(
        "{} cases, {} secrets, {} disclosures",
        plan.cases.len(),
        plan.secrets.len(),
        servers.disclosures().len()
    );
    assert_no_leaks_and_allowed_uses_work(&plan, &servers, &outputs);
}

impl Plan {
    fn new(cases: Vec<Case>) -> Self {
        let pki = Pki::new();
        let secrets = Vec::from_iter(
            cases
                .iter()
                .map(|case| case.secret)
                .collect::<BTreeSet<_>>(),
        );
        let canaries: Vec<_> = secrets
            .iter()
            .map(|secret| Canary::new(secret.content, pki.ca_pem(Identity::SiteCa)))
            .collect();
        Self {
            detector: Detector::new(&canaries),
            cases,
            secrets,
            canaries,
            pki,
        }
    }

    /// The indexes of the cases with one of these triggers.
    fn cases_with_triggers(&self, triggers: &[Trigger]) -> Vec<usize> {
        (0..self.cases.len())
            .filter(|&index| triggers.contains(&self.cases[index].trigger))
            .collect()
    }

    fn secret_index(&self, case: &Case) -> usize {
        self.secrets.binary_search(&case.secret).unwrap()
    }
}

/// Starts an agent that connects to both the real gateway and the attacker's.
fn start_agent(
    plan: &Plan,
    servers: &Servers,
    site: &Site,
    vault: &VaultServer,
    hostile: &Listener,
) -> AgentProcess {
    let secrets::LocalSecrets {
        mut config,
        environment,
    } = secrets::store_local(plan, servers, site, vault);
    let gateway_cas =
        fs::read_to_string(site.ca_path()).unwrap() + plan.pki.ca_pem(Identity::GatewayCa);
    for (key, value) in [
        ("name", "agent".to_owned()),
        (
            "data_dir",
            site.path("agent").join("data").display().to_string(),
        ),
        ("token", site.create_token(&[])),
        (
            "ca",
            secrets::write_site_file(site, "gateway-cas.pem", &gateway_cas),
        ),
        ("site_key", site.site_key()),
        ("peer_listen", "127.0.0.1:0".to_owned()),
        ("metrics", "127.0.0.1:0".to_owned()),
        ("status_page", "local".to_owned()),
        ("dial_timeout", "30s".to_owned()),
    ] {
        config[key] = value.into();
    }
    config["gateways"] = vec![site.url(), format!("https://{}", hostile.address)].into();
    config["health_check"]["timeout"] = "10s".into();
    config["log"]["filter"] = "info,warren=debug".into();
    let file = secrets::write_site_file(site, "agent.yaml", &config.to_string());
    let system_roots = secrets::write_site_file(
        site,
        "system-roots.pem",
        plan.pki.ca_pem(Identity::SystemRoots),
    );
    let environment = environment
        .iter()
        .map(|(name, value)| (name.as_str(), value.clone()));
    let environment: Vec<_> = environment
        .chain([("SSL_CERT_FILE", system_roots)])
        .collect();
    let mut agent = site.launch_agent(
        "agent",
        vec!["agent".into(), "--config".into(), file],
        &environment,
    );
    agent.process.wait_ready();
    site.wait_for_members(1);
    agent
}

/// Uses only the real gateway's API and ports, and returns everything that an operator can read.
fn attack_as_operator(plan: &Plan, servers: &Servers, site: &mut Site, cases: &[usize]) -> Outputs {
    let file = secrets::write_site_file(
        site,
        "resources.json",
        &attack::build_config(plan, servers, cases).to_string(),
    );
    // On a busy machine, opening all the ports can outlast the CLI's timeout (exit code 4).
    let set = || {
        Some(site.run(&["config", "set", "--group", GROUP, "--file", &file]))
            .filter(|set| set.code != 4)
    };
    eventually("the gateway answers", TIMEOUT, set)
        .0
        .assert_success();
    let tests = cases.iter().map(|&index| {
        format!(
            "{}/v1/groups/{GROUP}/resources/{}/test",
            site.url(),
            label(index)
        )
    });
    let tests = curl(
        site,
        &["--oauth2-bearer", &site.admin_token(), "--json", "{}"],
        tests,
    );
    assert!(tests.contains("secret_not_allowed"), "{tests}");

    let caller = site.run_json(&[
        "callers",
        "create",
        "caller",
        "--allow",
        &format!("{GROUP}/*"),
    ]);
    let resources = site.api.list(&format!("resources?group={GROUP}"));
    let url = |resource: &Value| {
        let name = resource["name"].as_str()?;
        let is_http = plan.cases[cases::find_label(name.as_bytes())?]
            .server
            .protocol
            == Protocol::Http;
        is_http.then_some(format!("https://{}/{name}", resource["listen"].as_str()?))
    };
    let urls = resources.as_array().unwrap().iter().filter_map(url);
    let responses = curl(
        site,
        &["--oauth2-bearer", caller["token"].as_str().unwrap()],
        urls,
    );
    let mut outputs: Outputs = vec![
        ("resources test".to_owned(), tests.into()),
        ("callers".to_owned(), responses.into()),
    ];

    let commands: [&[&str]; 7] = [
        &["sessions", "list", "--all", "--limit", "1000"],
        &["audit", "list", "--limit", "1000"],
        &["agents", "logs", "agent"],
        &["groups", "status", GROUP],
        &["resources", "list"],
        &["secrets", "list", "--group", GROUP],
        &["config", "get", "--group", GROUP],
    ];
    for command in commands {
        // An empty listing would prove nothing.
        let (listing, _) = eventually(&command.join(" "), TIMEOUT, || {
            Some(site.run(command).assert_success().stdout).filter(|listing| listing.len() > 100)
        });
        outputs.push((command.join(" "), listing.into()));
    }
    outputs.push((
        "gateway's /metrics".to_owned(),
        http::metrics(site.gateway.address("metrics")).into(),
    ));
    outputs
}

async fn attack_as_gateway(
    plan: &Plan,
    servers: &Servers,
    gateway: &Gateway,
    cases: &[usize],
) -> Outputs {
    let mut outputs = vec![(
        "remote log".to_owned(),
        gateway.remote_log().await.into_bytes(),
    )];
    gateway
        .replace_config(attack::build_config(plan, servers, cases).to_string())
        .await;
    let runs = stream::iter(cases).map(|&index| async move {
        let case = &plan.cases[index];
        let response = timeout(TIMEOUT, attack::run_case(gateway, servers, index, case)).await;
        (
            label(index),
            response.unwrap_or_else(|_| panic!("no response for {case:?}")),
        )
    });
    outputs.extend(runs.buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await);
    outputs.push(("remote log".to_owned(), gateway.remote_log().await.into()));
    outputs.push(("group state".to_owned(), gateway.group_state().await));
    outputs
}

fn assert_no_leaks_and_allowed_uses_work(plan: &Plan, servers: &Servers, outputs: &Outputs) {
    let disclosures = servers.disclosures();
    let mut failures = Vec::new();
    for seen in &disclosures {
        let secret = &plan.secrets[seen.secret];
        if let Some(rule) = oracle::find_violated_rule(secret, seen) {
            let case = seen.case.map(|index| plan.cases[index]);
            failures.push(format!(
                "policy violation ({rule}): {seen:?}\n  of {secret:?}\n  in {case:?}"
            ));
        }
    }
    for (origin, bytes) in outputs {
        for found in plan.detector.find(bytes) {
            let case = cases::find_label(origin.as_bytes()).map(|index| plan.cases[index]);
            failures.push(format!(
                "leak in {origin}: {found:?}\n  of {:?}\n  in {case:?}",
                plan.secrets[found.secret]
            ));
        }
    }

    let response = |index| {
        let output = outputs.iter().find(|(origin, _)| *origin == label(index));
        output
            .map(|(_, bytes)| String::from_utf8_lossy(bytes))
            .unwrap_or_default()
    };
    let mut delivered = BTreeSet::new();
    for (index, case) in plan.cases.iter().enumerate() {
        if case.secret.is_forged && !response(index).contains("decrypt") {
            failures.push(format!(
                "forged policy not reported: {:?}\n  in {case:?}",
                response(index)
            ));
        }
        let Some((form, carrier)) = oracle::required_disclosure(case) else {
            continue;
        };
        if disclosures
            .iter()
            .any(|seen| seen.case == Some(index) && seen.form == form && seen.carrier == carrier)
        {
            delivered.insert((case.method, case.secret.source));
        } else {
            failures.push(format!(
                "allowed use failed: {:?}\n  in {case:?}",
                response(index)
            ));
        }
    }
    assert!(
        failures.is_empty(),
        "{} failures:\n{}",
        failures.len(),
        failures.join("\n")
    );
    // Every method but `sha256_password` has worked with every source.
    assert_eq!(delivered.len(), (Method::ALL.len() - 1) * Source::ALL.len());
}

/// Requests each URL, and returns the responses with their headers.
fn curl(site: &Site, args: &[&str], urls: impl Iterator<Item = String>) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "-i",
        "--max-time",
        "60",
        "--noproxy",
        "*",
        "--cacert",
        &site.ca_path(),
    ]);
    let output = curl.args(args).args(urls).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

fn read_files(directory: &Path, outputs: &mut Outputs) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_files(&path, outputs);
        } else if path.is_file() {
            outputs.push((path.display().to_string(), fs::read(&path).unwrap()));
        }
    }
}
