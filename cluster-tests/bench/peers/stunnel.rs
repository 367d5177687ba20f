//! A pair of stunnels: TLS around each TCP connection, nothing else.

use std::process::Command;

use anyhow::Result;
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{ToolFinder, program_version},
};

pub(super) const PEER: Peer = Peer {
    name: "stunnel",
    description: "a pair; the caller's end dials, so it needs an inbound port at the target's; TLS_AES_128_GCM",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    let program = tools.find("stunnel")?;
    tools.find("openssl")?;
    let version = program_version(&program, &["-version"])?;
    Ok(PeerBinaries {
        programs: vec![program],
        version,
    })
}

fn start(tool: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let tls = env.create_certificate()?;
    let listen = ports::reserve();
    let entry = ports::reserve();
    let common = "foreground = yes\npid =\ndebug = err\nsocket = l:TCP_NODELAY=1\nsocket = r:TCP_NODELAY=1\n\
                  ciphersuites = TLS_AES_128_GCM_SHA256\n[bench]\n";
    let target_side = env.write_file(
        "far.conf",
        &format!(
            "{common}accept = {listen}\nconnect = {}\ncert = {}\nkey = {}\n",
            env.target(),
            tls.certificate,
            tls.key
        ),
    )?;
    let caller_side = env.write_file(
        "near.conf",
        &format!(
            "{common}client = yes\naccept = {entry}\nconnect = {}\nCAfile = {}\nverifyChain = yes\n",
            env.route_to(listen)?,
            tls.certificate
        ),
    )?;
    let spawn = |name: &str, config: &str| {
        ChildProcess::start(
            name,
            Command::new(&tool.programs[0]).arg(config),
            env.path(),
        )
    };
    let mut target_side = spawn("stunnel-far", &target_side)?;
    wait_for_listener(&mut target_side, listen)?;
    RunningPeer::from_processes(
        env,
        entry,
        spawn("stunnel-near", &caller_side)?,
        target_side,
    )
}
