use warren_core::{
    condition::ConditionKind,
    group::timing::{Timing, millis},
};
use warren_fleet::testing::{
    add_offline_group, connect_agent, echo_handler, group_at, test_group_id,
};
use warren_store::GatewayRecord;

use super::*;
use crate::testing::event_task;

/// Returns the observer of a gateway with 50 offline groups. Those of one `dir` share a store.
async fn start_observer(dir: &tempfile::TempDir, number: u64) -> Observer {
    let mut context = Arc::into_inner(event_task(dir).await).unwrap();
    context.gateway = GatewayId::from_random(number);
    let others = (1_001..1_050).map(GroupId::from_random);
    for group in others.chain([test_group_id()]) {
        add_offline_group(&context.registry, group);
    }
    Observer::new(Arc::new(context), 0)
}

async fn run_round(observer: &Observer, exchange: &mut Exchange<'_>, now_ms: u64) -> bool {
    let record = GatewayRecord {
        id: observer.context.gateway,
        url: String::new(),
        address: String::new(),
        version: String::new(),
        heartbeat_age_s: 0,
    };
    observer
        .context
        .store
        .gateways()
        .heartbeat(&record)
        .await
        .unwrap();
    exchange.run_round(now_ms).await.unwrap()
}

#[tokio::test]
async fn only_changed_groups_are_exchanged() {
    let dir = tempfile::tempdir().unwrap();
    let near = start_observer(&dir, 1).await;
    let far = start_observer(&dir, 2).await;
    let mut near_exchange = Exchange::new(&near);
    let mut far_exchange = Exchange::new(&far);
    let now_ms = millis(Timing::current().reconnect_grace);
    let mut exchange = async || {
        run_round(&far, &mut far_exchange, now_ms).await;
        assert!(run_round(&near, &mut near_exchange, now_ms).await);
    };
    let count_rows_after = async |version| {
        let observations = far.context.store.observations();
        let rows = observations
            .list_changes(far.context.gateway, version)
            .await;
        rows.unwrap().len()
    };
    let is_down = || {
        let group = near.group_lifecycle(test_group_id(), now_ms).unwrap();
        group.status.reason == "no_agents_serving"
    };
    let mut changed = near.context.registry.subscribe();
    exchange().await;
    assert_eq!(changed.take(now_ms).len(), 50);
    assert_eq!(count_rows_after(0).await, 1, "the gateway's own report");
    assert!(is_down());

    let registry = &far.context.registry;
    let agent = connect_agent(registry, 1, echo_handler).await;
    group_at(1, &[1], &["db"]).report(registry, &agent.tunnel);
    exchange().await;
    assert_eq!(count_rows_after(1).await, 1);
    assert_eq!(changed.take(now_ms), [test_group_id()].into());
    assert!(!is_down());

    exchange().await;
    assert_eq!(count_rows_after(2).await, 0);
    assert!(changed.take(now_ms).is_empty());

    // The store loses the reports, and the gateway publishes them again.
    far.context
        .store
        .gateways()
        .deregister(far.context.gateway)
        .await
        .unwrap();
    for _ in 0..2 {
        run_round(&far, &mut far_exchange, now_ms).await;
    }
    assert_eq!(count_rows_after(0).await, 2);

    registry.remove_group(test_group_id(), warren_tunnel::CloseReason::Revoked);
    run_round(&far, &mut far_exchange, now_ms).await;
    run_round(&near, &mut near_exchange, now_ms).await;
    assert!(is_down());
}

#[tokio::test]
async fn second_offline_gateway_is_another_problem() {
    let dir = tempfile::tempdir().unwrap();
    let observer = start_observer(&dir, 1).await;
    let own = observer.context.registry.health().gateway_conditions();
    own.set(ConditionKind::PeerGatewayOffline, Some("b at x"));
    let first = observer.gateway_conditions();
    own.set(ConditionKind::PeerGatewayOffline, Some("a at y, b at x"));
    let both = observer.gateway_conditions();
    assert_eq!(both.len(), 2);
    assert!(first.keys().all(|key| both.contains_key(key)));
}
