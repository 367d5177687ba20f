//! Tests against a compromised gateway, which controls the group's config and everything sent
//! through the tunnel.

use std::{fs, os::unix::fs::symlink};

use serde_json::json;
use warren_agent_config::AgentConfig;
use warren_core::config::feature_level::FeatureLevel;
use warren_protocols::s3::{BUCKET_HEADER, PATH_PREFIX};

use super::*;

/// Creates a resource such as `folder drop`, and sends one request to it. Returns the response, or
/// the rejection.
async fn send_http_request(
    agent: &TestAgent,
    target: &str,
    line: &str,
    header: &str,
    body: &str,
) -> String {
    let (kind, name) = target.split_once(' ').unwrap();
    let resource = serde_json::from_value(json!({ kind: { "name": name } }));
    agent.member.put_resource("any", resource.unwrap()).await;
    let open = OpenRequest {
        preface: 3,
        ..OpenRequest::resource("any")
    };
    let (mut session, opened) = agent.gateway.open_early(open).await.unwrap();
    let head = format!(
        "{line} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n{BUCKET_HEADER}: drop\r\n{header}",
        body.len()
    );
    let _ = session
        .write_all(format!("H1-{}\r\n\r\n{body}", head.trim_end()).as_bytes())
        .await;
    if let Err(refused) = opened.await {
        return format!("{refused:?}");
    }
    let mut response = String::new();
    timeout(TEST_TIMEOUT, session.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    response
}

#[tokio::test]
async fn hostile_gateway_cannot_reach_undeclared_commands_or_paths() {
    let site = TestSite::new();
    let agent = start_agent(&site, HIGH_LIMITS).await;
    let mut view = agent.member.group.watch_view();
    timeout(
        TEST_TIMEOUT,
        view.wait_for(|view| view.state.level == FeatureLevel::NEWEST),
    )
    .await
    .unwrap()
    .unwrap();
    let [drop, outside, file] = ["drop", "beside", "agent.yaml"].map(|name| site.path(name));
    for (folder, text) in [(&drop, "offered"), (&outside, "hunter2")] {
        fs::create_dir(folder).unwrap();
        fs::write(folder.join("a"), text).unwrap();
    }
    symlink("../beside", drop.join("link")).unwrap();
    let say = json!({ "user": "inherit", "run": ["/bin/echo", "{what}"], "parameters": { "what": ".*" }, "working_dir": outside });
    let folders = json!({ "drop": { "path": drop, "writable": true }, "shown": { "path": drop } });
    let text = json!({ "gateways": "https://gateway", "commands": { "tools": { "say": say } }, "folders": folders });
    fs::write(&file, text.to_string()).unwrap();
    agent.live.send_replace(Arc::new(
        AgentConfig::load(Some(&file), Default::default())
            .unwrap()
            .reloadable,
    ));

    // The group's config cannot express an executable or a path.
    for resource in [
        json!({ "commands": { "name": "/bin/sh" } }),
        json!({ "folder": { "name": "../beside" } }),
        json!({ "commands": { "name": "tools", "run": ["/bin/sh"] } }),
        json!({ "folder": { "name": "drop", "path": "/" } }),
        json!({ "target": "erp:80", "http": { "auth": { "bearer": { "token": { "secret": "exec:/bin/sh" } } } } }),
        json!({ "target": "erp:443", "http": { "client_certificate": { "secret": "file:/etc/key" } } }),
    ] {
        assert!(
            serde_json::from_value::<Resource>(resource.clone()).is_err(),
            "{resource}"
        );
    }

    let tools = "commands tools";
    let files = "folder drop";
    let tool = r#"{"id": 1, "method": "tools/call", "params": {"name": "/bin/sh"}}"#;
    for (target, line, header, body, expected) in [
        (
            tools,
            "POST /say",
            "",
            r#"{"what": "$(cat a); touch b"}"#,
            "$(cat a); touch b",
        ),
        (
            tools,
            "POST /say",
            "",
            r#"{"run": ["/bin/cat", "a"]}"#,
            "unknown parameter",
        ),
        (
            tools,
            "POST /say",
            "",
            r#"{"what": "--help"}"#,
            "must not start with a dash",
        ),
        (
            tools,
            "POST /../bin/sh",
            "",
            "",
            "command `../bin/sh` not found",
        ),
        (tools, "POST /mcp", "", tool, "unknown tool"),
        (
            "commands sh",
            "POST /sh",
            "",
            "",
            "command set `sh` is not defined",
        ),
        (
            "folder beside",
            "GET /a",
            "",
            "",
            "folder `beside` is not defined",
        ),
        ("folder shown", "PUT /b", "", "", "HTTP/1.1 405"),
        (files, "GET /a", "", "", "offered"),
        (
            files,
            &format!("GET {PATH_PREFIX}/drop/a"),
            "",
            "",
            "offered",
        ),
    ] {
        let response = send_http_request(&agent, target, line, header, body).await;
        assert!(response.contains(expected), "{line}: {response}");
    }
    // A host name never selects a folder.
    let by_host =
        serde_json::from_value(json!({ "type": "http", "target": "drop.folders.warren:80" }));
    assert!(matches!(
        by_host,
        Ok(Resource {
            kind: ResourceKind::Http(..),
            ..
        })
    ));
    for escape in [
        "/../beside",
        "/%2e%2e/beside",
        "/..%2fbeside",
        "/link",
        &format!("/{}", outside.display()),
    ] {
        for (line, header) in [
            (format!("GET {escape}/a"), String::new()),
            (format!("PUT {escape}/b"), String::new()),
            (format!("DELETE {escape}/a"), String::new()),
            (format!("COPY {escape}/a"), "destination: /b".to_owned()),
            ("MOVE /a".to_owned(), format!("destination: {escape}/b")),
            (format!("GET {PATH_PREFIX}/drop{escape}/a"), String::new()),
            (format!("PUT {PATH_PREFIX}/drop{escape}/b"), String::new()),
            (
                format!("PUT {PATH_PREFIX}/drop/b"),
                format!("x-amz-copy-source: /drop{escape}/a"),
            ),
        ] {
            let response = send_http_request(&agent, files, &line, &header, "").await;
            assert!(
                response.starts_with("HTTP/1.1 4") && !response.contains("hunter2"),
                "{line}: {response}"
            );
        }
    }
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(outside.join("a")).unwrap(), "hunter2");
    agent.member.shutdown().await;
}
