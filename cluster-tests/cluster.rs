//! The deployment under test and its faults.

pub(crate) mod fault;
