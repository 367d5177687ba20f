//! Whole members in one process, over loopback, on real disks: situations that a group must survive.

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
