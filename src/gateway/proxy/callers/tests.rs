//! Tests of caller authentication and resource resolution.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, HeaderValue, header};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use warren_access::token_owner::AuthError;
use warren_core::id::{CallerId, GroupId, Name};
use warren_fleet::testing::{
    connect_agent, echo_handler, enroll_agents, group_at, name, open_test_store, test_group_id,
};
use warren_identity::{KeyRing, bearer_secret};
use warren_store::{CallerRecord, ResourceGrant, Scope, Store, clock::now_s};

use super::*;
use crate::dispatch::DispatchLimits;

const RESOURCES: usize = 50;

struct Fixture {
    store: Store,
    authenticator: Authenticator,
    resolver: ResourceResolver,
}

async fn fixture(folder: &tempfile::TempDir) -> Fixture {
    let registry = Registry::default();
    let store = open_test_store(folder).await;
    let record = store.groups().get(test_group_id()).await.unwrap().unwrap();
    registry.directory().set_group_record(&record);
    enroll_agents(&store, &[warren_fleet::testing::test_agent_id(1)]).await;
    let member = connect_agent(&registry, 1, echo_handler).await;
    let names: Vec<_> = (0..RESOURCES).map(|number| format!("r{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    group_at(1, &[1], &names).report(&registry, &member.tunnel);
    let dispatcher = Dispatcher::new(
        registry.clone(),
        Default::default(),
        Default::default(),
        DispatchLimits::default(),
        Default::default(),
    );
    let authenticator =
        Authenticator::new(store.clone(), KeyRing::generate().unwrap().access_keys());
    let revocations = authenticator.revocations.clone();
    let resolver = ResourceResolver {
        registry,
        dispatcher,
        revocations,
        domain: None,
        trust_source_networks: false,
    };
    Fixture {
        store,
        authenticator,
        resolver,
    }
}

async fn create_caller(
    fixture: &Fixture,
    number: u64,
    allow: Vec<ResourceGrant>,
    expires_s: Option<u64>,
) -> HeaderMap {
    let token = bearer_secret::generate_secret();
    let caller = CallerRecord {
        dedicated_port: None,
        id: CallerId::from_random(number),
        name: name(&format!("c{number}")),
        scope: Scope::All,
        allow,
        created_s: 1,
        token_hash: bearer_secret::hash_secret(&token),
        is_token_declared: false,
        is_lease: false,
        scram_verifier: None,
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
async fn caller_resolves_only_allowed_resources() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let mut random = StdRng::seed_from_u64(7);
    for number in 1..=20 {
        let allowed: BTreeSet<usize> = (0..RESOURCES)
            .filter(|_| random.random_ratio(1, 4))
            .collect();
        let mut allow: Vec<_> = allowed
            .iter()
            .map(|number| ResourceGrant {
                group: test_group_id(),
                resource: Some(name(&format!("r{number}"))),
            })
            .collect();
        // A permission for another group grants nothing here.
        allow.push(ResourceGrant {
            group: GroupId::from_random(99),
            resource: None,
        });
        let headers = create_caller(&fixture, number, allow, None).await;
        let principal = fixture
            .authenticator
            .authenticate_headers(&headers)
            .await
            .unwrap();
        assert_eq!(
            fixture
                .resolver
                .filter_endpoints(&principal, |_| true)
                .len(),
            allowed.len()
        );
        for resource in 0..RESOURCES {
            for text in [
                format!("site/r{resource}"),
                format!("site.r{resource}"),
                format!("{}/r{resource}", test_group_id()),
            ] {
                let found = fixture
                    .resolver
                    .resolve(&principal, &text, Some(443))
                    .map(|resource_key| resource_key.resource);
                let right: Option<Name> = allowed
                    .contains(&resource)
                    .then(|| name(&format!("r{resource}")));
                assert_eq!(found.ok(), right, "{text}");
            }
        }
        // All resources have one target, so its address is ambiguous.
        let error = fixture
            .resolver
            .resolve(&principal, "db.corp", Some(5432))
            .unwrap_err();
        assert!(matches!(error, CallerError::Ambiguous { .. }), "{error}");
    }
}

#[tokio::test]
async fn wrong_and_expired_tokens_never_lock_out_a_valid_one() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let all = || {
        vec![ResourceGrant {
            group: test_group_id(),
            resource: None,
        }]
    };
    let expired = create_caller(&fixture, 1, all(), Some(now_s() - 1)).await;
    assert!(matches!(
        fixture
            .authenticator
            .authenticate_headers(&HeaderMap::new())
            .await,
        Err(AuthError::MissingToken)
    ));
    let attempts = (0..200).map(|_| async {
        let wrong = bearer(&bearer_secret::generate_secret());
        assert!(matches!(
            fixture.authenticator.authenticate_headers(&wrong).await,
            Err(AuthError::UnknownToken)
        ));
        assert!(matches!(
            fixture.authenticator.authenticate_headers(&expired).await,
            Err(AuthError::TokenExpired { .. })
        ));
    });
    futures_util::future::join_all(attempts).await;
    let valid = create_caller(&fixture, 2, all(), None).await;
    assert!(
        fixture
            .authenticator
            .authenticate_headers(&valid)
            .await
            .is_ok()
    );
}
