//! Traffic and config changes while processes, hosts and disks fail.

mod chaos;
mod crash_resets;
mod degraded;
mod failover;
pub(crate) mod faults;
mod frozen_agent;
mod gateway_restart;
mod linearizability;
pub(crate) mod multi_gateway;
mod multi_gateway_chaos;
mod shared_store;
mod slow_disks;
pub(crate) mod two_agents;
