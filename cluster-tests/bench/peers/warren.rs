//! Warren in a typical setup: one gateway, and a group of three agents with two tunnels each and the policy
//! p2c.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use warren_testkit::{Site, eventually, warren_binary};

use super::{PASSWORD, Peer, Place, Running, Tool, WARREN};
use crate::tools::version;

const AGENTS: usize = 3;
const TUNNELS: u64 = 2;

pub(super) const PEER: Peer = Peer {
    name: WARREN,
    how: "a gateway and three agents of one group, two tunnels each, p2c; TLS 1.3, mutual",
    encrypted: true,
    find: |_| {
        let program = warren_binary().to_owned();
        let version = format!("{}, {}", version(&program, &["--version"])?, built_from());
        Ok(Tool { version, programs: vec![program] })
    },
    start,
};

pub(super) const BEFORE: Peer = Peer {
    name: "warren-before",
    how: "the same with the program that WARREN_BEFORE names",
    encrypted: true,
    find: |_| {
        let program =
            PathBuf::from(env::var_os("WARREN_BEFORE").context("WARREN_BEFORE names no earlier build")?);
        Ok(Tool { version: version(&program, &["--version"])?, programs: vec![program] })
    },
    start,
};

/// Describes the commit that the binary was built from. It is unknown if `WARREN_BIN` is set.
fn built_from() -> String {
    if env::var_os("WARREN_BIN").is_some() {
        return "WARREN_BIN, commit unknown".into();
    }
    let describe = ["describe", "--always", "--dirty", "--exclude", "*"];
    let output = Command::new("git").arg("-C").arg(env!("CARGO_MANIFEST_DIR")).args(describe).output();
    let commit = output.ok().filter(|output| output.status.success());
    let commit = commit.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    commit.map_or_else(|| "commit unknown".into(), |commit| format!("commit {commit}"))
}

fn start(tool: &Tool, place: &Place) -> Result<Running> {
    // The harness panics on errors, as in a test.
    let started = catch_unwind(AssertUnwindSafe(|| site(tool, place)));
    started.map_err(|panic| anyhow!("{}", text(panic.as_ref())))?
}

fn site(tool: &Tool, place: &Place) -> Result<Running> {
    let program = warren_testkit::Place::running(&tool.programs[0]);
    let mut site = Site::builder().gateway_in(program.clone()).start();
    let gateway = place.towards(site.listen())?;
    for number in 1..=AGENTS {
        let name = format!("agent-{number}");
        let mut args: Vec<String> =
            ["agent", "--peer-listen", "127.0.0.1:0", "--name", &name].map(String::from).to_vec();
        args.extend(["--data-dir".into(), site.path(&name).join("data").display().to_string()]);
        args.extend(["--token".into(), site.token(&[]), "--ca".into(), site.ca()]);
        args.extend(["--gateway".into(), format!("https://{gateway}")]);
        args.extend(["--tunnels".into(), TUNNELS.to_string()]);
        if place.server.is_some() {
            let secrets = format!(
                "secrets: {{bench: {{source: 'file:{}', for: '{}'}}}}",
                place.write("password", PASSWORD)?,
                place.target()
            );
            args.extend(["--config".into(), place.write(&format!("{name}.yaml"), &secrets)?]);
        }
        let mut agent = site.launch_agent_in(&program, &name, args);
        agent.process.ready();
        site.agents.push(agent);
    }
    site.wait_for_members(AGENTS);
    eventually("every member has its tunnels", Duration::from_secs(30), || {
        let status = site.status();
        let members = status["members"].as_array()?;
        members.iter().all(|member| member["tunnels"] == TUNNELS).then_some(())
    });
    let (entry, password) = match place.server.as_ref().map(|server| &server.resource) {
        None => (site.resource("bench", place.target()), String::new()),
        Some([flag, value]) => {
            let entry = site.resource_with("bench", place.target(), &[flag, value]);
            let caller = site.json(&["callers", "create", "bench", "--allow", "site/bench"]);
            (entry, caller["token"].as_str().context("the caller has no token")?.to_owned())
        }
    };
    let server = vec![site.gateway.id()];
    let client = site.agents.iter().map(|agent| agent.process.id()).collect();
    let mut running = Running { entry, password, server, client, children: Vec::new(), _site: Some(site) };
    running.wait(place)?;
    Ok(running)
}

fn text(panic: &(dyn std::any::Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked")
}
