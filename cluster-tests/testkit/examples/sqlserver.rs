//! Runs the mock SQL Server for manual tests with real drivers, and prints each login.
//!
//! Usage: `sqlserver 127.0.0.1:1433 [site] [strict] [clear]`. The user is `app` and the password is `secret`.
//! `site` also starts a gateway and two agents in front of the server.

#![allow(
    clippy::print_stdout,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "interactive example"
)]

use std::{fs, thread::sleep, time::Duration};

use warren_testkit::{Site, SqlServer, SqlServerOptions};

fn main() {
    let mut arguments = std::env::args().skip(1);
    let listen = arguments.next().map(|at| at.parse().expect("an address such as 127.0.0.1:1433"));
    let words: Vec<_> = arguments.collect();
    let has = |word: &str| words.iter().any(|known| known == word);
    let options =
        SqlServerOptions { is_strict: has("strict"), is_clear: has("clear"), listen, ..Default::default() };
    let server = SqlServer::start_with("app", "secret", options);
    println!("listens at {}", server.address());
    let _site = has("site").then(|| before(&server, if has("clear") { "off" } else { "prefer" }));
    let (mut logins, mut faults) = (0, 0);
    loop {
        server.logins().iter().skip(logins).for_each(|login| println!("{login:?}"));
        server.faults().iter().skip(faults).for_each(|fault| println!("hung up: {fault}"));
        (logins, faults) = (server.logins().len(), server.faults().len());
        sleep(Duration::from_millis(200));
    }
}

fn before(server: &SqlServer, tls: &str) -> Site {
    let mut site = Site::builder().gateway_args(&["--domain", "db.example.com"]).start();
    let (secret, file) = (site.path("secret"), site.path("agent.yaml"));
    fs::write(&secret, "secret").expect("write temporary file");
    let settings = format!(
        "secrets: {{shop: {{source: 'file:{}', for: '{}', min_tls: none}}}}\n",
        secret.display(),
        server.address()
    );
    fs::write(&file, settings).expect("write temporary file");
    for name in ["one", "two"] {
        site.add_agent(name, &["--config", file.to_str().expect("a plain path")]);
    }
    site.wait_for_members(2);
    let login = format!("user=app,password=secret:shop,database=shop,tls={tls}");
    let at = site.resource_with("shop", server.address().to_string(), &["--sqlserver", &login]);
    let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
    println!("callers come to {at} with the token {}", made["token"].as_str().unwrap_or_default());
    println!("or to the gateway at {}, whose root is {}", site.listen(), site.ca());
    println!("{made:#}");
    site
}
