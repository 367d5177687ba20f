//! `warren doctor --bundle` describes an agent without disclosing a secret.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink},
    path::Path,
    process::Command,
    time::Duration,
};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use warren_testkit::{
    CliOutput, Site, VaultServer, eventually,
    requirements::{Requirement, require},
    servers::{
        http_app,
        proxy::{PASSWORD, PASSWORD_IN_URL, Proxy, ProxyKind, USER},
    },
    warren,
};

use crate::resources::http_resources::curl;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The start of every secret whose value the tests choose.
const CANARY: &str = "canary.5f0c1e";

/// The text of each file in a bundle, by its name.
type Bundle = BTreeMap<String, String>;

/// Runs `doctor` with `--bundle`, and returns its exit code and the bundle.
fn create_bundle(doctor: &mut Command) -> (i32, Bundle) {
    let dir = tempfile::tempdir().unwrap();
    let output = CliOutput::from(doctor.arg("--bundle").current_dir(&dir).output().unwrap());
    let file = fs::read_dir(&dir).unwrap().next();
    let file = file
        .unwrap_or_else(|| panic!("no bundle: {output:?}"))
        .unwrap();
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    (output.code, unpack(&file.path()))
}

fn unpack(archive: &Path) -> Bundle {
    let tar = |flags: &str, name: Option<&str>| {
        let output = Command::new("tar")
            .arg(flags)
            .arg(archive)
            .args(name)
            .output();
        CliOutput::from(output.unwrap()).assert_success().stdout
    };
    let read = |path: &str| {
        (
            path.split_once('/').unwrap().1.to_owned(),
            tar("-xzOf", Some(path)),
        )
    };
    tar("-tzf", None).lines().map(read).collect()
}

/// Returns the form in which `text` contains `secret`: plain, or in hex, percent or base64 encoding.
fn find_secret(text: &str, secret: &str) -> Option<String> {
    let hex: String = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
    let percent = utf8_percent_encode(secret, NON_ALPHANUMERIC).to_string();
    let mut forms = vec![secret.to_owned(), hex.to_uppercase(), hex, percent.clone()];
    for plain in [secret, &percent] {
        // The base64 form depends on the secret's offset in the encoded text.
        for offset in 0..3 {
            let bytes = &plain.as_bytes()[offset..];
            let whole_groups = &bytes[..bytes.len() / 3 * 3];
            forms.push(BASE64_STANDARD.encode(whole_groups));
            forms.push(BASE64_URL_SAFE.encode(whole_groups));
        }
    }
    forms.into_iter().find(|form| text.contains(form))
}

#[track_caller]
fn assert_absent(bundle: &Bundle, secrets: &[String]) {
    for (name, text) in bundle {
        for secret in secrets {
            assert_eq!(find_secret(text, secret), None, "{name}:\n{text}");
        }
    }
}

#[test]
fn search_finds_encoded_secrets() {
    let mut texts = vec![
        "canary%2E5f0c1e".to_owned(),
        "63616e6172792e356630633165".to_owned(),
    ];
    texts.extend(["", "a:", "abc:"].map(|user| BASE64_STANDARD.encode(format!("{user}{CANARY}!"))));
    for text in texts {
        assert!(find_secret(&text, CANARY).is_some(), "{text}");
    }
}

#[test]
#[ignore = "needs Vault, Tinyproxy and curl"]
fn canary_from_every_source_is_absent_from_the_bundle() {
    require(&[Requirement::Program("curl")]);
    let site = Site::builder().start();
    let proxy = Proxy::start(ProxyKind::Tinyproxy);
    let app = http_app::mirror();
    // app:canary%2E5f0c1e%2Doauth
    let idp = http_app::oauth_token_server("Basic YXBwOmNhbmFyeSUyRTVmMGMxZSUyRG9hdXRo");
    let token_url = format!("http://{idp}/token?key={CANARY}-query");
    let vault = VaultServer::start();
    let policy = site.write_file("policy.hcl", r#"path "kv/app" { capabilities = ["read"] }"#);
    let secret_id = site.write_file("secret-id", &format!("{CANARY}-secret-id"));
    for line in [
        "secrets enable kv".to_owned(),
        format!("write kv/app value={CANARY}-vault {CANARY}-field=x"),
        format!("policy write agent {policy}"),
        "auth enable approle".to_owned(),
        format!("write auth/approle/role/agent token_policies=agent role_id={CANARY}-role"),
        format!("write auth/approle/role/agent/custom-secret-id secret_id=@{secret_id}"),
    ] {
        vault.run(&line.split(' ').collect::<Vec<_>>());
    }
    let file = site.write_file("file", &format!("{CANARY}-file"));
    let client_secret = site.write_file("oauth", &format!("{CANARY}-oauth"));
    let password = site.write_file("password", PASSWORD);
    let token = site.create_token(&[]);
    let token_file = site.write_file("token", &token);
    let key_file = site.site_key();
    let key = fs::read_to_string(&key_file).unwrap().trim().to_owned();
    let data = site.path("agent-1/data");
    let policy = format!("for: '{app}', min_tls: none");
    let config = format!(
        r#"data_dir: {data}
gateways: ['{gateway}']
peer_listen: 127.0.0.1:0
token: {token}
site_key: {key_file}
proxy: '{proxy}'
log: {{filter: debug}}
vault: {{address: '{vault}', ca: '{ca}', auth_method: approle, role: {CANARY}-role, credential: 'file:{secret_id}'}}
secrets:
  file: {{source: 'file:{file}', {policy}}}
  env: {{source: 'env:APP_SECRET', {policy}}}
  exec: {{source: 'exec:/bin/echo {CANARY}-exec', {policy}}}
  vault: {{source: 'vault:kv/app#value', {policy}}}
  absent: {{source: 'vault:kv/app#absent', {policy}}}
  oauth: {{source: 'file:{client_secret}', token_url: '{token_url}', {policy}}}
commands:
  tools:
    once: {{user: inherit, run: [/bin/echo, {CANARY}-argument], description: {CANARY}-description}}
    worker: {{user: inherit, run: [/bin/sh, -c, 'read call; echo {CANARY}-stderr >&2'], persistent: true}}
"#,
        data = data.display(),
        gateway = site.url(),
        proxy = proxy.authenticated_url(),
        ca = vault.ca().display(),
        vault = vault.url(),
    );
    let config_file = site.write_file("agent.yaml", &config);
    let args = [
        "agent",
        "--config",
        &config_file,
        "--data-dir",
        data.to_str().unwrap(),
    ];
    let env = [("APP_SECRET", format!("{CANARY}-env"))];
    let mut agent = site.launch_agent("agent-1", args.map(String::from).to_vec(), &env);
    agent.process.wait_ready();
    site.wait_for_members(1);

    // Sessions use each secret.
    let sealed_policy = ["--for", &app.to_string(), "--min-tls", "none"];
    site.set_secret("sealed", &format!("{CANARY}-sealed"), &sealed_policy)
        .assert_success();
    let caller = site.create_caller("etl", &["site/*"]);
    let expect_response = |url: String, expected: &str| {
        eventually(expected, TIMEOUT, || {
            let response = curl(&site, &["--oauth2-bearer", &caller, "--data", "{}", &url]);
            response.contains(expected).then_some(())
        });
    };
    for source in ["file", "env", "exec", "vault", "sealed"] {
        let login = format!("bearer=secret:{source}");
        let address = site.create_resource_with(source, app, &["--http", &login]);
        let url = format!("https://{address}/{CANARY}-path?key={CANARY}-request");
        expect_response(url, &format!("Bearer {CANARY}-{source}"));
    }
    let login = format!("token_url={token_url},client_id=app,client_secret=secret:oauth");
    let address = site.create_resource_with("oauth", app, &["--http", &login]);
    expect_response(format!("https://{address}/"), "Bearer granted-");
    let tools = [
        "resources",
        "create",
        "tools",
        "--group=site",
        "--commands=tools",
    ];
    let tools = site.run_json(&[&tools[..], &["--listen=127.0.0.1:0"]].concat());
    let tools = tools["listen"].as_str().unwrap();
    expect_response(
        format!("https://{tools}/once"),
        &format!("{CANARY}-argument"),
    );
    expect_response(format!("https://{tools}/worker"), " 502");

    // A failed reload and a failed hot restart quote the config file.
    let invalid = format!("{config}metrics: {CANARY}-value\n{CANARY}-key: 1\n");
    site.write_file("agent.yaml", &invalid);
    agent.process.send_sighup();
    agent.process.upgrade().unwrap_err();
    for (file, canary) in [
        (data.join("upgrade.json"), "key"),
        (data.join("audit.changes.jsonl"), "key"),
        (site.path("agent-1/log"), "key"),
        (site.path("agent-1/log"), "stderr"),
    ] {
        eventually("the bundle's source has a canary", TIMEOUT, || {
            find_secret(
                &fs::read_to_string(&file).ok()?,
                &format!("{CANARY}-{canary}"),
            )
        });
    }

    let agent_key = fs::read_to_string(data.join("agent.key")).unwrap();
    let mut secrets = [
        CANARY,
        PASSWORD,
        PASSWORD_IN_URL,
        "Bearer granted-",
        &caller,
        &key,
    ]
    .map(String::from)
    .to_vec();
    secrets.push(token.rsplit('.').next().unwrap().to_owned());
    secrets.push(agent_key.lines().nth(1).unwrap().to_owned());
    let doctor = || {
        let mut doctor = warren();
        doctor
            .args(["doctor", "--config", &config_file])
            .envs(env.clone());
        doctor
    };
    let (code, bundle) = create_bundle(&mut doctor());
    assert_eq!(code, 2);
    assert!(
        bundle["config-errors.txt"].starts_with("line "),
        "{bundle:?}"
    );
    assert!(bundle.contains_key("status.json"), "{bundle:?}");
    assert_absent(&bundle, &secrets);

    site.write_file("agent.yaml", &config);
    let (_, bundle) = create_bundle(&mut doctor());
    for (name, expected) in [
        ("manifest.json", "linux/"),
        ("doctor.json", "readable from Vault"),
        ("config.yaml", "exec:/bin/echo"),
        ("status.json", "sealed"),
        ("conditions.txt", "config_file_rejected"),
        ("metrics.txt", "warren_agent_info"),
        ("agent.log", "failed to reload the config file"),
        ("upgrade.json", "2 errors"),
        ("audit.changes.jsonl", "config_changed"),
        ("agent.crt", "BEGIN CERTIFICATE"),
        ("data-dir.txt", "agent.key"),
    ] {
        assert!(bundle[name].contains(expected), "{name}: {}", bundle[name]);
    }
    assert_absent(&bundle, &secrets);

    // The same secrets from flags, variables and files.
    let url = proxy.authenticated_url();
    let mut from_flags = doctor();
    from_flags.args(["--token", &token, "--site-key", &key, "--proxy", &url]);
    let mut from_env = doctor();
    from_env
        .env("REGISTRATION_JWT", &token)
        .env("WARREN_SITE_KEY", &key);
    from_env.env("WARREN_PROXY", &url).env("HTTPS_PROXY", &url);
    from_env.env(
        "OTEL_EXPORTER_OTLP_HEADERS",
        format!("x-env={CANARY}-header"),
    );
    let proxy_section = format!(
        "{{url: '{}', password_file: {password}}}",
        proxy.url_with_login(USER)
    );
    let with_files = config.replace(&format!("'{url}'"), &proxy_section);
    site.write_file(
        "agent.yaml",
        &with_files.replace(&token, &format!("'@{token_file}'")),
    );
    for mut doctor in [from_flags, from_env, doctor()] {
        let (_, bundle) = create_bundle(&mut doctor);
        assert!(
            bundle["doctor.json"].contains("accepted this agent"),
            "{bundle:?}"
        );
        assert_absent(&bundle, &secrets);
    }
}

#[test]
#[ignore = "needs root"]
fn bundle_of_a_stopped_agent_follows_no_link_and_replaces_no_file() {
    require(&[Requirement::Root]);
    const SERVICE_USER: Option<u32> = Some(65_534);
    let dir = tempfile::tempdir().unwrap();
    let private = dir.path().join("private");
    let data = dir.path().join("data");
    fs::create_dir(&private).unwrap();
    fs::create_dir(&data).unwrap();
    chown(&data, SERVICE_USER, None).unwrap();
    for name in ["state.json", CANARY] {
        fs::write(private.join(name), format!(r#"{{"key":"{CANARY}"}}"#)).unwrap();
    }
    for path in [&private, &private.join(CANARY)] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
    }
    symlink(private.join(CANARY), data.join("upgrade.json")).unwrap();
    symlink(private.join(CANARY), data.join("pending-approval")).unwrap();
    symlink(&private, data.join("agent.releases")).unwrap();
    fs::hard_link(private.join(CANARY), data.join("audit.changes.jsonl")).unwrap();
    let linked = dir.path().join("linked");
    symlink(&private, &linked).unwrap();
    lchown(&linked, SERVICE_USER, None).unwrap();
    let doctor = |data: &Path| {
        let mut doctor = warren();
        doctor
            .args(["doctor", "--gateway=https://127.0.0.1:1", "--data-dir"])
            .arg(data);
        doctor
    };

    for data in [&data, &linked] {
        let (code, bundle) = create_bundle(&mut doctor(data));
        assert_eq!(code, 4);
        assert_absent(&bundle, &[CANARY.to_owned()]);
        let manifest: Value = serde_json::from_str(&bundle["manifest.json"]).unwrap();
        for name in ["status.json", "upgrade.json", "agent.releases/state.json"] {
            assert!(manifest["missing"][name].is_string(), "{manifest}");
        }
    }

    let file = dir.path().join("bundle.tar.gz");
    let piped = doctor(&data)
        .args(["--bundle", "-"])
        .output()
        .unwrap()
        .stdout;
    fs::write(&file, &piped).unwrap();
    assert!(unpack(&file).contains_key("doctor.json"));
    let refused = doctor(&data).arg("--bundle").arg(&file).output().unwrap();
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert_eq!(fs::read(&file).unwrap(), piped);
}
