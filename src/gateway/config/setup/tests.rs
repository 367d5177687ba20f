use std::{error::Error, os::unix::fs::PermissionsExt, time::Duration};

use warren_core::id::AgentId;
use warren_identity::{AgentRequest, PrivateKey, secret};
use warren_store::{AuditFilter, UserRecord, UserRole, UserToken, clock::now_s};

use super::*;
use crate::config::Overrides;

fn config(folder: &Path) -> GatewayConfig {
    let overrides = Overrides { data_dir: Some(folder.to_owned()), ..Overrides::default() };
    GatewayConfig::parse("test", "", &overrides).unwrap()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn causes(error: &dyn Error) -> String {
    let cause = error.source().map(causes).unwrap_or_default();
    format!("{error}; {cause}")
}

#[tokio::test]
async fn a_second_start_finds_what_the_first_made() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(&folder.path().join("data"));
    let now = SystemTime::now();
    let first = Foundation::open(&config, now).await.unwrap();
    let token = fs::read_to_string(&first.token_path).unwrap();
    let second = Foundation::open(&config, now).await.unwrap();
    assert_eq!(first.gateway, second.gateway);
    let roots = |foundation: &Foundation| foundation.authority.current().bundle_pem();
    assert_eq!(roots(&first), roots(&second));
    assert_eq!(first.tokens.verifier(), second.tokens.verifier());
    assert_eq!(fs::read_to_string(&second.ca_path).unwrap(), roots(&second));
    let user = second.store.users().get_by_token(&secret::hash_secret(token.trim())).await.unwrap().unwrap();
    assert_eq!((user.name.as_str(), user.role), ("admin", UserRole::Admin));
    assert_eq!(second.store.users().list().await.unwrap().len(), 1);
    for (name, expected) in
        [("", 0o700), ("operator.key", 0o600), ("gateway.db", 0o600), ("admin.token", 0o600)]
    {
        assert_eq!(mode(&config.data_dir.join(name)), expected, "{name}");
    }
}

#[tokio::test]
async fn a_lost_admin_token_is_replaced_beside_a_gateway_that_runs() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(&folder.path().join("data"));
    let none = new_admin_token(&config).await.unwrap_err();
    assert!(matches!(none, SetupError::NoGateway { .. }));
    assert!(!config.data_dir.exists(), "a mistyped data directory is not created");
    let running = Foundation::open(&config, SystemTime::now()).await.unwrap();
    let read = || fs::read_to_string(&running.token_path).unwrap().trim().to_owned();
    let who =
        async |token: &str| running.store.users().get_by_token(&secret::hash_secret(token)).await.unwrap();
    let (lost, was) = (read(), running.store.users().list().await.unwrap());
    fs::remove_file(&running.token_path).unwrap();
    assert_eq!(new_admin_token(&config).await.unwrap(), running.token_path);
    assert_eq!(mode(&running.token_path), 0o600);
    assert!(who(&lost).await.is_none());
    let user = who(&read()).await.unwrap();
    assert_eq!(UserRecord { token: was[0].token, ..user }, was[0]);
    let entry = running.store.audit_log().query(&AuditFilter::newest(1)).await.unwrap().remove(0);
    assert_eq!((entry.action.as_str(), entry.subject.as_str()), ("users.reset-token", "admin"));
    // This also works after the user was deleted.
    let other = UserRecord { name: "ann".parse().unwrap(), ..was[0].clone() };
    let token = UserToken { hash: [9; 32], ..other.token };
    let other = UserRecord { id: warren_core::id::UserId::from_random(9), token, ..other };
    running.store.users().create(&other).await.unwrap();
    running.store.users().delete(was[0].id, now_s()).await.unwrap();
    new_admin_token(&config).await.unwrap();
    assert_eq!(who(&read()).await.unwrap().role, UserRole::Admin);
}

#[tokio::test]
async fn a_wrong_or_missing_operator_key_is_told() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(folder.path());
    Foundation::open(&config, SystemTime::now()).await.unwrap();
    let other = "another operator key of the right length".to_owned();
    let wrong = GatewayConfig { operator_key: OperatorKeySource::Text(other), ..config.clone() };
    let error = Foundation::open(&wrong, SystemTime::now()).await.unwrap_err();
    assert!(causes(&error).contains("was encrypted with operator key"), "{}", causes(&error));
    fs::remove_file(folder.path().join("operator.key")).unwrap();
    let error = Foundation::open(&config, SystemTime::now()).await.unwrap_err();
    assert!(matches!(error, SetupError::OperatorKeyMissing { .. }));
    assert!(
        !folder.path().join("operator.key").exists(),
        "no new key is created while encrypted secrets exist"
    );
}

/// Issues a certificate to `agent` and records it as in use. Returns the issuer's name.
async fn renew(foundation: &Foundation, agent: AgentId) -> String {
    let (store, authority) = (&foundation.store, foundation.authority.current());
    let known = store.agents().get(agent).await.unwrap().unwrap();
    let request = AgentRequest::parse(&PrivateKey::generate().unwrap().csr_der().unwrap()).unwrap();
    let (now, day) = (SystemTime::now(), Duration::from_secs(86_400));
    let issued = authority.issue_agent(&request, known.group, agent, now, day).unwrap();
    let ends = now_s() + day.as_secs();
    assert!(
        store.agents().record_certificate(agent, &issued.serial, ends, authority.generation()).await.unwrap()
    );
    assert!(store.agents().swap_last_credential(agent, &known.held, &issued.serial, now_s()).await.unwrap());
    issuer_of(&issued.der).unwrap()
}

#[tokio::test]
async fn a_root_is_replaced_under_agents_that_follow_by_themselves() {
    let folder = tempfile::tempdir().unwrap();
    let config = config(folder.path());
    let none = rotate_ca(&config, Step::Begin).await.unwrap_err();
    assert!(matches!(none, SetupError::Store(StoreError::NoTables { .. })), "{none}");
    let now = SystemTime::now();
    let here = Foundation::open(&config, now).await.unwrap();
    let certificate =
        here.server_certificate(&"https://gw".parse().unwrap(), &[], config.listen, now).unwrap();
    let gateways_root = || issuer_of(&certificate.key.leaf()).unwrap();
    let old = gateways_root();
    let agents = [1, 2].map(warren_store::testing::agent);
    warren_store::testing::enrol(&here.store, &agents).await;
    for agent in agents {
        assert_eq!(renew(&here, agent).await, old);
    }
    let do_it = async |step| rotate_ca(&config, step).await;
    let behind = async || do_it(Step::Status).await.unwrap().behind.len();
    let follow = async |gateway: &Foundation| {
        gateway.authority.follow(&gateway.store).await.unwrap();
        advance(&gateway.store, &gateway.authority).await.unwrap();
        certificate.renew_if_due(now).unwrap();
    };
    assert!(matches!(do_it(Step::Finish { force: true }).await, Err(SetupError::NoRotation)));
    let begun = do_it(Step::Begin).await.unwrap();
    assert_eq!((begun.stage, begun.behind.len()), (Stage::Spreading, 2));
    assert!(matches!(do_it(Step::Begin).await, Err(SetupError::RotationBegun)));
    // A gateway that starts during the rotation loads the current stage.
    let there = Foundation::open(&config, now).await.unwrap();
    follow(&here).await;
    let both = fs::read_to_string(&here.ca_path).unwrap();
    assert_eq!(both.matches("BEGIN").count(), 2);
    assert_eq!(there.authority.current().bundle_pem(), both);

    assert_eq!(renew(&here, agents[0]).await, old, "the second agent does not trust the new root yet");
    follow(&here).await;
    assert_eq!((do_it(Step::Status).await.unwrap().stage, behind().await), (Stage::Spreading, 1));
    renew(&there, agents[1]).await;
    follow(&there).await;
    follow(&here).await;
    assert_eq!((do_it(Step::Status).await.unwrap().stage, behind().await), (Stage::Signing, 2));
    assert_eq!(gateways_root(), old, "clients still trust only the old root");
    let early = do_it(Step::Finish { force: false }).await.unwrap_err();
    assert!(matches!(early, SetupError::RotationEarly { behind: 2, .. }), "{early}");
    let new = renew(&here, agents[0]).await;
    assert_ne!(new, old);
    // The rotation does not wait for revoked agents.
    here.store.agents().revoke(agents[1], now_s()).await.unwrap();
    assert_eq!(do_it(Step::Finish { force: false }).await.unwrap().stage, Stage::Settled);
    follow(&here).await;
    assert_eq!(gateways_root(), new);
    assert_eq!(fs::read_to_string(&here.ca_path).unwrap().matches("BEGIN").count(), 1);
    assert_eq!(renew(&here, agents[0]).await, new);
}

#[tokio::test]
async fn the_operator_key_is_replaced_while_gateways_start_with_either() {
    let folder = tempfile::tempdir().unwrap();
    let old = config(&folder.path().join("data"));
    let path = folder.path().join("new.key");
    let new = GatewayConfig { operator_key: OperatorKeySource::File(path.clone()), ..old.clone() };
    let start = async |config: &GatewayConfig| {
        let started = Foundation::open(config, SystemTime::now()).await?;
        Ok::<_, SetupError>((started.authority.current().bundle_pem(), started.tokens.verifier()))
    };
    let before = start(&old).await.unwrap();
    let added = add_operator_key(&old, &path).await.unwrap();
    // Repeated, as after an interruption.
    assert_eq!(add_operator_key(&old, &path).await.unwrap(), added);
    for either in [&old, &new] {
        assert_eq!(start(either).await.unwrap(), before);
    }
    assert!(matches!(rotate_ca(&new, Step::Begin).await, Err(SetupError::TwoOperatorKeys)));
    assert_eq!(drop_other_operator_keys(&new).await.unwrap(), added);
    assert_eq!(start(&new).await.unwrap(), before);
    let refused = start(&old).await.unwrap_err();
    assert!(
        causes(&refused).contains(&format!("encrypted with operator key {added}")),
        "{}",
        causes(&refused)
    );
    assert!(drop_other_operator_keys(&old).await.is_err(), "no key could decrypt the secrets afterward");
    assert_eq!(start(&new).await.unwrap(), before);
    rotate_ca(&new, Step::Begin).await.unwrap();
}

#[tokio::test]
async fn the_certificate_names_what_the_gateway_is_reached_by_and_is_renewed() {
    let folder = tempfile::tempdir().unwrap();
    let now = SystemTime::now();
    let foundation = Foundation::open(&config(folder.path()), now).await.unwrap();
    let url: PublicUrl = "https://gw.example:8443".parse().unwrap();
    let aliases = ["GW.internal", "10.0.3.7"].map(|alias| alias.parse().unwrap());
    let names = server_names(&url, &aliases, "0.0.0.0:443".parse().unwrap());
    assert_eq!(names, ["localhost", "127.0.0.1", "gw.example", "gw.internal", "10.0.3.7"]);
    for wrong in ["https://a", "a:443", "a/b", ""] {
        assert!(wrong.parse::<Alias>().is_err(), "{wrong}");
    }
    let listen = "10.0.0.1:443".parse().unwrap();
    let certificate = foundation.server_certificate(&url, &aliases, listen, now).unwrap();
    assert!(!certificate.renew_if_due(now).unwrap());
    let before = certificate.key.leaf();
    assert!(certificate.renew_if_due(now + authority::GATEWAY_LIFETIME / 2).unwrap());
    assert_ne!(certificate.key.leaf(), before);
}
