//! A thief has a copy of the gateway's data directory, with every key, and runs a gateway on it.

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use serde_json::json;
use warren_identity::{
    BrowserSession, KeyRing, bearer_secret::hash_secret, s3_access_key::access_key_id_for_hash,
};
use warren_testkit::{
    ExtraGateway, LaunchEnv, Site, caller, eventually, rpc::signer::gateway_key,
    servers::alert_receivers::WebhookReceiver, target,
};

use crate::recovery::config_restore::copy_dir;

const TIMEOUT: Duration = Duration::from_secs(90);
const CONFIG: &str = "domain: apps.test\nwebhooks: {allowed_networks: [127.0.0.0/8]}\n";

fn copy_for_thief(site: &mut Site) -> ExtraGateway {
    site.kill_gateway();
    fs::create_dir(site.path("gateway-2")).unwrap();
    copy_dir(&site.path("gateway/data"), &site.path("gateway-2/data"));
    ExtraGateway::start(site, 2, &[])
}

/// Rotates the keys, which stops the gateway if it runs. Returns the command's output.
fn recover(site: &mut Site, flags: &[&str]) -> String {
    let data = site.path("gateway/data").display().to_string();
    let key = site.path("new.key").display().to_string();
    let rotate = [
        &["gateway", "--data-dir", &data, "--rotate-keys", &key],
        flags,
    ]
    .concat();
    site.run_json(&rotate);
    // As after an interruption.
    let rotated = site.run_json(&rotate);
    site.gateway.wait(TIMEOUT);
    fs::rename(key, site.path("gateway/data/operator.key")).unwrap();
    site.write_file("gateway.yaml", CONFIG);
    site.restart_gateway();
    rotated.to_string()
}

/// Returns the HTTP status.
fn curl(args: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "-s",
        "-m20",
        "--noproxy",
        "*",
        "-o/dev/null",
        "-w%{http_code}",
    ]);
    String::from_utf8(curl.args(args).output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs curl"]
fn nothing_from_the_copy_works_after_a_rotation_and_every_agent_returns() {
    let mut site = Site::builder().gateway_config(CONFIG).start();
    let folder = site.path("files");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("payroll"), "canary").unwrap();
    let config = site.write_file(
        "agent.yaml",
        &json!({"folders": {"files": {"path": folder}}}).to_string(),
    );
    site.grow_to(3, &LaunchEnv::default(), &["--config", &config]);
    site.agents[2].process.kill();
    let hook = WebhookReceiver::start(&[]);
    let create = |args: &[&str]| {
        let create = [&["resources", "create", "--group", "site"], args].concat();
        eventually("the resource exists", TIMEOUT, || {
            site.run(&create).resource_exists().then_some(())
        });
        site.run_json(&["resources", "show", args[0]])
    };
    let files = create(&["files", "--folder", "files"]);
    let app = create(&[
        "app",
        "--target",
        hook.url().split('/').nth(2).unwrap(),
        "--http",
        "on",
        "--callers",
        "token",
    ]);
    let token = site.create_caller("etl", &["site/files", "site/app"]);
    let webhook = site.run_json(&["webhooks", "create", &hook.url()]);
    let webhook = webhook["webhook"]["id"].as_str().unwrap();
    let registration = site.create_token(&[]);
    let group = site.run_json(&["groups", "show", "site"])["id"].clone();
    let main_port = format!("::{}", site.listen_addr());
    let try_derived = |keys: &KeyRing| {
        let token_hash = hash_secret(&token);
        let secret = keys.access_keys().secret_key_for(&token_hash);
        let user = format!("-u{}:{secret}", access_key_id_for_hash(&token_hash));
        let object = format!(
            "https://{}/files/payroll",
            files["listen"].as_str().unwrap()
        );
        let unsigned = "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD";
        let origin = format!("https://{}", app["host"].as_str().unwrap());
        let audience = format!("{} app {origin} 127.0.0.1", group.as_str().unwrap());
        let session = BrowserSession {
            token_hash,
            expires_s: u64::from(u32::MAX),
        };
        let cookie = keys.cookie_key().seal(&session, &audience).unwrap();
        let cookie = format!("-b__Host-warren-session={cookie}");
        [
            curl(&[
                "-k",
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                &user,
                unsigned,
                &object,
            ]),
            curl(&["-k", "--connect-to", &main_port, &cookie, "-dx", &origin]),
        ]
    };
    let wait_until_they_work = |keys: &KeyRing| {
        eventually("S3 keys and cookies work", TIMEOUT, || {
            try_derived(keys)
                .iter()
                .all(|status| status.starts_with('2'))
                .then_some(())
        })
    };
    let stolen = gateway_key(&site);
    wait_until_they_work(&stolen);
    let [certificate, key] = ["agent.crt", "agent.key"].map(|name| {
        site.write_file(
            name,
            &fs::read_to_string(site.agents[0].data_dir().join(name)).unwrap(),
        )
    });
    let ready = format!("{}/console", site.url());
    let with_old_certificate = ["-k", "--cert", &certificate, "--key", &key, &ready];
    assert_ne!(curl(&with_old_certificate), "000");

    let reissue = recover(&mut site, &[]);
    for expected in [webhook, "etl", "registration_token"] {
        assert!(reissue.contains(expected), "{reissue}");
    }
    wait_until_they_work(&gateway_key(&site));
    assert_eq!(try_derived(&stolen), ["403", "401"]);
    assert_eq!(curl(&with_old_certificate), "000");
    let mut late = site.start_agent("late", &registration, &[]);
    assert_eq!(late.process.wait(TIMEOUT).code(), Some(3));
    site.run(&["webhooks", "test", webhook]).assert_success();

    // Both have to replicate entries with the old signature.
    site.agents[2].restart();
    site.add_agent("new", &["--config", &config]);
    site.wait_for_members(4);

    let data = site.path("gateway/data").display().to_string();
    let config = site.path("gateway.yaml").display().to_string();
    for (flags, is_trusted) in [(&["--config", &config][..], true), (&[], false)] {
        let printed = site.run(&[&["gateway", "--data-dir", &data, "--caller-ca"], flags].concat());
        let ca = site.write_file("caller-ca.pem", &printed.assert_success().stdout);
        assert_eq!(
            curl(&["--cacert", &ca, &ready]) != "000",
            is_trusted,
            "only if it permits the domain"
        );
    }
}

#[test]
fn agent_leaves_the_thiefs_gateway_and_its_changes_are_discarded() {
    let mut site = Site::builder().gateway_config(CONFIG).start();
    site.add_agent_in(&LaunchEnv::default().with_learned_gateways(), "agent", &[]);
    site.wait_for_members(1);
    let target = target::echo().to_string();
    // Without `--listen`, each gateway serves the port at its own address.
    let echo = site.run_json(&[
        "resources",
        "create",
        "echo",
        "--group",
        "site",
        "--target",
        &target,
    ]);
    let echo: SocketAddr = echo["listen"].as_str().unwrap().parse().unwrap();
    let old_token = site.admin_token();
    let thief = copy_for_thief(&mut site);
    site.write_file("gateway.yaml", &format!("public_url: {}", thief.url));
    site.restart_gateway();
    eventually("the agent has moved", TIMEOUT, || {
        thief
            .process
            .log()
            .contains("tunnel established")
            .then_some(())
    });
    site.kill_gateway();
    eventually("the thief has changed the config", TIMEOUT, || {
        let create = [
            "resources",
            "create",
            "backdoor",
            "--group",
            "site",
            "--target",
            &target,
        ];
        site.run_with_env(&create, &[("WARREN_API", &thief.url)])
            .resource_exists()
            .then_some(())
    });

    // The recovered config allows this session too, so it keeps the old process alive.
    let ((mut held, _), _) = eventually("the thief has a session", TIMEOUT, || {
        caller::open_echo(([127, 0, 0, 2], echo.port()).into()).ok()
    });
    site.agents[0].process.upgrade().unwrap();
    caller::round_trip(&mut held, b"lingering").unwrap();

    recover(&mut site, &["--revoke-tokens"]);
    eventually("the lingering process has left the thief", TIMEOUT, || {
        caller::round_trip(&mut held, b"recovered").err()
    });
    eventually("the agent is back", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    eventually("the thief's change is reported", TIMEOUT, || {
        site.run(&["audit", "list", "--action", "config.conflict"])
            .stdout
            .find("backdoor")
    });
    assert_eq!(site.try_resource("backdoor"), None);
    assert_eq!(
        site.run_with_env(&["groups", "list"], &[("WARREN_TOKEN", &old_token)])
            .code,
        3
    );
    site.kill_gateway();
    eventually("the agent distrusts the thief", TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("not signed by a trusted CA")
            .then_some(())
    });
}
