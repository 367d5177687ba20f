//! Tests of caller authentication and resource resolution.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, HeaderValue, header};
use rand::{Rng, SeedableRng, rngs::StdRng};
use warren_core::id::{CallerId, GroupId, Name};
use warren_identity::{TokenKey, secret};
use warren_store::{CallerRecord, Right, Scope, clock::now_s};

use super::*;
use crate::{
    dispatch::DispatchLimits,
    testing::{connect, echoing, enrol, group, name, snapshot, store},
};

const RESOURCES: usize = 50;

struct Fixture {
    store: Store,
    authenticator: Authenticator,
    resolver: ResourceResolver,
}

async fn fixture(folder: &tempfile::TempDir) -> Fixture {
    let (registry, store) = (Registry::default(), store(folder).await);
    let record = store.groups().get(group()).await.unwrap().unwrap();
    registry.name_group(&record);
    enrol(&store, &[crate::testing::agent(1)]).await;
    let member = connect(&registry, 1, echoing).await;
    let names: Vec<_> = (0..RESOURCES).map(|number| format!("r{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    registry.observe(&member.tunnel, snapshot(1, &[1], &names));
    let dispatcher = Dispatcher::new(
        registry.clone(),
        Default::default(),
        Default::default(),
        DispatchLimits::default(),
        Default::default(),
    );
    let authenticator = Authenticator::new(store.clone(), TokenKey::generate().unwrap().access_keys());
    let passes = authenticator.passes.clone();
    let resolver =
        ResourceResolver { registry, dispatcher, passes, domain: None, trust_source_networks: false };
    Fixture { store, authenticator, resolver }
}

async fn enter(fixture: &Fixture, number: u64, allow: Vec<Right>, expires_s: Option<u64>) -> HeaderMap {
    let token = secret::new_secret();
    let caller = CallerRecord {
        id: CallerId::from_random(number),
        name: name(&format!("c{number}")),
        scope: Scope::All,
        allow,
        created_s: 1,
        token_hash: secret::hash_secret(&token),
        verifier: None,
        expires_s,
        creator: None,
    };
    fixture.store.callers().create(&caller).await.unwrap();
    bearer(&token)
}

fn bearer(token: &str) -> HeaderMap {
    let value = HeaderValue::from_str(&format!("Bearer {token}")).unwrap();
    HeaderMap::from_iter([(header::AUTHORIZATION, value)])
}

#[tokio::test]
async fn each_caller_finds_what_it_may_use_and_nothing_else() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let mut random = StdRng::seed_from_u64(7);
    for number in 1..=20 {
        let own: BTreeSet<usize> = (0..RESOURCES).filter(|_| random.random_ratio(1, 4)).collect();
        let mut allow: Vec<_> = own
            .iter()
            .map(|number| Right { group: group(), resource: Some(name(&format!("r{number}"))) })
            .collect();
        // A permission for another group grants nothing here.
        allow.push(Right { group: GroupId::from_random(99), resource: None });
        let headers = enter(&fixture, number, allow, None).await;
        let who = fixture.authenticator.identify(&headers).await.unwrap();
        assert_eq!(fixture.resolver.ways_of(&who).len(), own.len());
        for resource in 0..RESOURCES {
            for text in
                [format!("site/r{resource}"), format!("site.r{resource}"), format!("{}/r{resource}", group())]
            {
                let found = fixture.resolver.find(&who, &text, Some(443)).map(|wanted| wanted.resource);
                let right: Option<Name> = own.contains(&resource).then(|| name(&format!("r{resource}")));
                assert_eq!(found.ok(), right, "{text}");
            }
        }
        // All resources have one target, so its address is ambiguous.
        let shared = fixture.resolver.find(&who, "db.corp", Some(5432)).unwrap_err();
        assert!(matches!(shared, Refused::Ambiguous { .. }), "{shared}");
    }
}

#[tokio::test]
async fn wrong_and_expired_tokens_never_lock_out_a_valid_one() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let all = || vec![Right { group: group(), resource: None }];
    let expired = enter(&fixture, 1, all(), Some(now_s() - 1)).await;
    assert!(matches!(fixture.authenticator.identify(&HeaderMap::new()).await, Err(Refused::NoToken)));
    let attempts = (0..200).map(|_| async {
        let wrong = bearer(&secret::new_secret());
        assert!(matches!(fixture.authenticator.identify(&wrong).await, Err(Refused::UnknownToken)));
        assert!(matches!(fixture.authenticator.identify(&expired).await, Err(Refused::Ended { .. })));
    });
    futures_util::future::join_all(attempts).await;
    let valid = enter(&fixture, 2, all(), None).await;
    assert!(fixture.authenticator.identify(&valid).await.is_ok());
}
