//! Commands (over REST and MCP) and folders that are defined in an agent's config file.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use warren_testkit::{
    Site, eventually,
    requirements::{Requirement, require},
};

const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct CommandFixture {
    pub(crate) site: Site,
    address: SocketAddr,
    token: String,
}

impl CommandFixture {
    /// Starts one agent for each config file in `files`.
    pub(crate) fn new(files: &[&str]) -> Self {
        require(&[Requirement::Program("curl")]);
        let mut site = Site::builder().start();
        for (number, text) in files.iter().enumerate() {
            let file = site.path(&format!("agent-{number}.yaml"));
            fs::write(
                &file,
                format!("{text}\nhealth_check: {{interval: 1s, timeout: 1s}}\n"),
            )
            .unwrap();
            site.add_agent(
                &format!("agent-{number}"),
                &["--config", file.to_str().unwrap()],
            );
        }
        site.wait_for_members(files.len());
        let create = [
            "resources",
            "create",
            "tools",
            "--group",
            "site",
            "--commands",
            "tools",
        ];
        let created = site.run_json(&[&create[..], &["--listen", "127.0.0.1:0"]].concat());
        let address = created["listen"].as_str().unwrap().parse().unwrap();
        let created = site.run_json(&["callers", "create", "etl", "--allow", "site/tools"]);
        let token = created["token"].as_str().unwrap().to_owned();
        Self {
            site,
            address,
            token,
        }
    }

    /// Returns a curl command that sends a POST request to `path` with the caller's token.
    pub(crate) fn curl(&self, path: &str) -> Command {
        let ca = self.site.ca_path();
        let bearer = format!("Authorization: Bearer {}", self.token);
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--max-time",
            "20",
            "--noproxy",
            "*",
            "--request",
            "POST",
            "--cacert",
            &ca,
        ]);
        curl.args(["-H", &bearer, &format!("https://{}/{path}", self.address)]);
        curl
    }

    /// Sends a POST request and returns the status code and the JSON body.
    pub(crate) fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let output = self
            .curl(path)
            .args(["-d", &body.to_string(), "-w", "%{http_code}"])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let (response, status) = text.split_at_checked(text.len().saturating_sub(3)).unwrap();
        (
            status.parse().unwrap(),
            serde_json::from_str(response).unwrap_or(Value::Null),
        )
    }
}

#[test]
#[ignore = "needs curl"]
fn caller_can_run_only_commands_in_agent_config() {
    let file = r#"
commands:
  tools:
    greet: {user: inherit, run: [/bin/echo, "to={whom}"], description: Greets somebody, parameters: {whom: "[a-z$( )]+"}}
    pair: {user: inherit, run: [/usr/bin/printf, "1=%s 2=%s", "{a}", "{b}"], parameters: {a: "[a-z]*", b: "[a-z]*"}}
    leaves: {user: inherit, run: [/bin/sh, -c, "sleep 60 & echo $!"]}
    hangs: {user: inherit, run: [/bin/sh, -c, "sleep 61 & echo $! ; wait"], timeout: 1s, max_concurrency: 1}
  other:
    hidden: {user: inherit, run: [/bin/true]}"#;
    let fixture = CommandFixture::new(&[file]);
    let (status, response) = fixture.post("greet", &json!({ "whom": "$(id) world" }));
    assert_eq!(
        (status, &response["stdout"], &response["exit_code"]),
        (200, &"to=$(id) world\n".into(), &0.into())
    );
    for (path, body, expected) in [
        ("greet", json!({ "whom": "X" }), 400),
        ("greet", json!({ "whom": "x", "run": "/bin/sh" }), 400),
        ("hidden", json!({}), 404),
        ("../bin/sh", json!({}), 404),
    ] {
        assert_eq!(fixture.post(path, &body).0, expected, "{path} {body}");
    }

    assert_eq!(
        fixture.post("pair", &json!({ "b": "x" })).1["stdout"],
        "1= 2=x"
    );

    // A command completes even if it leaves a background process running.
    let (status, response) = fixture.post("leaves", &Value::Null);
    assert_eq!(status, 200, "{response}");
    let child_pid: i32 = response["stdout"].as_str().unwrap().trim().parse().unwrap();
    assert!(is_alive(child_pid));
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(child_pid).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();

    // A command that times out is killed along with its children.
    let (child_pid, _) = eventually(
        "the command starts its child before it times out",
        TIMEOUT,
        || {
            let (status, response) = fixture.post("hangs", &Value::Null);
            assert_eq!(status, 504, "{response}");
            response["stdout"].as_str()?.trim().parse::<i32>().ok()
        },
    );
    eventually("the child process exits", TIMEOUT, || {
        (!is_alive(child_pid)).then_some(())
    });

    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": "greet", "arguments": { "whom": "you" } } });
    let (status, response) = fixture.post("mcp", &call);
    assert_eq!(
        (status, &response["result"]["content"][0]["text"]),
        (200, &"to=you\n".into())
    );
    for (tool, pointer) in [
        ("greet", "/result/content/0/text"),
        ("missing", "/error/message"),
    ] {
        let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": tool } });
        let (status, response) = fixture.post("mcp", &call);
        let message = response
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default();
        assert!(
            status == 200 && message.contains("resource site/tools, session "),
            "{response}"
        );
    }
    let token = "wrn_unknown".to_owned();
    assert_eq!(
        CommandFixture { token, ..fixture }
            .post("greet", &json!({ "whom": "x" }))
            .0,
        401
    );
}

/// A persistent command starts once and keeps its state between calls.
#[test]
#[ignore = "needs Python and curl"]
fn persistent_command_handles_concurrent_calls_and_restarts() {
    // Responses may be out of order: this script answers a `wait` call after the call that follows
    // it.
    let program = r#"import sys, json, os
print("here I am", file=sys.stderr)
kept = []
for line in sys.stdin:
    call = json.loads(line)
    what = call["parameters"]["what"]
    if what == "die": os._exit(3)
    if what == "fail": print(json.dumps({"id": call["id"], "error": "no such thing"}), flush=True); continue
    kept.append(call)
    if what == "wait": continue
    for call in reversed(kept):
        print(json.dumps({"id": call["id"], "result": [os.getpid(), call["caller"], call["parameters"]["what"]]}), flush=True)
    kept = []
"#;
    require(&[Requirement::Program("python3")]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("program.py");
    fs::write(&path, program).unwrap();
    let file = format!(
        "commands: {{tools: {{ask: {{user: inherit, run: [/usr/bin/python3, '{}'], persistent: true, timeout: 5s, parameters: {{what: '[a-z]+'}}}}}}}}",
        path.display()
    );
    let fixture = CommandFixture::new(&[&file]);
    let invoke = |what: &str| fixture.post("ask", &json!({ "what": what }));
    let (status, first) = invoke("one");
    assert_eq!(
        (status, &first["result"][1], &first["result"][2]),
        (200, &"etl".into(), &"one".into()),
        "{first}"
    );
    std::thread::scope(|scope| {
        let pending = scope.spawn(|| invoke("wait"));
        let answers = eventually("both are answered", TIMEOUT, || {
            let two = invoke("two").1;
            pending.is_finished().then_some(two)
        });
        assert_eq!(answers.0["result"][2], "two");
        assert_eq!(
            pending.join().unwrap().1["result"],
            json!([first["result"][0], "etl", "wait"]),
            "one process"
        );
    });
    assert_eq!(invoke("fail"), (500, json!({ "error": "no such thing" })));
    assert_eq!(invoke("../x").0, 400);
    assert_eq!(invoke("die").0, 502);
    let (next, _) = eventually("the command restarts", TIMEOUT, || {
        Some(invoke("three").1).filter(|next| next["result"].is_array())
    });
    assert_ne!(next["result"][0], first["result"][0]);
    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": "ask", "arguments": { "what": "four" } } });
    let text = fixture.post("mcp", &call).1["result"]["content"][0]["text"].to_string();
    assert!(text.contains("four"), "{text}");
}

pub(crate) fn is_alive(process: i32) -> bool {
    // A zombie process counts as dead.
    let status = fs::read_to_string(format!("/proc/{process}/status"));
    status.is_ok_and(|status| !status.contains("State:\tZ"))
}

#[test]
#[ignore = "needs curl"]
fn commands_are_routed_to_agent_that_has_the_executable() {
    let good = "commands: {tools: {where: {user: inherit, run: [/bin/echo, here]}}}";
    let missing = "commands: {tools: {where: {user: inherit, run: [/no/such/program]}}}";
    let fixture = CommandFixture::new(&["", good, missing]);
    for _ in 0..6 {
        assert_eq!(fixture.post("where", &Value::Null).1["stdout"], "here\n");
    }
    let (problems, _) = eventually("the unhealthy agents report a reason", TIMEOUT, || {
        let problems = fixture.site.resource("tools")["problems"].clone();
        (problems.as_array().unwrap().len() == 2).then(|| problems.to_string())
    });
    assert!(
        problems.contains("is not defined in this agent's config file")
            && problems.contains("does not exist or is not executable"),
        "{problems}"
    );
}

#[test]
#[ignore = "needs curl"]
fn webdav_reads_and_writes_only_inside_folder() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let folder = site.path("drop");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("old.txt"), "old").unwrap();
    fs::write(site.path("secret"), "hunter2").unwrap();
    std::os::unix::fs::symlink("../secret", folder.join("link")).unwrap();
    let file = site.path("agent.yaml");
    let text = format!(
        "folders: {{drop: {{path: '{0}', writable: true}}, shown: {{path: '{0}'}}}}",
        folder.display()
    );
    fs::write(&file, text).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let token = site.run_json(&["callers", "create", "etl", "--allow", "site/*"])["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let create_resource = |name: &str| {
        let created = site.run_json(&[
            "resources",
            "create",
            name,
            "--group",
            "site",
            "--folder",
            name,
            "--listen",
            "127.0.0.1:0",
        ]);
        format!("https://{}", created["listen"].as_str().unwrap())
    };
    let drop = create_resource("drop");
    let read_only = create_resource("shown");
    let curl = |args: &[&str]| {
        let ca = site.ca_path();
        let login = format!("etl:{token}");
        let common_args = [
            "-sS",
            "--max-time",
            "20",
            "--noproxy",
            "*",
            "--path-as-is",
            "--cacert",
            &ca,
            "-u",
            &login,
            "-w",
            " %{http_code}",
        ];
        let output = Command::new("curl")
            .args(common_args)
            .args(args)
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let new = site.path("new.txt").display().to_string();
    fs::write(&new, "new").unwrap();
    assert_eq!(curl(&["-T", &new, &format!("{drop}/new.txt")]), " 201");
    assert_eq!(curl(&[&format!("{read_only}/new.txt")]), "new 200");
    assert_eq!(curl(&["-T", &new, &format!("{read_only}/old.txt")]), " 405");
    for (path, cause, status) in [
        (
            "no/file".to_owned(),
            "parent directory does not exist",
            " 409",
        ),
        ("n".repeat(300), "too long", " 414"),
    ] {
        let response = curl(&["-T", &new, &format!("{drop}/{path}")]);
        assert!(
            response.contains(cause)
                && response.contains(", session ")
                && response.ends_with(status),
            "{response}"
        );
    }
    for outside in ["link", "../secret", "%2e%2e/secret", "x/../../secret"] {
        let response = curl(&[&format!("{drop}/{outside}")]);
        assert!(
            !response.contains("hunter2") && !response.ends_with("200"),
            "{outside}: {response}"
        );
    }
    let pipe = folder.join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    assert!(curl(&[&format!("{drop}/pipe")]).ends_with(" 404"));
    fs::remove_file(&pipe).unwrap();

    // macOS sends file names in Unicode NFD, while most other systems use NFC.
    let spellings = ["%C3%9Cbersicht.txt", "U%CC%88bersicht.txt"];
    for (name, code) in [
        (spellings[0], 201),
        (spellings[1], 204),
        (spellings[0], 204),
    ] {
        assert_eq!(
            curl(&["-T", &new, &format!("{drop}/{name}")]),
            format!(" {code}")
        );
    }
    spellings
        .iter()
        .for_each(|name| assert_eq!(curl(&[&format!("{read_only}/{name}")]), "new 200"));
    assert_eq!(
        curl(&["-X", "DELETE", &format!("{drop}/{}", spellings[1])]),
        " 204"
    );

    // Custom WebDAV properties survive a move and an overwrite.
    let set = "<D:propertyupdate xmlns:D='DAV:' xmlns:m='urn:m'><D:set><D:prop><m:mark>red</m:mark></D:prop></D:set></D:propertyupdate>";
    assert!(curl(&["-X", "PROPPATCH", "-d", set, &format!("{drop}/new.txt")]).contains("200 OK"));
    let to = format!("Destination: {drop}/moved.txt");
    assert_eq!(
        curl(&["-X", "MOVE", "-H", &to, &format!("{drop}/new.txt")]),
        " 201"
    );
    assert_eq!(curl(&["-T", &new, &format!("{drop}/moved.txt")]), " 204");
    let propfind =
        "<D:propfind xmlns:D='DAV:' xmlns:m='urn:m'><D:prop><m:mark/></D:prop></D:propfind>";
    let properties = curl(&[
        "-X",
        "PROPFIND",
        "-H",
        "Depth: 0",
        "-d",
        propfind,
        &format!("{read_only}/moved.txt"),
    ]);
    assert!(properties.contains(">red<"), "{properties}");

    // The destination contains the source, so replacing it would delete both.
    let root = format!("Destination: {drop}/");
    assert!(curl(&["-X", "MOVE", "-H", &root, &format!("{drop}/moved.txt")]).ends_with(" 403"));
    assert_eq!(curl(&[&format!("{drop}/moved.txt")]), "new 200");

    let other_port = format!("Destination: {read_only}/elsewhere.txt");
    assert!(
        curl(&[
            "-X",
            "MOVE",
            "-H",
            &other_port,
            &format!("{drop}/moved.txt")
        ])
        .ends_with(" 502")
    );

    // An interrupted upload never replaces the existing file.
    fs::write(&new, vec![b'x'; 4_000_000]).unwrap();
    curl(&[
        "--max-time",
        "1",
        "--limit-rate",
        "1M",
        "-T",
        &new,
        &format!("{drop}/old.txt"),
    ]);
    eventually("the partial upload is removed", TIMEOUT, || {
        // One of them is the folder's marker.
        (fs::read_dir(&folder).unwrap().count() == 4).then_some(())
    });
    assert_eq!(curl(&[&format!("{drop}/old.txt")]), "old 200");
}

#[test]
#[ignore = "needs curl"]
fn command_output_streams_and_caller_disconnect_kills_command() {
    let file = r#"
commands:
  tools:
    works: {user: inherit, run: [/bin/sh, -c, "echo begun; echo odd >&2; sleep 0.3; exit 3"]}
    talks: {user: inherit, run: [/bin/sh, -c, "head -c 4000000 /dev/zero | tr '\\0' x"]}
    goes-on: {user: inherit, run: [/bin/sh, -c, "echo $$; sleep 60"]}"#;
    let fixture = CommandFixture::new(&[file]);
    let stream_output = |path: &str| {
        let mut curl = fixture.curl(path);
        // Read more slowly than the command writes, to check that no output is lost when it exits.
        curl.args([
            "-N",
            "--limit-rate",
            "3M",
            "-H",
            "Accept: application/x-ndjson",
        ])
        .stdout(Stdio::piped());
        let mut curl = curl.spawn().unwrap();
        let lines = BufReader::new(curl.stdout.take().unwrap()).lines();
        (
            curl,
            lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()),
        )
    };
    let (mut curl, lines) = stream_output("works");
    let mut lines: Vec<Value> = lines.collect();
    assert!(curl.wait().unwrap().success());
    let last = lines.pop().unwrap();
    assert_eq!(
        (last["exit_code"].as_i64(), last["timed_out"].as_bool()),
        (Some(3), Some(false))
    );
    assert!(
        lines.contains(&json!({ "stdout": "begun\n" }))
            && lines.contains(&json!({ "stderr": "odd\n" }))
    );

    let output: usize = stream_output("talks")
        .1
        .filter_map(|line| Some(line["stdout"].as_str()?.len()))
        .sum();
    assert_eq!(output, 4_000_000);

    let (mut curl, mut lines) = stream_output("goes-on");
    let output = lines.next().unwrap();
    let program = format!("/proc/{}", output["stdout"].as_str().unwrap().trim());
    assert!(
        fs::exists(&program).unwrap(),
        "output streams while the command runs"
    );
    curl.kill().unwrap();
    curl.wait().unwrap();
    eventually(
        "the command exits after the caller disconnects",
        TIMEOUT,
        || (!fs::exists(&program).unwrap()).then_some(()),
    );
    eventually("the agent logs the termination", TIMEOUT, || {
        fixture.site.agents[0]
            .process
            .log()
            .contains("caller disconnected, command terminated")
            .then_some(())
    });
}
