//! Routing to resources by hostname on the gateway's main port.

use std::{
    io::{Read, Write},
    process::Command,
    time::Duration,
};

use warren_testkit::{
    Site, caller, eventually,
    requirements::{Requirement, require},
    servers::http_app,
    target,
    tls::AgentCredentials,
};

const DOMAIN: &str = "apps.example.com";
const TIMEOUT: Duration = Duration::from_secs(20);

fn start_site(settings: &str) -> Site {
    let mut site = Site::builder()
        .gateway_args(&["--domain", DOMAIN])
        .gateway_config(settings)
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    site
}

#[test]
#[ignore = "needs curl"]
fn http_resources_share_gateway_port_by_hostname() {
    require(&[Requirement::Program("curl")]);
    let site = start_site("");
    let port = site.listen_addr().port();
    for name in ["shop", "wiki"] {
        site.create_resource_with(name, http_app::mirror(), &["--http", "on"]);
    }
    let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
    let token = created["token"].as_str().unwrap();
    let url = format!("https://shop--site.{DOMAIN}:{port}/");
    assert_eq!(
        created["endpoints"][0]["url"],
        url.replace("//", &format!("//etl:{token}@"))
    );
    let curl = |args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "-i",
            "--max-time",
            "20",
            "--noproxy",
            "*",
            "--cacert",
            &site.ca_path(),
        ]);
        curl.args(["--connect-to", &format!("::127.0.0.1:{port}")])
            .args(args);
        let output = curl.output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
            + &String::from_utf8_lossy(&output.stderr)
    };
    let bearer = format!("Authorization: Bearer {token}");

    // The main port is public, so it requires a token even though the resource's own port does not.
    assert!(curl(&[&url]).contains("token required"));
    for version in ["--http1.1", "--http2"] {
        let response = curl(&[version, "-H", &bearer, &url]);
        assert!(response.contains("GET / HTTP/1.1\r\n"), "{response}");
    }
    let dotted = url.replace("--site", ".site");
    assert!(curl(&["-k", "-H", &bearer, &dotted]).contains("no resource matches this hostname"));
    let other = curl(&["-H", &bearer, &url.replace("shop", "wiki")]);
    assert!(
        other.contains("403")
            && other.contains("`site/wiki` does not exist or `etl` is not allowed"),
        "{other}"
    );
    // A browser that reuses one connection for two hostnames gets 421 Misdirected Request.
    let host = format!("Host: wiki--site.{DOMAIN}");
    for version in ["--http1.1", "--http2"] {
        let reused = curl(&[version, "-H", &bearer, "-H", &host, &url]);
        assert!(
            reused.contains("421")
                && reused.contains("established for a different host (shop--site"),
            "{reused}"
        );
    }
    let unknown = curl(&["-H", &bearer, &url.replace("shop", "nobody")]);
    assert!(
        unknown.contains("404") && unknown.contains("no resource matches this hostname"),
        "{unknown}"
    );

    // Permission changes apply to an existing caller.
    site.run(&["callers", "update", "etl", "--allow", "site/wiki"])
        .assert_success();
    eventually("the caller may use the other", TIMEOUT, || {
        curl(&["-H", &bearer, &url.replace("shop", "wiki")])
            .contains("GET / HTTP/1.1\r\n")
            .then_some(())
    });
    assert!(
        curl(&["-H", &bearer, &url]).contains("`site/shop` does not exist or `etl` is not allowed")
    );
}

#[test]
fn tcp_resource_by_hostname_requires_allowed_source_network() {
    let site = start_site("trust_source_networks: true\n");
    for (name, callers) in [
        ("near", "127.0.0.0/8"),
        ("far", "192.0.2.0/24"),
        ("open", "open"),
    ] {
        site.create_resource_with(name, target::echo(), &["--callers", callers]);
    }
    let agent = AgentCredentials::load(&site.agents[0].data_dir());
    let host_of = |name: &str| {
        let resource = site.resource(name);
        resource["host"]
            .as_str()
            .unwrap()
            .split(':')
            .next()
            .unwrap()
            .to_owned()
    };
    let connect = |host: &str| agent.connect(site.listen_addr(), host, "http/1.1");
    caller::round_trip(&mut connect(&host_of("near")).unwrap(), b"over TLS").unwrap();
    let formerly_near = host_of("near");
    site.run_json(&[
        "resources",
        "update",
        "near",
        "--group",
        "site",
        "--callers",
        "open",
    ]);
    // The last is the name that `far` would have as an HTTP resource.
    for name in [host_of("far"), formerly_near, format!("far--site.{DOMAIN}")] {
        let mut stream = connect(&name).unwrap();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response);
        assert!(
            response.contains("404 Not Found") && !response.contains("GET /"),
            "{name}: {response}"
        );
    }
}
