//! Tests against a compromised gateway, which controls the group's config and everything sent through the
//! tunnel.

use std::{fs, os::unix::fs::symlink};

use serde_json::json;
use warren_core::state::Level;
use warren_protocols::s3::{BUCKET, PLACE};

use super::*;
use crate::config::AgentConfig;

/// Creates a resource such as `folder drop`, and sends one request to it. Returns the response, or the
/// rejection.
async fn send(agent: &Agent, target: &str, line: &str, header: &str, body: &str) -> String {
    let (kind, name) = target.split_once(' ').unwrap();
    let resource = serde_json::from_value(json!({ kind: { "name": name } }));
    agent.member.put_resource("any", resource.unwrap()).await;
    let open = OpenRequest { preface: 3, ..OpenRequest::resource("any") };
    let (mut session, opened) = agent.gateway.open_early(open).await.unwrap();
    let head =
        format!("{line} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n{BUCKET}: drop\r\n{header}", body.len());
    let _ = session.write_all(format!("H1-{}\r\n\r\n{body}", head.trim_end()).as_bytes()).await;
    if let Err(refused) = opened.await {
        return format!("{refused:?}");
    }
    let mut answer = String::new();
    timeout(PATIENCE, session.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

#[tokio::test]
async fn a_rogue_gateway_reaches_no_program_and_no_path_that_the_file_does_not_offer() {
    let site = Site::new();
    let agent = agent(&site, MANY).await;
    let mut view = agent.member.group.watch();
    timeout(PATIENCE, view.wait_for(|view| view.state.level == Level::NEWEST)).await.unwrap().unwrap();
    let [drop, beside, file] = ["drop", "beside", "agent.yaml"].map(|name| site.folder(name));
    for (folder, text) in [(&drop, "offered"), (&beside, "hunter2")] {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join("a"), text).unwrap();
    }
    symlink("../beside", drop.join("link")).unwrap();
    let say =
        json!({ "run": ["/bin/echo", "{what}"], "parameters": { "what": ".*" }, "working_dir": beside });
    let folders = json!({ "drop": { "path": drop, "writable": true }, "shown": { "path": drop } });
    let text =
        json!({ "gateways": "https://gateway", "commands": { "tools": { "say": say } }, "folders": folders });
    fs::write(&file, text.to_string()).unwrap();
    agent.live.send_replace(Arc::new(AgentConfig::load(Some(&file), Default::default()).unwrap().live));

    // The group's config cannot express an executable or a path.
    for resource in [
        json!({ "commands": { "name": "/bin/sh" } }),
        json!({ "folder": { "name": "../beside" } }),
        json!({ "commands": { "name": "tools", "run": ["/bin/sh"] } }),
        json!({ "folder": { "name": "drop", "path": "/" } }),
        json!({ "target": "erp:80", "http": { "auth": { "bearer": { "token": { "secret": "exec:/bin/sh" } } } } }),
        json!({ "target": "erp:443", "http": { "client_certificate": { "secret": "file:/etc/key" } } }),
    ] {
        assert!(serde_json::from_value::<Resource>(resource.clone()).is_err(), "{resource}");
    }

    let (tools, files) = ("commands tools", "folder drop");
    let tool = r#"{"id": 1, "method": "tools/call", "params": {"name": "/bin/sh"}}"#;
    for (target, line, header, body, expected) in [
        (tools, "POST /say", "", r#"{"what": "$(cat a); touch b"}"#, "$(cat a); touch b"),
        (tools, "POST /say", "", r#"{"run": ["/bin/cat", "a"]}"#, "unknown parameter"),
        (tools, "POST /say", "", r#"{"what": "--help"}"#, "must not start with a dash"),
        (tools, "POST /../bin/sh", "", "", "command `../bin/sh` not found"),
        (tools, "POST /mcp", "", tool, "unknown tool"),
        ("commands sh", "POST /sh", "", "", "command set `sh` is not defined"),
        ("folder beside", "GET /a", "", "", "folder `beside` is not defined"),
        ("folder shown", "PUT /b", "", "", "HTTP/1.1 405"),
        (files, "GET /a", "", "", "offered"),
        (files, &format!("GET {PLACE}/drop/a"), "", "", "offered"),
    ] {
        let answer = send(&agent, target, line, header, body).await;
        assert!(answer.contains(expected), "{line}: {answer}");
    }
    // A host name never selects a folder.
    let by_host = serde_json::from_value(json!({ "type": "http", "target": "drop.folders.warren:80" }));
    assert!(matches!(by_host, Ok(Resource { kind: ResourceKind::Http(..), .. })));
    for way in ["/../beside", "/%2e%2e/beside", "/..%2fbeside", "/link", &format!("/{}", beside.display())] {
        for (line, header) in [
            (format!("GET {way}/a"), String::new()),
            (format!("PUT {way}/b"), String::new()),
            (format!("DELETE {way}/a"), String::new()),
            (format!("COPY {way}/a"), "destination: /b".to_owned()),
            ("MOVE /a".to_owned(), format!("destination: {way}/b")),
            (format!("GET {PLACE}/drop{way}/a"), String::new()),
            (format!("PUT {PLACE}/drop{way}/b"), String::new()),
            (format!("PUT {PLACE}/drop/b"), format!("x-amz-copy-source: /drop{way}/a")),
        ] {
            let answer = send(&agent, files, &line, &header, "").await;
            assert!(answer.starts_with("HTTP/1.1 4") && !answer.contains("hunter2"), "{line}: {answer}");
        }
    }
    assert_eq!(fs::read_dir(&beside).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(beside.join("a")).unwrap(), "hunter2");
    agent.member.shutdown().await;
}
