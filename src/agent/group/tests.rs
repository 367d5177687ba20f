//! Integration tests that run several members in one process, over loopback and on real disks.

mod growth;
mod half_way;
mod hand_over;
mod harness;
mod levels;
mod loss;
mod recovery;
mod refusals;
mod replaced;
mod rogues;
mod seven;
mod sim;
mod upgrade_baseline;
