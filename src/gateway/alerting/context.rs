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
        let describe = |one: &Condition| EventCondition::new(&id, &format!("gateway {id}"), one);
        let mut keyed = KeyedConditions::new();
        for one in all
            .iter()
            .filter(|one| one.kind.severity() > Severity::Info && filter(one.kind))
        {
            if matches!(
                one.kind,
                ConditionKind::PeerGatewayOffline | ConditionKind::TokensExpiring
            ) {
                // Each gateway or token in the list is a problem of its own.
                for item in one.detail.split(", ") {
                    keyed.insert(item.to_owned(), describe(&Condition::new(one.kind, item)));
                }
            } else {
                keyed.insert(one.kind.code().to_owned(), describe(one));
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
