//! The gateway's permanent store.
//!
//! It holds customers, groups, enrolled agents, registration tokens, users, audit, and which port belongs to
//! which resource. The data of a site (resources, intents of members, verdicts) belongs to the group's own
//! log; the store only keeps a copy of the last view.
//!
//! Several gateways may share one store. So a single statement decides each thing that may happen only once:
//! the use of a token, the founder of a group, the first value of a setting.

use std::{collections::BTreeMap, fmt, sync::Arc};

use async_trait::async_trait;
use thiserror::Error;
use tokio::sync::watch;
use warren_core::id::{AgentId, CallerId, CustomerId, GatewayId, GroupId, Name, TokenId, UserId};

pub mod audit;
mod caller;
pub mod clock;
mod creator;
mod entry;
mod location;
mod model;
mod postgres_url;
mod repeat;
mod scope;
mod sql;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod user;

pub use caller::{CallerRecord, Right};
pub use creator::Creator;
pub use entry::{AuditFilter, AuditRecord};
pub use location::{LocationError, StoreLocation};
pub use model::{
    AgentRecord, CustomerRecord, CustomerRef, EnrolRefusal, Enrolled, GatewayRecord, GroupRecord, ListenAt,
    ListenerRecord, NewAgent, Revocation, SightRecord, TokenRecord, TokenState, ViewRecord, VoterRecord,
};
pub use postgres_url::PostgresUrl;
use postgres_url::Secret;
pub use repeat::{Repeat, Repeatable};
pub use scope::{Extent, GroupRef, Scope};
pub use sql::{Counts, SqlStore, Whole, WholeError};
pub use user::{FormerToken, UserRecord, UserRole, UserRoleError, UserToken};

/// Why the store refused or failed. Nothing was changed, except perhaps with `Away`.
#[derive(Debug, Error)]
pub enum StoreError {
    #[error("{what} `{name}` already exists")]
    Taken { what: &'static str, name: String },
    #[error("{what} `{name}` not found")]
    Unknown { what: &'static str, name: String },
    #[error("customer `{name}` still has groups; delete them first")]
    CustomerInUse { name: String },
    #[error("`{name}` is the last admin; create another admin first")]
    LastAdmin { name: String },
    /// The database was not reached, or did not answer in time. The request may still have been carried out.
    #[error("failed to {act}: the store's database is unavailable")]
    Away {
        act: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("failed to {act}: database error")]
    Database {
        act: &'static str,
        #[source]
        source: sqlx::Error,
    },
    #[error("the store contains an invalid value for {what}: {found}")]
    Corrupt { what: &'static str, found: String },
    #[error(
        "the store is not empty (table `{what}` has rows); import into an empty store that no gateway has \
         used yet"
    )]
    NotEmpty { what: &'static str },
    #[error("store `{path}` has not been initialized by a gateway")]
    NoTables { path: String },
    #[error(
        "store `{path}` has a different schema version; run this version of the gateway against the store first, then try again"
    )]
    OtherTables { path: String },
    #[error("store `{path}` is unavailable")]
    OpenAway {
        path: String,
        #[source]
        source: sqlx::Error,
    },
    #[error("failed to open store `{path}`")]
    Open {
        path: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// The store of one or more gateways. Times are seconds since the Unix epoch unless they end in `_ms`; every
/// method is one transaction.
#[async_trait]
pub trait Store: fmt::Debug + Send + Sync {
    /// Finishes running work and closes the store. No other method may be called afterwards.
    async fn close(&self);

    // ---- settings of the store itself

    async fn setting(&self, key: &str) -> Result<Option<String>>;
    /// Stores `value` unless the key has one already; returns the stored value. Gateways that start at the
    /// same time all get the same one.
    async fn settle(&self, key: &str, value: &str) -> Result<String>;
    /// Replaces `before` by `after`, and notifies all gateways. `false` if the value is no longer `before`.
    async fn replace_setting(&self, key: &str, before: &str, after: &str) -> Result<bool>;

    // ---- customers

    async fn create_customer(&self, customer: &CustomerRecord) -> Result<()>;
    /// Sorted by name.
    async fn customers(&self) -> Result<Vec<CustomerRecord>>;
    async fn customer(&self, id: CustomerId) -> Result<Option<CustomerRecord>>;
    /// Refused while it has groups. Also deletes its users and callers.
    async fn delete_customer(&self, id: CustomerId, now_s: u64) -> Result<()>;

    // ---- groups

    /// Names are unique within a customer, and among the org-only groups.
    async fn create_group(&self, group: &GroupRecord) -> Result<()>;
    /// Sorted by label.
    async fn groups(&self) -> Result<Vec<GroupRecord>>;
    /// `None` also for a deleted group.
    async fn group(&self, id: GroupId) -> Result<Option<GroupRecord>>;
    /// Revokes the group's agents and tokens, and deletes its users, callers and listeners. Returns the
    /// agents that were not revoked before.
    async fn delete_group(&self, id: GroupId, now_s: u64) -> Result<Vec<AgentId>>;
    /// Whether `agent` may start the group's log. Only one agent of a group gets `true`, and gets it again on
    /// each call until the log is known to exist.
    async fn claim_founder(&self, group: GroupId, agent: AgentId) -> Result<bool>;
    /// Records that `agent` has the group's log, though it was not chosen here as founder. No other agent may
    /// found the group then. Does nothing if another agent was chosen.
    async fn mark_founded(&self, group: GroupId, agent: AgentId) -> Result<()>;
    /// Makes `agent` the founder of a new log, because no agent has the old one any more. `document` is the
    /// config that the group gets back. `false` if another agent was faster, or if this one may not.
    async fn found_again(&self, group: GroupId, agent: AgentId, document: &str) -> Result<bool>;
    /// Groups that were founded again and have not got their config back yet.
    async fn heirs(&self) -> Result<Vec<GroupId>>;
    /// The config that a group still has to get back.
    async fn inheritance(&self, group: GroupId) -> Result<Option<String>>;
    async fn forget_inheritance(&self, group: GroupId) -> Result<()>;
    /// Each group's founder, and how new its last view is.
    async fn voters(&self) -> Result<Vec<VoterRecord>>;
    async fn view(&self, group: GroupId) -> Result<Option<ViewRecord>>;
    /// Stores a view; `false` if the stored one is as new. The group counts as founded from then on.
    async fn keep_view(&self, view: &ViewRecord) -> Result<bool>;
    /// Epoch and `applied` of the group's view; zeros when there is none.
    async fn view_age(&self, group: GroupId) -> Result<(u64, u64)>;
    /// The last revision of the group's config that was compared with the audit.
    async fn accounted(&self, group: GroupId) -> Result<u64>;
    /// Raises that revision; `false` if another gateway has done so, or the group has no view here.
    async fn account(&self, group: GroupId, from: u64, to: u64) -> Result<bool>;

    // ---- agents

    /// Takes one use of the token and records the agent, both or neither. The same key gets the same agent
    /// again without another use, so that an agent can repeat a call whose answer was lost. An approved agent
    /// without a certificate can still enrol if its token is no longer valid.
    async fn enrol(
        &self,
        agent: &NewAgent,
        token: TokenId,
        now_s: u64,
    ) -> Result<Result<Enrolled, EnrolRefusal>>;
    /// Also returns a revoked agent.
    async fn agent(&self, id: AgentId) -> Result<Option<AgentRecord>>;
    /// The agents of one group, or of all existing groups, in order of enrolment, with revoked ones.
    async fn agents(&self, group: Option<GroupId>) -> Result<Vec<AgentRecord>>;
    /// Like [`Self::agents`] of all groups, without a copy for each caller.
    async fn all_agents(&self) -> Result<Arc<[AgentRecord]>>;
    /// Records a new certificate; `false` if the agent is revoked, not yet approved, or unknown. `generation`
    /// is that of the authority that issued the certificate.
    async fn renew_agent(&self, id: AgentId, serial: &str, not_after_s: u64, generation: u64)
    -> Result<bool>;
    /// Approves an agent; `false` if it does not wait for that.
    async fn approve_agent(&self, id: AgentId, now_s: u64) -> Result<bool>;
    /// Records that the agent now uses this certificate instead of `before`. `false` if `before` is not the
    /// recorded one: another gateway was faster.
    async fn hold(&self, id: AgentId, before: &str, serial: &str, now_s: u64) -> Result<bool>;
    /// Records that the agent's identity was copied; `false` if that was known.
    async fn mark_copied(&self, id: AgentId, now_s: u64) -> Result<bool>;
    async fn rename_agent(&self, id: AgentId, name: &Name) -> Result<()>;
    async fn set_peer_address(&self, id: AgentId, peer_address: &str) -> Result<()>;
    /// Records the program version that an agent reports when its tunnel connects.
    async fn set_version(&self, id: AgentId, version: &str) -> Result<()>;
    /// Revokes an agent for good. If it was to found its group and has not done so, another agent may.
    /// `false` if it was revoked before.
    async fn revoke_agent(&self, id: AgentId, now_s: u64) -> Result<bool>;
    /// Revocations after number `after` (0 for all), in order. A gateway keeps them in memory and asks only
    /// for new ones.
    async fn revocations(&self, after: u64) -> Result<Vec<Revocation>>;

    // ---- registration tokens

    async fn create_token(&self, token: &TokenRecord) -> Result<()>;
    async fn token(&self, id: TokenId) -> Result<Option<TokenRecord>>;
    /// The tokens of one group, or of all existing groups, newest first.
    async fn tokens(&self, group: Option<GroupId>) -> Result<Vec<TokenRecord>>;
    /// Raises the group's generation, which ends all earlier tokens, and revokes the agents that wait for
    /// approval. Returns the new generation.
    async fn rotate_tokens(&self, group: GroupId) -> Result<u32>;
    /// Also revokes the agents that enrolled with it and wait for approval. `false` if it was revoked before.
    async fn revoke_token(&self, id: TokenId, now_s: u64) -> Result<bool>;

    // ---- listeners

    /// The listening addresses of resources, so that a restart binds the same ones.
    async fn listeners(&self) -> Result<Vec<ListenerRecord>>;
    /// Stores a listener unless the resource has one already; returns the stored one. Fails with `Taken` if
    /// the address belongs to another resource.
    async fn keep_listener(&self, listener: &ListenerRecord) -> Result<ListenerRecord>;
    /// Gives a resource a new or a first address. Fails with `Taken` if another resource has it.
    async fn move_listener(&self, listener: &ListenerRecord) -> Result<()>;
    /// Returns the address that the resource had.
    async fn delete_listener(&self, group: GroupId, resource: &Name) -> Result<Option<ListenAt>>;

    // ---- users

    /// Names are unique among the users of one scope.
    async fn create_user(&self, user: &UserRecord) -> Result<()>;
    /// Creates the user, or gives this role and token to the user of that name and scope, who keeps the id.
    async fn replace_user(&self, user: &UserRecord) -> Result<()>;
    /// Stores the user's token and the previous one.
    async fn renew_user(&self, user: &UserRecord) -> Result<()>;
    /// Sorted by scope and name.
    async fn users(&self) -> Result<Vec<UserRecord>>;
    /// Creates or replaces a person's user. The session before this one stays valid beside it until it ends. Forgets
    /// people whose sessions have ended.
    async fn sign_in(&self, user: &UserRecord, now_s: u64) -> Result<()>;
    /// Ends one session of a person. Other users' tokens stay valid.
    async fn sign_out(&self, token_hash: &[u8; 32], now_s: u64) -> Result<()>;
    /// The user whose current or previous bearer token has this hash, even if the token has expired.
    async fn user_by_token(&self, token_hash: &[u8; 32]) -> Result<Option<UserRecord>>;
    /// Refused for the last admin without a scope whose token is valid.
    async fn delete_user(&self, id: UserId, now_s: u64) -> Result<()>;

    // ---- callers

    /// Names are unique among the callers of one scope. An expired caller frees its name.
    async fn create_caller(&self, caller: &CallerRecord) -> Result<()>;
    /// Sorted by scope and name, with recently expired ones.
    async fn callers(&self) -> Result<Vec<CallerRecord>>;
    /// Also returns an expired caller.
    async fn caller_by_token(&self, token_hash: &[u8; 32]) -> Result<Option<CallerRecord>>;
    /// Callers with this name, of all scopes.
    async fn callers_by_name(&self, name: &Name) -> Result<Vec<CallerRecord>>;
    /// Stores what the caller may use and, unless its token has been replaced, when the token expires.
    async fn update_caller(&self, caller: &CallerRecord) -> Result<()>;
    /// Stores the caller's new token and expiry. The old token is invalid at once.
    async fn rotate_caller(&self, caller: &CallerRecord) -> Result<()>;
    async fn delete_caller(&self, id: CallerId) -> Result<()>;
    /// Deletes callers that expired before a time; returns how many.
    async fn forget_callers(&self, before_s: u64) -> Result<u64>;
    /// Those of these hashes that belong to a valid token of a caller or a user. With what a caller may use; a user has none.
    async fn good_tokens(&self, hashes: &[[u8; 32]], now_s: u64) -> Result<BTreeMap<[u8; 32], Vec<Right>>>;

    // ---- news among gateways

    /// Rises with each change of the data that gateways keep in memory: revocations, groups, listeners, the
    /// list of gateways. Gateways read all other data from the store when they need it.
    async fn news(&self) -> Result<u64>;
    /// Like [`Self::news`], but stays as it is when only a group's view has changed, as with most edits.
    async fn news_beside_views(&self) -> Result<u64>;
    /// Changes when another gateway announces news. Announcements may get lost, so do not rely on them alone.
    fn bell(&self) -> watch::Receiver<u64>;
    /// Whether other gateways may use the store too.
    fn is_shared(&self) -> bool;
    /// Records that a gateway serves. If that is new, notifies all gateways, and deletes gateways that were
    /// silent for a day.
    async fn beat(&self, gateway: &GatewayRecord) -> Result<()>;
    /// Records that a gateway has stopped.
    async fn leave(&self, gateway: GatewayId) -> Result<()>;
    /// Sorted by id, with gateways that have been silent for a while.
    async fn gateways(&self) -> Result<Vec<GatewayRecord>>;

    // ---- word of trouble

    /// Takes or keeps the turn to tell people what is wrong. `false` while another gateway has it. Always
    /// `true` for a store with one gateway.
    async fn take_turn_to_tell(&self, gateway: GatewayId, lasts_s: u64) -> Result<bool>;
    async fn end_turn_to_tell(&self, gateway: GatewayId) -> Result<()>;
    /// What was told, and what is still to be told.
    async fn notices(&self) -> Result<BTreeMap<String, String>>;
    /// Stores these values, and deletes those that are `None`. `false` if another gateway has the turn; then
    /// nothing changes.
    async fn keep_notices(&self, gateway: GatewayId, changes: &[(String, Option<String>)]) -> Result<bool>;
    /// Stores what a gateway sees of its groups.
    async fn keep_sight(&self, gateway: GatewayId, made_ms: u64, seen: &str) -> Result<()>;
    /// The gateways that serve, sorted by id.
    async fn sights(&self) -> Result<Vec<SightRecord>>;
    async fn sight(&self, gateway: GatewayId) -> Result<Option<String>>;

    // ---- idempotency keys

    /// Notes that a change begins, unless its key is known. Of several calls at once, one is the first.
    async fn begin_once(&self, change: &Repeatable, now_ms: u64) -> Result<Repeat>;
    /// Keeps the change's answer. Without one, its key is free again.
    async fn end_once(&self, change: &Repeatable, answer: Option<&str>) -> Result<()>;

    // ---- audit

    async fn add_audit(&self, entry: &AuditRecord) -> Result<()>;
    /// Newest first.
    async fn audit(&self, filter: &AuditFilter) -> Result<Vec<AuditRecord>>;
    /// Deletes some entries from before a time, few at once so that other calls need not wait. Returns how
    /// many. Call it until it returns 0.
    async fn forget_audit(&self, before_ms: u64) -> Result<u64>;
    /// If there are more entries than `entries_max`, deletes the oldest of the source that has most, so that
    /// no source pushes others out. Call it again like [`Self::forget_audit`].
    async fn make_room_in_audit(&self, entries_max: u64) -> Result<u64>;
}

#[cfg(test)]
mod tests;
