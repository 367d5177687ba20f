//! Tests of the commit point, the site records, and the contacts that gateways exchange.

use futures_util::future::join_all;
use warren_core::{
    config::Resource,
    group::signed_config::{RevisionInput, Setting, SignedConfig, testing},
};

use super::*;
use crate::repository::{agents::connected::AgentProcesses, group_states::CommitOutcome};

/// Tries to commit the revision after `base` in which `resource` has the address `listen`.
pub(super) async fn commit(
    store: &Store,
    group: GroupId,
    base: &SignedConfig,
    resource: &str,
    listen: &str,
) -> (SignedConfig, CommitOutcome) {
    let setting = Setting::resource(
        name(resource),
        Resource::new("db:1".parse().unwrap()),
        listen.parse().unwrap(),
    );
    let next = base
        .edit(
            vec![setting],
            RevisionInput {
                group,
                id: rand::random(),
                ..testing::input_at(1)
            },
        )
        .unwrap();
    let outcome = store
        .group_states()
        .commit(group, base, &next, vec![audit_entry(1)])
        .await
        .unwrap();
    (next, outcome)
}

pub(super) async fn one_of_concurrent_commits_wins(fixture: TestStore) {
    let store = &fixture.store;
    let group = create_group(store, 1).await.id;
    let empty = Arc::new(SignedConfig::default());
    let attempts =
        join_all([":1", ":2", ":3", ":4"].map(|listen| commit(store, group, &empty, "db", listen)))
            .await;
    let won: Vec<_> = attempts
        .iter()
        .filter(|(_, outcome)| matches!(outcome, CommitOutcome::Committed { .. }))
        .collect();
    let [(winner, _)] = won[..] else {
        panic!("{attempts:?}")
    };
    assert_eq!(
        store
            .audit_log()
            .query(&AuditFilter::newest(9))
            .await
            .unwrap()
            .len(),
        1
    );
    // A gateway may know any of them, or a later one that the store has lost.
    let lost = testing::edited(winner, vec![Setting::Resource(name("db"), None)]);
    for known in attempts
        .iter()
        .map(|(config, _)| config)
        .chain([&*empty, &lost])
    {
        assert_eq!(
            *store
                .group_states()
                .load(group, &Arc::new(known.clone()))
                .await
                .unwrap()
                .config,
            *winner
        );
    }
}

pub(super) async fn large_change_takes_as_many_statements_as_a_small_one(fixture: TestStore) {
    let store = &fixture.store;
    let mut statements = Vec::new();
    for (number, count) in [(1, 2), (2, 200)] {
        let group = create_group(store, number).await.id;
        let names = (0..count).map(|index| (index, name(&format!("db-{index}"))));
        let create = names.clone().map(|(index, name)| {
            let listen = format!(":{}", 1_000 * number + index).parse().unwrap();
            Setting::resource(name, Resource::new("db:1".parse().unwrap()), listen)
        });
        let delete = names.map(|(_, name)| Setting::Resource(name, None));

        let before = store.work().statements;
        let mut config = SignedConfig::default();
        for settings in [Vec::from_iter(create), Vec::from_iter(delete)] {
            let input = RevisionInput {
                group,
                id: rand::random(),
                ..testing::input_at(1)
            };
            let entries = vec![audit_entry(1); settings.len()];
            let next = config.edit(settings, input).unwrap();
            let outcome = store.group_states().commit(group, &config, &next, entries);
            assert!(matches!(outcome.await, Ok(CommitOutcome::Committed { .. })));
            config = next;
        }
        statements.push(store.work().statements - before);
    }

    assert_eq!(statements[0], statements[1]);
}

pub(super) async fn listen_address_has_one_resource_and_history_is_bounded(fixture: TestStore) {
    let store = &fixture.store;
    let [one, two] = [
        create_group(store, 1).await.id,
        create_group(store, 2).await.id,
    ];
    let empty = SignedConfig::default();
    let (mut config, _) = commit(store, one, &empty, "db", ":5000").await;
    let (_, taken) = commit(store, two, &empty, "web", ":5000").await;
    assert!(
        matches!(&taken, CommitOutcome::AddressesTaken(names) if *names == [name("web")]),
        "{taken:?}"
    );
    for port in 1..=110 {
        config = commit(store, one, &config, "db", &format!(":{port}"))
            .await
            .0;
    }
    assert!(matches!(
        commit(store, two, &empty, "web", ":5000").await.1,
        CommitOutcome::Committed { .. }
    ));
    let history = store
        .group_states()
        .history(one, config.revision())
        .await
        .unwrap();
    assert!(
        history
            .iter()
            .map(|record| record.revision)
            .eq((12..=111).rev())
    );
}

pub(super) async fn forgotten_deletion_releases_its_row_and_address(fixture: TestStore) {
    let store = &fixture.store;
    let [one, two] = [
        create_group(store, 1).await.id,
        create_group(store, 2).await.id,
    ];
    let empty = SignedConfig::default();
    let (backup, _) = commit(store, one, &empty, "db", ":5000").await;
    let deleted = testing::edited(&backup, vec![Setting::Resource(name("db"), None)]);
    let site = testing::churned(
        &deleted,
        RevisionInput {
            group: one,
            ..testing::input_at(100)
        },
    );
    store
        .group_states()
        .commit(one, &backup, &site, vec![audit_entry(1)])
        .await
        .unwrap();
    for known in [backup, empty.clone()] {
        let loaded = store
            .group_states()
            .load(one, &Arc::new(known))
            .await
            .unwrap();
        assert_eq!(loaded.config.version(), site.version());
    }
    assert!(matches!(
        commit(store, two, &empty, "web", ":5000").await.1,
        CommitOutcome::Committed { .. }
    ));
}

pub(super) async fn one_of_concurrent_site_records_wins(fixture: TestStore) {
    let states = fixture.store.group_states();
    let group = create_group(&fixture.store, 1).await.id;
    let sites = ["a", "b", "c", "d"];
    let saved =
        join_all(sites.map(async |site| states.replace_site(group, 0, site, false).await.unwrap()))
            .await;
    let winners: Vec<_> = sites
        .into_iter()
        .zip(saved)
        .filter_map(|(site, won)| won.then_some(site))
        .collect();
    let stored = states.load(group, &Arc::default()).await.unwrap();
    assert_eq!(
        (winners, stored.site_version),
        (vec![stored.site.as_str()], 1)
    );
}

pub(super) async fn contacts_are_listed_for_each_live_peer(fixture: TestStore) {
    let gateways = fixture.store.gateways();
    let [me, peer] = register_two_gateways(&fixture.store).await;
    gateways.publish_contacts(me, vec![1]).await.unwrap();
    assert_eq!(
        gateways.peer_contacts(me).await.unwrap(),
        [Vec::<u8>::new()],
        "the peer has not answered"
    );
    gateways.publish_contacts(peer, vec![2]).await.unwrap();
    gateways.publish_contacts(peer, vec![3]).await.unwrap();
    assert_eq!(gateways.peer_contacts(me).await.unwrap(), [vec![3_u8]]);
    gateways.deregister(peer).await.unwrap();
    gateways.publish_contacts(peer, vec![4]).await.unwrap();
    assert!(gateways.peer_contacts(me).await.unwrap().is_empty());
}

pub(super) async fn only_changes_of_connected_agents_are_written(fixture: TestStore) {
    let store = &fixture.store;
    let agents = store.connected_agents();
    let [me, peer] = register_two_gateways(store).await;
    let ids = |numbers: &[u64]| {
        numbers
            .iter()
            .map(|number| AgentId::from_random(*number))
            .collect::<Vec<_>>()
    };
    let before: AgentProcesses = (1..=300)
        .map(|number| (AgentId::from_random(number), 7))
        .collect();
    agents
        .publish_connected(me, &[].into(), &before)
        .await
        .unwrap();
    let at_peer = ids(&[1, 301]).into_iter().map(|id| (id, 7)).collect();
    agents
        .publish_connected(peer, &[].into(), &at_peer)
        .await
        .unwrap();

    let mut after = before.clone();
    after.retain(|id, _| !ids(&[1, 2]).contains(id));
    after.insert(AgentId::from_random(3), 8);
    let rows_before = store.work().rows;
    agents.publish_connected(me, &before, &after).await.unwrap();
    assert!(store.work().rows - rows_before <= 3);
    assert_eq!(agents.list_connected(me).await.unwrap(), after);
    assert_eq!(
        agents.connected_processes(ids(&[3])).await.unwrap(),
        [(AgentId::from_random(3), 8)]
    );

    let connected =
        async || Vec::from_iter(agents.filter_connected(ids(&[1, 2, 3, 301])).await.unwrap());
    assert_eq!(connected().await, ids(&[1, 3, 301]));
    store.gateways().deregister(peer).await.unwrap();
    assert_eq!(connected().await, ids(&[3]));
    assert!(agents.list_connected(peer).await.unwrap().is_empty());
}

async fn register_two_gateways(store: &Store) -> [GatewayId; 2] {
    let ids = [1, 2].map(GatewayId::from_random);
    for id in ids {
        let record = GatewayRecord {
            id,
            url: format!("https://{id}"),
            address: String::new(),
            version: String::new(),
            heartbeat_age_s: 0,
        };
        store.gateways().heartbeat(&record).await.unwrap();
    }
    ids
}
