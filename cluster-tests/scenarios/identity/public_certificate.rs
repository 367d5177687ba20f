//! The certificate that callers get, and the names that the gateway advertises to them.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Site, eventually, target, warren};

const TIMEOUT: Duration = Duration::from_secs(30);

fn has_condition(site: &mut Site) -> bool {
    let condition = "public_certificate_invalid";
    site.gateway.metric("warren_condition", condition) > 0.0
}

#[test]
fn advertised_host_is_in_every_endpoint_and_checked_against_the_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("public.pem").display().to_string();
    let issue = |names: &[&str]| {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        let issued = rcgen::generate_simple_self_signed(names).unwrap();
        let pem = issued.cert.pem() + &issued.signing_key.serialize_pem();
        fs::write(&file, pem).unwrap();
    };
    issue(&["127.0.0.1"]);
    let config = format!("advertised_host: localhost\ncaller_cert: {file}\n");
    let mut site = Site::builder().gateway_config(&config).start();
    let config = format!("{config}listen: {}\n", site.listen_addr());
    let config = site.write_file("doctor.yaml", &config);
    let doctor = || {
        let args = ["gateway", "doctor", "--config", &config, "--ca", &file];
        let output = warren().args(args).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (output.status.code(), text)
    };

    eventually("the condition is raised", TIMEOUT, || {
        has_condition(&mut site).then_some(())
    });
    let without_groups = site.run_text(&["status", "--state", "down"]).stdout;
    assert!(
        without_groups.contains("not valid for localhost"),
        "{without_groups}"
    );
    let (code, text) = doctor();
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("failed  localhost"), "{text}");

    issue(&["127.0.0.1", "localhost"]);
    site.kill_gateway();
    site.restart_gateway();
    assert!(!has_condition(&mut site));
    let (code, text) = doctor();
    assert_eq!(code, Some(0), "{text}");

    site.add_agent("agent-1", &[]);
    let port = site.create_resource("echo", target::echo()).port();
    let resource = site.resource("echo");
    assert_eq!(resource["host"], format!("localhost:{port}"));
    let allow = format!("{GROUP}/echo");
    let lease = ["lease", "--expires", "5m", "--dedicated-port"];
    for flags in [&["shared"][..], &lease] {
        let args = [&["callers", "create", "--allow", &allow], flags].concat();
        assert_eq!(site.run_json(&args)["endpoints"][0]["host"], "localhost");
    }
}
