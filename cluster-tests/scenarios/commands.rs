//! Commands (over REST and MCP) and folders that are defined in an agent's config file.

use std::{
    fs,
    io::{BufRead, BufReader},
    net::SocketAddr,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use warren_testkit::{
    Site, eventually,
    tools::{Need, require},
};

const SOON: Duration = Duration::from_secs(20);

pub(super) struct World {
    pub(super) site: Site,
    at: SocketAddr,
    token: String,
}

impl World {
    /// Starts one agent for each config file in `files`.
    pub(super) fn new(files: &[&str]) -> Self {
        require(&[Need::Program("curl")]);
        let mut site = Site::builder().start();
        for (number, text) in files.iter().enumerate() {
            let file = site.path(&format!("agent-{number}.yaml"));
            fs::write(&file, format!("{text}\nhealth_check: {{interval: 1s, timeout: 1s}}\n")).unwrap();
            site.add_agent(&format!("agent-{number}"), &["--config", file.to_str().unwrap()]);
        }
        site.wait_for_members(files.len());
        let create = ["resources", "create", "tools", "--group", "site", "--commands", "tools"];
        let made = site.json(&[&create[..], &["--listen", "127.0.0.1:0"]].concat());
        let at = made["listen"].as_str().unwrap().parse().unwrap();
        let made = site.json(&["callers", "create", "etl", "--allow", "site/tools"]);
        let token = made["token"].as_str().unwrap().to_owned();
        Self { site, at, token }
    }

    /// Returns a curl command that sends a POST request to `path` with the caller's token.
    pub(super) fn curl(&self, path: &str) -> Command {
        let (ca, bearer) = (self.site.ca(), format!("Authorization: Bearer {}", self.token));
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--max-time", "20", "--noproxy", "*", "--request", "POST", "--cacert", &ca]);
        curl.args(["-H", &bearer, &format!("https://{}/{path}", self.at)]);
        curl
    }

    /// Sends a POST request and returns the status code and the JSON body.
    pub(super) fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        let done = self.curl(path).args(["-d", &body.to_string(), "-w", "%{http_code}"]).output().unwrap();
        let text = String::from_utf8_lossy(&done.stdout).into_owned();
        let (answer, status) = text.split_at_checked(text.len().saturating_sub(3)).unwrap();
        (status.parse().unwrap(), serde_json::from_str(answer).unwrap_or(Value::Null))
    }
}

#[test]
#[ignore = "needs curl"]
fn a_caller_runs_what_the_agents_file_offers_and_nothing_else() {
    let file = r#"
commands:
  tools:
    greet: {run: [/bin/echo, "to={whom}"], description: Greets somebody, parameters: {whom: "[a-z$( )]+"}}
    pair: {run: [/usr/bin/printf, "1=%s 2=%s", "{a}", "{b}"], parameters: {a: "[a-z]*", b: "[a-z]*"}}
    leaves: {run: [/bin/sh, -c, "sleep 60 & echo $!"]}
    hangs: {run: [/bin/sh, -c, "sleep 61 & echo $! ; wait"], timeout: 1s, max_concurrency: 1}
  other:
    hidden: {run: [/bin/true]}"#;
    let world = World::new(&[file]);
    let (status, answer) = world.post("greet", &json!({ "whom": "$(id) world" }));
    assert_eq!(
        (status, &answer["stdout"], &answer["exit_code"]),
        (200, &"to=$(id) world\n".into(), &0.into())
    );
    for (path, body, expected) in [
        ("greet", json!({ "whom": "X" }), 400),
        ("greet", json!({ "whom": "x", "run": "/bin/sh" }), 400),
        ("hidden", json!({}), 404),
        ("../bin/sh", json!({}), 404),
    ] {
        assert_eq!(world.post(path, &body).0, expected, "{path} {body}");
    }

    assert_eq!(world.post("pair", &json!({ "b": "x" })).1["stdout"], "1= 2=x");

    // A command completes even if it leaves a background process running.
    let begun = Instant::now();
    let (status, answer) = world.post("leaves", &Value::Null);
    assert!(
        status == 200 && begun.elapsed() < Duration::from_secs(5),
        "{answer} after {:?}",
        begun.elapsed()
    );
    let left: i32 = answer["stdout"].as_str().unwrap().trim().parse().unwrap();
    assert!(is_alive(left));
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(left).unwrap(),
        rustix::process::Signal::KILL,
    )
    .unwrap();

    // A command that times out is killed along with its children.
    let (status, answer) = world.post("hangs", &Value::Null);
    let left: i32 = answer["stdout"].as_str().unwrap().trim().parse().unwrap();
    assert_eq!(status, 504);
    eventually("the child process exits", SOON, || (!is_alive(left)).then_some(()));

    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": "greet", "arguments": { "whom": "you" } } });
    let (status, answer) = world.post("mcp", &call);
    assert_eq!((status, &answer["result"]["content"][0]["text"]), (200, &"to=you\n".into()));
    let token = "wrn_unknown".to_owned();
    assert_eq!(World { token, ..world }.post("greet", &json!({ "whom": "x" })).0, 401);
}

/// A persistent command starts once and keeps its state between calls.
#[test]
#[ignore = "needs Python and curl"]
fn a_program_that_stays_answers_one_call_after_the_other() {
    // Responses may be out of order: this script answers a `wait` call after the call that follows it.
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
    require(&[Need::Program("python3")]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("program.py");
    fs::write(&path, program).unwrap();
    let file = format!(
        "commands: {{tools: {{ask: {{run: [/usr/bin/python3, '{}'], persistent: true, timeout: 5s, parameters: {{what: '[a-z]+'}}}}}}}}",
        path.display()
    );
    let world = World::new(&[&file]);
    let ask = |what: &str| world.post("ask", &json!({ "what": what }));
    let (status, first) = ask("one");
    assert_eq!(
        (status, &first["result"][1], &first["result"][2]),
        (200, &"etl".into(), &"one".into()),
        "{first}"
    );
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| ask("wait"));
        let answers = eventually("both are answered", SOON, || {
            let two = ask("two").1;
            waits.is_finished().then_some(two)
        });
        assert_eq!(answers.0["result"][2], "two");
        assert_eq!(
            waits.join().unwrap().1["result"],
            json!([first["result"][0], "etl", "wait"]),
            "one process"
        );
    });
    assert_eq!(ask("fail"), (500, json!({ "error": "no such thing" })));
    assert_eq!(ask("../x").0, 400);
    assert_eq!(ask("die").0, 502);
    let (next, _) = eventually("the command restarts", SOON, || {
        Some(ask("three").1).filter(|next| next["result"].is_array())
    });
    assert_ne!(next["result"][0], first["result"][0]);
    let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": "ask", "arguments": { "what": "four" } } });
    let text = world.post("mcp", &call).1["result"]["content"][0]["text"].to_string();
    assert!(text.contains("four"), "{text}");
}

pub(super) fn is_alive(process: i32) -> bool {
    // A zombie process counts as dead.
    let status = fs::read_to_string(format!("/proc/{process}/status"));
    status.is_ok_and(|status| !status.contains("State:\tZ"))
}

#[test]
#[ignore = "needs curl"]
fn a_member_without_the_program_leaves_it_to_the_others() {
    let good = "commands: {tools: {where: {run: [/bin/echo, here]}}}";
    let missing = "commands: {tools: {where: {run: [/no/such/program]}}}";
    let world = World::new(&["", good, missing]);
    for _ in 0..6 {
        assert_eq!(world.post("where", &Value::Null).1["stdout"], "here\n");
    }
    let (troubles, _) = eventually("the unhealthy agents report a reason", SOON, || {
        let troubles = world.site.json(&["resources", "show", "tools"])["problems"].clone();
        (troubles.as_array().unwrap().len() == 2).then(|| troubles.to_string())
    });
    assert!(
        troubles.contains("is not defined in this agent's config file")
            && troubles.contains("does not exist or is not executable"),
        "{troubles}"
    );
}

#[test]
#[ignore = "needs curl"]
fn a_folder_is_read_and_written_and_nothing_beside_it() {
    require(&[Need::Program("curl")]);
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
    let token =
        site.json(&["callers", "create", "etl", "--allow", "site/*"])["token"].as_str().unwrap().to_owned();
    let offer = |name: &str| {
        let made = site.json(&[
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
        format!("https://{}", made["listen"].as_str().unwrap())
    };
    let (drop, shown) = (offer("drop"), offer("shown"));
    let curl = |args: &[&str]| {
        let (ca, login) = (site.ca(), format!("etl:{token}"));
        let usual = [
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
        let done = Command::new("curl").args(usual).args(args).output().unwrap();
        String::from_utf8_lossy(&done.stdout).into_owned()
    };
    let new = site.path("new.txt").display().to_string();
    fs::write(&new, "new").unwrap();
    assert_eq!(curl(&["-T", &new, &format!("{drop}/new.txt")]), " 201");
    assert_eq!(curl(&[&format!("{shown}/new.txt")]), "new 200");
    assert_eq!(curl(&["-T", &new, &format!("{shown}/old.txt")]), " 405");
    for beside in ["link", "../secret", "%2e%2e/secret", "x/../../secret"] {
        let got = curl(&[&format!("{drop}/{beside}")]);
        assert!(!got.contains("hunter2") && !got.ends_with("200"), "{beside}: {got}");
    }
    let pipe = folder.join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    assert!(curl(&[&format!("{drop}/pipe")]).ends_with(" 404"));
    fs::remove_file(&pipe).unwrap();

    // macOS sends file names in Unicode NFD, while most other systems use NFC.
    let spelled = ["%C3%9Cbersicht.txt", "U%CC%88bersicht.txt"];
    for (name, code) in [(spelled[0], 201), (spelled[1], 204), (spelled[0], 204)] {
        assert_eq!(curl(&["-T", &new, &format!("{drop}/{name}")]), format!(" {code}"));
    }
    spelled.iter().for_each(|name| assert_eq!(curl(&[&format!("{shown}/{name}")]), "new 200"));
    assert_eq!(curl(&["-X", "DELETE", &format!("{drop}/{}", spelled[1])]), " 204");

    // Custom WebDAV properties survive a move and an overwrite.
    let set = "<D:propertyupdate xmlns:D='DAV:' xmlns:m='urn:m'><D:set><D:prop><m:mark>red</m:mark></D:prop></D:set></D:propertyupdate>";
    assert!(curl(&["-X", "PROPPATCH", "-d", set, &format!("{drop}/new.txt")]).contains("200 OK"));
    let to = format!("Destination: {drop}/moved.txt");
    assert_eq!(curl(&["-X", "MOVE", "-H", &to, &format!("{drop}/new.txt")]), " 201");
    assert_eq!(curl(&["-T", &new, &format!("{drop}/moved.txt")]), " 204");
    let ask = "<D:propfind xmlns:D='DAV:' xmlns:m='urn:m'><D:prop><m:mark/></D:prop></D:propfind>";
    let told = curl(&["-X", "PROPFIND", "-H", "Depth: 0", "-d", ask, &format!("{shown}/moved.txt")]);
    assert!(told.contains(">red<"), "{told}");

    // The destination contains the source, so replacing it would delete both.
    let root = format!("Destination: {drop}/");
    assert!(curl(&["-X", "MOVE", "-H", &root, &format!("{drop}/moved.txt")]).ends_with(" 403"));
    assert_eq!(curl(&[&format!("{drop}/moved.txt")]), "new 200");

    // An interrupted upload never replaces the existing file.
    fs::write(&new, vec![b'x'; 4_000_000]).unwrap();
    curl(&["--max-time", "1", "--limit-rate", "1M", "-T", &new, &format!("{drop}/old.txt")]);
    eventually("the partial upload is removed", SOON, || {
        (fs::read_dir(&folder).unwrap().count() == 3).then_some(())
    });
    assert_eq!(curl(&[&format!("{drop}/old.txt")]), "old 200");
}

#[test]
#[ignore = "needs curl"]
fn a_programs_words_come_while_it_runs_and_it_ends_with_its_caller() {
    let file = r#"
commands:
  tools:
    works: {run: [/bin/sh, -c, "echo begun; echo odd >&2; sleep 0.3; exit 3"]}
    talks: {run: [/bin/sh, -c, "head -c 4000000 /dev/zero | tr '\\0' x"]}
    goes-on: {run: [/bin/sh, -c, "echo $$; sleep 60"]}"#;
    let world = World::new(&[file]);
    let follow = |path: &str| {
        let mut curl = world.curl(path);
        // Read more slowly than the command writes, to check that no output is lost when it exits.
        curl.args(["-N", "--limit-rate", "3M", "-H", "Accept: application/x-ndjson"]).stdout(Stdio::piped());
        let mut curl = curl.spawn().unwrap();
        let lines = BufReader::new(curl.stdout.take().unwrap()).lines();
        (curl, lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()))
    };
    let (mut curl, lines) = follow("works");
    let mut lines: Vec<Value> = lines.collect();
    assert!(curl.wait().unwrap().success());
    let last = lines.pop().unwrap();
    assert_eq!((last["exit_code"].as_i64(), last["timed_out"].as_bool()), (Some(3), Some(false)));
    assert!(lines.contains(&json!({ "stdout": "begun\n" })) && lines.contains(&json!({ "stderr": "odd\n" })));

    let said: usize = follow("talks").1.filter_map(|line| Some(line["stdout"].as_str()?.len())).sum();
    assert_eq!(said, 4_000_000);

    let (mut curl, mut lines) = follow("goes-on");
    let said = lines.next().unwrap();
    let program = format!("/proc/{}", said["stdout"].as_str().unwrap().trim());
    assert!(fs::exists(&program).unwrap(), "output streams while the command runs");
    curl.kill().unwrap();
    curl.wait().unwrap();
    eventually("the command exits after the caller disconnects", SOON, || {
        (!fs::exists(&program).unwrap()).then_some(())
    });
    eventually("the agent logs the termination", SOON, || {
        world.site.agents[0].process.log().contains("caller disconnected, command terminated").then_some(())
    });
}
