//! chisel, from the Go module proxy.

use std::process::Command;

use anyhow::Result;
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{ToolFinder, program_version},
};

const MODULE: &str = "github.com/jpillora/chisel";
const VERSION: &str = "1.11.3";

pub(super) const PEER: Peer = Peer {
    name: "chisel",
    description: "reverse; encrypted by its own SSH layer, and not by TLS around that",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    // Otherwise, `--version` prints 0.0.0.
    let set_version = format!("-ldflags=-X {MODULE}/share.BuildVersion={VERSION}");
    let module = format!("{MODULE}@v{VERSION}");
    let program = tools.find_or_build_go("chisel", &module, &[&set_version])?;

    Ok(PeerBinaries {
        version: format!("chisel {}", program_version(&program, &["--version"])?),
        programs: vec![program],
    })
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
