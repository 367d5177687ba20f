//! One repository per table, each with its SQL.
//!
//! A repository borrows the [`Store`] and costs nothing to create. Each method is one
//! transaction. Times are Unix seconds unless their name ends in `_ms`.

use std::time::Duration;

use crate::{Store, db::Database};

pub mod agents;
pub mod alert_observations;
pub mod audit_log;
pub mod callers;
pub mod customers;
pub mod daily_usage;
pub mod gateways;
pub mod group_states;
pub mod groups;
mod idempotency_keys;
pub mod key_rotation;
pub mod leases;
pub mod lifecycle_events;
pub mod listeners;
pub mod locks;
mod metadata;
mod owners;
pub mod registration_tokens;
mod resource_history;
pub mod resource_metadata;
pub mod revocations;
pub mod selection;
pub mod settings;
mod usage;
pub mod users;
pub mod webhooks;

pub use callers::dedicated_ports;
pub use users::console_sessions;

/// Declares each repository, and the method of [`Store`] that returns it. Its own methods are in
/// the module of its table.
macro_rules! repositories {
    ($($(#[$doc:meta])+ $method:ident: $repository:ident,)+) => {
        $(
            $(#[$doc])+
            #[derive(Debug, Clone, Copy)]
            pub struct $repository<'a> {
                pub(crate) db: &'a Database,
            }

            impl Store {
                $(#[$doc])+
                pub fn $method(&self) -> $repository<'_> {
                    $repository { db: &self.database }
                }
            }
        )+
    };
}

repositories! {
    /// Key-value settings that all gateways share, such as the sealed CA and signing keys.
    settings: SettingRepository,
    /// Customers, which own groups.
    customers: CustomerRepository,
    /// Each customer's sessions and bytes per day.
    daily_usage: DailyUsageRepository,
    /// Agent groups.
    groups: GroupRepository,
    /// Each group's signed config, its history, and the record of its site.
    group_states: GroupStateRepository,
    /// The listen addresses that resources have, or used to have.
    listeners: ListenerRepository,
    /// Whether the store was restored, and which groups have not reported since.
    restores: RestoreRepository,
    /// The locks of customers, groups, resources and callers.
    locks: LockRepository,
    /// How much of its quotas each tenant uses.
    usage: UsageRepository,
    /// Enrolled agents and their revocations.
    agents: AgentRepository,
    /// Which agents have a tunnel to which gateway of a shared store.
    connected_agents: ConnectedAgentRepository,
    /// The record of every credential that was deleted, rotated or revoked.
    revocations: RevocationRepository,
    /// Registration tokens.
    tokens: TokenRepository,
    /// The display name, external ID and labels of each resource.
    resource_metadata: ResourceMetadataRepository,
    /// Which resources have worked, and whose sessions keep failing.
    resource_history: ResourceHistoryRepository,
    /// Which setup file owns each declared object.
    owners: OwnerRepository,
    /// Users of the admin API.
    users: UserRepository,
    /// The sessions of users who are signed in to the console.
    console_sessions: ConsoleSessionRepository,
    /// Callers and their access grants.
    callers: CallerRepository,
    /// The ports that belong to individual callers.
    dedicated_ports: DedicatedPortRepository,
    /// The gateways that share this store.
    gateways: GatewayRepository,
    /// The lease that lets one gateway at a time record and deliver events.
    lease: LeaseRepository,
    /// Lifecycle events, and the state from which the next ones are derived.
    lifecycle_events: LifecycleEventRepository,
    /// The endpoints that receive lifecycle events.
    webhooks: WebhookRepository,
    /// The outbox and delivery history of each webhook and receiver.
    deliveries: DeliveryRepository,
    /// What each gateway observes about its groups, published for the gateway that sends
    /// notifications.
    observations: ObservationRepository,
    /// Idempotency keys and the responses that were saved for them.
    idempotency_keys: IdempotencyKeyRepository,
    /// The audit log.
    audit_log: AuditLogRepository,
}

/// Number of rows deleted per statement, which keeps other writers waiting only for milliseconds.
pub(crate) const DELETE_BATCH_SIZE: u64 = 1_000;

/// Pause between two batches, which lets other writers proceed.
pub const BATCH_PAUSE: Duration = Duration::from_millis(50);
