//! One repository per table, each with its SQL.
//!
//! A repository borrows the [`Store`] and costs nothing to create. Each method is one
//! transaction. Times are Unix seconds unless their name ends in `_ms`.

use crate::Store;

mod agent_history;
pub mod agents;
pub mod alert_observations;
pub mod audit_log;
pub mod callers;
pub mod connected_agents;
pub mod customers;
pub mod daily_usage;
mod enrollment;
pub mod gateways;
pub mod group_states;
pub mod groups;
pub mod idempotency_keys;
pub mod leases;
pub mod lifecycle_events;
pub mod listeners;
pub mod locks;
mod metadata;
pub mod notifier;
pub mod registration_tokens;
pub mod resource_metadata;
pub mod revocations;
pub mod selection;
pub mod settings;
pub mod usage;
pub mod users;
pub mod webhook_deliveries;
pub mod webhooks;

pub use callers::dedicated_ports;
pub use users::console_sessions;

impl Store {
    /// Key-value settings that all gateways share, such as the sealed CA and signing keys.
    pub fn settings(&self) -> settings::SettingRepository<'_> {
        settings::SettingRepository { db: &self.database }
    }

    /// Customers, which own groups.
    pub fn customers(&self) -> customers::CustomerRepository<'_> {
        customers::CustomerRepository { db: &self.database }
    }

    /// Each customer's sessions and bytes per day.
    pub fn daily_usage(&self) -> daily_usage::DailyUsageRepository<'_> {
        daily_usage::DailyUsageRepository { db: &self.database }
    }

    /// Agent groups.
    pub fn groups(&self) -> groups::GroupRepository<'_> {
        groups::GroupRepository { db: &self.database }
    }

    /// Each group's signed config, its history, and the record of its site.
    pub fn group_states(&self) -> group_states::GroupStateRepository<'_> {
        group_states::GroupStateRepository { db: &self.database }
    }

    /// The listen addresses that resources have, or used to have.
    pub fn listeners(&self) -> listeners::ListenerRepository<'_> {
        listeners::ListenerRepository { db: &self.database }
    }

    /// The locks of customers, groups, resources and callers.
    pub fn locks(&self) -> locks::LockRepository<'_> {
        locks::LockRepository { db: &self.database }
    }

    /// How much of its quotas each tenant uses.
    pub fn usage(&self) -> usage::UsageRepository<'_> {
        usage::UsageRepository { db: &self.database }
    }

    /// Enrolled agents and their revocations.
    pub fn agents(&self) -> agents::AgentRepository<'_> {
        agents::AgentRepository { db: &self.database }
    }

    /// The record of every credential that was deleted, rotated or revoked.
    pub fn revocations(&self) -> revocations::RevocationRepository<'_> {
        revocations::RevocationRepository { db: &self.database }
    }

    /// Registration tokens.
    pub fn tokens(&self) -> registration_tokens::TokenRepository<'_> {
        registration_tokens::TokenRepository { db: &self.database }
    }

    /// The display name, external ID and labels of each resource.
    pub fn resource_metadata(&self) -> resource_metadata::ResourceMetadataRepository<'_> {
        resource_metadata::ResourceMetadataRepository { db: &self.database }
    }

    /// Users of the admin API.
    pub fn users(&self) -> users::UserRepository<'_> {
        users::UserRepository { db: &self.database }
    }

    /// The sessions of users who are signed in to the console.
    pub fn console_sessions(&self) -> console_sessions::ConsoleSessionRepository<'_> {
        console_sessions::ConsoleSessionRepository { db: &self.database }
    }

    /// Callers and their access grants.
    pub fn callers(&self) -> callers::CallerRepository<'_> {
        callers::CallerRepository { db: &self.database }
    }

    /// The ports that belong to individual callers.
    pub fn dedicated_ports(&self) -> dedicated_ports::DedicatedPortRepository<'_> {
        dedicated_ports::DedicatedPortRepository { db: &self.database }
    }

    /// The gateways that share this store.
    pub fn gateways(&self) -> gateways::GatewayRepository<'_> {
        gateways::GatewayRepository { db: &self.database }
    }

    /// The lease that lets one gateway at a time record and deliver events.
    pub fn lease(&self) -> leases::LeaseRepository<'_> {
        leases::LeaseRepository { db: &self.database }
    }

    /// Lifecycle events, and the state from which the next ones are derived.
    pub fn lifecycle_events(&self) -> lifecycle_events::LifecycleEventRepository<'_> {
        lifecycle_events::LifecycleEventRepository { db: &self.database }
    }

    /// The endpoints that receive lifecycle events.
    pub fn webhooks(&self) -> webhooks::WebhookRepository<'_> {
        webhooks::WebhookRepository { db: &self.database }
    }

    /// The outbox and delivery history of each webhook and alert receiver.
    pub fn deliveries(&self) -> webhook_deliveries::DeliveryRepository<'_> {
        webhook_deliveries::DeliveryRepository { db: &self.database }
    }

    /// State of the alert notifier.
    pub fn notifier(&self) -> notifier::NotifierRepository<'_> {
        notifier::NotifierRepository { db: &self.database }
    }

    /// What each gateway observes about its groups, published for the gateway that sends
    /// notifications.
    pub fn observations(&self) -> alert_observations::ObservationRepository<'_> {
        alert_observations::ObservationRepository { db: &self.database }
    }

    /// Idempotency keys and the responses that were saved for them.
    pub fn idempotency_keys(&self) -> idempotency_keys::IdempotencyKeyRepository<'_> {
        idempotency_keys::IdempotencyKeyRepository { db: &self.database }
    }

    /// The audit log.
    pub fn audit_log(&self) -> audit_log::AuditLogRepository<'_> {
        audit_log::AuditLogRepository { db: &self.database }
    }
}
