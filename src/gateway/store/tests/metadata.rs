//! Tests of display names, external IDs and labels.

use warren_core::metadata::{Metadata, MetadataUpdate};

use super::*;

pub(super) fn identified(external_id: &str) -> MetadataUpdate {
    let labels = [("plan".to_owned(), "\"gold\" é".to_owned())].into();
    MetadataUpdate {
        display_name: Some("Acme Corp".into()),
        external_id: Some(external_id.into()),
        labels,
    }
}

fn holder<T: std::fmt::Debug>(result: Result<T>) -> String {
    match result {
        Err(StoreError::ExternalIdInUse { name, .. }) => name,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn external_ids_are_unique_per_owner(test: TestStore) {
    let store = &test.store;
    let update = identified("x");
    let acme = create_customer(store, 1, "acme").await;
    let zulu = create_customer(store, 2, "zulu").await;
    let updated = store
        .customers()
        .update(acme.id, &update, &Default::default())
        .await
        .unwrap();
    assert_eq!(
        (&updated.old, &updated.new.metadata),
        (&acme, &update.to_metadata().unwrap())
    );
    assert_eq!(
        store.customers().get(acme.id).await.unwrap(),
        Some(updated.new)
    );
    assert_eq!(
        holder(
            store
                .customers()
                .update(zulu.id, &update, &Default::default())
                .await
        ),
        "acme"
    );

    let group = |number, text, customer| GroupRecord {
        metadata: update.to_metadata().unwrap(),
        expected_agents: 2,
        ..group_record(number, text, customer)
    };
    for record in [
        group(1, "a", Some(&acme)),
        group(2, "z", Some(&zulu)),
        group(3, "own", None),
    ] {
        store.groups().create(&record).await.unwrap();
        assert_eq!(store.groups().get(record.id).await.unwrap(), Some(record));
    }
    let second = group(4, "b", Some(&zulu));
    assert_eq!(holder(store.groups().create(&second).await), "z");
    store
        .groups()
        .delete(GroupId::from_random(2), NOW)
        .await
        .unwrap();
    store.groups().create(&second).await.unwrap();

    let resized = store
        .groups()
        .update(second.id, &MetadataUpdate::default(), Some(1))
        .await
        .unwrap();
    assert_eq!(
        resized.new,
        GroupRecord {
            expected_agents: 1,
            ..second
        }
    );
}

pub(super) async fn agents_start_with_the_metadata_of_their_token(test: TestStore) {
    let store = &test.store;
    let site = create_group(store, 1).await;
    let plain = store
        .tokens()
        .get(create_token(store, 1, &site, None).await)
        .await
        .unwrap()
        .unwrap();
    let agent_metadata = identified("x").to_metadata().unwrap();
    let token = TokenRecord {
        id: TokenId::from_random(2),
        agent_metadata,
        ..plain
    };
    store.tokens().create(&token).await.unwrap();
    let one = enroll_agent(store, 1, &site, token.id).await;
    let two = enroll_agent(store, 2, &site, token.id).await;
    let updated = store
        .agents()
        .update_metadata(one, &identified("y"))
        .await
        .unwrap();
    assert_eq!(updated.old, token.agent_metadata);
    assert_eq!(
        store
            .agents()
            .get(one)
            .await
            .unwrap()
            .unwrap()
            .metadata
            .external_id,
        "y"
    );
    assert_eq!(
        store.agents().get(two).await.unwrap().unwrap().metadata,
        token.agent_metadata
    );
}

pub(super) async fn resource_metadata_is_per_group(test: TestStore) {
    let store = &test.store;
    let update = identified("x");
    let db = name("db");
    let web = name("web");
    let one = create_group(store, 1).await.id;
    let two = create_group(store, 2).await.id;
    let rows = store.resource_metadata();
    let saved = rows.update(one, &db, &update, |_| true).await.unwrap().new;
    rows.update(two, &web, &update, |_| true).await.unwrap();
    assert_eq!(
        holder(rows.update(one, &web, &update, |_| true).await),
        "db"
    );
    assert_eq!(
        rows.list_in_group(one).await.unwrap(),
        BTreeMap::from([(db.clone(), saved.clone())])
    );

    rows.update(one, &web, &update, |_| false).await.unwrap();
    let found = rows.list_in_group(one).await.unwrap();
    assert_eq!(
        (&*found[&db].external_id, &*found[&web].external_id),
        ("", "x")
    );

    rows.update(one, &web, &saved.update_to(&Metadata::default()), |_| true)
        .await
        .unwrap();
    let (created, _) = commit(store, one, &Default::default(), "db", ":1").await;
    let deleted = warren_core::group::signed_config::testing::edited(
        &created,
        vec![warren_core::group::signed_config::Setting::Resource(
            db, None,
        )],
    );
    store
        .group_states()
        .commit(one, &created, &deleted, vec![audit_entry(1)])
        .await
        .unwrap();
    store.groups().delete(two, NOW).await.unwrap();
    assert_eq!(
        rows.list_changed(&Keys::All).await.unwrap(),
        BTreeMap::new()
    );
}

pub(super) async fn key_has_one_owner_at_a_time(test: TestStore) {
    let owners = test.store.owners();
    let customer = CustomerId::from_random(1);
    let [global, tenant] = [None, Some(customer)].map(|customer| SetupOwner {
        customer,
        name: "setup".to_owned(),
    });
    let object = OwnedKey::object("one");
    let keys: Vec<_> = (0..300).map(|n| object.setting(&n.to_string())).collect();
    owners.claim(&global, &keys).await.unwrap();
    owners.claim(&tenant, &keys[..2]).await.unwrap();
    owners.release(&global, &keys).await.unwrap();
    let left = owners.find(vec!["one".to_owned()]).await.unwrap();
    assert_eq!(Vec::from_iter(left.values()), [&tenant, &tenant]);
    assert_eq!(owners.list_objects_of(&global).await.unwrap(), [""; 0]);
    assert_eq!(owners.list_objects_of(&tenant).await.unwrap(), ["one"]);
    assert_eq!(owners.count_of_customer(customer).await.unwrap(), 2);
}
