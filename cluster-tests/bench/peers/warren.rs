//! Warren in a typical setup: one gateway, and a group of three agents with two tunnels each and
//! the policy p2c.

use std::{
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use warren_testkit::{Site, eventually, warren_binary};

use super::{BenchEnv, PASSWORD, Peer, PeerBinaries, RunningPeer, WARREN};
use crate::tools::program_version;

const AGENTS: usize = 3;
const TUNNELS: u64 = 2;

pub(super) const PEER: Peer = Peer {
    name: WARREN,
    description: "a gateway and three agents of one group, two tunnels each, p2c; TLS 1.3, mutual",
    encrypted: true,
    find: |_| {
        let program = warren_binary().to_owned();
        let version = format!(
            "{}, {}",
            program_version(&program, &["--version"])?,
            source_commit()
        );
        Ok(PeerBinaries {
            version,
            programs: vec![program],
        })
    },
    start,
};

pub(super) const BASELINE: Peer = Peer {
    name: "warren-before",
    description: "the same with the program that WARREN_BEFORE names",
    encrypted: true,
    find: |_| {
        let program = PathBuf::from(
            env::var_os("WARREN_BEFORE").context("WARREN_BEFORE names no earlier build")?,
        );
        Ok(PeerBinaries {
            version: program_version(&program, &["--version"])?,
            programs: vec![program],
        })
    },
    start,
};

/// Describes the commit that the binary was built from. It is unknown if `WARREN_BIN` is set.
fn source_commit() -> String {
    if env::var_os("WARREN_BIN").is_some() {
        return "WARREN_BIN, commit unknown".into();
    }
    let describe = ["describe", "--always", "--dirty", "--exclude", "*"];
    let output = Command::new("git")
        .arg("-C")
        .arg(env!("CARGO_MANIFEST_DIR"))
        .args(describe)
        .output();
    let commit = output.ok().filter(|output| output.status.success());
    let commit = commit.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    commit.map_or_else(
        || "commit unknown".into(),
        |commit| format!("commit {commit}"),
    )
}

fn start(tool: &PeerBinaries, bench_env: &BenchEnv) -> Result<RunningPeer> {
    // The harness panics on errors, as in a test.
    let started = catch_unwind(AssertUnwindSafe(|| start_site(tool, bench_env)));
    started.map_err(|panic| anyhow!("{}", panic_message(panic.as_ref())))?
}

fn start_site(tool: &PeerBinaries, bench_env: &BenchEnv) -> Result<RunningPeer> {
    let program = warren_testkit::LaunchEnv::with_binary(&tool.programs[0]);
    let mut site = Site::builder().gateway_in(program.clone()).start();
    let gateway = bench_env.route_to(site.listen_addr())?;
    for number in 1..=AGENTS {
        let name = format!("agent-{number}");
        let mut args: Vec<String> = ["agent", "--peer-listen", "127.0.0.1:0", "--name", &name]
            .map(String::from)
            .to_vec();
        args.extend([
            "--data-dir".into(),
            site.path(&name).join("data").display().to_string(),
        ]);
        args.extend([
            "--token".into(),
            site.create_token(&[]),
            "--ca".into(),
            site.ca_path(),
        ]);
        args.extend(["--gateway".into(), format!("https://{gateway}")]);
        args.extend(["--tunnels".into(), TUNNELS.to_string()]);
        if bench_env.server.is_some() {
            let secrets = format!(
                "secrets: {{bench: {{source: 'file:{}', for: '{}'}}}}",
                bench_env.write_file("password", PASSWORD)?,
                bench_env.target()
            );
            args.extend([
                "--config".into(),
                bench_env.write_file(&format!("{name}.yaml"), &secrets)?,
            ]);
        }
        let mut agent = site.launch_agent_in(&program, &name, args);
        agent.process.wait_ready();
        site.agents.push(agent);
    }
    site.wait_for_members(AGENTS);
    eventually(
        "every member has its tunnels",
        Duration::from_secs(30),
        || {
            let status = site.status();
            let members = status["members"].as_array()?;
            members
                .iter()
                .all(|member| member["tunnels"] == TUNNELS)
                .then_some(())
        },
    );
    let (listen_addr, password) = match bench_env
        .server
        .as_ref()
        .map(|server| &server.resource_args)
    {
        None => (
            site.create_resource("bench", bench_env.target()),
            String::new(),
        ),
        Some([flag, value]) => {
            let mut args = vec![flag.as_str(), value.as_str()];
            if flag == "--http" {
                args.extend(["--callers", "token"]);
            }
            let entry = site.create_resource_with("bench", bench_env.target(), &args);
            (entry, site.create_caller("bench", &["site/bench"]))
        }
    };
    let server = vec![site.gateway.pid()];
    let client = site
        .agents
        .iter()
        .map(|agent| agent.process.pid())
        .collect();
    let mut running = RunningPeer {
        listen_addr,
        password,
        server,
        client,
        children: Vec::new(),
        _site: Some(site),
    };
    running.wait_until_ready(bench_env)?;
    Ok(running)
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("it panicked")
}
