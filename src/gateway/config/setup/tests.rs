use std::{error::Error, os::unix::fs::PermissionsExt, time::Duration};

use warren_core::id::AgentId;
use warren_identity::{
    AgentCsr, PrivateKey, bearer_secret, ca::GATEWAY_LIFETIME, peer_identity::issuer_name,
};
use warren_store::{
    AuditFilter, UserRecord, UserRole, UserToken,
    clock::now_s,
    import_export::{export_store, import_store},
};

use super::{server_certificate::server_names, *};
use crate::config::{Alias, GatewayOverrides, PublicUrl};

fn test_config(dir: &Path) -> GatewayConfig {
    let overrides = GatewayOverrides::default().with(serde_json::json!({"data_dir": dir}));
    GatewayConfig::parse("test", "", &overrides).unwrap()
}

fn file_mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn error_chain(error: &dyn Error) -> String {
    let cause = error.source().map(error_chain).unwrap_or_default();
    format!("{error}; {cause}")
}

#[tokio::test]
async fn second_start_reuses_id_keys_and_admin() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(&dir.path().join("data"));
    let now = SystemTime::now();
    let first = GatewayState::open(&config, now).await.unwrap();
    let token = fs::read_to_string(&first.token_path).unwrap();
    let second = GatewayState::open(&config, now).await.unwrap();
    assert_eq!(first.gateway_id, second.gateway_id);
    let roots = |state: &GatewayState| state.ca.current().bundle_pem();
    assert_eq!(roots(&first), roots(&second));
    assert_eq!(first.key_ring.public_key(), second.key_ring.public_key());
    assert_eq!(fs::read_to_string(&second.ca_path).unwrap(), roots(&second));
    let user =
        warren_store::testing::find_user(&second.store, &bearer_secret::hash_secret(token.trim()))
            .await
            .unwrap();
    assert_eq!((user.name.as_str(), user.role), ("admin", UserRole::Admin));
    assert_eq!(second.store.users().list().await.unwrap().len(), 1);
    for (name, expected) in [
        ("", 0o700),
        ("operator.key", 0o600),
        ("gateway.db", 0o600),
        ("admin.token", 0o600),
    ] {
        assert_eq!(file_mode(&config.data_dir.join(name)), expected, "{name}");
    }
}

#[tokio::test]
async fn admin_token_follows_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    let config = GatewayConfig {
        admin_token_file: Some(path.clone()),
        ..test_config(&dir.path().join("data"))
    };
    let [first, second] = ["a", "b"].map(|letter| format!("wrn_{}", letter.repeat(32)));
    // A token that was replaced does not come back with an old file.
    let starts = [
        (&first, &first, &second),
        (&first, &first, &second),
        (&second, &second, &first),
        (&first, &second, &first),
    ];
    for (in_file, current, other) in starts {
        fs::write(&path, format!("{in_file}\n")).unwrap();
        let state = GatewayState::open(&config, SystemTime::now())
            .await
            .unwrap();
        assert_eq!(state.token_path, path);
        for (token, is_valid) in [(current, true), (other, false)] {
            let user =
                warren_store::testing::find_user(&state.store, &bearer_secret::hash_secret(token))
                    .await;
            assert_eq!(user.is_some(), is_valid);
        }
    }
    fs::write(&path, "wrn_short").unwrap();
    let error = GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap_err();
    assert!(
        matches!(error, SetupError::InvalidAdminToken { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn admin_token_can_be_reset_while_gateway_runs() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(&dir.path().join("data"));
    let none = reset_admin_token(&config).await.unwrap_err();
    assert!(matches!(none, SetupError::NotInitialized { .. }));
    assert!(
        !config.data_dir.exists(),
        "a mistyped data directory is not created"
    );
    let running = GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap();
    let read = || {
        fs::read_to_string(&running.token_path)
            .unwrap()
            .trim()
            .to_owned()
    };
    let user_for_token = async |token: &str| {
        warren_store::testing::find_user(&running.store, &bearer_secret::hash_secret(token)).await
    };
    let old_token = read();
    let users_before = running.store.users().list().await.unwrap();
    fs::remove_file(&running.token_path).unwrap();
    assert_eq!(
        reset_admin_token(&config).await.unwrap(),
        running.token_path
    );
    assert_eq!(file_mode(&running.token_path), 0o600);
    assert!(user_for_token(&old_token).await.is_none());
    let user = user_for_token(&read()).await.unwrap();
    assert_eq!(
        UserRecord {
            token: users_before[0].token,
            ..user
        },
        users_before[0]
    );
    let entry = running
        .store
        .audit_log()
        .query(&AuditFilter::newest(1))
        .await
        .unwrap()
        .remove(0);
    assert_eq!(
        (entry.action.as_str(), entry.subject.as_str()),
        ("users.reset-token", "admin")
    );
    // This also works after the user was deleted.
    let other = UserRecord {
        name: "ann".parse().unwrap(),
        ..users_before[0].clone()
    };
    let token = UserToken {
        hash: [9; 32],
        ..other.token
    };
    let other = UserRecord {
        id: warren_core::id::UserId::from_random(9),
        token,
        ..other
    };
    running.store.users().create(&other).await.unwrap();
    running
        .store
        .users()
        .delete(users_before[0].id, now_s())
        .await
        .unwrap();
    reset_admin_token(&config).await.unwrap();
    assert_eq!(user_for_token(&read()).await.unwrap().role, UserRole::Admin);
}

#[tokio::test]
async fn failed_reset_keeps_the_admin_token_that_still_works() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(dir.path());
    let running = GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap();
    let token = fs::read_to_string(&running.token_path).unwrap();

    warren_store::testing::reject_updates(&running.store, "users").await;
    reset_admin_token(&config).await.unwrap_err();

    assert_eq!(fs::read_to_string(&running.token_path).unwrap(), token);
}

#[tokio::test]
async fn wrong_or_missing_operator_key_fails_startup() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(dir.path());
    GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap();
    let other = "another operator key of the right length".to_owned();
    let invalid = GatewayConfig {
        operator_key: OperatorKeySource::Inline(other),
        ..config.clone()
    };
    let error = GatewayState::open(&invalid, SystemTime::now())
        .await
        .unwrap_err();
    assert!(
        error_chain(&error).contains("was encrypted with operator key"),
        "{}",
        error_chain(&error)
    );
    fs::remove_file(dir.path().join("operator.key")).unwrap();
    let error = GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap_err();
    assert!(matches!(error, SetupError::OperatorKeyMissing { .. }));
    assert!(
        !dir.path().join("operator.key").exists(),
        "no new key is created while encrypted secrets exist"
    );
}

#[tokio::test]
async fn empty_store_is_refused_until_a_backup_is_imported() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let mut config = test_config(dir.path());
    let first = GatewayState::open(&config, now).await.unwrap();
    let backup = export_store(&first.store).await.unwrap();
    // The backup has none of the CA certificates that the gateway last used.
    for step in [
        RotationCommand::Begin,
        RotationCommand::Finish { force: true },
    ] {
        rotate_ca(&config, step).await.unwrap();
    }
    GatewayState::open(&config, now).await.unwrap();

    config.store = warren_store::StoreLocation::Sqlite(dir.path().join("new.db"));
    let error = GatewayState::open(&config, now).await.unwrap_err();
    assert!(error.to_string().contains("store is empty"), "{error}");
    let store = Store::open(&config.store).await.unwrap();
    import_store(&store, &backup).await.unwrap();
    GatewayState::open(&config, now).await.unwrap();
}

#[tokio::test]
async fn foreign_store_is_refused_until_the_deployment_id_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let mut config = test_config(&dir.path().join("own"));
    let mut other = test_config(&dir.path().join("other"));
    other.operator_key = config.operator_key.clone();
    GatewayState::open(&config, now).await.unwrap();
    GatewayState::open(&other, now).await.unwrap();

    config.store = other.store;
    let error = GatewayState::open(&config, now).await.unwrap_err();
    assert!(error.to_string().contains("another deployment"), "{error}");
    fs::remove_file(config.data_dir.join(DEPLOYMENT_ID_KEY)).unwrap();
    GatewayState::open(&config, now).await.unwrap();
}

/// Issues a certificate to `agent` and records it as in use. Returns the issuer's name.
async fn renew_agent_certificate(state: &GatewayState, agent: AgentId) -> String {
    let store = &state.store;
    let authority = state.ca.current();
    let record = store.agents().get(agent).await.unwrap().unwrap();
    let request = AgentCsr::parse(&PrivateKey::generate().unwrap().csr_der().unwrap()).unwrap();
    let now = SystemTime::now();
    let day = Duration::from_secs(86_400);
    let issued = authority
        .agent_root()
        .issue_agent(&request, record.group, agent, now, day)
        .unwrap();
    let expires_s = now_s() + day.as_secs();
    assert!(
        store
            .agents()
            .record_issued_certificate(agent, &issued.serial, expires_s, authority.generation())
            .await
            .unwrap()
    );
    let presented = warren_store::AgentRecord {
        last_credential: Some(warren_store::LastCredential::Certificate(
            issued.serial.clone(),
        )),
        ..record.clone()
    };
    assert!(
        store
            .agents()
            .swap_identity(&record, &presented)
            .await
            .unwrap()
    );
    issuer_name(&issued.der).unwrap()
}

#[tokio::test]
async fn ca_rotation_advances_as_agents_renew() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(dir.path());
    let none = rotate_ca(&config, RotationCommand::Begin)
        .await
        .unwrap_err();
    assert!(
        matches!(none, SetupError::Store(StoreError::NotInitialized { .. })),
        "{none}"
    );
    let now = SystemTime::now();
    let first = GatewayState::open(&config, now).await.unwrap();
    let certificate = first
        .issue_server_certificate(&"https://gw".parse().unwrap(), &[], config.listen, now)
        .unwrap();
    let gateways_root = || issuer_name(&certificate.key.leaf()).unwrap();
    let old = gateways_root();
    let agents = [1, 2].map(warren_store::testing::test_agent_id);
    warren_store::testing::enroll_agents(&first.store, &agents).await;
    for agent in agents {
        assert_eq!(renew_agent_certificate(&first, agent).await, old);
    }
    let rotate = async |step| rotate_ca(&config, step).await;
    let pending_count = async || {
        rotate(RotationCommand::Status)
            .await
            .unwrap()
            .pending_agents
            .len()
    };
    let reload = async |gateway: &GatewayState| {
        gateway.ca.reload(&gateway.store).await.unwrap();
        advance_rotation(&gateway.store, &gateway.ca).await.unwrap();
        certificate.renew_if_due(now).unwrap();
    };
    assert!(matches!(
        rotate(RotationCommand::Finish { force: true }).await,
        Err(SetupError::NoRotation)
    ));
    let begun = rotate(RotationCommand::Begin).await.unwrap();
    assert_eq!(
        (begun.stage, begun.pending_agents.len()),
        (RotationStage::Distributing, 2)
    );
    assert!(matches!(
        rotate(RotationCommand::Begin).await,
        Err(SetupError::RotationInProgress)
    ));
    // A gateway that starts during the rotation loads the current stage.
    let second = GatewayState::open(&config, now).await.unwrap();
    reload(&first).await;
    let both = fs::read_to_string(&first.ca_path).unwrap();
    assert_eq!(both.matches("BEGIN").count(), 2);
    assert_eq!(second.ca.current().bundle_pem(), both);

    assert_eq!(
        renew_agent_certificate(&first, agents[0]).await,
        old,
        "the second agent does not trust the new root yet"
    );
    reload(&first).await;
    assert_eq!(
        (
            rotate(RotationCommand::Status).await.unwrap().stage,
            pending_count().await
        ),
        (RotationStage::Distributing, 1)
    );
    renew_agent_certificate(&second, agents[1]).await;
    reload(&second).await;
    reload(&first).await;
    assert_eq!(
        (
            rotate(RotationCommand::Status).await.unwrap().stage,
            pending_count().await
        ),
        (RotationStage::Signing, 2)
    );
    assert_eq!(
        gateways_root(),
        old,
        "clients still trust only the old root"
    );
    let early = rotate(RotationCommand::Finish { force: false })
        .await
        .unwrap_err();
    assert!(
        matches!(early, SetupError::RotationIncomplete { behind: 2, .. }),
        "{early}"
    );
    let new = renew_agent_certificate(&first, agents[0]).await;
    assert_ne!(new, old);
    // The rotation does not wait for revoked agents.
    first
        .store
        .agents()
        .revoke(agents[1], now_s())
        .await
        .unwrap();
    assert_eq!(
        rotate(RotationCommand::Finish { force: false })
            .await
            .unwrap()
            .stage,
        RotationStage::Idle
    );
    reload(&first).await;
    assert_eq!(gateways_root(), new);
    assert_eq!(
        fs::read_to_string(&first.ca_path)
            .unwrap()
            .matches("BEGIN")
            .count(),
        1
    );
    assert_eq!(renew_agent_certificate(&first, agents[0]).await, new);
}

#[tokio::test]
async fn either_operator_key_works_during_key_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let old = test_config(&dir.path().join("data"));
    let path = dir.path().join("new.key");
    let new = GatewayConfig {
        operator_key: OperatorKeySource::File(path.clone()),
        ..old.clone()
    };
    let start = async |config: &GatewayConfig| {
        let started = GatewayState::open(config, SystemTime::now()).await?;
        Ok::<_, SetupError>((
            started.ca.current().bundle_pem(),
            *started.key_ring.public_key(),
        ))
    };
    let before = start(&old).await.unwrap();
    let added = add_operator_key(&old, &path).await.unwrap();
    // Repeated, as after an interruption.
    assert_eq!(add_operator_key(&old, &path).await.unwrap(), added);
    for either in [&old, &new] {
        assert_eq!(start(either).await.unwrap(), before);
    }
    assert!(matches!(
        rotate_ca(&new, RotationCommand::Begin).await,
        Err(SetupError::OperatorKeyRotationInProgress)
    ));
    assert_eq!(drop_other_operator_keys(&new).await.unwrap(), added);
    assert_eq!(start(&new).await.unwrap(), before);
    let error = start(&old).await.unwrap_err();
    assert!(
        error_chain(&error).contains(&format!("encrypted with operator key {added}")),
        "{}",
        error_chain(&error)
    );
    assert!(
        drop_other_operator_keys(&old).await.is_err(),
        "no key could decrypt the secrets afterward"
    );
    assert_eq!(start(&new).await.unwrap(), before);
    rotate_ca(&new, RotationCommand::Begin).await.unwrap();
}

#[tokio::test]
async fn server_certificate_covers_all_names_and_renews() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let state = GatewayState::open(&test_config(dir.path()), now)
        .await
        .unwrap();
    let url: PublicUrl = "https://gw.example:8443".parse().unwrap();
    let aliases = ["GW.internal", "10.0.3.7"].map(|alias| alias.parse().unwrap());
    let names = server_names(&url, &aliases, "0.0.0.0:443".parse().unwrap());
    assert_eq!(
        names,
        [
            "localhost",
            "127.0.0.1",
            "gw.example",
            "gw.internal",
            "10.0.3.7"
        ]
    );
    for invalid in ["https://a", "a:443", "a/b", ""] {
        assert!(invalid.parse::<Alias>().is_err(), "{invalid}");
    }
    let listen = "10.0.0.1:443".parse().unwrap();
    let certificate = state
        .issue_server_certificate(&url, &aliases, listen, now)
        .unwrap();
    assert!(!certificate.renew_if_due(now).unwrap());
    let before = certificate.key.leaf();
    assert!(
        certificate
            .renew_if_due(now + GATEWAY_LIFETIME / 2)
            .unwrap()
    );
    assert_ne!(certificate.key.leaf(), before);
}

#[tokio::test]
async fn ca_rotation_waits_for_an_agent_that_looks_expired_after_a_clock_jump() {
    let dir = tempfile::tempdir().unwrap();
    let config = test_config(dir.path());
    let gateway = GatewayState::open(&config, SystemTime::now())
        .await
        .unwrap();
    let agent = warren_store::testing::test_agent_id(1);
    warren_store::testing::enroll_agents(&gateway.store, &[agent]).await;
    let expires_s = now_s() - 3_600;
    let agents = gateway.store.agents();
    agents
        .record_issued_certificate(agent, "01", expires_s, 0)
        .await
        .unwrap();
    let begun = rotate_ca(&config, RotationCommand::Begin).await.unwrap();
    assert_eq!(begun.pending_agents, []);
    warren_store::testing::set_trusted_time(&gateway.store, expires_s - 3_600).await;
    let status = rotate_ca(&config, RotationCommand::Status).await.unwrap();
    assert_eq!(status.pending_agents.len(), 1);
}

#[tokio::test]
async fn moved_store_keeps_the_deployment_and_retires_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let old_config = test_config(&dir.path().join("old"));
    let old = GatewayState::open(&old_config, now).await.unwrap();
    let file = old_config.data_dir.join("gateway.db");
    old.store.restores().detect_copy().await.unwrap();
    let write = |key| old.store.settings().get_or_insert(key, "1");

    let mut config = test_config(&dir.path().join("foreign"));
    GatewayState::open(&config, now).await.unwrap();
    config.data_dir.clone_from(&old_config.data_dir);
    let refusal = check_store(&config).await.unwrap_err().to_string();
    assert!(refusal.contains("another deployment"), "{refusal}");
    move_store(&config, &file).await.unwrap_err();
    write("before").await.unwrap();

    config.store = warren_store::StoreLocation::Sqlite(dir.path().join("new.db"));
    let refusal = check_store(&config).await.unwrap_err().to_string();
    assert!(refusal.contains("is empty"), "{refusal}");
    move_store(&config, &file).await.unwrap();
    move_store(&config, &file).await.unwrap();
    check_store(&config).await.unwrap();
    let new = GatewayState::open(&config, now).await.unwrap();
    assert_eq!(new.ca.current().bundle_pem(), old.ca.current().bundle_pem());
    assert!(new.store.settings().get("before").await.unwrap().is_some());

    new.store.restores().detect_copy().await.unwrap();
    new.store.view().refresh().await.unwrap();
    assert_eq!(new.store.view().read(|records| records.restored_s()), None);

    write("after").await.unwrap_err();
    let restarted = GatewayState::open(&old_config, now).await;
    assert!(matches!(restarted, Err(SetupError::StoreMoved)));
}
