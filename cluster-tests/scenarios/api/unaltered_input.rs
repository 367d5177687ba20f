//! Input reaches its destination unchanged or is refused: config values, files, host names and
//! command calls.

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt};

use serde_json::{Value, json};
use warren_testkit::{
    CliOutput, GROUP, LaunchEnv, Site, caller, http,
    requirements::{Requirement, require},
    servers::http_app,
    target, warren,
};

use crate::resources::commands::CommandFixture;

/// Runs `warren agent --dump-config` on a file with this content.
fn dump_agent_config(content: &str) -> CliOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("gateways: [https://gateway]\n{content}\n")).unwrap();
    warren()
        .args(["agent", "--dump-config", "--config"])
        .arg(file.path())
        .output()
        .unwrap()
        .into()
}

/// Encodes `text` as Windows PowerShell's `>` does: UTF-16 with a byte order mark and CRLF.
fn to_utf16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}\n", text.trim_end_matches('\n')).replace('\n', "\r\n");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn config_values_keep_their_text_or_are_refused() {
    let mut mismatches = Vec::new();
    for text in [
        "0042",
        "1e3",
        "0x10",
        "1.10",
        "1_000",
        "no",
        "true",
        "18446744073709551616",
    ] {
        let command = format!("{{user: inherit, run: [/bin/echo, {text}], description: {text}}}");
        let dump = dump_agent_config(&format!(
            "name: {text}\nlabels: {{a: {text}}}\ncommands: {{s: {{c: {command}}}}}"
        ));
        let values = dump
            .stdout
            .lines()
            .filter_map(|line| line.rsplit([' ', '=']).next());
        if values
            .filter(|value| value.trim_matches(['"', '\'']) == text)
            .count()
            < 4
        {
            mismatches.push(format!("{text}: {}{}", dump.stdout, dump.stderr));
        }
    }
    let mut refusals: Vec<_> = [
        ("tunnels: 0x2", "expected an integer"),
        ("name: a\nname: b", "duplicate"),
        ("name: !important a", "invalid YAML"),
        ("name: 東京-1", "only ASCII letters"),
        (
            "commands: {s: {c: {user: inherit, run: [/bin/rm, '{{file}}'], parameters: {file: .+}}}}",
            "is ambiguous",
        ),
        (
            "commands: {s: {c: {user: inherit, run: [/bin/rm, {file}], parameters: {file: .+}}}}",
            "in quotes",
        ),
    ]
    .map(|(content, expected)| (dump_agent_config(content), expected))
    .into();
    let latin1 = OsStr::from_bytes(b"/K\xf6ln");
    let gateway = || {
        let mut command = warren();
        command.args(["gateway", "--dump-config"]);
        command
    };
    let login = [
        "--group",
        "g",
        "--target",
        "db:1",
        "--postgres",
        "user=a,user=b,password=secret:s",
    ];
    for (output, expected) in [
        (
            gateway()
                .args(["--public-url", "https://gateway:84430"])
                .output(),
            "invalid URL",
        ),
        (
            gateway().arg("--data-dir").arg(latin1).output(),
            "argument 4 is not valid UTF-8",
        ),
        (
            gateway().env("WARREN_OPERATOR_KEY", latin1).output(),
            "WARREN_OPERATOR_KEY is not valid UTF-8",
        ),
        (
            warren()
                .args(["agent", "--dump-config"])
                .env("WARREN_NO_PEER_RELAY", "false\r")
                .output(),
            "not a boolean",
        ),
        (
            warren()
                .args(["resources", "create", "db"])
                .args(login)
                .output(),
            "more than once",
        ),
    ] {
        refusals.push((output.unwrap().into(), expected));
    }
    for (output, expected) in refusals {
        if output.code != 2 || !output.stderr.contains(expected) {
            mismatches.push(format!(
                "expected `{expected}`, got code {}: {}",
                output.code, output.stderr
            ));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
#[ignore = "needs curl"]
fn files_from_windows_are_read_everywhere() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    };
    let convert =
        |path: &str| fs::write(path, to_utf16(&fs::read_to_string(path).unwrap())).unwrap();
    let ca = write(
        "ca.pem",
        &to_utf16(&fs::read_to_string(site.ca_path()).unwrap()),
    );
    let admin = write(
        "admin.token",
        format!("\u{feff}{}\r\n", site.admin_token()).as_bytes(),
    );
    let env = [
        ("WARREN_CA", ca.as_str()),
        ("WARREN_TOKEN", &format!("@{admin}")),
    ];
    site.run_with_env(&["groups", "list"], &env)
        .assert_success();

    let app = http_app::mirror();
    let key = site.site_key();
    convert(&key);
    let secret = write("secret", &to_utf16("two words"));
    let token = write("token", &to_utf16(&site.create_token(&[])));
    let config = format!(
        "gateways: ['{}']\nca: {ca}\ntoken: '@{token}'\nsite_key: {key}\ndata_dir: {}/data\npeer_listen: 127.0.0.1:0\n\
         secrets:\n  local: {{source: 'file:{secret}', for: ['{app}'], min_tls: none}}",
        site.url(),
        dir.path().display()
    );
    let args = [
        "agent",
        "--config",
        &write("agent.yaml", &to_utf16(&config)),
    ]
    .map(str::to_owned);
    let mut agent = site.launch_agent("agent-1", args.into(), &[]);
    agent.process.wait_ready();
    site.agents.push(agent);
    site.wait_for_members(1);

    let policy = ["--for", &app.to_string(), "--min-tls", "none"];
    site.set_secret("sealed", "\u{feff}two words\r\n", &policy)
        .assert_success();
    let document = write(
        "group.yaml",
        &to_utf16("resources:\n  db:\n    target: db:1\n    description: 1.10"),
    );
    site.run_json(&["config", "set", "--group", GROUP, "--file", &document]);
    assert_eq!(site.resource("db")["description"], "1.10");
    let caller = site.run_json(&["callers", "create", "etl", "--allow", "site/*"]);
    for name in ["local", "sealed"] {
        let address =
            site.create_resource_with(name, app, &["--http", &format!("bearer=secret:{name}")]);
        let mut curl = std::process::Command::new("curl");
        curl.args([
            "-sS",
            "--max-time",
            "20",
            "--noproxy",
            "*",
            "--cacert",
            &site.ca_path(),
        ]);
        curl.args([
            "--oauth2-bearer",
            caller["token"].as_str().unwrap(),
            &format!("https://{address}/"),
        ]);
        let head = CliOutput::from(curl.output().unwrap());
        assert!(
            head.stdout.contains(": Bearer two words\r\n"),
            "{name}: {head:?}"
        );
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn absolute_host_names_are_resolved_as_written() {
    require(&[Requirement::Namespaces]);
    let mut site = Site::builder()
        .gateway_config("aliases: [gw.corp.example.]")
        .start();
    // The relative names lead nowhere, as if the search list had found a wildcard record.
    let hosts = site.path("hosts");
    let names = ["gw.corp.example", "db.corp.example", "denied.corp.example"];
    fs::write(
        &hosts,
        names
            .map(|name| format!("127.0.0.1 {name}.\n127.0.0.2 {name}\n"))
            .concat(),
    )
    .unwrap();
    let config = site.path("agent.yaml");
    let text = format!(
        "gateways: ['https://gw.corp.example.:{}']\nca: {}\ntoken: {}\ndata_dir: {}\npeer_listen: 127.0.0.1:0\n\
         proxy: {{url: 'http://127.0.0.2:9', no_proxy: [.corp.example]}}\n\
         egress: {{allow: ['*.corp.example.'], deny: ['denied.corp.example']}}",
        site.listen_addr().port(),
        site.ca_path(),
        site.create_token(&[]),
        site.path("agent-data").display()
    );
    fs::write(&config, text).unwrap();
    let args = ["agent", "--config", config.to_str().unwrap()].map(str::to_owned);
    let mut agent =
        site.launch_agent_in(&LaunchEnv::with_hosts_file(&hosts), "agent-1", args.into());
    agent.process.wait_ready();
    site.agents.push(agent);
    site.wait_for_members(1);

    let echo = target::echo().port();
    let app = http_app::mirror().port();
    let absolute = format!("db.corp.example.:{echo}");
    caller::verify_echo(site.create_resource("db", &absolute), 10).unwrap();
    assert_eq!(site.resource("db")["target"], absolute);
    let web =
        site.create_resource_with("web", format!("db.corp.example.:{app}"), &["--http", "on"]);
    let (_, head) = http::get(web, "/").unwrap();
    assert!(
        head.contains(&format!(": db.corp.example:{app}\r\n")),
        "{head}"
    );
    assert!(caller::closes_without_data(site.create_resource(
        "denied",
        format!("denied.corp.example.:{echo}")
    )));
}

#[test]
#[ignore = "needs curl"]
fn command_input_and_output_are_unchanged() {
    let file = r#"
commands:
  tools:
    braces:
      run: [/usr/bin/printf, "%s|", '{"path":"{x}"}', '{print $1}', '${HOME}', '{!x}', 0042, {value: --to, if: to}, {value: "{to}", if: to}, end]
      user: inherit
      parameters: {x: .*, to: .*}
    echo: {user: inherit, run: [/usr/bin/printf, "%s", "{x}"], parameters: {x: .*}}
    latin1: {user: inherit, run: [/usr/bin/printf, 'K\366ln\303']}
    worker: {user: inherit, run: [/bin/sh, -c, 'read call; echo ''{"id": 1, "result": 1.10}''; read call'], persistent: true}"#;
    let fixture = CommandFixture::new(&[file]);
    let mcp = r#"{"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "echo", "arguments": {"x": 1.10}}}"#;
    let mut mismatches = Vec::new();
    for (path, body, expected) in [
        (
            "braces",
            r#"{"x": "{to}"}"#,
            r#""{\"path\":\"{to}\"}|{print $1}|${HOME}|{x}|0042|end|""#,
        ),
        ("braces", r#"{"to": "b"}"#, "|0042|--to|b|end|"),
        ("echo", r#"{"x": 1.10}"#, r#""stdout":"1.10""#),
        (
            "echo",
            r#"{"x": 18446744073709551617}"#,
            r#""stdout":"18446744073709551617""#,
        ),
        ("echo", "\u{feff}{\"x\": 1e3}", r#""stdout":"1e3""#),
        ("echo", r#"{"x": "a", "x": "b"}"#, "duplicate key `x`"),
        ("echo", r#"{"x": "a\u0000b"}"#, "must not contain a NUL"),
        ("echo", r#"{"x": -1}"#, "must not start with a dash"),
        ("mcp", mcp, r#""text":"1.10""#),
        ("latin1", "{}", r#""stdout_base64":"S/ZsbsM=""#),
        ("worker", "{}", r#""result":1.10"#),
    ] {
        let response =
            CliOutput::from(fixture.curl(path).args(["-d", body]).output().unwrap()).stdout;
        if !response.contains(expected) {
            mismatches.push(format!(
                "{path} {body}: expected {expected}, got {response}"
            ));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));

    let streamed = fixture
        .curl("latin1")
        .args(["-H", "Accept: application/x-ndjson"])
        .output()
        .unwrap();
    let lines = serde_json::Deserializer::from_slice(&streamed.stdout).into_iter::<Value>();
    let exact: Value = lines
        .filter_map(|line| line.unwrap().get("stdout_base64").cloned())
        .collect();
    assert_eq!(exact, json!(["S/ZsbsM="]));
}
