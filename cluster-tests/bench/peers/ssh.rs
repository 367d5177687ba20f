//! OpenSSH with a remote forwarding.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{self, ToolFinder, program_version},
};

pub(super) const PEER: Peer = Peer {
    name: "ssh",
    description: "OpenSSH -R, aes128-gcm@openssh.com, one connection",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    let programs = ["ssh", "sshd", "ssh-keygen"].map(|program| tools.find(program));
    let programs: Vec<_> = programs.into_iter().collect::<Result<_>>()?;
    Ok(PeerBinaries {
        version: program_version(&programs[0], &["-V"])?,
        programs,
    })
}

fn start(tool: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let [ssh, sshd, keygen] = &tool.programs[..] else {
        unreachable!("all three binaries were found")
    };
    let listen = ports::reserve();
    let entry = ports::reserve();
    for key in ["host", "user"] {
        tools::run(
            keygen,
            &["-q", "-t", "ed25519", "-N", "", "-f", key],
            env.path(),
        )?;
    }
    let file = |name: &str| env.path().join(name).display().to_string();
    fs::copy(file("user.pub"), file("authorized"))?;
    let server_addr = env.route_to(listen)?;
    let host_key = fs::read_to_string(file("host.pub"))?;
    env.write_file(
        "known_hosts",
        &format!("[127.0.0.1]:{} {host_key}", server_addr.port()),
    )?;
    let config = env.write_file(
        "sshd_config",
        &format!(
            "ListenAddress {listen}\nHostKey {}\nAuthorizedKeysFile {}\nPidFile none\nStrictModes no\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\nAllowTcpForwarding yes\n",
            file("host"),
            file("authorized")
        ),
    )?;
    // sshd needs this folder when root starts it. Other users do not need it, so an error is
    // ignored.
    let _ = fs::create_dir_all("/run/sshd");
    let mut command = Command::new(sshd);
    command.args(["-D", "-e", "-f", &config]);
    let mut server = ChildProcess::start("sshd", &mut command, env.path())?;
    wait_for_listener(&mut server, listen)?;

    let mut command = Command::new(ssh);
    command.args([
        "-F",
        "none",
        "-N",
        "-T",
        "-p",
        &server_addr.port().to_string(),
        "-i",
        &file("user"),
    ]);
    command.args([
        "-c",
        "aes128-gcm@openssh.com",
        "-R",
        &format!("{entry}:{}", env.target()),
    ]);
    for option in [
        "BatchMode=yes",
        "ExitOnForwardFailure=yes",
        "IdentitiesOnly=yes",
        "IdentityAgent=none",
    ] {
        command.args(["-o", option]);
    }
    command.args(["-o", &format!("UserKnownHostsFile={}", file("known_hosts"))]);
    command.arg(format!("{}@127.0.0.1", current_user()?));
    RunningPeer::from_processes(
        env,
        entry,
        server,
        ChildProcess::start("ssh", &mut command, env.path())?,
    )
}

/// Returns the current user's name. An unprivileged sshd accepts no other user.
fn current_user() -> Result<String> {
    let output = Command::new(Path::new("id"))
        .arg("-un")
        .output()
        .context("asking id for the user's name")?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
