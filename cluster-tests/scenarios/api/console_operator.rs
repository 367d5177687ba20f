//! An operator sets up and runs a site with nothing but the console and the commands that it shows.
//!
//! The steps are in `console/operator.mjs`. This file provides the servers and owns the agents'
//! processes, so that they end with the test.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    process::Stdio,
};

use serde_json::{Value, json};
use warren_testkit::{Postgres, Site, servers::http_app, target};

use super::console::browser_test_command;

#[test(heavy)]
#[ignore = "needs Node.js, Chromium and PostgreSQL"]
fn operator_sets_up_a_site_and_replaces_a_dead_agent_in_the_console() {
    let mut browser = browser_test_command("operator.mjs");
    let database = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    database.enable_tls("host all all 127.0.0.1/32 scram-sha-256");
    let mut site = Site::builder().start();
    let settings = json!({
        "url": site.url(),
        "token": site.admin_token(),
        "ca": site.ca_path(),
        "directory": site.path("operator"),
        "psql": database.tool_path("psql"),
        "postgres": format!("127.0.0.1:{}", database.port()),
        "http": http_app::mirror().to_string(),
        "echo": target::echo().to_string(),
        "refusing": target::refusing().to_string(),
    });
    let log = site.path("operator.log");
    browser
        .arg(settings.to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut script = browser.stderr(File::create(&log).unwrap()).spawn().unwrap();
    let mut responses = script.stdin.take().unwrap();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        let request: Vec<String> = serde_json::from_str(&line.unwrap()).unwrap();
        let response = handle_request(&mut site, &database, &request);
        // If the script has failed, its log explains more than a broken pipe would.
        let _ = writeln!(responses, "{response}");
    }
    assert!(
        script.wait().unwrap().success(),
        "{}",
        fs::read_to_string(&log).unwrap()
    );
}

/// Carries out one request of the script, and returns the response.
fn handle_request(site: &mut Site, database: &Postgres, request: &[String]) -> Value {
    let words: Vec<&str> = request.iter().map(String::as_str).collect();
    match words[..] {
        ["start", name, ..] => {
            let agent = site.launch_agent(name, request[2..].to_vec(), &[]);
            site.agents.push(agent);
        }
        ["kill", name] => site
            .agents
            .iter_mut()
            .find(|agent| agent.name == name)
            .unwrap()
            .process
            .kill(),
        ["sql", statement] => database.sql(statement),
        ["warren", ..] => return site.run_json(&words[1..]),
        _ => panic!("unknown request {request:?}"),
    }
    Value::Null
}
