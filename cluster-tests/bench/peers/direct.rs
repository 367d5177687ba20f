//! Baseline without a tunnel, which shows the limits of the machine and the load generators.

use anyhow::Result;

use super::{PASSWORD, Peer, Place, Running, Tool};

pub(super) const PEER: Peer = Peer {
    name: "direct",
    how: "TCP without a tunnel, no encryption",
    encrypted: false,
    find: |_| Ok(Tool { version: "kernel".into(), ..Tool::default() }),
    start,
};

fn start(_: &Tool, place: &Place) -> Result<Running> {
    let entry = place.towards(place.target())?;
    let mut running = Running {
        entry,
        password: PASSWORD.into(),
        server: Vec::new(),
        client: Vec::new(),
        children: Vec::new(),
        _site: None,
    };
    running.wait(place)?;
    Ok(running)
}
