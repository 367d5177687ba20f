//! Runs the mock SQL Server for manual tests with real drivers, and prints each login.
//!
//! Usage: `sqlserver 127.0.0.1:1433 [site] [strict] [clear]`. The user is `app` and the password is
//! `secret`. `site` also starts a gateway and two agents in front of the server.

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
    let listen = arguments
        .next()
        .map(|address| address.parse().expect("an address such as 127.0.0.1:1433"));
    let flags: Vec<_> = arguments.collect();
    let has_flag = |flag: &str| flags.iter().any(|known| known == flag);
    let options = SqlServerOptions {
        strict_tls: has_flag("strict"),
        disable_tls: has_flag("clear"),
        listen,
        ..Default::default()
    };
    let server = SqlServer::start_with("app", "secret", options);
    println!("listens at {}", server.address());
    let _site = has_flag("site")
        .then(|| start_site(&server, if has_flag("clear") { "off" } else { "prefer" }));
    let mut logins = 0;
    let mut protocol_errors = 0;
    loop {
        server
            .logins()
            .iter()
            .skip(logins)
            .for_each(|login| println!("{login:?}"));
        server
            .protocol_errors()
            .iter()
            .skip(protocol_errors)
            .for_each(|fault| println!("hung up: {fault}"));
        logins = server.logins().len();
        protocol_errors = server.protocol_errors().len();
        sleep(Duration::from_millis(200));
    }
}

fn start_site(server: &SqlServer, tls: &str) -> Site {
    let mut site = Site::builder()
        .gateway_args(&["--domain", "db.example.com"])
        .start();
    let secret = site.path("secret");
    let file = site.path("agent.yaml");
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
    let address = site.create_resource_with(
        "shop",
        server.address().to_string(),
        &["--sqlserver", &login],
    );
    let caller = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
    println!(
        "callers come to {address} with the token {}",
        caller["token"].as_str().unwrap_or_default()
    );
    println!(
        "or to the gateway at {}, whose root is {}",
        site.listen_addr(),
        site.ca_path()
    );
    println!("{caller:#}");
    site
}
