//! Lifecycle events: records when agents, groups, resources and gateways change state.
//!
//! ```text
//! all gateways' reports ─▶ observation ─▶ tracker ─▶ recorder ─▶ store ─┬─▶ deliverer ─▶ sender ─▶ webhooks
//!                                                                       └─▶ list
//! ```
//! An event is the difference between what the gateways observe and what the earlier events have
//! said. The latter is in the store, so a change that happens while no gateway runs is reported
//! afterward, and a restart alone reports nothing.
//!
//! Each event, its deliveries and the group's new state are written in one transaction, which also
//! matches the event to webhooks by customer ID. The state is replaced by compare-and-swap, so
//! neither a crash nor a failover records a change twice.

pub(crate) mod event;
pub(crate) mod observation;
pub(crate) mod tracker;

pub use event::{EVENT_TYPES, EventCondition, EventData, SPEC_VERSION};
