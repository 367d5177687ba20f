//! The types that Warren gives openraft, and the check for a log that has diverged.

pub(crate) mod divergence;
pub(crate) mod types;
