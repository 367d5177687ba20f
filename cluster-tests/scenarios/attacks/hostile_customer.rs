//! One customer misuses the API, its agents and its targets, while another's sessions must be
//! unaffected.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use warren_testkit::{
    CliOutput, Site, caller, eventually,
    requirements::{Requirement, require},
    target,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const REQUESTS: usize = 1_500;

/// Starts a customer with the group `plant`, one agent and the resource `db`. Returns that
/// resource.
fn add_customer(site: &mut Site, name: &str, target: &str) -> Value {
    let group = format!("{name}/plant");
    site.run_json(&["customers", "create", name]);
    site.run_json(&["groups", "create", "plant", "--customer", name]);
    let mut agent = site.start_agent(
        name,
        &site.create_token_for(&group, &[]),
        &["--egress-allow", "127.0.0.1"],
    );
    agent.process.wait_ready();
    site.agents.push(agent);
    site.run_json(&[
        "resources",
        "create",
        "db",
        "--group",
        &group,
        "--target",
        target,
    ])
}

/// Replaces some of the strings and numbers in `value` with items of `pool`, and all outside
/// addresses with loopback.
fn mutate(value: &mut Value, pool: &[String], rng: &mut StdRng) {
    match value {
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| mutate(field, pool, rng)),
        Value::Array(items) => items.iter_mut().for_each(|item| mutate(item, pool, rng)),
        Value::String(text) if text.starts_with("https://") => {
            *text = "https://localhost:9/".to_owned()
        }
        Value::String(text) if text.contains(".corp") => {
            *text = text.replace("db2.", "db.").replace("db.corp", "127.0.0.1")
        }
        Value::String(text) if rng.random_bool(0.3) => text.clone_from(pool.choose(rng).unwrap()),
        Value::String(text) => *text = text.replace("site-1", "plant").replace("acme", "evil"),
        Value::Number(_) if rng.random_bool(0.3) => *value = json!([0, 1, u32::MAX].choose(rng)),
        _ => {}
    }
}

/// Returns a curl config file with requests that are generated from the OpenAPI document.
fn generate_requests(site: &Site, token: &str, pool: &[String]) -> String {
    let document =
        fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/openapi.json")).unwrap();
    let document: Value = serde_json::from_slice(&document).unwrap();
    let paths = document["paths"].as_object().unwrap().iter();
    let operations = paths.flat_map(|(path, item)| {
        item.as_object()
            .unwrap()
            .iter()
            .map(move |(method, operation)| (path, method, operation))
    });
    let operations: Vec<_> = operations.collect();
    let mut rng = StdRng::seed_from_u64(56);
    let mut requests = Vec::new();
    for (path, method, operation) in operations.iter().cycle().take(REQUESTS) {
        let mut fill = |segment: &str| match segment {
            "{group}" if **method != "delete" && rng.random_bool(0.5) => "plant".to_owned(),
            _ if segment.starts_with('{') => pool.choose(&mut rng).unwrap().replace('/', "%2F"),
            _ => segment.to_owned(),
        };
        let url = site.url() + &path.split('/').map(&mut fill).collect::<Vec<_>>().join("/");
        let mut request = format!(
            "url = {url}\nrequest = {}\ncacert = {}\noauth2-bearer = {token}\nnoproxy = *\ngloboff\noutput = /dev/null\nwrite-out = \"%{{http_code}} \"\n",
            method.to_uppercase(),
            site.ca_path(),
        );
        let mut body = operation["requestBody"]["content"]["application/json"]["example"].clone();
        if !body.is_null() {
            mutate(&mut body, pool, &mut rng);
            request += &format!("json = {}\n", json!(body.to_string()));
        }
        requests.push(request);
    }
    requests.join("next\n")
}

#[test(heavy)]
#[ignore = "needs curl"]
fn hostile_customer_cannot_affect_another() {
    require(&[Requirement::Program("curl")]);
    // The requests must reach their handlers, which need many times the CPU time in an unoptimized
    // build.
    let config = "{limits: {sessions: 64}, quotas: {api_cpu_ms_per_second: 10000}}";
    let mut site = Site::builder().gateway_config(config).start();
    let victim = add_customer(&mut site, "good", &target::greeter("good").to_string());
    let own = add_customer(&mut site, "evil", &target::echo().to_string());
    let [victim_port, own_port] =
        [&victim, &own].map(|resource| resource["listen"].as_str().unwrap().parse().unwrap());
    eventually("both resources work", TIMEOUT, || {
        caller::read_text(victim_port)
            .ok()
            .and(caller::open_echo(own_port).ok())
    });
    let admin = site.run_json(&[
        "users",
        "create",
        "mallory",
        "--role",
        "admin",
        "--customer",
        "evil",
    ]);
    let token = admin["token"].as_str().unwrap();
    let status = site.api.get("groups/good%2Fplant/status");
    let pool = [
        &status["group_id"],
        &status["members"][0]["id"],
        &victim["listen"],
    ]
    .map(|id| id.as_str().unwrap());
    let pool: Vec<_> = pool
        .iter()
        .chain(&[
            "good",
            "good/plant",
            "good/plant/db",
            "db",
            "orders",
            "site",
            "-",
        ])
        .map(ToString::to_string)
        .collect();
    let config_before = site.run_json(&["config", "get", "--group", "good/plant"]);

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let victim_load = scope.spawn(|| {
            let mut answers = Vec::new();
            while !is_done.load(Relaxed) {
                answers.push(caller::read_text(victim_port).map_err(|error| error.to_string()));
                warren_testkit::wait::sleep_until(
                    std::time::Instant::now() + Duration::from_millis(10),
                );
            }
            answers
        });
        let attack = scope.spawn(|| {
            let hoard: Vec<_> = (0..80)
                .filter_map(|_| caller::open_echo(own_port).ok())
                .collect();
            assert_eq!(hoard.len(), 10, "a customer gets its quota of sessions");
            let as_mallory = |args: &[&str]| site.run_with_env(args, &[("WARREN_TOKEN", token)]);
            let steal = [
                "resources",
                "create",
                "stolen",
                "--group",
                "plant",
                "--target",
                "127.0.0.1:9",
                "--listen",
            ];
            assert_ne!(
                as_mallory(&[&steal[..], &[&victim_port.to_string()]].concat()).code,
                0
            );
            // The provider's commands for its own group must keep working.
            as_mallory(&["groups", "create", "site"]).assert_success();
            assert_eq!(site.status()["group"], "site");

            let file = site.path("requests");
            fs::write(&file, generate_requests(&site, token, &pool)).unwrap();
            let curl = Command::new("curl")
                .args(["-s", "--parallel", "--parallel-max", "6", "--config"])
                .arg(file)
                .output();
            let codes = CliOutput::from(curl.unwrap()).stdout;
            let count = |prefix| {
                codes
                    .split(' ')
                    .filter(|code| code.starts_with(prefix))
                    .count()
            };
            assert!(
                count("2") > REQUESTS / 10 && count("500") + count("401") == 0,
                "{codes}"
            );
        });
        let attack_result = attack.join();
        is_done.store(true, Relaxed);
        let answers = victim_load.join().unwrap();
        attack_result.unwrap();
        let wrong: Vec<_> = answers
            .iter()
            .filter(|answer| answer.as_deref() != Ok("good"))
            .collect();
        assert!(
            !answers.is_empty() && wrong.is_empty(),
            "of {} sessions: {wrong:?}",
            answers.len()
        );
    });
    assert_eq!(
        site.run_json(&["config", "get", "--group", "good/plant"]),
        config_before
    );
    assert!(
        site.run_list(&["sessions", "list", "--group", "evil/plant", "--all"])
            .to_string()
            .contains("quota")
    );
}

#[test]
#[ignore = "needs curl"]
fn customer_cannot_claim_an_address_at_another_customers_site() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let address = target::greeter("hello").to_string();
    add_customer(
        &mut site,
        "good",
        &address.replace("127.0.0.1", "localhost"),
    );
    add_customer(&mut site, "evil", &address);
    let connect = |allow: &[&str], destination: &str| {
        let name = format!("etl-{}", rand::random::<u32>());
        let caller = site.run_json(&[&["callers", "create", &name], allow].concat());
        let mut curl = Command::new("curl");
        curl.args([
            "-sSv",
            "--noproxy",
            "",
            "--proxytunnel",
            "--proxy",
            &site.url(),
            "--proxy-cacert",
            &site.ca_path(),
        ]);
        curl.args([
            "--proxy-user",
            &format!("etl:{}", caller["token"].as_str().unwrap()),
        ]);
        CliOutput::from(curl.arg(format!("http://{destination}")).output().unwrap()).stderr
    };
    let both = ["--allow", "good/plant/db", "--allow", "evil/plant/db"];
    let log = connect(&both, &address);
    assert!(log.contains("resource_not_named"), "{log}");
    for log in [
        connect(&both, "good.plant.db"),
        connect(&both[2..], &address),
    ] {
        assert!(log.contains("< HTTP/1.1 200"), "{log}");
    }
}

#[test]
fn rollback_does_not_take_a_port_that_another_group_has_just_released() {
    let site = Site::builder().start();
    site.run_json(&["groups", "create", "other"]);
    let create = |group, flags: &[&str]| {
        site.run_json(
            &[
                &[
                    "resources",
                    "create",
                    "db",
                    "--group",
                    group,
                    "--target",
                    "db.corp:5432",
                ],
                flags,
            ]
            .concat(),
        )
    };
    let port = warren_testkit::ports::reserve().to_string();
    for group in ["site", "other"] {
        create(group, &["--listen", &port]);
        site.run(&["resources", "delete", "db", "--group", group])
            .assert_success();
    }
    let output = site.run(&["config", "rollback", "1", "--group", "site"]);
    assert!(
        output.code != 0 && output.stderr.contains(&port),
        "{output:?}"
    );

    // A port that the group still has goes back to its earlier resource.
    site.run_json(&[
        "resources",
        "create",
        "renamed",
        "--group",
        "site",
        "--target",
        "db.corp:1",
        "--listen",
        &port,
    ]);
    site.run(&["config", "rollback", "1", "--group", "site"])
        .assert_success();
}
