//! Routing to resources by hostname on the gateway's main port.

use std::{
    io::{Read, Write},
    process::Command,
    time::Duration,
};

use warren_testkit::{
    Site, application, caller, eventually, target,
    tls::Credentials,
    tools::{Need, require},
};

const DOMAIN: &str = "apps.example.com";
const SOON: Duration = Duration::from_secs(20);

fn site(settings: &str) -> Site {
    let mut site = Site::builder().gateway_args(&["--domain", DOMAIN]).gateway_file(settings).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    site
}

#[test]
#[ignore = "needs curl"]
fn applications_share_the_gateways_port_by_name() {
    require(&[Need::Program("curl")]);
    let site = site("");
    let port = site.listen().port();
    for name in ["shop", "wiki"] {
        site.resource_with(name, application::mirror(), &["--http", "on"]);
    }
    let made = site.json(&["callers", "create", "etl", "--allow", "site/shop"]);
    let token = made["token"].as_str().unwrap();
    let url = format!("https://shop--site.{DOMAIN}:{port}/");
    assert_eq!(made["endpoints"][0]["url"], url.replace("//", &format!("//etl:{token}@")));
    let curl = |args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "-i", "--max-time", "20", "--noproxy", "*", "--cacert", &site.ca()]);
        curl.args(["--connect-to", &format!("::127.0.0.1:{port}")]).args(args);
        let done = curl.output().unwrap();
        String::from_utf8_lossy(&done.stdout).into_owned() + &String::from_utf8_lossy(&done.stderr)
    };
    let bearer = format!("Authorization: Bearer {token}");

    // The main port is public, so it requires a token even though the resource's own port does not.
    assert!(curl(&[&url]).contains("token required"));
    for version in ["--http1.1", "--http2"] {
        let got = curl(&[version, "-H", &bearer, &url]);
        assert!(got.contains("GET / HTTP/1.1\r\n"), "{got}");
    }
    let dotted = url.replace("--site", ".site");
    assert!(curl(&["-k", "-H", &bearer, &dotted]).contains("no resource matches this hostname"));
    let other = curl(&["-H", &bearer, &url.replace("shop", "wiki")]);
    assert!(
        other.contains("403") && other.contains("`site/wiki` does not exist or `etl` is not allowed"),
        "{other}"
    );
    // A browser that reuses one connection for two hostnames gets 421 Misdirected Request.
    let host = format!("Host: wiki--site.{DOMAIN}");
    for version in ["--http1.1", "--http2"] {
        let reused = curl(&[version, "-H", &bearer, "-H", &host, &url]);
        assert!(
            reused.contains("421") && reused.contains("established for a different host (shop--site"),
            "{reused}"
        );
    }
    let nobody = curl(&["-H", &bearer, &url.replace("shop", "nobody")]);
    assert!(nobody.contains("404") && nobody.contains("no resource matches this hostname"), "{nobody}");

    // Permission changes apply to an existing caller.
    site.run(&["callers", "update", "etl", "--allow", "site/wiki"]).ok();
    eventually("the caller may use the other", SOON, || {
        curl(&["-H", &bearer, &url.replace("shop", "wiki")]).contains("GET / HTTP/1.1\r\n").then_some(())
    });
    assert!(curl(&["-H", &bearer, &url]).contains("`site/shop` does not exist or `etl` is not allowed"));
}

#[test]
fn other_protocols_are_for_networks_that_the_resource_names() {
    let site = site("trust_source_networks: true\n");
    for (name, callers) in [("near", "127.0.0.0/8"), ("far", "192.0.2.0/24"), ("open", "open")] {
        site.resource_with(name, target::echo(), &["--callers", callers]);
    }
    let agent = Credentials::of_agent(&site.agents[0].data());
    let connect = |name: &str| agent.connect(site.listen(), &format!("{name}--site.{DOMAIN}"), "http/1.1");
    caller::round_trip(&mut connect("near").unwrap(), b"over TLS").unwrap();
    for name in ["far", "open"] {
        let mut stream = connect(name).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut got = String::new();
        let _ = stream.read_to_string(&mut got);
        assert!(got.contains("404 Not Found") && !got.contains("GET /"), "{name}: {got}");
    }
}
