//! The agent's place in its group: joining, what it declares and shares, and leaving.

pub(crate) mod advertise_address;
pub(crate) mod declaration_task;
pub(crate) mod membership_task;
pub(crate) mod pause;
pub(crate) mod self_decommission;
pub(crate) mod statefulset_scaledown_check;
