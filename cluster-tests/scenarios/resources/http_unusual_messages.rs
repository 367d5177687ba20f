//! Unusual HTTP requests and responses work as they do directly, or fail with an error that names
//! the cause.

use std::{io::Write, net::SocketAddr, process::Command};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
};

use super::http_wire::{WireClient, WireMessage, serve};

/// Starts an application that misbehaves according to the path, and publishes it.
fn publish_application(site: &Site) -> (SocketAddr, SocketAddr) {
    let application = serve(([127, 0, 0, 1], 0), |request, stream| {
        let status = |status: &str| WireMessage::new(format!("HTTP/1.1 {status}"));
        let response = match request.word(1) {
            "/http-only" => status("200 OK").with("Set-Cookie", "sid=1; HttpOnly"),
            "/readable" => status("200 OK").with("Set-Cookie", "sid=2"),
            "/secure" => status("301 Moved").with("Location", "https://127.0.0.1/secure"),
            "/socket" => status("426 Upgrade Required").with("Upgrade", "websocket"),
            "/invalid" => status("200 OK").with("X Powered By", "device"),
            "/truncated" => {
                let response = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok";
                return stream.get_mut().write_all(response).map(|()| false);
            }
            _ if request.header("x-http-method") == Some("DELETE") => status("202 Accepted"),
            _ => status("200 OK"),
        };
        response
            .with_body(request.header("cookie").unwrap_or_default())
            .write(stream)
            .map(|()| true)
    });
    (
        application,
        site.create_resource_with("erp", application, &["--http", "on"]),
    )
}

#[test]
#[ignore = "needs curl"]
fn unusual_http_messages_are_forwarded_or_explained() {
    require(&[Requirement::Program("curl")]);
    let site = Site::with_agents(1);
    let (application, address) = publish_application(&site);
    let get = |path: &str| WireMessage::request("GET", path);
    let post_as = |method: &str| {
        WireMessage::request("POST", "/")
            .with("X-HTTP-Method", method)
            .with_body("")
    };
    let mut failures = Vec::new();
    for (request, status, expected) in [
        (
            get("/secure"),
            502,
            "redirects to the same path at https://127.0.0.1;".to_owned(),
        ),
        (
            get("/truncated"),
            502,
            format!("{application} sent an incomplete or malformed body"),
        ),
        (
            get("/invalid"),
            502,
            "the response is not valid HTTP/1.1".to_owned(),
        ),
        (get("/socket"), 426, "websocket".to_owned()),
        (post_as("DELETE"), 202, String::new()),
        (post_as("POST"), 200, String::new()),
    ] {
        let response = WireClient::new(address).send(&request);
        let seen = response
            .header("warren-error")
            .or(response.header("upgrade"))
            .unwrap_or_default();
        if response.status() != status || !seen.contains(&expected) {
            failures.push(format!(
                "{}: expected {status} {expected}, got {}",
                request.line, response.line
            ));
        }
    }

    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--noproxy",
        "*",
        "--cookie",
        "",
        "--write-out",
        "\\n",
    ]);
    curl.args(["http-only", "readable", ""].map(|path| format!("http://{address}/{path}")));
    let cookies = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    if cookies != "\nsid=1\nsid=2\n" {
        failures.push(format!(
            "the application received these cookies: {cookies:?}"
        ));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
