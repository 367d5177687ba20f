//! Customers that share a gateway cannot use each other's browser sessions or host names.

use std::{fs, process::Command, time::Duration};

use warren_testkit::{
    AgentProcess, CliOutput, ExtraGateway, Postgres, Site, eventually,
    requirements::{Requirement, require},
    servers::http_app,
    warren,
};

use crate::{
    api::console::browser_test_command,
    resources::http_resources::{create_caller_token, curl},
};

const DOMAIN: &str = "apps.example.com";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a customer with one group, and starts an agent that offers the folder `files`.
fn add_customer(site: &Site, customer: &str, group: &str) -> AgentProcess {
    site.run(&["customers", "create", customer])
        .assert_success();
    site.run(&["groups", "create", group, "--customer", customer])
        .assert_success();
    let folder = site.path("files");
    let file = site.path("agent.yaml");
    fs::create_dir_all(&folder).unwrap();
    fs::write(
        &file,
        format!(
            "folders: {{files: {{path: '{}', writable: true}}}}",
            folder.display()
        ),
    )
    .unwrap();
    let group = format!("{customer}/{group}");
    let token = site.run_json(&["tokens", "create", "--group", &group]);
    let mut agent = site.start_agent(
        customer,
        token["token"].as_str().unwrap(),
        &["--config", file.to_str().unwrap()],
    );
    agent.process.wait_ready();
    eventually("the group has a leader", TIMEOUT, || {
        site.api
            .try_get(&format!("groups/{}/status", group.replace('/', "%2F")))?["leader"]
            .as_str()
            .filter(|leader| !leader.is_empty())
            .map(drop)
    });
    agent
}

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn pages_cannot_use_a_browser_session_of_another_resource() {
    let one_customer = browser_test_command("isolation.mjs");
    let two_customers = browser_test_command("isolation.mjs");
    let site = Site::builder().gateway_args(&["--domain", DOMAIN]).start();
    site.run(&["groups", "delete", "site"]).assert_success();
    let attack = |mut script: Command, attacker: &str| {
        script
            .arg(warren().get_program())
            .arg(site.listen_addr().port().to_string())
            .arg(site.path("files"))
            .arg(attacker);
        script
            .env("WARREN_API", site.url())
            .env("WARREN_CA", site.ca_path())
            .env("WARREN_TOKEN", site.admin_token());
        let output = script.output().unwrap();
        println!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        output.status.success()
    };
    let _acme = add_customer(&site, "acme", "plant");
    let resources_are_isolated = attack(one_customer, "acme/plant");
    let _other = add_customer(&site, "other", "plant");
    assert!(attack(two_customers, "other/plant") && resources_are_isolated);
}

#[test]
#[ignore = "needs curl"]
fn customer_cannot_claim_or_disable_a_host_name() {
    require(&[Requirement::Program("curl")]);
    let site = Site::builder().gateway_args(&["--domain", DOMAIN]).start();
    let _agents = [
        add_customer(&site, "acme", "plant"),
        add_customer(&site, "other", "acme"),
    ];
    let port = site.listen_addr().port();
    let target = http_app::mirror().to_string();
    let create = |group: &str, name: &str| {
        let create = [
            "resources",
            "create",
            name,
            "--group",
            group,
            "--target",
            &target,
            "--http",
            "on",
        ];
        site.run_json(&create)["host"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let erp = create("acme/plant", "erp");
    assert_eq!(erp, format!("erp--plant--acme.{DOMAIN}:{port}"));
    let generated =
        ["erp--plant", "new--plant", "plant.erp"].map(|name| create("other/acme", name));
    let acme = create_caller_token(&site, "ann", "acme/plant/*");
    let other = create_caller_token(&site, "eve", "other/acme/*");
    let connect_to = format!("::127.0.0.1:{port}");
    let get = |host: &str, token: &str, extra: &[&str]| {
        let login = format!("user:{token}");
        let url = format!("https://{host}/");
        curl(
            &site,
            &[
                &["-k", "--connect-to", &connect_to, "-u", &login, &url],
                extra,
            ]
            .concat(),
        )
    };
    for label in [
        "new--plant--acme",
        "new--plant.acme",
        "erp--plant",
        "erp.plant.acme",
    ] {
        let response = get(&format!("{label}.{DOMAIN}:{port}"), &other, &[]);
        assert!(
            response.contains("no resource matches this hostname"),
            "{label}: {response}"
        );
    }
    assert!(get(&erp.to_uppercase(), &acme, &[]).contains("Warren-Caller: ann"));
    assert!(get(&erp, &other, &[]).contains("resource_not_allowed"));
    for host in &generated {
        assert!(
            get(host, &other, &[]).contains("Warren-Caller: eve"),
            "{host}"
        );
    }

    // A token that covers both customers reaches the resource that its full name spells.
    let both = site.run_json(&[
        "callers",
        "create",
        "both",
        "--allow",
        "acme/plant/*",
        "--allow",
        "other/acme/*",
    ]);
    let login = format!("both:{}", both["token"].as_str().unwrap());
    let proxy = [
        "--noproxy",
        "",
        "--proxy",
        &site.url(),
        "--proxy-cacert",
        &site.ca_path(),
        "--proxy-user",
        &login,
    ];
    let response = curl(
        &site,
        &[
            &proxy[..],
            &["--proxytunnel", "http://acme.plant.erp/tunneled"],
        ]
        .concat(),
    );
    assert!(response.contains("GET /tunneled HTTP/1.1"), "{response}");
    eventually("the session is recorded for acme", TIMEOUT, || {
        let sessions = site
            .api
            .list("sessions?group=acme/plant&include_closed=true");
        sessions.to_string().contains("GET /tunneled").then_some(())
    });

    let forged = [
        "-H",
        "X-Real-IP: forged",
        "-H",
        "Warren.Caller: forged",
        "-H",
        "Transfer_Encoding: forged",
    ];
    let response = get(&erp, &acme, &forged);
    assert!(
        response.contains("GET / HTTP/1.1") && !response.contains("forged"),
        "{response}"
    );
    for method in ["trace", "TRACK"] {
        assert!(
            get(&erp, &acme, &["-X", method]).contains("method_not_allowed"),
            "{method}"
        );
    }
}

#[test]
#[ignore = "needs curl and PostgreSQL"]
fn session_cookie_is_bound_to_its_origin_client_and_token_on_every_gateway() {
    require(&[Requirement::Program("curl")]);
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
        "--domain",
        DOMAIN,
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let port = site.listen_addr().port();
    // The second gateway is behind a load balancer that listens on the first gateway's port.
    let public_url = format!("https://127.0.0.1:{port}");
    let mut second = ExtraGateway::start(
        &site,
        2,
        &[&shared[..], &["--public-url", &public_url]].concat(),
    );
    let second_address = second.process.address("listen");
    site.add_agent(
        "agent-1",
        &["--gateway", &format!("https://{second_address}")],
    );
    site.wait_for_members(1);
    let erp_port = site
        .create_resource_with(
            "erp",
            http_app::mirror(),
            &["--http", "on", "--callers", "token"],
        )
        .port();
    site.create_resource_with("wiki", http_app::mirror(), &["--http", "on"]);
    let token = create_caller_token(&site, "ann", "site/*");
    let get = |resource: &str, url_port: u16, real_port: u16, extra: &[&str]| {
        let url = format!("https://{resource}--site.{DOMAIN}:{url_port}/");
        curl(
            &site,
            &[
                &["--connect-to", &format!("::127.0.0.1:{real_port}"), &url],
                extra,
            ]
            .concat(),
        )
    };

    let login = format!("ann:{token}");
    let signed_in = get("erp", port, port, &["-u", &login]);
    assert!(!signed_in.contains(&token), "the cookie contains the token");
    let cookie = signed_in
        .split_once("set-cookie: ")
        .unwrap()
        .1
        .split(';')
        .next()
        .unwrap();
    let is_accepted =
        |response: String| response.contains("Warren-Caller: ann") && !response.contains("__Host-");
    for gateway in [port, second_address.port()] {
        eventually("the gateway accepts the cookie", TIMEOUT, || {
            is_accepted(get("erp", port, gateway, &["-b", cookie])).then_some(())
        });
    }
    for replayed in [
        get("wiki", port, port, &["-b", cookie]),
        get("erp", erp_port, erp_port, &["-b", cookie]),
        get("erp", port, erp_port, &["-b", cookie]),
        get("erp", erp_port, port, &["-b", cookie]),
        get(
            "erp",
            port,
            port,
            &["-b", cookie, "--interface", "127.0.0.9"],
        ),
    ] {
        assert!(replayed.contains("missing_token"), "{replayed}");
    }
    assert!(get("erp", erp_port, port, &["-u", &login]).contains("port_mismatch"));
    let tunnel = curl(
        &site,
        &[
            "-u",
            &login,
            "-H",
            "Origin: https://evil.example",
            &format!("{public_url}/tunnel"),
        ],
    );
    assert!(tunnel.contains("origin_not_allowed"), "{tunnel}");

    site.run(&["callers", "rotate", "ann"]).assert_success();
    for gateway in [port, second_address.port()] {
        eventually("the cookie stops working with its token", TIMEOUT, || {
            get("erp", port, gateway, &["-b", cookie])
                .contains("invalid_token")
                .then_some(())
        });
    }
}

#[test(heavy)]
#[ignore = "needs Node.js, Chromium and OpenSSL"]
fn saml_login_and_cors_work_only_from_allowed_origins() {
    let mut script = browser_test_command("cross_origin.mjs");
    require(&[Requirement::Program("openssl")]);
    let mut site = Site::builder()
        .gateway_args(&["--domain", "apps.example.com"])
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);

    let key = site.path("idp.key");
    let certificate = site.path("idp.crt");
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey rsa:2048 -nodes -subj /CN=idp".split(' '));
    openssl
        .arg("-keyout")
        .arg(&key)
        .arg("-out")
        .arg(&certificate);
    CliOutput::from(openssl.output().unwrap()).assert_success();

    script
        .arg(warren().get_program())
        .args([key, certificate])
        .env("WARREN_API", site.url())
        .env("WARREN_CA", site.ca_path())
        .env("WARREN_TOKEN", site.admin_token());
    CliOutput::from(script.output().unwrap()).assert_success();
}
