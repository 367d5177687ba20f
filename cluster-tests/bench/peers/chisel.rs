//! chisel, from the Go module proxy.

use std::{path::Path, process::Command};

use anyhow::Result;
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{ToolFinder, program_version},
};

const MODULE: &str = "github.com/jpillora/chisel@v1.11.3";

pub(super) const PEER: Peer = Peer {
    name: "chisel",
    description: "reverse; encrypted by its own SSH layer, and not by TLS around that",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    let program = tools.find_or_build("chisel", |root: &Path| {
        let mut go = Command::new("go");
        go.args(["install", MODULE]).env("GOBIN", root.join("bin"));
        go
    })?;
    Ok(PeerBinaries {
        version: format!("chisel {}", module_version(&program)?),
        programs: vec![program],
    })
}

/// Reads the module version from the Go build info. `--version` only works in official releases.
fn module_version(program: &Path) -> Result<String> {
    let build_info = Command::new("go")
        .args(["version", "-m"])
        .arg(program)
        .output()
        .ok();
    let build_info = build_info
        .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        .unwrap_or_default();
    let module = build_info
        .lines()
        .find_map(|line| line.trim().strip_prefix("mod\t"));
    match module
        .and_then(|module| module.split('\t').nth(1))
        .filter(|version| version.starts_with('v'))
    {
        Some(version) => Ok(version.to_owned()),
        None => program_version(program, &["--version"]),
    }
}

fn start(tool: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let listen = ports::reserve();
    let entry = ports::reserve();
    let spawn = |role: &str, args: &[&str]| {
        let mut command = Command::new(&tool.programs[0]);
        command.arg(role).args(args);
        ChildProcess::start(&format!("chisel-{role}"), &mut command, env.path())
    };
    let port = listen.port().to_string();
    let mut server = spawn(
        "server",
        &[
            "--reverse",
            "--auth",
            "bench:bench",
            "--host",
            "127.0.0.1",
            "--port",
            &port,
        ],
    )?;
    wait_for_listener(&mut server, listen)?;
    let url = format!("http://{}", env.route_to(listen)?);
    let remote = format!("R:{entry}:{}", env.target());
    RunningPeer::from_processes(
        env,
        entry,
        server,
        spawn("client", &["--auth", "bench:bench", &url, &remote])?,
    )
}
