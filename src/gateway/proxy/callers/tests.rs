//! Tests of caller authentication and resource resolution.

use std::collections::BTreeSet;

use axum::http::{HeaderMap, HeaderValue, header};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use warren_access::token_owner::AuthError;
use warren_core::{
    config::{GroupDocument, ResourceType},
    group::signed_config::testing,
    id::{CallerId, CustomerId, GroupId, Name},
};
use warren_fleet::testing::{
    TestGroup, connect_agent, echo_handler, enroll_agents, group_at, name, open_test_store,
    test_group_id,
};
use warren_identity::{KeyRing, bearer_secret};
use warren_store::{
    CallerRecord, CustomerRef, GroupRecord, ResourceGrant, Scope, Store, clock::now_s,
};
use warren_tunnel::IncomingSession;

use super::*;
use crate::dispatch::DispatchLimits;

const RESOURCES: usize = 50;
pub(super) const DOMAIN: &str = "apps.example.com";

pub(super) struct Fixture {
    store: Store,
    pub(super) authenticator: Authenticator,
    pub(super) resolver: ResourceResolver,
}

async fn fixture(folder: &tempfile::TempDir) -> Fixture {
    let names: Vec<_> = (0..RESOURCES).map(|number| format!("r{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    fixture_with(folder, group_at(1, &[1], &names), echo_handler).await
}

/// Creates the group `site`, whose agent handles sessions with `serve`.
pub(super) async fn fixture_with(
    folder: &tempfile::TempDir,
    group: TestGroup,
    serve: fn(IncomingSession),
) -> Fixture {
    let registry = Registry::default();
    let store = open_test_store(folder).await;
    let record = store.groups().get(test_group_id()).await.unwrap().unwrap();
    registry.directory().set_group_record(&record);
    enroll_agents(&store, &[warren_fleet::testing::test_agent_id(1)]).await;
    let member = connect_agent(&registry, 1, serve).await;
    group.report(&registry, &member.tunnel);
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
        domain: Some(DOMAIN.parse().unwrap()),
        trust_source_networks: false,
    };
    Fixture {
        store,
        authenticator,
        resolver,
    }
}

/// Returns a group with one agent and the resources of a config document.
pub(super) fn group_with(document: &str) -> TestGroup {
    let config = GroupDocument::parse("test", document).unwrap().config;
    let settings = config
        .resources
        .into_iter()
        .map(|(resource_name, resource)| testing::resource(resource_name, resource))
        .collect();
    group_at(1, &[1], &[]).with(settings)
}

/// Adds the group `CUSTOMER/GROUP` without connecting its agent. `number` must be above 1.
fn add_customer_group(fixture: &Fixture, number: u64, label: &str, document: &str) -> GroupId {
    let (customer, group) = label.split_once('/').unwrap();
    let customer = CustomerRef {
        id: CustomerId::from_random(number),
        name: name(customer),
    };
    let record = GroupRecord::new(GroupId::from_random(number), name(group), Some(customer), 1);

    let registry = &fixture.resolver.registry;
    registry.directory().set_group_record(&record);
    registry.set_routing_inputs(record.id, group_with(document).inputs());
    record.id
}

/// Creates a caller that may use every resource of `groups`, and authenticates it.
async fn principal_for(fixture: &Fixture, number: u64, groups: &[GroupId]) -> Principal {
    let grants = groups.iter().map(|&group| ResourceGrant {
        group,
        resource: None,
    });
    let headers = create_caller(fixture, number, grants.collect(), None).await;

    let principal = fixture.authenticator.authenticate_headers(&headers).await;
    principal.unwrap()
}

pub(super) async fn create_caller(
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

#[tokio::test]
async fn token_for_several_customers_must_name_the_customer() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let document = "resources: {db: {target: 'db.corp:5432'}}";
    let good = add_customer_group(&fixture, 2, "good/plant", document);
    let evil = add_customer_group(&fixture, 3, "evil/plant", document);
    let both = principal_for(&fixture, 1, &[good, evil]).await;
    let one = principal_for(&fixture, 2, &[evil]).await;

    for (principal, text, port, expected) in [
        (&both, "db.corp", Some(5432), Err("resource_not_named")),
        (&both, "plant/db", None, Err("ambiguous_resource")),
        (&both, "good.plant.db", Some(80), Ok(good)),
        (&one, "db.corp", Some(5432), Ok(evil)),
        (&one, "plant/db", None, Ok(evil)),
        (&one, "good/plant/db", None, Err("resource_not_allowed")),
    ] {
        let found = fixture.resolver.resolve(principal, text, port);

        let found = found.map(|key| key.group).map_err(|error| error.reason());
        assert_eq!(found, expected, "{}: {text}", principal.name);
    }
}

#[tokio::test]
async fn customer_cannot_choose_names_that_spell_another_customers_resource() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = fixture(&folder).await;
    let own = "resources: {erp: {type: http, target: 'erp:80'}}";
    let lookalikes = "
resources:
  erp--plant: {type: http, target: 'erp:80'}
  new--plant: {type: http, target: 'erp:80'}
  plant.erp: {type: http, target: 'erp:80'}
";
    let acme = add_customer_group(&fixture, 2, "acme/plant", own);
    let other = add_customer_group(&fixture, 3, "other/acme", lookalikes);
    let resolver = &fixture.resolver;

    for (label, expected) in [
        ("erp--plant--acme", Some(acme)),
        ("ERP--PLANT--ACME", Some(acme)),
        ("new--plant--acme", None),
        ("new--plant.acme", None),
        ("erp--plant", None),
        ("erp.plant.acme", None),
    ] {
        let found = resolver.resolve_host(&format!("{label}.{DOMAIN}"));
        assert_eq!(found.map(|key| key.group), expected, "{label}");
    }

    let domain = resolver.domain.as_ref().unwrap();
    for resource in ["erp--plant", "new--plant", "plant.erp"].map(name) {
        let host = domain.resource_host(other, "other/acme", &resource, ResourceType::Http);
        let expected = ResourceKey {
            group: other,
            resource,
        };
        assert_eq!(resolver.resolve_host(&host), Some(expected), "{host}");
    }

    let both = principal_for(&fixture, 1, &[acme, other]).await;
    let found = resolver.resolve(&both, "acme.plant.erp", Some(80));
    assert_eq!(found.unwrap().group, acme);
}
