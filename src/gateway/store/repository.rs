//! One repository per table, each with its SQL.
//!
//! A repository borrows the [`Store`] and costs nothing to create. Each method is one
//! transaction. Times are Unix seconds unless their name ends in `_ms`.

use crate::Store;

pub mod agents;
pub mod audit_log;
pub mod bootstrap;
pub mod callers;
pub mod changes;
pub mod customers;
mod enrollment;
pub mod gateways;
pub mod groups;
pub mod idempotency_keys;
pub mod listeners;
pub mod notifier;
pub mod observations;
pub mod settings;
pub mod snapshots;
pub mod tokens;
pub mod users;

impl Store {
    /// Key-value settings that all gateways share, such as the sealed CA and signing keys.
    pub fn settings(&self) -> settings::Settings<'_> {
        settings::Settings { db: &self.database }
    }

    /// Customers, which own groups.
    pub fn customers(&self) -> customers::Customers<'_> {
        customers::Customers { db: &self.database }
    }

    /// Agent groups.
    pub fn groups(&self) -> groups::Groups<'_> {
        groups::Groups { db: &self.database, cache: &self.lists.groups }
    }

    /// Records which agent may create a group's Raft log, and the config to restore after the log was lost.
    pub fn bootstrap(&self) -> bootstrap::Bootstrap<'_> {
        bootstrap::Bootstrap { db: &self.database }
    }

    /// The last state that a majority of each group's voters reported.
    pub fn snapshots(&self) -> snapshots::Snapshots<'_> {
        snapshots::Snapshots { db: &self.database }
    }

    /// Enrolled agents and their revocations.
    pub fn agents(&self) -> agents::Agents<'_> {
        agents::Agents { db: &self.database, cache: &self.lists.agents }
    }

    /// Registration tokens.
    pub fn tokens(&self) -> tokens::Tokens<'_> {
        tokens::Tokens { db: &self.database }
    }

    /// The listen address of each resource, so that all gateways bind the same port, also after a restart.
    pub fn listeners(&self) -> listeners::Listeners<'_> {
        listeners::Listeners { db: &self.database }
    }

    /// Users of the admin API.
    pub fn users(&self) -> users::Users<'_> {
        users::Users { db: &self.database }
    }

    /// Callers and their access grants.
    pub fn callers(&self) -> callers::Callers<'_> {
        callers::Callers { db: &self.database }
    }

    /// Detects changes to the data that gateways cache: revocations, groups, snapshots, listeners, settings
    /// and the list of gateways.
    pub fn changes(&self) -> changes::Changes<'_> {
        changes::Changes { db: &self.database, listener: &self.bell }
    }

    /// The gateways that share this store.
    pub fn gateways(&self) -> gateways::Gateways<'_> {
        gateways::Gateways { db: &self.database }
    }

    /// State of the alert notifier, and the lease that lets one gateway at a time send notifications.
    pub fn notifier(&self) -> notifier::Notifier<'_> {
        notifier::Notifier { db: &self.database }
    }

    /// What each gateway observes about its groups, published for the gateway that sends notifications.
    pub fn observations(&self) -> observations::Observations<'_> {
        observations::Observations { db: &self.database }
    }

    /// Idempotency keys and the responses that were saved for them.
    pub fn idempotency_keys(&self) -> idempotency_keys::IdempotencyKeys<'_> {
        idempotency_keys::IdempotencyKeys { db: &self.database }
    }

    /// The audit log.
    pub fn audit_log(&self) -> audit_log::AuditLog<'_> {
        audit_log::AuditLog { db: &self.database }
    }
}
