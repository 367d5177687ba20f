//! wstunnel: a reverse tunnel over wss.

use std::process::Command;

use anyhow::Result;
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{ToolFinder, program_version},
};

pub(super) const PEER: Peer = Peer {
    name: "wstunnel",
    description: "-R tcp://, wss",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    let program = tools.find("wstunnel")?;
    tools.find("openssl")?;
    let version = program_version(&program, &["--version"])?;
    Ok(PeerBinaries {
        programs: vec![program],
        version,
    })
}

fn start(tool: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let cert = env.create_certificate()?;
    let listen = ports::reserve();
    let entry = ports::reserve();
    let spawn = |role: &str, args: &[&str]| {
        let mut command = Command::new(&tool.programs[0]);
        command.args(["--log-lvl", "WARN", role]).args(args);
        ChildProcess::start(&format!("wstunnel-{role}"), &mut command, env.path())
    };
    let url = format!("wss://{listen}");
    let tls = [
        "--tls-certificate",
        &cert.certificate,
        "--tls-private-key",
        &cert.key,
        &url,
    ];
    let mut server = spawn("server", &tls)?;
    wait_for_listener(&mut server, listen)?;
    let remote = format!("tcp://{entry}:{}", env.target());
    let url = format!("wss://{}", env.route_to(listen)?);
    RunningPeer::from_processes(env, entry, server, spawn("client", &["-R", &remote, &url])?)
}
