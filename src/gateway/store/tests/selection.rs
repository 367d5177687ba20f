//! Tests of scopes, filters and pagination in SQL.

use warren_core::metadata::{MetadataFilter, MetadataUpdate};

use super::*;

/// Reads a selection one row at a time, and checks that against reading it at once.
async fn read_pages<T: Clone + PartialEq + std::fmt::Debug>(selection: Selection<'_, T>) -> Vec<T> {
    let mut entries = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let page = selection
            .clone()
            .page(after.as_deref(), Some(1))
            .await
            .unwrap();
        entries.extend(page.entries);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(selection.count().await.unwrap() as usize, entries.len());
    assert_eq!(selection.all().await.unwrap(), entries);
    entries
}

pub(super) async fn selections_are_scoped_and_paged(test: TestStore) {
    let store = &test.store;
    let short = create_customer(store, 1, "a").await;
    let long = create_customer(store, 2, "a-1").await;
    let groups = [
        group_record(1, "a", None),
        group_record(2, "s", Some(&short)),
        group_record(3, "s-1", Some(&short)),
        group_record(4, "s", Some(&long)),
    ];
    let mut users = Vec::new();
    for (number, group) in (1_u8..).zip(&groups) {
        store.groups().create(group).await.unwrap();
        let token = create_token(store, number.into(), group, None).await;
        enroll_agent(store, number, group, token).await;
        enroll_agent(store, number + 10, group, token).await;
        let user = UserRecord {
            scope: Scope::from(group),
            sso_name: Some("idp:Ann/Lee".into()),
            ..user_record(number, UserRole::Viewer)
        };
        store.users().create(&user).await.unwrap();
        users.push(user);
    }
    for (scope, visible, customers) in [
        (Scope::All, 0..4, 2),
        (Scope::Customer(short.into()), 1..3, 1),
        (Scope::from(&groups[0]), 0..1, 0),
        (Scope::from(&groups[1]), 1..2, 0),
    ] {
        let expected = &groups[visible.clone()];
        assert_eq!(read_pages(store.select_groups(&scope)).await, expected);
        assert_eq!(read_pages(store.select_users(&scope)).await, users[visible]);
        assert_eq!(
            read_pages(store.select_customers(&scope)).await.len(),
            customers
        );
        assert_eq!(read_pages(store.select_callers(&scope)).await, []);
        assert_eq!(store.select_webhooks(&scope).count().await.unwrap(), 0);
        let agents = read_pages(store.select_agents(&scope)).await;
        let owners = expected.iter().flat_map(|group| [group.id; 2]);
        assert!(agents.iter().map(|agent| agent.group).eq(owners));
        let active = store
            .select_tokens(&scope)
            .in_state(TokenState::Active, NOW);
        assert_eq!(read_pages(active).await.len(), expected.len());
        for (group, user) in groups.iter().zip(&users) {
            let count = usize::from(expected.contains(group));
            let found = store
                .select_groups(&scope)
                .find_by_labels(&[group.label()])
                .await;
            assert_eq!(found.unwrap().len(), count);
            let found = store
                .select_users(&scope)
                .find_by_labels(&[user.label()])
                .await;
            assert_eq!(found.unwrap().len(), count);
        }
    }
    let all = store.select_groups(&Scope::All);
    assert_eq!(
        all.clone().find_by_customers(&[long.id]).await.unwrap(),
        groups[3..]
    );
    assert_eq!(all.clone().find_by_ports(&[80]).await.unwrap(), []);
    // The list is longer than one statement takes.
    let ids: Vec<_> = (1..1_200).map(GroupId::from_random).collect();
    assert_eq!(all.find_by_groups(&ids).await.unwrap().len(), 4);
    let creators = store
        .select_tokens(&Scope::All)
        .find_creators("a/", "ann")
        .await;
    assert!(creators.unwrap().is_empty());
}

pub(super) async fn filters_match_like_the_metadata_filter(test: TestStore) {
    let store = &test.store;
    let acme = create_customer(store, 1, "acme").await;
    let mut groups = Vec::new();
    for (number, text, display_name, plan) in [
        (1, "a_b", "Österreich 100%", "gold"),
        (2, "axb", "Straße", "Gold"),
        (3, "c", "", "\"tier\":\"gold\""),
    ] {
        let group = group_record(number, text, Some(&acme));
        store.groups().create(&group).await.unwrap();
        let labels = [("plan".to_owned(), plan.to_owned())].into();
        let update = MetadataUpdate {
            display_name: Some(display_name.into()),
            external_id: Some(text.into()),
            labels,
        };
        groups.push(
            store
                .groups()
                .update(group.id, &update, None)
                .await
                .unwrap()
                .new,
        );
    }
    let searches = [
        "a_b", "%", "ÖSTER", "öster", "straße", "ss", "acme/a", ",", "?", "$1",
    ];
    let labels = [
        "plan",
        "Plan",
        "lan",
        "plan=gold",
        "plan=gol",
        "plan=",
        "tier",
        "plan=\"tier\":\"gold\"",
    ];
    let filters = searches
        .map(|search| MetadataFilter::parse(search, "", &[]))
        .into_iter()
        .chain(labels.map(|label| MetadataFilter::parse("", "", &[label.to_owned()])))
        .chain([MetadataFilter::parse("x", "axb", &["plan".to_owned()])]);
    for filter in filters.map(std::result::Result::unwrap) {
        let mut expected = groups.clone();
        expected.retain(|group| filter.matches(&group.label(), &group.metadata));
        let found = read_pages(store.select_groups(&Scope::All).matching(&filter)).await;
        assert_eq!(found, expected, "{filter:?}");
    }
}
