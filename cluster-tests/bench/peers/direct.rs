//! Baseline without a tunnel, which shows the limits of the machine and the load generators.

use anyhow::Result;

use super::{BenchEnv, PASSWORD, Peer, PeerBinaries, RunningPeer};

pub(super) const PEER: Peer = Peer {
    name: "direct",
    description: "TCP without a tunnel, no encryption",
    encrypted: false,
    find: |_| {
        Ok(PeerBinaries {
            version: "kernel".into(),
            ..PeerBinaries::default()
        })
    },
    start,
};

fn start(_: &PeerBinaries, env: &BenchEnv) -> Result<RunningPeer> {
    let listen_addr = env.route_to(env.target())?;
    let mut running = RunningPeer {
        listen_addr,
        password: PASSWORD.into(),
        server: Vec::new(),
        client: Vec::new(),
        children: Vec::new(),
        _site: None,
    };
    running.wait_until_ready(env)?;
    Ok(running)
}
