//! Fixtures for the tests of other crates: IDs, names, and a store with a group and agents.
#![allow(
    clippy::unwrap_used,
    missing_debug_implementations,
    reason = "only tests use it"
)]

use warren_core::id::{AgentId, GroupId, Name, TokenId};

use crate::{
    AgentHistory, AgentRecord, AgentState, Approval, GroupRecord, NewAgent, Store, StoreLocation,
    TokenRecord,
};

pub fn test_group_id() -> GroupId {
    GroupId::from_random(1)
}

pub fn test_agent_id(number: u64) -> AgentId {
    AgentId::from_random(number)
}

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

/// Returns the record of an agent of the test group that has no certificate yet.
pub fn test_agent_record(id: AgentId) -> AgentRecord {
    AgentRecord {
        id,
        group: test_group_id(),
        name: name("a"),
        serial: String::new(),
        not_after_s: 0,
        peer_address: None,
        version: String::new(),
        enrolled_s: 1,
        state: AgentState::Enrolled,
        last_credential: None,
        last_credential_s: 0,
        cloned_s: None,
        approval: Approval::NotRequired,
        ca_generation: 0,
        ephemeral: false,
        allow_relay: false,
        metadata: Default::default(),
        history: AgentHistory::default(),
    }
}

/// Returns a caller without grants, whose token hash repeats `number`.
pub fn test_caller_record(number: u8) -> crate::CallerRecord {
    crate::CallerRecord {
        id: warren_core::id::CallerId::from_random(number.into()),
        name: name(&format!("caller-{number}")),
        scope: crate::Scope::All,
        allow: Vec::new(),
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

/// Returns the user that has this token, by the latest rows.
pub async fn find_user(store: &Store, hash: &[u8; 32]) -> Option<crate::UserRecord> {
    let mut users = store.users().list().await.unwrap();
    users.extend(
        store
            .console_sessions()
            .list_of_users(&crate::Keys::All)
            .await
            .unwrap(),
    );
    users
        .into_iter()
        .find(|user| user.matching_token_expiry(|own| own == hash).is_some())
}

/// Opens a SQLite store in `dir` that contains the test group.
pub async fn open_test_store(dir: &tempfile::TempDir) -> Store {
    let location = StoreLocation::Sqlite(dir.path().join("gateway.db"));
    let store = Store::open(&location).await.unwrap();
    let record = GroupRecord::new(test_group_id(), name("site"), None, 1);
    if store.groups().get(test_group_id()).await.unwrap().is_none() {
        store.groups().create(&record).await.unwrap();
    }
    store
}

/// Enrolls agents in the test group, without certificates, and creates the group if needed. Returns
/// their token's ID.
pub async fn enroll_agents(store: &Store, agents: &[AgentId]) -> TokenId {
    let record = GroupRecord::new(test_group_id(), name("site"), None, 1);
    if store.groups().get(test_group_id()).await.unwrap().is_none() {
        store.groups().create(&record).await.unwrap();
    }
    let token = TokenRecord {
        id: TokenId::from_random(1),
        group: test_group_id(),
        customer: None,
        created_s: 1,
        expires_s: u64::from(u32::MAX),
        max_uses: None,
        uses: 0,
        generation: 1,
        revoked_s: None,
        require_approval: false,
        ephemeral: false,
        allow_relay: false,
        members_offline: false,
        agent_metadata: Default::default(),
        creator: None,
    };
    store.tokens().create(&token).await.unwrap();
    for (number, id) in (1..).zip(agents) {
        let new_agent = NewAgent {
            id: *id,
            group: test_group_id(),
            name: name("a"),
            version: String::new(),
            key_hash: [number; 32],
        };
        store
            .agents()
            .enroll(&new_agent, token.id, 1)
            .await
            .unwrap()
            .unwrap();
    }
    token.id
}

/// Makes it look as if the clock had just jumped from the Unix time `trusted_s` to the present.
pub async fn set_trusted_time(store: &Store, trusted_s: u64) {
    let key = crate::retention::clock::TRUSTED_TIME_KEY;
    let saved = store.settings().set(key, &trusted_s.to_string()).await;
    saved.expect("the store is writable");
    *store.retention_clock.lock() = Default::default();
}

/// Makes every later update of `table` in a SQLite store fail.
pub async fn reject_updates(store: &Store, table: &str) {
    let text = format!(
        "CREATE TRIGGER reject BEFORE UPDATE ON {table} BEGIN SELECT RAISE(ABORT, 'rejected'); END"
    );
    let statement = crate::db::sql("create a trigger", text);
    statement.execute(&store.database).await.unwrap();
}
