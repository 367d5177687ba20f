//! Tests of epoch grants, and of the contacts that gateways exchange to decide on them.

use warren_core::{
    epoch_grant::{EpochGrant, GrantReason, SignedGrant},
    id::{AgentId, GatewayId, GroupId},
};

use super::{TestStore, create_group};
use crate::GatewayRecord;

pub(super) fn grant(group: GroupId, epoch: u64) -> SignedGrant {
    let grant = EpochGrant {
        group,
        base_epoch: 1,
        epoch,
        survivor: AgentId::from_random(epoch),
        survivor_log_id: u64::MAX,
        reason: GrantReason::TieBreak,
        issued_at_ms: 7,
    };
    SignedGrant { grant, signature: [1; 64] }
}

pub(super) async fn one_of_rival_grants_wins_and_fences_changes(fixture: TestStore) {
    let (grants, group) = (fixture.store.epoch_grants(), create_group(&fixture.store, 1).await.id);
    let outdated = grants.get(group).await.unwrap();
    assert!(grants.acknowledge(group, 1, 8).await.unwrap() && grants.acknowledge(group, 1, 7).await.unwrap());
    let rivals = [5, 6].map(|epoch| outdated.ledger.with_pending(grant(group, epoch)));
    let swapped = grants.compare_and_swap(group, &outdated, &rivals[0]).await.unwrap();
    assert!(!swapped, "a change was acknowledged since the evidence was gathered");

    let before = grants.get(group).await.unwrap();
    assert_eq!((before.acknowledged_epoch, before.acknowledged_revision), (1, 8));
    let swaps = rivals.iter().map(|rival| grants.compare_and_swap(group, &before, rival));
    let results = futures_util::future::join_all(swaps).await;
    assert_eq!(results.iter().filter(|result| matches!(result, Ok(true))).count(), 1, "{results:?}");

    let pending = grants.get(group).await.unwrap();
    let winner = pending.ledger.pending.unwrap();
    for epoch in [1, winner.grant.epoch] {
        assert!(!grants.acknowledge(group, epoch, 9).await.unwrap(), "nothing is writable while pending");
    }
    let active = pending.ledger.with_active(winner);
    assert!(grants.compare_and_swap(group, &pending, &active).await.unwrap());
    assert!(!grants.compare_and_swap(group, &pending, &pending.ledger.without_pending()).await.unwrap());
    assert!(!grants.acknowledge(group, 1, 9).await.unwrap());
    assert!(grants.acknowledge(group, winner.grant.epoch, 3).await.unwrap());
    assert_eq!(grants.get(group).await.unwrap().acknowledged_revision, 3);
    assert_eq!(grants.ledgers().await.unwrap().get(&group), Some(&active));
}

pub(super) async fn contacts_are_listed_for_each_live_peer(fixture: TestStore) {
    let gateways = fixture.store.gateways();
    let [me, peer] = [1, 2].map(GatewayId::from_random);
    for id in [me, peer] {
        let (url, address, version) = (format!("https://{id}"), String::new(), String::new());
        gateways.heartbeat(&GatewayRecord { id, url, address, version, heartbeat_age_s: 0 }).await.unwrap();
    }
    gateways.publish_contacts(me, vec![1]).await.unwrap();
    assert_eq!(gateways.peer_contacts(me).await.unwrap(), [Vec::<u8>::new()], "the peer has not answered");
    gateways.publish_contacts(peer, vec![2]).await.unwrap();
    gateways.publish_contacts(peer, vec![3]).await.unwrap();
    assert_eq!(gateways.peer_contacts(me).await.unwrap(), [vec![3_u8]]);
    gateways.deregister(peer).await.unwrap();
    gateways.publish_contacts(peer, vec![4]).await.unwrap();
    assert!(gateways.peer_contacts(me).await.unwrap().is_empty());
}
