//! Cancellation and progress of MCP tool calls.

use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{
    ExtraGateway, Postgres, Site, eventually,
    requirements::{Requirement, require},
};

use super::commands::is_alive;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The command writes its process ID to a file, and runs until that file is removed.
const CONFIG: &str = r#"
commands:
  tools:
    wait:
      run: [/bin/sh, -c, 'echo $$ >"$0"; while [ -e "$0" ]; do sleep 0.1; done; echo done', "{file}"]
      user: inherit
      parameters: {file: ".+"}"#;

#[derive(Clone, Copy)]
struct McpClient<'a> {
    site: &'a Site,
    address: &'a str,
    token: &'a str,
    session: &'a str,
}

/// A response whose head and body are read line by line.
struct McpResponse {
    curl: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl McpClient<'_> {
    fn post(self, mut message: Value) -> McpResponse {
        message["jsonrpc"] = "2.0".into();
        let mut curl = Command::new("curl")
            .args([
                "-sSiN",
                "--max-time",
                "60",
                "--noproxy",
                "*",
                "--cacert",
                &self.site.ca_path(),
            ])
            // The certificate names only the first gateway's address.
            .args(["--connect-to", &format!("::{}", self.address)])
            .args(["-H", &format!("Authorization: Bearer {}", self.token)])
            .args(["-H", &format!("Mcp-Session-Id: {}", self.session)])
            .args(["-H", "Accept: application/json, text/event-stream"])
            .args(["-d", &message.to_string()])
            .arg(format!(
                "https://{}/mcp",
                self.address.replace("127.0.0.2", "127.0.0.1")
            ))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(curl.stdout.take().unwrap()).lines();
        McpResponse { curl, lines }
    }

    fn start_session(self) -> String {
        let initialize = json!({ "id": 0, "method": "initialize" });
        eventually("a session starts", TIMEOUT, || {
            self.post(initialize.clone()).find("mcp-session-id: ")
        })
        .0
    }

    /// Starts a call with the ID 1. Returns its response and process ID once it reports progress.
    fn call(self, file: &str) -> (McpResponse, i32) {
        let file = self.site.path(file);
        let parameters = json!({ "name": "wait", "arguments": { "file": file }, "_meta": { "progressToken": "p" } });
        let mut response =
            self.post(json!({ "id": 1, "method": "tools/call", "params": parameters }));
        let progress = response.next_event().unwrap();
        assert_eq!(progress["params"]["progressToken"], "p", "{progress}");
        let (pid, _) = eventually("the command starts", TIMEOUT, || {
            fs::read_to_string(&file).ok()?.trim().parse().ok()
        });
        (response, pid)
    }

    fn cancel(self, id: u32) {
        let cancel = json!({ "method": "notifications/cancelled", "params": { "requestId": id } });
        let status = self.post(cancel).find("HTTP/").unwrap();
        assert!(status.contains(" 202"), "{status}");
    }
}

impl McpResponse {
    /// Returns the rest of the next line that starts with `prefix`.
    fn find(&mut self, prefix: &str) -> Option<String> {
        self.lines
            .find_map(|line| Some(line.unwrap().strip_prefix(prefix)?.to_owned()))
    }

    fn next_event(&mut self) -> Option<Value> {
        self.find("data: ")
            .map(|data| serde_json::from_str(&data).unwrap())
    }

    /// Reads to the end of the response, and returns the call's result if there is one.
    fn finish(mut self) -> Option<Value> {
        let events = std::iter::from_fn(|| self.next_event());
        let result = events
            .filter_map(|event| event.get("result").cloned())
            .last();
        assert!(self.curl.wait().unwrap().success());
        result
    }
}

impl Drop for McpResponse {
    fn drop(&mut self) {
        let _ = self.curl.kill();
        let _ = self.curl.wait();
    }
}

#[test]
#[ignore = "needs PostgreSQL and curl"]
fn notification_cancels_only_its_own_call_at_any_gateway_and_agent() {
    require(&[Requirement::Program("curl")]);
    let store = Postgres::start(&[]);
    let url = store.create_database("warren");
    let key = store.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &url,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let _second = ExtraGateway::start(&site, 2, &shared);
    let config = site.write_file("agent.yaml", CONFIG);
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &["--config", &config]);
    }
    site.wait_for_members(2);
    let create = "resources create tools --group site --commands tools --policy round_robin --listen 127.0.0.1:0";
    let created = site.run_json(&create.split(' ').collect::<Vec<_>>());
    let first = created["listen"].as_str().unwrap();
    let second = &first.replace("127.0.0.1", "127.0.0.2");
    let [token, other_token] =
        &["etl", "other"].map(|name| site.create_caller(name, &["site/tools"]));
    let client = McpClient {
        site: &site,
        address: first,
        token,
        session: "",
    };
    let session = &client.start_session();
    let other_session = &McpClient {
        address: second,
        ..client
    }
    .start_session();
    let client = McpClient { session, ..client };

    let (kept, _) = client.call("kept");
    client.cancel(2);
    McpClient {
        token: other_token,
        ..client
    }
    .cancel(1);
    for address in [first, second] {
        let other = McpClient {
            session: other_session,
            ..client
        };
        let (canceled, pid) = other.call(address);
        McpClient { address, ..other }.cancel(1);
        assert_eq!(canceled.finish(), None);
        eventually("the command is terminated", TIMEOUT, || {
            (!is_alive(pid)).then_some(())
        });
    }
    fs::remove_file(site.path("kept")).unwrap();
    assert_eq!(kept.finish().unwrap()["content"][0]["text"], "done\n");
}
