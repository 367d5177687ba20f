//! Targets for the tunnel protocol: its decoders and its state machine.
//!
//! These targets accept every input. Any byte string is a valid script, and the decoders' seeds
//! include malformed frames on purpose. To detect a change of format, a test compares the decoders'
//! seeds with the upgrade baseline.

use crate::Target;

mod chunks;
mod compression;
mod decoder_seeds;
mod endpoint;
mod frames;
mod hostile_peer;
mod link;
mod machine;
mod script;
mod script_seeds;
#[cfg(test)]
mod tests;
mod websocket;

/// A seed's name and bytes.
type Seed = (String, Vec<u8>);

pub(super) const FRAMES: Target = Target {
    name: "tunnel_frames",
    check: |input| accept(frames::check, input),
    seeds: || without_names(decoder_seeds::frames()),
};

pub(super) const WEBSOCKET: Target = Target {
    name: "tunnel_websocket",
    check: |input| accept(websocket::check, input),
    seeds: || without_names(decoder_seeds::websocket()),
};

pub(super) const COMPRESSION: Target = Target {
    name: "tunnel_compression",
    check: |input| accept(compression::check, input),
    seeds: compression::seeds,
};

pub(super) const MACHINE: Target = Target {
    name: "tunnel_machine",
    check: |input| accept(machine::check, input),
    seeds: || without_names(script_seeds::machine_seeds()),
};

pub(super) const PEER: Target = Target {
    name: "tunnel_peer",
    check: |input| accept(hostile_peer::check, input),
    seeds: || without_names(script_seeds::peer_seeds()),
};

fn accept(check: fn(&[u8]), input: &[u8]) -> bool {
    check(input);
    true
}

fn without_names(seeds: Vec<Seed>) -> Vec<Vec<u8>> {
    seeds.into_iter().map(|(_, bytes)| bytes).collect()
}
