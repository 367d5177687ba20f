//! Single sign-on to the console, with a real OIDC provider and a real browser.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
};

use warren_testkit::{
    Site,
    tools::{Need, require},
};

#[test]
#[ignore = "needs Node.js and Chromium"]
fn people_sign_in_with_their_companys_login() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    require(&[Need::Program("node"), Need::Program("chromium")]);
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
    let mut person = Command::new("node")
        .arg(folder.join("login.mjs"))
        .args([&certificate, &key])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut says = person.stdin.take().unwrap();
    let mut site = None;
    for line in BufReader::new(person.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if let Some(issuer) = line.strip_prefix("issuer ") {
            let settings = format!(
                "oidc:\n  issuer: {issuer}\n  client_id: warren\n  client_secret_file: {secret}\n  ca: {certificate}\n  \
                 roles: [{{claim: groups, value: site-team, role: operator, group: site}}]\n"
            );
            let started = Site::builder().gateway_file(&settings).start();
            writeln!(says, "{}", started.url()).unwrap();
            site = Some(started);
            continue;
        }
        let site: &Site = site.as_ref().expect("the script prints the issuer first");
        match line.as_str() {
            "end the session" => {
                let users = site.json(&["users", "list"]).to_string();
                assert!(users.contains(":ann@example.com") && !users.contains(":bob@"), "{users}");
                let audit = site.json(&["audit", "list"]);
                let made = |entry: &&serde_json::Value| entry["action"] == "callers.create";
                let entry = audit.as_array().unwrap().iter().find(made);
                let who = entry.unwrap_or_else(|| panic!("{audit}"))["actor"].as_str().unwrap();
                assert!(who.starts_with("site/localhost:") && who.ends_with(":ann@example.com"), "{who}");
                site.run(&["users", "delete", who]).ok();
            }
            "take a wrong secret" => drop(file("secret", "wrong")),
            other => panic!("{other}"),
        }
        writeln!(says, "done").unwrap();
    }
    let done = person.wait_with_output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}
