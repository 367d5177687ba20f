//! Fuzz targets for the parsers that read input before authentication, and for the tunnel protocol.
//!
//! The libFuzzer binary in `libfuzzer/` and this crate's tests run the same [`TARGETS`]. See
//! `README.md`.

mod input;
#[cfg(test)]
mod replay;
mod stream;
mod targets;

pub use targets::TARGETS;

/// A parser together with the properties that must hold for every input.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// Selects the target on the command line and names its file in `corpus/`.
    pub name: &'static str,
    /// Feeds an input to the parser and returns whether the parser accepted it. Panics if a
    /// property is violated.
    pub check: fn(&[u8]) -> bool,
    /// Builds inputs that the parser accepts, as starting points for the fuzzer.
    pub seeds: fn() -> Vec<Vec<u8>>,
}
