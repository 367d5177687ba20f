//! Tests that revocations outlive a restore of the database.

use serde_json::json;
use warren_core::{config::SourceAcl, id::WebhookId};

use super::*;
use crate::{
    clock::now_s,
    import_export::{export_store, import_store},
    repository::revocations::ReappliedRevocations,
};

/// A time that the tests never reach.
const LATER: u64 = 9_000_000_000;

fn caller(number: u8, scope: Scope) -> CallerRecord {
    let grant = |resource| ResourceGrant {
        group: GroupId::from_random(1),
        resource: Some(name(resource)),
    };
    CallerRecord {
        id: CallerId::from_random(number.into()),
        name: name(&format!("c{number}")),
        scope,
        allow: vec![grant("db"), grant("web")],
        created_s: 1,
        token_hash: [number; 32],
        is_token_declared: false,
        is_lease: false,
        scram_verifier: None,
        expires_s: None,
        creator: None,
        dedicated_port: None,
    }
}

fn token(byte: u8) -> UserToken {
    UserToken {
        hash: [byte; 32],
        created_s: now_s(),
        expires_s: Some(LATER),
    }
}

fn sso_user(number: u8, session: u8) -> UserRecord {
    let sso_name = Some(format!("login.example:{number}"));
    UserRecord {
        sso_name,
        token: token(session),
        ..user_record(number, UserRole::Admin)
    }
}

/// Restores `backup` into a new database of the same kind, and gives it the journal in `path`.
async fn restore(original: &TestStore, backup: &StoreExport, path: &std::path::Path) -> TestStore {
    let restored = if original.store.is_shared() {
        TestStore::postgres().await
    } else {
        TestStore::sqlite().await
    };
    import_store(&restored.store, backup).await.unwrap();
    restored
        .store
        .revocations()
        .journal()
        .open_file(path)
        .await
        .unwrap();
    restored
}

/// Compares the journal with the whole table, and applies some of what that lacks.
async fn sync(store: &Store) -> ReappliedRevocations {
    let subscription = store.changes().subscribe(&[Table::RevokedCredentials]);
    let changes = change_feed::read(store, &subscription).await;
    store.revocations().read_changes(&changes).await.unwrap();
    store.revocations().journal().save().await;
    store
        .revocations()
        .reapply_missing(changes.read_at())
        .await
        .unwrap()
}

async fn sync_all(store: &Store) -> Vec<String> {
    let mut changes = Vec::new();
    loop {
        let reapplied = sync(store).await;
        if reapplied.count == 0 {
            return changes;
        }
        changes.extend(reapplied.changes);
    }
}

/// Describes all access that the database gives at `now_s`, without the help of a journal.
async fn list_access(fixture: &TestStore, now_s: u64) -> Vec<String> {
    let store = Store::open(&fixture.location).await.unwrap();
    // Later tokens have higher numbers, and a restore loses them.
    let hashes: Vec<_> = (1..100).map(|byte| [byte; 32]).collect();
    let mut access = Vec::new();
    for (hash, (grants, _)) in view::valid_tokens(&store, &hashes, now_s).await {
        access.push(format!("token {} {grants:?}", hash[0]));
    }
    for port in held_ports(&store).await {
        access.push(format!("port {port}"));
    }
    for token in store.select_tokens(&Scope::All).all().await.unwrap() {
        let generation = store
            .groups()
            .get(token.group)
            .await
            .unwrap()
            .unwrap()
            .generation;
        if token.state(generation, 0) == TokenState::Active {
            access.push(token.id.to_string());
        }
    }
    let agents = store.agents().list().await.unwrap();
    access.extend(
        agents
            .iter()
            .filter(|agent| agent.is_admitted())
            .map(|agent| agent.id.to_string()),
    );
    access.extend(
        store
            .groups()
            .list_service_accounts(&Keys::All)
            .await
            .unwrap()
            .into_values(),
    );
    access.extend(
        store
            .select_webhooks(&Scope::All)
            .all()
            .await
            .unwrap()
            .iter()
            .map(|webhook| webhook.id.to_string()),
    );
    store.close().await;
    access
}

async fn create_registration_token(store: &Store, number: u64, group: &GroupRecord) -> TokenId {
    let id = create_token(store, number, group, None).await;
    let extend = db::sql("extend tokens", "UPDATE tokens SET expires_s = $1").bind(LATER);
    extend.execute(&store.database).await.unwrap();
    id
}

/// Creates one credential for each way to revoke one, and some that stay.
async fn create_credentials(store: &Store) {
    let acme = create_customer(store, 1, "acme").await;
    let site = create_group(store, 1).await;
    let rotated = create_group(store, 2).await;
    let deleted = create_group(store, 3).await;
    for (number, group) in [(1, &site), (2, &site), (3, &rotated), (4, &deleted)] {
        let token = create_registration_token(store, number, group).await;
        enroll_agent(store, number as u8, group, token).await;
    }
    for group in [&site, &deleted] {
        store
            .groups()
            .set_service_accounts(group.id, &[json!("kept"), json!("removed")])
            .await
            .unwrap();
    }
    for (number, customer) in [(1, None), (2, None), (3, Some(&acme))] {
        webhooks::create_webhook(store, number, customer, &[]).await;
    }
    for number in [1, 2, 3, 4, 5, 8] {
        store
            .callers()
            .create(&caller(number, Scope::All))
            .await
            .unwrap();
    }
    for (number, scope) in [
        (6, Scope::from(&deleted)),
        (7, Scope::Customer(acme.into())),
    ] {
        store
            .callers()
            .create(&caller(number, scope.clone()))
            .await
            .unwrap();
        store
            .users()
            .create(&UserRecord {
                scope,
                ..user_record(number + 20, UserRole::Admin)
            })
            .await
            .unwrap();
    }
    for number in 10..=13 {
        let port = DedicatedPort {
            port: number.into(),
            group: site.id,
            resource: name("db"),
        };
        store
            .dedicated_ports()
            .save_caller(None, &leased(number), &[port], 0)
            .await
            .unwrap();
    }
    for number in 20..=25 {
        let user = user_record(number, UserRole::Admin);
        store.users().create(&user).await.unwrap();
        let session = token(number + 20);
        assert!(
            store
                .console_sessions()
                .start_with_token(user.id, &user.token.hash, &session)
                .await
                .unwrap()
        );
    }
    for number in 30..=32 {
        store
            .console_sessions()
            .start_with_sso(&sso_user(number, number + 20))
            .await
            .unwrap();
    }
}

fn leased(number: u8) -> CallerRecord {
    CallerRecord {
        dedicated_port: Some(SourceAcl::Open),
        ..caller(number, Scope::All)
    }
}

async fn revoke_credentials(store: &Store) {
    store
        .agents()
        .revoke(AgentId::from_random(2), NOW)
        .await
        .unwrap();
    store
        .tokens()
        .revoke(TokenId::from_random(2), NOW)
        .await
        .unwrap();
    store
        .tokens()
        .invalidate_all(GroupId::from_random(2))
        .await
        .unwrap();
    store
        .groups()
        .delete(GroupId::from_random(3), NOW)
        .await
        .unwrap();
    store
        .customers()
        .delete(CustomerId::from_random(1), NOW)
        .await
        .unwrap();
    store
        .groups()
        .set_service_accounts(GroupId::from_random(1), &[json!("kept")])
        .await
        .unwrap();
    store
        .webhooks()
        .delete(WebhookId::from_random(2))
        .await
        .unwrap();

    let without_db = |caller: CallerRecord| CallerRecord {
        allow: caller.allow[1..].to_vec(),
        ..caller
    };
    let with_new_token = |caller: CallerRecord| CallerRecord {
        token_hash: [caller.token_hash[0] + 100; 32],
        ..caller
    };
    let callers = store.callers();
    let ports = store.dedicated_ports();
    callers.delete(CallerId::from_random(2)).await.unwrap();
    callers
        .rotate_token(&with_new_token(caller(3, Scope::All)))
        .await
        .unwrap();
    callers
        .update(&without_db(caller(4, Scope::All)))
        .await
        .unwrap();
    callers
        .update(&CallerRecord {
            expires_s: Some(now_s() + 600),
            ..caller(5, Scope::All)
        })
        .await
        .unwrap();
    for group in [1, 2] {
        let allow = vec![ResourceGrant {
            group: GroupId::from_random(group),
            resource: None,
        }];
        callers
            .update(&CallerRecord {
                allow,
                ..caller(8, Scope::All)
            })
            .await
            .unwrap();
    }
    callers
        .update(&CallerRecord {
            allow: Vec::new(),
            ..caller(8, Scope::All)
        })
        .await
        .unwrap();
    ports
        .delete_caller(CallerId::from_random(11))
        .await
        .unwrap();
    ports
        .save_caller(Some(&leased(12)), &with_new_token(leased(12)), &[], 0)
        .await
        .unwrap();
    ports
        .save_caller(Some(&leased(13)), &without_db(leased(13)), &[], 0)
        .await
        .unwrap();

    store
        .users()
        .delete(UserId::from_random(21), NOW)
        .await
        .unwrap();
    for (number, overlap_s) in [(22, 0), (23, 600)] {
        let mut user = user_record(number, UserRole::Admin);
        user.rotate_token(token(number + 100), overlap_s);
        store.users().update_token(&user).await.unwrap();
    }
    store
        .users()
        .upsert(&UserRecord {
            token: token(124),
            ..user_record(24, UserRole::Admin)
        })
        .await
        .unwrap();
    store.console_sessions().end(&[45; 32]).await.unwrap();
    store.console_sessions().end(&[51; 32]).await.unwrap();
    let demoted = UserRecord {
        role: UserRole::Viewer,
        ..sso_user(32, 152)
    };
    store
        .console_sessions()
        .start_with_sso(&demoted)
        .await
        .unwrap();
}

pub(super) async fn every_revocation_is_applied_again_after_a_restore(fixture: TestStore) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    Box::pin(create_credentials(&fixture.store)).await;
    let backup = export_store(&fixture.store).await.unwrap();
    // The journal belongs to a gateway that only reads the revocations.
    let peer = Store::open(&fixture.location).await.unwrap();
    peer.revocations().journal().open_file(&path).await.unwrap();
    Box::pin(revoke_credentials(&fixture.store)).await;
    assert_eq!(sync(&peer).await, ReappliedRevocations::default());

    let restored = restore(&fixture, &backup, &path).await;
    let now_s = now_s();
    assert_ne!(
        list_access(&restored, now_s).await,
        list_access(&fixture, now_s).await
    );
    let changes = sync_all(&restored.store).await;
    assert!(
        changes.contains(&format!("- token of caller {}", CallerId::from_random(3))),
        "{changes:?}"
    );
    // The second time is after the overlap and the shortened lifetime.
    for at_s in [now_s, now_s + 601] {
        assert_eq!(
            list_access(&restored, at_s).await,
            list_access(&fixture, at_s).await
        );
    }

    // Access that is given again afterward stays.
    restored
        .store
        .callers()
        .update(&caller(4, Scope::All))
        .await
        .unwrap();
    let restarted = Store::open(&restored.location).await.unwrap();
    restarted
        .revocations()
        .journal()
        .open_file(&path)
        .await
        .unwrap();
    assert_eq!(sync(&restarted).await, ReappliedRevocations::default());
    assert_eq!(
        view::caller(&restarted, &[4; 32]).await,
        Some(caller(4, Scope::All))
    );
}

pub(super) async fn journal_keeps_agents_out_before_the_store_is_repaired(fixture: TestStore) {
    let store = &fixture.store;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    store
        .revocations()
        .journal()
        .open_file(&path)
        .await
        .unwrap();
    let site = create_group(store, 1).await;
    let token = create_registration_token(store, 1, &site).await;
    let known = enroll_agent(store, 3, &site, token).await;
    // This one is never revoked.
    enroll_agent(store, 4, &site, token).await;
    let backup = export_store(store).await.unwrap();
    let id = enroll_agent(store, 1, &site, token).await;
    for agent in [known, id] {
        store.agents().revoke(agent, NOW).await.unwrap();
    }
    store.tokens().revoke(token, NOW).await.unwrap();

    // The commits have written the journal, and it applies before any sync.
    let restored = restore(&fixture, &backup, &path).await;
    let agents = restored.store.agents();
    for listed in [agents.list().await, agents.list_in_group(site.id).await] {
        let listed = listed.unwrap();
        let revoked = listed.iter().filter(|agent| agent.is_revoked());
        assert_eq!(Vec::from_iter(revoked.map(|agent| agent.id)), [known]);
    }
    assert!(agents.get(known).await.unwrap().unwrap().is_revoked());
    assert_eq!(
        agents
            .enroll(&new_agent(2, &site), token, NOW)
            .await
            .unwrap(),
        Err(EnrollRejection::Revoked)
    );
    let forgotten = ForgottenAgent {
        id,
        group: site.id,
        name: name("a"),
        key_hash: [1; 32],
        ephemeral: false,
        allow_relay: false,
    };
    agents.adopt(&forgotten, NOW).await.unwrap();
    assert_eq!(
        agents.get(id).await.unwrap().unwrap().revoked_s(),
        Some(NOW)
    );
}

pub(super) async fn revoked_token_cannot_be_declared_again(fixture: TestStore) {
    let callers = fixture.store.callers();
    let expiring = |number| CallerRecord {
        expires_s: Some(5),
        ..caller(number, Scope::All)
    };
    let declared = |number, byte| CallerRecord {
        token_hash: [byte; 32],
        is_token_declared: true,
        ..expiring(number)
    };
    for caller in [expiring(1), declared(2, 2), expiring(3), declared(4, 4)] {
        callers.create(&caller).await.unwrap();
    }
    // A generated token can be copied into a setup file.
    callers.update(&declared(1, 1)).await.unwrap();
    for number in [1, 3] {
        callers.delete(CallerId::from_random(number)).await.unwrap();
    }
    callers.delete_for_rename(&declared(4, 4)).await.unwrap();
    fixture.store.revocations().journal().forget_expired(LATER);
    fixture
        .store
        .revocations()
        .delete_expired(LATER)
        .await
        .unwrap();

    // Another gateway has only the table.
    let peer = Store::open(&fixture.location).await.unwrap();
    assert!(matches!(
        peer.callers().create(&declared(5, 1)).await,
        Err(StoreError::TokenRevoked)
    ));
    assert!(matches!(
        peer.callers().rotate_token(&declared(2, 1)).await,
        Err(StoreError::TokenRevoked)
    ));
    peer.callers().create(&declared(5, 4)).await.unwrap();
    sync(&peer).await;
    for store in [&fixture.store, &peer] {
        let is_known = |byte| {
            store
                .revocations()
                .journal()
                .contains(&Credential::Token([byte; 32]))
        };
        assert_eq!(
            [1, 3].map(is_known),
            [true, false],
            "only a generated token is forgotten when it expires"
        );
    }
}

pub(super) async fn pending_agent_stays_revoked_with_its_token_after_a_restore(fixture: TestStore) {
    let store = &fixture.store;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    store
        .revocations()
        .journal()
        .open_file(&path)
        .await
        .unwrap();
    let site = create_group(store, 1).await;
    let token = TokenRecord {
        id: TokenId::from_random(1),
        group: site.id,
        customer: None,
        created_s: NOW,
        expires_s: LATER,
        max_uses: None,
        uses: 0,
        generation: 1,
        revoked_s: None,
        require_approval: true,
        ephemeral: false,
        allow_relay: false,
        members_offline: false,
        agent_metadata: Default::default(),
        creator: None,
    };
    store.tokens().create(&token).await.unwrap();
    let enrolled = store
        .agents()
        .enroll(&new_agent(1, &site), token.id, NOW)
        .await;
    let agent = enrolled.unwrap().unwrap().agent;
    let backup = export_store(store).await.unwrap();
    store.tokens().revoke(token.id, NOW).await.unwrap();

    let restored = restore(&fixture, &backup, &path).await;
    sync_all(&restored.store).await;
    let agent = restored.store.agents().get(agent).await.unwrap().unwrap();
    assert!(!agent.awaits_approval());
}

pub(super) async fn webhook_whose_destination_was_replaced_is_paused_after_a_restore(
    fixture: TestStore,
) {
    let store = &fixture.store;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    let journal = store.revocations().journal();
    journal.open_file(&path).await.unwrap();
    let moved = webhooks::create_webhook(store, 1, None, &[]).await;
    let rotated = webhooks::create_webhook(store, 2, None, &[]).await;
    let described = webhooks::create_webhook(store, 3, None, &[]).await;
    let backup = export_store(store).await.unwrap();
    let new_url = WebhookChange {
        encrypted_url: Some("https://example.org/".to_owned()),
        ..WebhookChange::default()
    };
    let new_description = WebhookChange {
        description: Some("new".to_owned()),
        ..WebhookChange::default()
    };
    let webhooks = store.webhooks();
    webhooks.update(moved, &new_url, 0).await.unwrap();
    webhooks.rotate_secret(rotated, "new", 0).await.unwrap();
    webhooks
        .update(described, &new_description, 0)
        .await
        .unwrap();
    sync_all(store).await;

    let restored = restore(&fixture, &backup, &path).await;
    sync_all(&restored.store).await;
    for (id, is_replaced) in [(moved, true), (rotated, true), (described, false)] {
        let is_paused =
            async |store: &Store| store.webhooks().get(id).await.unwrap().unwrap().paused;
        assert!(!is_paused(store).await);
        assert_eq!(is_paused(&restored.store).await, is_replaced, "{id}");
    }
}

pub(super) async fn lost_revocations_without_an_object_take_one_transaction(fixture: TestStore) {
    let store = &fixture.store;
    let kept = caller(1, Scope::All);
    store.callers().create(&kept).await.unwrap();

    let hashes = (0..500).map(|_| rand::random()).chain([kept.token_hash]);
    let lost = hashes.map(|hash| Revocation::new(Credential::Token(hash), None, 1));
    store.revocations().journal().add_stored(lost);

    let before = store.work().statements;
    let reapplied = sync(store).await;
    assert_eq!(reapplied.count, 501);
    assert_eq!(
        reapplied.changes,
        [format!("- token of caller {}", kept.id)]
    );
    assert!(store.work().statements - before < 30);
}
