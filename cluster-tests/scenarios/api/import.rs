//! A Workato agent's config is imported, and its database, folder and scripts are then used through
//! Warren.

use std::{fs, process::Command, time::Duration};

use serde_json::Value;
use warren_testkit::{
    CliOutput, GROUP, Postgres, Site, eventually,
    requirements::{Requirement, require},
    warren_binary,
};

use crate::resources::http_resources::{create_caller_token, curl};

const PASSWORD: &str = "p@ss;w0rd-canary";
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs PostgreSQL and curl"]
fn imported_workato_config_serves_a_database_a_folder_and_scripts() {
    require(&[Requirement::Program("curl")]);
    let database = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    database.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    database.sql("CREATE DATABASE shop OWNER app");
    database.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
    let mut site = Site::builder().start();
    let folder = site.path("share");
    let source = site.path("config.yml");
    let dir = site.path("new config");
    fs::create_dir(&folder).unwrap();
    let config = r#"
database:
  Shop: {url: "jdbc:postgresql://127.0.0.1:PORT/shop", username: app, password: "PASSWORD", color: red}
files:
  share: {base: FOLDER}
command_line_scripts:
  tools:
    scripts:
      show:
        command: [sh, -c, "cat {{file}}"]
        parameters: [{name: file, quote: '"'}]
      greet:
        command: [/bin/echo, "{{who}}", "{who}", {value: --to, if: to}, {value: "{{to}}", if: to}, end]
        parameters: [{name: who}, {name: to, schema: {optional: true}}]
"#;
    let config = config
        .replace("PORT", &database.port().to_string())
        .replace("PASSWORD", PASSWORD);
    fs::write(&source, config.replace("FOLDER", folder.to_str().unwrap())).unwrap();

    let key = site.site_key();
    let source_arg = source.to_str().unwrap();
    let dir_arg = dir.to_str().unwrap();
    let import = [
        "import",
        "workato",
        source_arg,
        "--dir",
        dir_arg,
        "--group",
        GROUP,
        "--site-key",
        &key,
    ];
    let offline = [("WARREN_API", "https://127.0.0.1:1")];
    let report = site
        .run_with_env(&import, &offline)
        .assert_success()
        .try_json()
        .unwrap();
    assert_eq!(
        report["untranslated"][0]["key"], "database.Shop.color",
        "{report}"
    );
    let again = site.run_text(&import);
    assert!(
        again.code == 3 && again.stderr.contains("--force"),
        "{again:?}"
    );
    let text = site
        .run_text(&[&import[..], &["--force"]].concat())
        .assert_success();
    let files =
        ["resources.yaml", "agent.yaml"].map(|name| fs::read_to_string(dir.join(name)).unwrap());
    assert!(
        !format!("{report}{text:?}{files:?}").contains("canary"),
        "{report}{text:?}{files:?}"
    );

    site.add_agent(
        "agent-1",
        &[
            "--config",
            report["agent_file"].as_str().unwrap(),
            "--site-key",
            &key,
        ],
    );
    site.wait_for_members(1);
    let commands: Vec<_> = text
        .stdout
        .lines()
        .filter(|line| line.starts_with("  warren "))
        .collect();
    assert_eq!(commands.len(), 2, "{text:?}");
    for command in &commands {
        run_in_shell(&site, command).assert_success();
    }
    let repeated = run_in_shell(&site, commands[0]);
    assert_eq!(
        repeated.code, 3,
        "the command must not replace the config of a group in use: {repeated:?}"
    );

    let token = create_caller_token(&site, "etl", "site/*");
    let address = |name: &str| {
        let shown = || site.try_resource(name);
        let listen =
            || Some(shown()?["listen"].as_str()?.to_owned()).filter(|listen| !listen.is_empty());
        eventually("the resource has a port", TIMEOUT, listen).0
    };
    let url = format!("postgresql://etl@{}/shop?sslmode=require", address("shop"));
    eventually("PostgreSQL answers as the imported user", TIMEOUT, || {
        let mut psql = Command::new(database.tool_path("psql"));
        let output = psql
            .env("PGPASSWORD", &token)
            .args(["-XAtc", "select current_user", &url])
            .output();
        (output.unwrap().stdout == b"app\n").then_some(())
    });

    let bearer = format!("Authorization: Bearer {token}");
    let url = format!("https://{}/a%20b.txt", address("share"));
    let uploaded = curl(&site, &["-H", &bearer, "-X", "PUT", "-d", "hello", &url]);
    assert!(uploaded.contains(" 201"), "{uploaded}");
    let tools = address("tools");
    let call = |name: &str, body: &str| {
        let response = curl(
            &site,
            &[
                "-H",
                &bearer,
                "-d",
                body,
                &format!("https://{tools}/{name}"),
            ],
        );
        let json = response
            .split_once("\r\n\r\n")
            .and_then(|(_, body)| serde_json::from_str::<Value>(body).ok());
        json.and_then(|json| json["stdout"].as_str().map(str::to_owned))
            .unwrap_or(response)
    };
    assert_eq!(
        call(
            "show",
            &format!(r#"{{"file": "{}/a b.txt"}}"#, folder.display())
        ),
        "hello"
    );
    let injected = call("show", r#"{"file": "$(id)"}"#);
    assert!(injected.contains("must match the pattern"), "{injected}");
    assert_eq!(call("greet", r#"{"who": "$a b"}"#), "$a b {who} end\n");
    assert_eq!(
        call("greet", r#"{"who": "a", "to": "b"}"#),
        "a {who} --to b end\n"
    );

    fs::write(
        &source,
        format!("database:\n  a:\n    password: *{PASSWORD}\n"),
    )
    .unwrap();
    let malformed = site.run_text(&import);
    assert!(
        malformed.code == 2 && malformed.stderr.contains("line 3"),
        "{malformed:?}"
    );
    assert!(!malformed.stderr.contains("canary"), "{malformed:?}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn imported_tls_requirement_allows_md5_and_refuses_an_unverified_server() {
    let database = Postgres::start(&["listen_addresses=127.0.0.1", "password_encryption=md5"]);
    database.sql(&format!(
        "CREATE ROLE legacy LOGIN PASSWORD '{PASSWORD}'; CREATE ROLE trusted LOGIN"
    ));
    database.enable_tls("host all legacy 0.0.0.0/0 md5\nhost all trusted 0.0.0.0/0 trust");
    let mut site = Site::builder().start();
    let source = site.path("config.yml");
    let dir = site.path("imported");
    let key = site.site_key();
    let profiles = [("legacy", "require"), ("trusted", "verify-full")].map(|(user, mode)| {
        let url = format!(
            "jdbc:postgresql://127.0.0.1:{}/postgres?sslmode={mode}",
            database.port()
        );
        format!("  {user}: {{url: '{url}', username: {user}, password: '{PASSWORD}'}}\n")
    });
    fs::write(&source, format!("database:\n{}", profiles.concat())).unwrap();
    site.add_agent("agent-1", &["--site-key", &key]);
    site.wait_for_members(1);
    let source = source.to_str().unwrap();
    let dir = dir.to_str().unwrap();
    let import = [
        "import",
        "workato",
        source,
        "--dir",
        dir,
        "--group",
        GROUP,
        "--site-key",
        &key,
    ];
    let report = site.run_text(&import).assert_success();
    for command in report
        .stdout
        .lines()
        .filter(|line| line.starts_with("  warren "))
    {
        let extra = if command.contains("secrets set") {
            "--allow-weak-auth"
        } else {
            ""
        };
        run_in_shell(&site, &format!("{command} {extra}")).assert_success();
    }

    let token = create_caller_token(&site, "etl", "site/*");
    for (name, expected) in [
        ("legacy", "logged in"),
        ("trusted", "is not allowed to be sent"),
    ] {
        eventually(
            &format!("a login to `{name}` prints `{expected}`"),
            TIMEOUT,
            || {
                let shown = site.try_resource(name)?;
                let url = format!(
                    "postgresql://etl@{}?sslmode=require",
                    shown["listen"].as_str()?
                );
                let mut psql = Command::new(database.tool_path("psql"));
                let output = psql
                    .env("PGPASSWORD", &token)
                    .args(["-XAtc", "select 'logged in'", &url])
                    .output();
                let CliOutput { stdout, stderr, .. } = output.unwrap().into();
                (stdout + &stderr).contains(expected).then_some(())
            },
        );
    }
}

/// Runs a printed command as an admin, with the password on stdin.
fn run_in_shell(site: &Site, command: &str) -> CliOutput {
    let script = format!(r#"warren() {{ "$BINARY" "$@"; }}; echo '{PASSWORD}' | {command}"#);
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &script])
        .env_clear()
        .env("BINARY", warren_binary());
    shell.envs(
        site.cli()
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    shell.output().unwrap().into()
}
