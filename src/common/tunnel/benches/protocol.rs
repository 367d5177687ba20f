//! Microbenchmarks of the protocol, without sockets. `README.md` in this directory describes each
//! one.

#[path = "protocol/frames.rs"]
mod frames;
#[path = "protocol/machine.rs"]
mod machine;
#[path = "protocol/pair.rs"]
mod pair;
#[path = "protocol/websocket.rs"]
mod websocket;

fn main() {
    divan::main();
}
