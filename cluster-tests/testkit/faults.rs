//! Injects faults into clocks, disks and networks.

pub(crate) mod clock;
pub mod disk;
pub mod netns;
pub mod relay;
