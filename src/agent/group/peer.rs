//! A member's connections to its peers, and what it learns about them.

mod failure_detector;
pub(crate) mod pool;
pub(crate) mod table;
