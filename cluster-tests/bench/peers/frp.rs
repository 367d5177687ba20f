//! frp over TLS, with and without multiplexing (`tcpMux`).

use std::process::Command;

use anyhow::Result;
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{ToolFinder, program_version},
};

const MODULE: &str = "github.com/fatedier/frp@v0.70.1";

pub(super) const MUX: Peer = Peer {
    name: "frp",
    description: "tls.force, tcpMux",
    encrypted: true,
    find,
    start: |tool, env| start(tool, env, true),
};

pub(super) const NO_MUX: Peer = Peer {
    name: "frp-nomux",
    description: "tls.force, a connection for each session",
    encrypted: true,
    find,
    start: |tool, env| start(tool, env, false),
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    // The module lacks the files of the web dashboard.
    let programs = vec![
        tools.find_or_build_go("frps", MODULE, &["-tags=frps,noweb", "./cmd/frps"])?,
        tools.find_or_build_go("frpc", MODULE, &["-tags=frpc,noweb", "./cmd/frpc"])?,
    ];
    tools.find("openssl")?;
    Ok(PeerBinaries {
        version: format!("frp {}", program_version(&programs[0], &["--version"])?),
        programs,
    })
}

fn start(tool: &PeerBinaries, env: &BenchEnv, mux: bool) -> Result<RunningPeer> {
    let tls = env.create_certificate()?;
    let listen = ports::reserve();
    let entry = ports::reserve();
    let server = env.write_file(
        "frps.toml",
        &format!(
            r#"
            bindAddr = "127.0.0.1"
            proxyBindAddr = "127.0.0.1"
            bindPort = {port}
            auth.token = "bench"
            log.level = "warn"
            transport.tcpMux = {mux}
            transport.tls.force = true
            transport.tls.certFile = "{certificate}"
            transport.tls.keyFile = "{key}"
            "#,
            port = listen.port(),
            certificate = tls.certificate,
            key = tls.key
        ),
    )?;
    let remote = env.route_to(listen)?;
    let client = env.write_file(
        "frpc.toml",
        &format!(
            r#"
            serverAddr = "127.0.0.1"
            serverPort = {server_port}
            auth.token = "bench"
            log.level = "warn"
            transport.tcpMux = {mux}
            transport.tls.enable = true
            transport.tls.trustedCaFile = "{root}"
            transport.tls.serverName = "localhost"
            [[proxies]]
            name = "bench"
            type = "tcp"
            localIP = "127.0.0.1"
            localPort = {target_port}
            remotePort = {entry_port}
            "#,
            server_port = remote.port(),
            root = tls.certificate,
            target_port = env.target().port(),
            entry_port = entry.port()
        ),
    )?;
    let spawn = |program: usize, name: &str, config: &str| {
        ChildProcess::start(
            name,
            Command::new(&tool.programs[program]).args(["-c", config]),
            env.path(),
        )
    };
    let mut frps = spawn(0, "frps", &server)?;
    wait_for_listener(&mut frps, listen)?;
    RunningPeer::from_processes(env, entry, frps, spawn(1, "frpc", &client)?)
}
