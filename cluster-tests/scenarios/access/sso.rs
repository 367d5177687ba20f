//! Single sign-on to the console, with a real OIDC provider and a real browser.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
};

use crate::api::console::browser_test_command;

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn users_sign_in_to_console_with_oidc() {
    run_sso_script(browser_test_command("login.mjs"));
}

#[test]
#[ignore = "needs Node.js"]
fn users_sign_in_during_flood_of_invalid_codes_from_same_address() {
    require(&[Requirement::Program("node")]);
    let mut node = Command::new("node");
    node.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("console/login_flood.mjs"));
    run_sso_script(node);
}

/// Runs a script from `cluster-tests/console`, starts a gateway that uses the script's identity
/// provider, and performs the actions that the script requests.
fn run_sso_script(mut command: Command) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    assert!(
        folder.join("node_modules/oidc-provider").exists(),
        "`npm install` has not been run in cluster-tests/console"
    );
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = file("login.pem", &certified.cert.pem());
    let key = file("login.key", &certified.signing_key.serialize_pem());
    let secret = file("secret", "right & proper\n");
    let mut script = command
        .args([&certificate, &key])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut script_stdin = script.stdin.take().unwrap();
    let mut site = None;
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if let Some(issuer) = line.strip_prefix("issuer ") {
            let settings = format!(
                "oidc:\n  issuer: {issuer}\n  client_id: warren\n  client_secret_file: {secret}\n  ca: {certificate}\n  \
                 roles: [{{claim: groups, value: site-team, role: operator, group: site}}]\n"
            );
            let started = Site::builder().gateway_config(&settings).start();
            writeln!(script_stdin, "{}", started.url()).unwrap();
            site = Some(started);
            continue;
        }
        let site: &Site = site.as_ref().expect("the script prints the issuer first");
        match line.as_str() {
            "end the session" => {
                let users = site.run_list(&["users", "list"]).to_string();
                assert!(
                    users.contains(":ann@example.com") && !users.contains(":bob@"),
                    "{users}"
                );
                let audit = site.api.list("audit");
                let is_caller_creation =
                    |entry: &&serde_json::Value| entry["action"] == "callers.create";
                let entry = audit.as_array().unwrap().iter().find(is_caller_creation);
                let actor = entry.unwrap_or_else(|| panic!("{audit}"))["actor"]
                    .as_str()
                    .unwrap();
                assert!(
                    actor.starts_with("site/localhost:") && actor.ends_with(":ann@example.com"),
                    "{actor}"
                );
                site.run(&["users", "delete", actor]).assert_success();
            }
            "take a wrong secret" => drop(file("secret", "wrong")),
            other => panic!("{other}"),
        }
        writeln!(script_stdin, "done").unwrap();
    }
    let output = script.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
