//! Invalid config, invalid tokens and garbage input produce clear errors and do not affect other
//! clients.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use warren_testkit::{GROUP, Site, caller, target, warren};

/// Starts `process` with an invalid config file, asserts that the error names all `keys`, and
/// returns stderr.
fn expect_config_errors(process: &str, file: &str, keys: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file.yaml");
    fs::write(&path, file).unwrap();
    let mut command = warren();
    command
        .arg(process)
        .arg("--config")
        .arg(path)
        .arg("--data-dir")
        .arg(dir.path().join("data"));
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    for key in keys {
        assert!(stderr.contains(key), "{key} is named: {stderr}");
    }
    stderr
}

#[test]
fn invalid_config_file_prevents_startup() {
    let file = "limits:\n  sessions: many\nmetricz: 1\n";
    let stderr = expect_config_errors(
        "gateway",
        file,
        &["line 2: limits.sessions", "line 3: metricz"],
    );
    assert!(stderr.contains("2 errors"), "{stderr}");
    let file = "gateways: [ftp://x]\negress:\n  deny: [1.2.3.4/99]\nnom: a\n";
    expect_config_errors("agent", file, &["gateways[0]", "egress.deny[0]", "nom"]);
}

/// Environment files for containers often define variables with empty values.
#[test]
fn empty_environment_variables_are_treated_as_unset() {
    let dir = tempfile::tempdir().unwrap();
    for (process, extra) in [
        ("gateway", ""),
        ("agent", "--gateway=https://gateway.example.com"),
    ] {
        let help = warren().args([process, "--help"]).output().unwrap();
        let help = String::from_utf8(help.stdout).unwrap();
        let names = help
            .split("[env: ")
            .skip(1)
            .filter_map(|rest| rest.split(['=', ']']).next());
        let empty: Vec<_> = names.map(|name| (name, "")).collect();
        assert!(empty.len() > 10, "{empty:?}");
        let mut command = warren();
        command
            .args([process, "--dump-config", "--data-dir"])
            .arg(dir.path())
            .envs(empty);
        let output = command
            .args(Some(extra).filter(|extra| !extra.is_empty()))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn garbage_on_gateway_port_does_not_affect_sessions() {
    let site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    let (mut session, _) = caller::open_echo(echo).unwrap();
    let payloads: [&[u8]; 4] = [
        b"GET / HTTP/1.1\r\n\r\n",
        &[0xFF; 70_000],
        &[0x16, 3, 1, 0xFF, 0xFF, 1],
        b"",
    ];
    for payload in payloads {
        let mut socket = TcpStream::connect(site.listen_addr()).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        let _ = socket.write_all(payload);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let mut rest = Vec::new();
        let _ = socket.read_to_end(&mut rest);
    }
    caller::round_trip(&mut session, b"undisturbed").unwrap();
    caller::open_echo(echo).unwrap();
}

#[test(quick)]
fn admin_api_rejects_invalid_tokens_and_insufficient_roles() {
    let site = Site::builder().start();
    let unauthenticated =
        site.run_with_env(&["groups", "list"], &[("WARREN_TOKEN", "wrn_made-up")]);
    assert_eq!(unauthenticated.code, 3, "{unauthenticated:?}");
    let created = site.run_json(&["users", "create", "vic", "--role", "viewer"]);
    let token = created["token"].as_str().unwrap();
    let viewer = |args: &[&str]| site.run_with_env(args, &[("WARREN_TOKEN", token)]);
    viewer(&["groups", "list"]).assert_success();
    for args in [
        &["groups", "create", "mine"][..],
        &["tokens", "create", "--group", GROUP, "--org-only"],
        &["users", "create", "eve", "--role", "admin"],
    ] {
        let refused = viewer(args);
        assert_eq!(refused.code, 3, "{args:?}: {refused:?}");
    }
    let unreachable = site.run_with_env(
        &["groups", "list"],
        &[("WARREN_API", "https://127.0.0.1:1")],
    );
    assert_eq!(unreachable.code, 4, "{unreachable:?}");
}
