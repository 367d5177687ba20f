//! The protocol messages of `proto/` in Rust, and conversions to and from core's types.

pub mod convert;
pub mod enums;
pub mod time;

/// The types that the protocol files define. `proto/generate/write` writes this file. It is checked in,
/// because generating it in each build held up all other crates.
#[allow(missing_debug_implementations, unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
#[rustfmt::skip]
pub mod v1;
