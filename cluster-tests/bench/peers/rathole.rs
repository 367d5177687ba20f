//! rathole 0.5.0 with TLS, from the crate registry.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use warren_testkit::ports;

use super::{BenchEnv, Peer, PeerBinaries, RunningPeer, wait_for_listener};
use crate::{
    child::ChildProcess,
    tools::{self, ToolFinder},
};

const VERSION: &str = "0.5.0";

pub(super) const PEER: Peer = Peer {
    name: "rathole",
    description: "transport tls, AES-GCM by the library's order",
    encrypted: true,
    find,
    start,
};

fn find(tools: &ToolFinder) -> Result<PeerBinaries> {
    let scratch = tempfile::tempdir()?;
    let program = tools.find_or_build("rathole", |root: &Path| {
        let source = download_without_lock_file(scratch.path())?;
        let mut cargo = Command::new("cargo");
        cargo.args(["install", "--root"]).arg(root);
        cargo.arg("--path").arg(source);
        Ok(cargo)
    })?;
    tools.find("openssl")?;
    let output = String::from_utf8(Command::new(&program).arg("--version").output()?.stdout)?;
    let version = output
        .lines()
        .find_map(|line| line.strip_prefix("Build Version:"))
        .unwrap_or("unknown");
    let version = format!("rathole {}", version.trim());
    Ok(PeerBinaries {
        programs: vec![program],
        version,
    })
}

/// Returns the directory of rathole's source, below `dir`. `cargo install rathole` would use the
/// crate's lock file, whose version of `time` does not compile with current Rust.
fn download_without_lock_file(dir: &Path) -> Result<PathBuf> {
    let cargo = Path::new("cargo");
    tools::run(cargo, &["init", "--name=download", "--vcs=none"], dir)?;
    tools::run(cargo, &["add", &format!("rathole@={VERSION}")], dir)?;
    tools::run(cargo, &["vendor"], dir)?;

    let source = dir.join("vendor/rathole");
    fs::remove_file(source.join("Cargo.lock"))?;
    Ok(source)
}

fn start(tool: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let tls = env.create_certificate()?;
    let openssl = env.openssl.as_deref().context("no openssl")?;
    let export =
        "pkcs12 -export -passout pass:bench -inkey key.pem -in certificate.pem -out identity.pfx";
    tools::run(openssl, &export.split(' ').collect::<Vec<_>>(), env.path())?;
    let identity = env.path().join("identity.pfx");

    let listen = ports::reserve();
    let entry = ports::reserve();
    let server = env.write_file(
        "server.toml",
        &format!(
            r#"
            [server]
            bind_addr = "{listen}"
            default_token = "bench"
            [server.transport]
            type = "tls"
            [server.transport.tls]
            pkcs12 = "{identity}"
            pkcs12_password = "bench"
            [server.services.bench]
            bind_addr = "{entry}"
            "#,
            identity = identity.display()
        ),
    )?;
    let client = env.write_file(
        "client.toml",
        &format!(
            r#"
            [client]
            remote_addr = "{remote}"
            default_token = "bench"
            [client.transport]
            type = "tls"
            [client.transport.tls]
            trusted_root = "{root}"
            hostname = "localhost"
            [client.services.bench]
            local_addr = "{target}"
            "#,
            remote = env.route_to(listen)?,
            root = tls.certificate,
            target = env.target()
        ),
    )?;
    let spawn = |role: &str, config: &str| {
        let mut command = Command::new(&tool.programs[0]);
        command
            .env("RUST_LOG", "warn")
            .arg(format!("--{role}"))
            .arg(config);
        ChildProcess::start(&format!("rathole-{role}"), &mut command, env.path())
    };
    let mut server = spawn("server", &server)?;
    wait_for_listener(&mut server, listen)?;
    RunningPeer::from_processes(env, entry, server, spawn("client", &client)?)
}
