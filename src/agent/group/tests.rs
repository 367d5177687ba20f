//! Integration tests that run several members in one process, over loopback and on real disks.

mod failures;
mod feature_levels;
mod harness;
mod leader_transfer;
mod machine_replacement;
mod membership;
mod recovery;
mod rejections;
mod rogue_agents;
mod sim;
mod upgrade_baseline;
mod voter_limit;
