//! What the steps of alerting share.

use warren_core::{
    condition::{Condition, ConditionKind, Severity},
    id::GatewayId,
};
use warren_fleet::{peering::PeerGateways, registry::Registry};
use warren_store::Store;

use crate::{
    Receivers,
    lifecycle::{EventCondition, observation::KeyedConditions},
    sender::WebhookSender,
    timeouts::EventTimeouts,
};

/// The gateway components that observing, recording and delivering events use.
#[derive(Debug)]
pub struct EventContext {
    pub registry: Registry,
    pub store: Store,
    pub gateway: GatewayId,
    pub peers: PeerGateways,
    pub receivers: Receivers,
    pub sender: WebhookSender,
    pub timeouts: EventTimeouts,
}

impl EventContext {
    /// Returns those of this gateway's warning and critical conditions that `filter` accepts. Their
    /// key omits this gateway, so a condition that several gateways raise is one problem.
    pub(crate) fn own_conditions(&self, filter: impl Fn(ConditionKind) -> bool) -> KeyedConditions {
        let id = self.gateway.to_string();
        let all = self.registry.health().gateway_conditions().current();
        let subject = format!("gateway {id}");

        let mut keyed = KeyedConditions::new();
        for condition in all.iter() {
            let kind = condition.kind;
            if kind.severity() <= Severity::Info || !filter(kind) {
                continue;
            }

            if matches!(
                kind,
                ConditionKind::PeerGatewayOffline | ConditionKind::TokensExpiring
            ) {
                // Each gateway or token in the list is a problem of its own.
                for item in condition.detail.split(", ") {
                    let single = Condition::new(kind, item);
                    keyed.insert(item.to_owned(), EventCondition::new(&id, &subject, &single));
                }
            } else {
                keyed.insert(
                    kind.code().to_owned(),
                    EventCondition::new(&id, &subject, condition),
                );
            }
        }
        keyed
    }

    /// Returns whether a condition of this gateway prevents it from recording events.
    pub(crate) fn is_store_outage(&self, kind: ConditionKind) -> bool {
        match kind {
            ConditionKind::StoreUnreachable
            | ConditionKind::StoreStalled
            | ConditionKind::StoreReadOnly
            | ConditionKind::EventsDelayed => true,
            ConditionKind::GatewayDiskUnwritable => !self.store.is_shared(),
            _ => false,
        }
    }
}
