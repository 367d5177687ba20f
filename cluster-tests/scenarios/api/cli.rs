//! The CLI's contract: output fields, exit codes, and optimistic concurrency for config edits.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, process::Command, time::Duration};

use warren_testkit::{
    CliOutput, GROUP, Site, caller, eventually,
    requirements::{Requirement, require},
    target, warren, warren_binary,
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test(quick)]
fn status_and_resource_output_have_documented_fields() {
    let site = Site::with_agents(1);
    let target = target::echo().to_string();
    let created = site.run_json(&[
        "resources",
        "create",
        "echo",
        "--group",
        GROUP,
        "--target",
        &target,
        "--listen",
        "127.0.0.1:0",
    ]);
    for key in ["name", "group", "listen", "revision"] {
        assert!(!created[key].is_null(), "{key} in {created}");
    }
    let status = site.status();
    for key in [
        "group",
        "state",
        "leader",
        "revision",
        "quorum",
        "members",
        "resources",
    ] {
        assert!(!status[key].is_null(), "{key} in {status}");
    }
    for key in [
        "id",
        "name",
        "status",
        "role",
        "revision",
        "tunnels",
        "sessions",
        "weight",
        "certificate_expire_time",
    ] {
        assert!(!status["members"][0][key].is_null(), "{key} in {status}");
    }
    // The agent is ready after its first tunnel. The second one follows.
    eventually("two tunnels by default", Duration::from_secs(10), || {
        (site.status()["members"][0]["tunnels"] == 2).then_some(())
    });
}

#[test(quick)]
fn stale_config_edit_is_rejected_and_history_supports_rollback() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    let file = site.path("config.yaml");
    fs::write(&file, "resources: {}\n").unwrap();
    let file = file.to_str().unwrap();
    let stale = site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "--file",
        file,
        "--expect-revision",
        "0",
    ]);
    assert_eq!(stale.code, 3, "{stale:?}");
    assert!(
        stale
            .stderr
            .contains("expected revision 0, but the current revision is 1"),
        "{stale:?}"
    );
    assert_eq!(
        site.run_json(&["config", "get", "--group", GROUP])["revision"],
        1
    );

    site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "--file",
        file,
        "--expect-revision",
        "1",
    ])
    .assert_success();
    let history = site.run_list(&["config", "history", "--group", GROUP]);
    let history = history.as_array().unwrap();
    assert_eq!(history.len(), 2, "{history:?}");
    assert!(
        history[0]["diff"].to_string().contains("- resource echo"),
        "newest first: {history:?}"
    );
    let diff = site
        .run(&["config", "diff", "--group", GROUP, "1..2"])
        .assert_success();
    assert!(diff.stdout.contains("- resource echo"), "{diff:?}");
    site.run(&["config", "rollback", "--group", GROUP, "1"])
        .assert_success();
    assert_eq!(
        site.run_json(&["config", "get", "--group", GROUP])["revision"],
        3
    );
    for revision in ["1", "3"] {
        let again = site
            .run_text(&["config", "rollback", "--group", GROUP, revision])
            .assert_success();
        assert!(
            format!("{}{}", again.stdout, again.stderr).contains("No changes made"),
            "{again:?}"
        );
    }
    let first = site
        .run(&["config", "diff", "--group", GROUP, "0..1"])
        .assert_success();
    assert!(first.stdout.contains("+ resource echo"), "{first:?}");

    fs::write(
        site.path("bad.yaml"),
        "resources:\n  X: {target: 1}\n  y: {}\n  z: {policy: best}\n",
    )
    .unwrap();
    let bad = site.path("bad.yaml");
    let wrong = site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "--file",
        bad.to_str().unwrap(),
    ]);
    assert_eq!(wrong.code, 2, "{wrong:?}");
    for key in ["resources.X", "resources.y.target", "resources.z.policy"] {
        assert!(wrong.stderr.contains(key), "{key}: {wrong:?}");
    }
}

#[test]
fn not_found_errors_name_the_missing_object() {
    let site = Site::with_agents(1);
    for (args, word) in [
        (&["groups", "status", "nowhere"][..], "nowhere"),
        (
            &["resources", "show", "nothing", "--group", GROUP],
            "nothing",
        ),
        (&["resources", "test", "nothing"], "nothing"),
        (&["agents", "show", "agt-0000000001"], "agt-0000000001"),
    ] {
        let answer = site.run(args);
        assert_eq!(answer.code, 1, "{args:?}: {answer:?}");
        assert!(answer.stderr.contains(word), "{args:?}: {answer:?}");
    }
    assert_eq!(site.run(&["groups", "statos"]).code, 2);
    let nested = site.run(&["groups", "create", "acme/site-1"]);
    assert!(
        nested.code == 2 && nested.stderr.contains("site-1 --customer acme"),
        "{nested:?}"
    );
}

/// A bash script that prints the tab completions for the command line in `LINE_TYPED`.
const COMPLETION_SCRIPT: &str = r#"
warren() { "$WARREN" "$@"; }
source <(warren completion bash)
COMP_WORDS=($LINE_TYPED)
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
_warren warren "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
printf '%s\n' "${COMPREPLY[@]}"
"#;

#[test]
fn bash_completes_commands_and_flags() {
    for (line, expected) in [
        ("warren agents dra", "drain\n"),
        ("warren agent install --gatew", "--gateway\n"),
    ] {
        let mut bash = Command::new("bash");
        bash.args(["-c", COMPLETION_SCRIPT])
            .env("WARREN", warren_binary())
            .env("LINE_TYPED", line);
        let output = bash.output().expect("bash is installed");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.starts_with(expected), "{line}: {output:?}");
    }
}

/// Runs the CLI without connection settings in its environment, so that only saved contexts apply.
fn run_with_contexts(site: &Site, args: &[&str], stdin: &str) -> CliOutput {
    let input = site.path("stdin");
    fs::write(&input, stdin).unwrap();
    let mut command = warren();
    command
        .env("XDG_CONFIG_HOME", site.path("xdg"))
        .args(args)
        .args(["--output", "json"]);
    CliOutput::from(
        command
            .stdin(fs::File::open(input).unwrap())
            .output()
            .unwrap(),
    )
}

#[test]
fn login_saves_a_verified_token_and_logout_removes_it() {
    let site = Site::builder().start();
    let run = |args: &[&str]| run_with_contexts(&site, args, "");
    let file = site.path("xdg/warren/config.yaml");
    let url = site.url();
    let ca = site.ca_path();
    for (args, stdin, code, message) in [
        (&["login"][..], "", 2, "missing gateway URL"),
        (&["login", &url, "--ca", &ca], "", 2, "no token provided"),
        (
            &["login", &url, "--ca", &ca],
            "wrn_wrong",
            3,
            "failed to log in",
        ),
    ] {
        let failed = run_with_contexts(&site, args, stdin);
        assert!(
            failed.code == code && failed.stderr.contains(message),
            "{failed:?}"
        );
        assert!(!file.exists(), "a failed login saves nothing");
    }

    let user = site.run_json(&[
        "users",
        "create",
        "ann",
        "--group",
        GROUP,
        "--expires",
        "1h",
    ]);
    let token = user["token"].as_str().unwrap();
    let login = run_with_contexts(&site, &["login", &url, "--ca", &ca], &format!("{token}\n"))
        .assert_success();
    assert!(
        !login.stdout.contains(token) && !login.stderr.contains(token),
        "{login:?}"
    );
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let me = run(&["whoami"]).assert_success().try_json().unwrap();
    assert_eq!(me["user"], user["user"]);
    assert_eq!(
        [&me["user"]["role"], &me["user"]["group"]],
        ["viewer", GROUP]
    );
    assert!(
        me["token_expire_time"].is_string()
            && me["token_expire_time"] == user["user"]["expire_time"],
        "{me}"
    );

    // During an overlap, the previous token reports its own expiry.
    let renewed = site.run_json(&[
        "users",
        "renew",
        user["user"]["id"].as_str().unwrap(),
        "--overlap",
        "10m",
    ]);
    let me = run(&["whoami"]).assert_success().try_json().unwrap();
    assert_eq!(
        me["token_expire_time"],
        renewed["user"]["previous_token_expire_time"]
    );

    assert_eq!(
        run(&["logout"]).assert_success().try_json().unwrap()["token_removed"],
        true
    );
    assert!(!fs::read_to_string(&file).unwrap().contains(token));
    assert_eq!(run(&["whoami"]).code, 2);
    assert_eq!(
        run(&["logout"]).assert_success().try_json().unwrap()["token_removed"],
        false
    );
    // The context still has the URL and the CA certificate.
    let admin = run(&["login", "--token", &site.admin_token()])
        .assert_success()
        .try_json()
        .unwrap();
    assert!(
        admin["user"]["role"] == "admin"
            && admin["user"]["group"] == ""
            && admin["token_expire_time"].is_null(),
        "{admin}"
    );
}

#[test]
fn version_works_with_and_without_a_gateway() {
    let mut site = Site::builder().start();
    let unconfigured = run_with_contexts(&site, &["version"], "")
        .assert_success()
        .try_json()
        .unwrap();
    assert!(
        unconfigured["client"]["version"].is_string() && unconfigured["gateway"].is_null(),
        "{unconfigured}"
    );
    // The command gives up on a slow gateway.
    eventually("the gateway reports its version", TIMEOUT, || {
        (site.run_json(&["version"])["gateway"]["version"] == unconfigured["client"]["version"])
            .then_some(())
    });
    site.kill_gateway();
    let offline = site.run_json(&["version"]);
    assert!(
        offline["gateway"]["version"].is_null() && offline["gateway"]["error"].is_string(),
        "{offline}"
    );
}

#[test]
fn status_and_sessions_show_groups_with_their_customer() {
    let mut site = Site::with_agents(1);
    site.run_json(&["customers", "create", "acme"]);
    site.run_json(&["groups", "create", "plant", "--customer", "acme"]);
    let token = site.run_json(&["tokens", "create", "--group", "acme/plant"]);
    let agent = site.start_agent("plant-1", token["token"].as_str().unwrap(), &[]);
    site.agents.push(agent);
    let target = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "echo",
        "--group",
        "acme/plant",
        "--target",
        &target,
        "--listen",
        "127.0.0.1:0",
    ];
    eventually("the resource is created", TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
    // A resource that was created before the agent joined is missing until the group has committed
    // it.
    let (address, _) = eventually("the resource has a port", TIMEOUT, || {
        let resource = site
            .run(&["resources", "show", "echo", "--group", "acme/plant"])
            .try_json()?;
        resource["listen"].as_str()?.parse::<SocketAddr>().ok()
    });
    let _session = eventually("a session opens", TIMEOUT, || {
        caller::open_echo(address).ok()
    });

    assert_eq!(
        site.run_list(&["sessions", "list"])[0]["group"],
        "acme/plant"
    );

    let status = site.run_json(&["status"]);
    assert!(
        status["total_groups"] == 2 && status["gateway"]["version"].is_string(),
        "{status}"
    );
    let plant = |site: &Site| site.run_json(&["status", "acme/plant"])["groups"][0].clone();
    let online = plant(&site);
    assert!(
        online["group"] == "acme/plant" && online["agents_online"] == 1,
        "{online}"
    );
    site.agents[1].process.kill();
    eventually("the agent is reported as offline", TIMEOUT, || {
        let plant = plant(&site);
        (plant["agents_online"] == 0
            && plant["problems"]
                .to_string()
                .contains("Agent plant-1: No response"))
        .then_some(())
    });
}

#[test]
fn drain_waits_until_the_agent_has_no_sessions() {
    let site = Site::with_agents(1);
    let (session, _) = caller::open_echo(site.create_resource("echo", target::echo())).unwrap();
    let drain = |timeout| {
        site.run(&[
            "agents",
            "drain",
            "agent-1",
            "--force",
            "--wait",
            "--timeout",
            timeout,
        ])
    };
    eventually("the wait times out with a session open", TIMEOUT, || {
        let busy = drain("2s");
        assert!(
            busy.code == 1 && busy.stderr.contains("timed out waiting"),
            "{busy:?}"
        );
        busy.stderr.contains("1 session remains").then_some(())
    });
    drop(session);
    assert!(drain("1m").assert_success().try_json().unwrap()["revision"].is_u64());
}

#[test]
#[ignore = "needs curl"]
fn json_output_is_the_response_of_the_rest_api() {
    require(&[Requirement::Program("curl")]);
    let site = Site::builder().start();
    for command in [
        "customers create acme --label tier=gold",
        "resources create web --group site --target web.corp:443 --http on --max-sessions 3",
        "tokens create --group site",
        "users create ann --expires 1h",
        "lock customer acme --reason test",
    ] {
        site.run_json(&command.split(' ').collect::<Vec<_>>());
    }
    let caller = site.run_json(&[
        "callers",
        "create",
        "etl",
        "--allow",
        "site/web",
        "--expires",
        "1h",
    ]);
    assert_eq!(caller["name"], "etl");
    assert!(caller["expires"].is_string() && caller["expires"] == caller["caller"]["expire_time"]);
    assert_eq!(caller["endpoints"][0]["password"], caller["token"]);

    for (command, path) in [
        ("customers list", "customers"),
        ("customers show acme", "customers/acme"),
        ("groups list", "groups"),
        ("groups show site", "groups/site"),
        ("groups status site", "groups/site/status"),
        ("agents list", "agents"),
        ("resources list", "resources"),
        ("resources show web", "groups/site/resources/web"),
        ("config history --group site", "groups/site/config/history"),
        ("tokens list", "tokens"),
        ("users list", "users"),
        ("whoami", "whoami"),
        ("callers list", "callers"),
        ("callers show etl", "callers/etl"),
        ("lock list", "locks"),
        ("secrets list --group site", "groups/site/secrets"),
        ("sessions list", "sessions"),
        ("webhooks list", "webhooks"),
        ("audit list", "audit"),
    ] {
        // Background work, such as writing the audit log, can come between the two requests.
        eventually(&format!("`{command}` prints /v1/{path}"), TIMEOUT, || {
            let printed = site.run_json(&command.split(' ').collect::<Vec<_>>());
            (printed == get_rest(&site, path)).then_some(())
        });
    }
}

fn get_rest(site: &Site, path: &str) -> serde_json::Value {
    let output = Command::new("curl")
        .args(["--silent", "--fail", "--noproxy", "*"])
        .args(["--cacert", &site.ca_path()])
        .args(["--oauth2-bearer", &site.admin_token()])
        .arg(format!("{}/v1/{path}", site.url()))
        .output();
    CliOutput::from(output.unwrap())
        .assert_success()
        .try_json()
        .unwrap()
}
