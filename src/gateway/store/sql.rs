//! The store in an SQL database: SQLite or PostgreSQL.
//!
//! Each statement exists once, in SQL that both databases understand; `database` handles the differences.
//! Each statement has a deadline. An unreachable database ([`StoreError::Away`]) is distinguished from one
//! that refuses.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use sqlx::migrate::{MigrateError, Migrator};
use tokio::sync::watch;
use warren_core::id::{AgentId, CallerId, CustomerId, GatewayId, GroupId, Name, TokenId, UserId};

use super::{
    AgentRecord, AuditFilter, AuditRecord, CallerRecord, CustomerRecord, EnrolRefusal, Enrolled,
    GatewayRecord, GroupRecord, ListenAt, ListenerRecord, NewAgent, Result, Revocation, SightRecord, Store,
    StoreError, TokenRecord, UserRecord, ViewRecord, VoterRecord,
};
use crate::{Repeat, Repeatable, Right, StoreLocation};

mod agents;
mod audit;
mod bell;
mod callers;
mod customers;
mod database;
mod enrol;
mod gateways;
mod groups;
mod heirs;
mod listeners;
mod lists;
mod migrations;
mod notices;
mod postgres;
mod repeats;
mod row;
mod settings;
mod sqlite;
mod statement;
mod tokens;
mod users;
mod views;
mod wal;
mod whole;

use bell::Bell;
use database::Database;
use lists::Lists;
use statement::sql;
use wal::Wal;
pub use whole::{Counts, Whole, WholeError};

/// A [`Store`] in SQLite or PostgreSQL.
#[derive(Debug, Clone)]
pub struct SqlStore {
    database: Database,
    bell: Bell,
    lists: Arc<Lists>,
}

impl SqlStore {
    /// Opens or creates the store, and brings its tables up to date. If several gateways do so at once, one
    /// does and the others wait.
    pub fn open(location: &StoreLocation) -> BoxFuture<'_, Result<Self>> {
        Box::pin(Self::open_and_migrate(location))
    }

    async fn open_and_migrate(location: &StoreLocation) -> Result<Self> {
        let store = Self::connect(location).await?;
        let migrated = match &store.database {
            Database::Sqlite(pool, _) => migrations::OF_SQLITE.run(pool).await,
            Database::Postgres(pool) => migrations::OF_POSTGRES.run(pool).await,
        };
        let failed =
            |error: MigrateError| StoreError::Open { path: location.to_string(), source: error.into() };
        migrated.map_err(failed)?;
        if let StoreLocation::Postgres(url) = location {
            store.bell.hang(url.clone(), bell::Patience::default());
        }
        Ok(store)
    }

    /// Opens an existing store and changes nothing. Refused if its tables are of another program version.
    pub async fn open_as_it_is(location: &StoreLocation) -> Result<Self> {
        let path = || location.to_string();
        if let StoreLocation::Sqlite(file) = location
            && !file.exists()
        {
            return Err(StoreError::NoTables { path: path() });
        }
        let store = Self::connect(location).await?;
        let found = sql("read the schema version", "SELECT max(version) AS version FROM _sqlx_migrations")
            .one(&store.database, |row| row.number_optional::<i64>("version"))
            .await;
        let known: &Migrator = match &store.database {
            Database::Sqlite(..) => &migrations::OF_SQLITE,
            Database::Postgres(_) => &migrations::OF_POSTGRES,
        };
        let newest = known.iter().map(|migration| migration.version).max();
        match found {
            Ok(found) if found.flatten() == newest => Ok(store),
            Ok(_) => Err(StoreError::OtherTables { path: path() }),
            Err(StoreError::Database { .. }) => Err(StoreError::NoTables { path: path() }),
            Err(error) => Err(error),
        }
    }

    async fn connect(location: &StoreLocation) -> Result<Self> {
        let connected = match location {
            StoreLocation::Sqlite(path) => {
                sqlite::open(path).await.map(|pool| Database::Sqlite(pool, Wal::of(path)))
            }
            StoreLocation::Postgres(url) => postgres::open(url).await.map(Database::Postgres),
        };
        let path = location.to_string();
        let database = connected.map_err(|error| match database::is_away(&error) {
            true => StoreError::OpenAway { path, source: error },
            false => StoreError::Open { path, source: error.into() },
        })?;
        Ok(Self { database, bell: Bell::default(), lists: Arc::default() })
    }
}

#[async_trait]
impl Store for SqlStore {
    async fn close(&self) {
        self.bell.silence();
        self.database.close().await;
    }

    async fn setting(&self, key: &str) -> Result<Option<String>> {
        settings::get(&self.database, key).await
    }

    async fn settle(&self, key: &str, value: &str) -> Result<String> {
        settings::settle(&self.database, key, value).await
    }

    async fn replace_setting(&self, key: &str, before: &str, after: &str) -> Result<bool> {
        settings::replace(&self.database, key, before, after).await
    }

    async fn create_customer(&self, customer: &CustomerRecord) -> Result<()> {
        customers::create(&self.database, customer).await
    }

    async fn customers(&self) -> Result<Vec<CustomerRecord>> {
        customers::list(&self.database).await
    }

    async fn customer(&self, id: CustomerId) -> Result<Option<CustomerRecord>> {
        customers::get(&self.database, id).await
    }

    async fn delete_customer(&self, id: CustomerId, now_s: u64) -> Result<()> {
        customers::delete(&self.database, id, now_s).await
    }

    async fn create_group(&self, group: &GroupRecord) -> Result<()> {
        groups::create(&self.database, group).await
    }

    async fn groups(&self) -> Result<Vec<GroupRecord>> {
        Ok(self.lists.groups.or_read(&self.database, groups::list(&self.database)).await?.to_vec())
    }

    async fn group(&self, id: GroupId) -> Result<Option<GroupRecord>> {
        groups::get(&self.database, id).await
    }

    async fn delete_group(&self, id: GroupId, now_s: u64) -> Result<Vec<AgentId>> {
        groups::delete(&self.database, id, now_s).await
    }

    async fn claim_founder(&self, group: GroupId, agent: AgentId) -> Result<bool> {
        groups::claim_founder(&self.database, group, agent).await
    }

    async fn mark_founded(&self, group: GroupId, agent: AgentId) -> Result<()> {
        groups::mark_founded(&self.database, group, agent).await
    }

    async fn found_again(&self, group: GroupId, agent: AgentId, document: &str) -> Result<bool> {
        heirs::found_again(&self.database, group, agent, document).await
    }

    async fn heirs(&self) -> Result<Vec<GroupId>> {
        heirs::list(&self.database).await
    }

    async fn inheritance(&self, group: GroupId) -> Result<Option<String>> {
        settings::get(&self.database, &heirs::key(group)).await
    }

    async fn forget_inheritance(&self, group: GroupId) -> Result<()> {
        heirs::forget(&self.database, group).await
    }

    async fn voters(&self) -> Result<Vec<VoterRecord>> {
        views::list(&self.database).await
    }

    async fn view(&self, group: GroupId) -> Result<Option<ViewRecord>> {
        views::get(&self.database, group).await
    }

    async fn keep_view(&self, view: &ViewRecord) -> Result<bool> {
        views::keep(&self.database, view).await
    }

    async fn view_age(&self, group: GroupId) -> Result<(u64, u64)> {
        views::age(&self.database, group).await
    }

    async fn accounted(&self, group: GroupId) -> Result<u64> {
        views::accounted(&self.database, group).await
    }

    async fn account(&self, group: GroupId, from: u64, to: u64) -> Result<bool> {
        views::account(&self.database, group, from, to).await
    }

    async fn enrol(
        &self,
        agent: &NewAgent,
        token: TokenId,
        now_s: u64,
    ) -> Result<Result<Enrolled, EnrolRefusal>> {
        enrol::enrol(&self.database, agent, token, now_s).await
    }

    async fn agent(&self, id: AgentId) -> Result<Option<AgentRecord>> {
        agents::get(&self.database, id).await
    }

    async fn agents(&self, group: Option<GroupId>) -> Result<Vec<AgentRecord>> {
        match group {
            Some(_) => agents::list(&self.database, group).await,
            None => Ok(self.all_agents().await?.to_vec()),
        }
    }

    async fn all_agents(&self) -> Result<Arc<[AgentRecord]>> {
        self.lists.agents.or_read(&self.database, agents::list(&self.database, None)).await
    }

    async fn renew_agent(
        &self,
        id: AgentId,
        serial: &str,
        not_after_s: u64,
        generation: u64,
    ) -> Result<bool> {
        agents::renew(&self.database, id, serial, not_after_s, generation).await
    }

    async fn approve_agent(&self, id: AgentId, now_s: u64) -> Result<bool> {
        agents::approve(&self.database, id, now_s).await
    }

    async fn hold(&self, id: AgentId, before: &str, serial: &str, now_s: u64) -> Result<bool> {
        agents::hold(&self.database, id, before, serial, now_s).await
    }

    async fn mark_copied(&self, id: AgentId, now_s: u64) -> Result<bool> {
        agents::mark_copied(&self.database, id, now_s).await
    }

    async fn rename_agent(&self, id: AgentId, name: &Name) -> Result<()> {
        agents::rename(&self.database, id, name).await
    }

    async fn set_peer_address(&self, id: AgentId, peer_address: &str) -> Result<()> {
        agents::set_peer_address(&self.database, id, peer_address).await
    }

    async fn set_version(&self, id: AgentId, version: &str) -> Result<()> {
        agents::set_version(&self.database, id, version).await
    }

    async fn revoke_agent(&self, id: AgentId, now_s: u64) -> Result<bool> {
        agents::revoke(&self.database, id, now_s).await
    }

    async fn revocations(&self, after: u64) -> Result<Vec<Revocation>> {
        agents::revocations(&self.database, after).await
    }

    async fn create_token(&self, token: &TokenRecord) -> Result<()> {
        tokens::create(&self.database, token).await
    }

    async fn token(&self, id: TokenId) -> Result<Option<TokenRecord>> {
        tokens::get(&self.database, id).await
    }

    async fn tokens(&self, group: Option<GroupId>) -> Result<Vec<TokenRecord>> {
        tokens::list(&self.database, group).await
    }

    async fn rotate_tokens(&self, group: GroupId) -> Result<u32> {
        tokens::rotate(&self.database, group).await
    }

    async fn revoke_token(&self, id: TokenId, now_s: u64) -> Result<bool> {
        tokens::revoke(&self.database, id, now_s).await
    }

    async fn listeners(&self) -> Result<Vec<ListenerRecord>> {
        listeners::list(&self.database).await
    }

    async fn keep_listener(&self, listener: &ListenerRecord) -> Result<ListenerRecord> {
        listeners::keep(&self.database, listener).await
    }

    async fn move_listener(&self, listener: &ListenerRecord) -> Result<()> {
        listeners::r#move(&self.database, listener).await
    }

    async fn delete_listener(&self, group: GroupId, resource: &Name) -> Result<Option<ListenAt>> {
        listeners::delete(&self.database, group, resource).await
    }

    async fn create_user(&self, user: &UserRecord) -> Result<()> {
        users::create(&self.database, user).await
    }

    async fn replace_user(&self, user: &UserRecord) -> Result<()> {
        users::replace(&self.database, user).await
    }

    async fn renew_user(&self, user: &UserRecord) -> Result<()> {
        users::renew(&self.database, user).await
    }

    async fn sign_in(&self, user: &UserRecord, now_s: u64) -> Result<()> {
        users::sign_in(&self.database, user, now_s).await
    }

    async fn sign_out(&self, token_hash: &[u8; 32], now_s: u64) -> Result<()> {
        users::sign_out(&self.database, token_hash, now_s).await
    }

    async fn users(&self) -> Result<Vec<UserRecord>> {
        users::list(&self.database).await
    }

    async fn user_by_token(&self, token_hash: &[u8; 32]) -> Result<Option<UserRecord>> {
        users::by_token(&self.database, token_hash).await
    }

    async fn delete_user(&self, id: UserId, now_s: u64) -> Result<()> {
        users::delete(&self.database, id, now_s).await
    }

    async fn create_caller(&self, caller: &CallerRecord) -> Result<()> {
        callers::create(&self.database, caller).await
    }

    async fn callers(&self) -> Result<Vec<CallerRecord>> {
        callers::list(&self.database).await
    }

    async fn caller_by_token(&self, token_hash: &[u8; 32]) -> Result<Option<CallerRecord>> {
        callers::by_token(&self.database, token_hash).await
    }

    async fn callers_by_name(&self, name: &Name) -> Result<Vec<CallerRecord>> {
        callers::by_name(&self.database, name).await
    }

    async fn update_caller(&self, caller: &CallerRecord) -> Result<()> {
        callers::update(&self.database, caller).await
    }

    async fn rotate_caller(&self, caller: &CallerRecord) -> Result<()> {
        callers::rotate(&self.database, caller).await
    }

    async fn delete_caller(&self, id: CallerId) -> Result<()> {
        callers::delete(&self.database, id).await
    }

    async fn forget_callers(&self, before_s: u64) -> Result<u64> {
        callers::forget(&self.database, before_s).await
    }

    async fn good_tokens(&self, hashes: &[[u8; 32]], now_s: u64) -> Result<BTreeMap<[u8; 32], Vec<Right>>> {
        callers::good_tokens(&self.database, hashes, now_s).await
    }

    async fn news_beside_views(&self) -> Result<u64> {
        gateways::news_beside_views(&self.database).await
    }

    async fn news(&self) -> Result<u64> {
        gateways::news(&self.database).await
    }

    fn bell(&self) -> watch::Receiver<u64> {
        self.bell.rings()
    }

    fn is_shared(&self) -> bool {
        !self.database.is_sqlite()
    }

    async fn beat(&self, gateway: &GatewayRecord) -> Result<()> {
        gateways::beat(&self.database, gateway).await
    }

    async fn leave(&self, gateway: GatewayId) -> Result<()> {
        gateways::leave(&self.database, gateway).await
    }

    async fn gateways(&self) -> Result<Vec<GatewayRecord>> {
        gateways::list(&self.database).await
    }

    async fn take_turn_to_tell(&self, gateway: GatewayId, lasts_s: u64) -> Result<bool> {
        notices::take_turn(&self.database, gateway, lasts_s).await
    }

    async fn end_turn_to_tell(&self, gateway: GatewayId) -> Result<()> {
        notices::end_turn(&self.database, gateway).await
    }

    async fn notices(&self) -> Result<BTreeMap<String, String>> {
        notices::list(&self.database).await
    }

    async fn keep_notices(&self, gateway: GatewayId, changes: &[(String, Option<String>)]) -> Result<bool> {
        notices::keep(&self.database, gateway, changes).await
    }

    async fn keep_sight(&self, gateway: GatewayId, made_ms: u64, seen: &str) -> Result<()> {
        notices::keep_sight(&self.database, gateway, made_ms, seen).await
    }

    async fn sights(&self) -> Result<Vec<SightRecord>> {
        notices::sights(&self.database).await
    }

    async fn sight(&self, gateway: GatewayId) -> Result<Option<String>> {
        notices::sight(&self.database, gateway).await
    }

    async fn begin_once(&self, change: &Repeatable, now_ms: u64) -> Result<Repeat> {
        repeats::begin(&self.database, change, now_ms).await
    }

    async fn end_once(&self, change: &Repeatable, answer: Option<&str>) -> Result<()> {
        repeats::end(&self.database, change, answer).await
    }

    async fn add_audit(&self, entry: &AuditRecord) -> Result<()> {
        audit::add(&self.database, entry).await
    }

    async fn audit(&self, filter: &AuditFilter) -> Result<Vec<AuditRecord>> {
        audit::list(&self.database, filter).await
    }

    async fn forget_audit(&self, before_ms: u64) -> Result<u64> {
        audit::forget(&self.database, before_ms).await
    }

    async fn make_room_in_audit(&self, entries_max: u64) -> Result<u64> {
        audit::make_room(&self.database, entries_max).await
    }
}
