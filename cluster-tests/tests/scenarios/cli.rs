//! The command line's contract: the shapes of its output, its exit codes, and edits that do not overwrite
//! each other.

use std::time::Duration;

use warren_cluster_tests::{GROUP, Site, eventually, target, warren_binary};

#[test]
fn status_and_resources_have_the_promised_fields() {
    let site = Site::with_agents(1);
    let target = target::echo().to_string();
    let created = site.json(&[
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
    for key in ["group", "state", "leader", "revision", "quorum", "members", "resources"] {
        assert!(!status[key].is_null(), "{key} in {status}");
    }
    for key in
        ["id", "name", "status", "role", "revision", "tunnels", "sessions", "weight", "certificate_expires"]
    {
        assert!(!status["members"][0][key].is_null(), "{key} in {status}");
    }
    // The agent is ready after its first tunnel. The second one follows.
    eventually("two tunnels by default", Duration::from_secs(10), || {
        (site.status()["members"][0]["tunnels"] == 2).then_some(())
    });
}

#[test]
fn a_stale_edit_is_refused_and_nothing_is_lost() {
    let site = Site::with_agents(1);
    site.resource("echo", target::echo());
    let file = site.path("config.yaml");
    std::fs::write(&file, "resources: {}\n").unwrap();
    let file = file.to_str().unwrap();
    let stale = site.run(&["config", "set", "--group", GROUP, "--file", file, "--expect-revision", "0"]);
    assert_eq!(stale.code, 3, "{stale:?}");
    assert!(stale.stderr.contains("expected revision 0, but the current revision is 1"), "{stale:?}");
    assert_eq!(site.json(&["config", "get", "--group", GROUP])["revision"], 1);

    site.run(&["config", "set", "--group", GROUP, "--file", file, "--expect-revision", "1"]).ok();
    let history = site.json(&["config", "history", "--group", GROUP]);
    let history = history.as_array().unwrap();
    assert_eq!(history.len(), 2, "{history:?}");
    assert!(history[0]["diff"].to_string().contains("- resource echo"), "newest first: {history:?}");
    let diff = site.run(&["config", "diff", "--group", GROUP, "1..2"]).ok();
    assert!(diff.stdout.contains("- resource echo"), "{diff:?}");
    site.run(&["config", "rollback", "--group", GROUP, "1"]).ok();
    assert_eq!(site.json(&["config", "get", "--group", GROUP])["revision"], 3);

    std::fs::write(site.path("bad.yaml"), "resources:\n  X: {target: 1}\n  y: {policy: best}\n").unwrap();
    let bad = site.path("bad.yaml");
    let wrong = site.run(&["config", "set", "--group", GROUP, "--file", bad.to_str().unwrap()]);
    assert_eq!(wrong.code, 2, "{wrong:?}");
    for mistake in ["resources.X", "resources.y.target", "resources.y.policy"] {
        assert!(wrong.stderr.contains(mistake), "{mistake}: {wrong:?}");
    }
}

#[test]
fn unknown_things_are_named() {
    let site = Site::with_agents(1);
    for (args, word) in [
        (&["groups", "status", "nowhere"][..], "nowhere"),
        (&["resources", "show", "nothing", "--group", GROUP], "nothing"),
        (&["agents", "show", "agt-0000000001"], "agt-0000000001"),
    ] {
        let answer = site.run(args);
        assert_eq!(answer.code, 1, "{args:?}: {answer:?}");
        assert!(answer.stderr.contains(word), "{args:?}: {answer:?}");
    }
    assert_eq!(site.run(&["groups", "statos"]).code, 2);
}

/// The line as somebody types it in a real bash, up to the Tab key.
const TAB: &str = r#"
PATH=${WARREN%/*}:$PATH
source <(warren completion bash)
COMP_WORDS=($LINE_TYPED "") COMP_TYPE=9
COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
_clap_complete_warren warren "" ""
printf '%s\n' "${COMPREPLY[@]}"
"#;

#[test]
fn a_shell_completes_the_names_that_the_gateway_knows() {
    let mut site = Site::with_agents(1);
    site.resource("db", target::echo());
    let typed = |site: &Site, line: &str| {
        let mut bash = std::process::Command::new("bash");
        bash.args(["-c", TAB]).env("WARREN", warren_binary()).env("LINE_TYPED", line);
        bash.env("WARREN_API", site.url())
            .env("WARREN_CA", site.ca())
            .env("WARREN_TOKEN", site.admin_token());
        let done = bash.output().expect("bash is installed");
        assert!(done.stderr.is_empty(), "{done:?}");
        String::from_utf8_lossy(&done.stdout).lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let agent = site.agents[0].name.clone();
    for (line, name) in [
        ("warren groups status", GROUP),
        ("warren agents drain", &agent),
        ("warren resources show --group site", "db"),
        ("warren callers create etl --allow", "site/db"),
    ] {
        let offered = typed(&site, line);
        assert_eq!(offered.first().map(String::as_str), Some(name), "{line}: {offered:?}");
    }
    site.kill_gateway();
    let offered = typed(&site, "warren groups status");
    assert!(offered.iter().all(|word| word.starts_with('-')), "{offered:?}");
}
