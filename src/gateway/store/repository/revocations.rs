//! The record of revoked credentials, which makes revocations permanent.
//!
//! ```text
//! a change takes access away ─▶ a row, in the same transaction ─▶ each gateway's journal
//! a journal has a revocation that the table lacks ─▶ apply it again, with its row
//! ```
//! A revocation only ever takes access away, so gateways can apply them again in any order.
//! Unlocking is the exception, and wins over its lock whichever comes first.

use std::collections::BTreeSet;

use tokio::time::Instant;
use warren_core::{
    group::signed_config::{Setting, SignedConfig},
    id::CallerId,
};
use warren_identity::bearer_secret::hash_secret;

use super::{
    RevocationRepository, agents, callers, groups, locks, registration_tokens, users, webhooks,
};
use crate::{
    Changes, Credential, Result, Revocation, RevocationJournal, StoreError, Table,
    clock::now_s,
    db::{Database, DbRow, Owner, Statement, Transaction, WriteLock, sql},
    repository::DELETE_BATCH_SIZE,
};

/// Maximum number of revocations that one transaction carries out again. Each takes a few
/// statements, and their descriptions fit in one audit entry.
const MAX_REAPPLIED: usize = 32;
/// Maximum number that it records. Most concern leases that the database has never heard of, and
/// need no statement of their own.
const MAX_RECORDED: usize = 1_000;

/// Revocations that the database had lost, and now has again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReappliedRevocations {
    pub count: usize,
    /// What lost access, one line each. Credentials that the database does not know have no line.
    pub changes: Vec<String>,
}

impl<'a> RevocationRepository<'a> {
    /// Returns this process's own record, which needs no database.
    pub const fn journal(self) -> &'a RevocationJournal {
        self.db.journal()
    }

    /// Copies the new revocations in `changes` to the journal.
    pub(crate) async fn read_changes(self, changes: &Changes) -> Result<()> {
        if changes.is_reset() {
            self.journal().mark_unconfirmed();
        }
        let numbers = changes.keys::<u64>(Table::RevokedCredentials);
        let select = sql(
            "read revocations",
            "SELECT * FROM revoked_credentials WHERE true",
        );
        let rows = select
            .fetch_changed(self.db, "number", &numbers, revocation_from_row)
            .await?;
        self.journal().add_stored(rows.into_iter().flatten());

        Ok(())
    }

    /// Applies some of the revocations that the database lacks, in one short transaction. Call this
    /// in the view's repair step with [`Changes::read_at`].
    pub async fn reapply_missing(self, read_at: Option<Instant>) -> Result<ReappliedRevocations> {
        let missing = self.journal().list_missing(read_at, now_s(), MAX_RECORDED);
        if missing.is_empty() {
            return Ok(ReappliedRevocations::default());
        }

        let stored = StoredCredentials::find(self.db, &missing).await?;
        // Those that concern no stored row need only their own row, so one statement records them all.
        let (mut effective, record_only): (Vec<_>, Vec<_>) = missing
            .into_iter()
            .partition(|revocation| stored.may_include(&revocation.credential));
        effective.truncate(MAX_REAPPLIED);

        let mut tx = self
            .db
            .begin("apply lost revocations", WriteLock::None)
            .await?;
        let mut reapplied = ReappliedRevocations {
            count: insert_rows(&tx, &record_only).execute(&mut tx).await? as usize,
            changes: Vec::new(),
        };
        for revocation in &effective {
            // Another gateway may have been first.
            let insert = insert_rows(&tx, std::slice::from_ref(revocation));
            if insert.execute(&mut tx).await? == 0 {
                continue;
            }

            let change = Box::pin(apply(&mut tx, revocation)).await?;
            reapplied.changes.extend(change);
            reapplied.count += 1;
        }
        tx.context()
            .amend_entry(|entry| entry.changes.clone_from(&reapplied.changes));
        tx.commit().await?;

        self.journal()
            .add_stored(record_only.into_iter().chain(effective));
        Ok(reapplied)
    }

    /// Deletes a batch of the revocations of credentials that expired by `before_s`. Returns how
    /// many.
    pub async fn delete_expired(self, before_s: u64) -> Result<u64> {
        // Gateways take the deletion of a row that the database's clock considers valid for a restore.
        let text = format!(
            "DELETE FROM revoked_credentials WHERE number IN (SELECT number FROM revoked_credentials \
             WHERE expires_s <= $1 AND expires_s < {} LIMIT {DELETE_BATCH_SIZE})",
            self.db.unix_time_sql()
        );
        sql("delete expired revocations", text)
            .bind(before_s)
            .execute(self.db)
            .await
    }

    /// Returns whether a secret has had this sealed value before it was replaced or deleted.
    pub async fn is_secret_retired(self, sealed: &str) -> Result<bool> {
        let mut tx = self.db.begin_export("find a retired secret").await?;
        let is_retired = exists(&mut tx, &Credential::SealedSecret(hash_secret(sealed))).await?;
        tx.rollback().await?;
        Ok(is_retired)
    }
}

/// Those of some revoked tokens and callers that the database has rows of.
struct StoredCredentials {
    tokens: BTreeSet<[u8; 32]>,
    callers: BTreeSet<CallerId>,
}

impl StoredCredentials {
    async fn find(db: &Database, revocations: &[Revocation]) -> Result<Self> {
        let op = "find revoked credentials";
        let mut hashes = Vec::new();
        let mut ids = Vec::new();
        for revocation in revocations {
            match &revocation.credential {
                Credential::Token(hash) => hashes.push(hash),
                Credential::Caller(id) | Credential::Grant(id, _) | Credential::Lifetime(id) => {
                    ids.push(*id);
                }
                _ => {}
            }
        }

        let select = "SELECT hash FROM (SELECT token_hash AS hash FROM callers \
            UNION ALL SELECT token_hash FROM users UNION ALL SELECT previous_token_hash FROM users \
            UNION ALL SELECT token_hash FROM console_sessions) AS tokens WHERE hash IN (?)";
        let tokens = sql(op, select)
            .fetch_by_keys(db, hashes, |row| row.hash("hash"))
            .await?;
        let callers = sql(op, "SELECT id FROM callers WHERE id IN (?)")
            .fetch_by_keys(db, ids, |row| row.parse("id"))
            .await?;

        Ok(Self {
            tokens: tokens.into_iter().collect(),
            callers: callers.into_iter().collect(),
        })
    }

    /// Returns `false` if revoking `credential` would certainly change no row.
    fn may_include(&self, credential: &Credential) -> bool {
        match credential {
            Credential::Token(hash) => self.tokens.contains(hash),
            Credential::Caller(id) | Credential::Grant(id, _) | Credential::Lifetime(id) => {
                self.callers.contains(id)
            }
            Credential::SealedSecret(_) => false,
            _ => true,
        }
    }
}

/// Keeps the sealed values that `next` replaces or deletes from being set again, which would bring
/// back their policies.
pub(super) async fn retire_replaced_secrets(
    tx: &mut Transaction,
    base: &SignedConfig,
    next: &SignedConfig,
) -> Result<()> {
    let mut retired = Vec::new();
    for setting in next.changed_settings(base) {
        if let Setting::Secret(_, new) = &setting
            && let Setting::Secret(_, Some(old)) = base.setting(&setting.key())
            && new.as_ref().is_none_or(|new| new.text != old.text)
        {
            let credential = Credential::SealedSecret(hash_secret(&old.text));
            retired.push(Revocation::new(credential, None, 0));
        }
    }
    record(tx, retired).await
}

/// Records revocations that the rest of the transaction carries out. The commit adds them to the
/// journal.
pub(super) async fn record(
    tx: &mut Transaction,
    revocations: impl IntoIterator<Item = Revocation, IntoIter: Send>,
) -> Result<()> {
    let revocations = Vec::from_iter(revocations);
    if !revocations.is_empty() {
        insert_rows(tx, &revocations).execute(&mut *tx).await?;
        tx.add_to_journal_on_commit(revocations);
    }
    Ok(())
}

/// Returns whether the database or the journal has a revocation of the credential.
pub(super) async fn exists(tx: &mut Transaction, credential: &Credential) -> Result<bool> {
    let query = sql(
        "find a revocation",
        "SELECT number FROM revoked_credentials WHERE credential = $1",
    );
    let rows = query
        .bind(credential.to_string())
        .fetch_rows(&mut *tx)
        .await?;
    Ok(!rows.is_empty() || tx.journal().contains(credential))
}

/// Fails with [`StoreError::TokenRevoked`] if a token that someone has chosen was in use before.
pub(super) async fn reject_revoked_token(tx: &mut Transaction, hash: [u8; 32]) -> Result<()> {
    if exists(tx, &Credential::Token(hash)).await? {
        Err(StoreError::TokenRevoked)
    } else {
        Ok(())
    }
}

/// Returns a hash that no known token has, for a row that must have a unique one.
pub(super) fn unusable_hash() -> [u8; 32] {
    rand::random()
}

/// Skips the rows that exist.
pub(super) fn insert_rows(tx: &Transaction, revocations: &[Revocation]) -> Statement {
    let columns = [
        "credential",
        "created_ms BIGINT",
        "effective_s BIGINT",
        "expires_s BIGINT",
    ];
    let text = format!(
        "INSERT INTO revoked_credentials (credential, created_ms, effective_s, expires_s, tenant) \
         SELECT r.*, $2 FROM {} r WHERE true ON CONFLICT (credential, created_ms, effective_s) DO NOTHING",
        tx.rows_sql("$1", &columns)
    );

    let rows = revocations.iter().map(|revocation| {
        (
            revocation.credential.to_string(),
            revocation.created_ms,
            clamp_time(revocation.effective_s),
            revocation.expires_s.map(clamp_time),
        )
    });
    sql("record a revocation", text)
        .bind_rows(rows)
        .bind_optional(tx.context().tenant())
}

/// Limits a time to what the columns can hold. A later one means "never" anyway.
fn clamp_time(time: u64) -> u64 {
    time.min(i64::MAX.unsigned_abs())
}

/// Carries out a revocation again. Describes the change, if there is one.
pub(super) async fn apply(tx: &mut Transaction, revocation: &Revocation) -> Result<Option<String>> {
    let credential = &revocation.credential;
    let has_changed = match credential {
        Credential::Token(hash) => {
            if let Some(caller) = callers::discard_token(tx, *hash).await? {
                return Ok(Some(format!("- token of caller {caller}")));
            }
            let user = users::discard_token(tx, *hash, revocation.effective_s).await?;
            return Ok(user.map(|user| format!("- token of user {user}")));
        }
        Credential::RegistrationToken(id) => {
            registration_tokens::mark_revoked(tx, *id, now_s()).await?
        }
        Credential::Agent(id) => agents::mark_revoked_permanently(tx, *id, now_s()).await?,
        Credential::ServiceAccount(group, hash) => {
            tx.lock(WriteLock::Exclusive(Owner::Group(*group))).await?;
            groups::remove_service_account(tx, *group, *hash).await?
        }
        Credential::User(id) => users::delete_row(tx, *id).await?,
        Credential::Caller(id) => callers::delete_row(tx, *id).await?.is_some(),
        Credential::Grant(id, grant) => {
            tx.lock(WriteLock::Exclusive(Owner::Caller(*id))).await?;
            callers::remove_grant(tx, *id, grant).await?
        }
        Credential::Lifetime(id) => {
            tx.lock(WriteLock::Exclusive(Owner::Caller(*id))).await?;
            callers::limit_lifetime(tx, *id, revocation.effective_s).await?
        }
        Credential::Webhook(id) => webhooks::delete_row(tx, *id).await?,
        // The new values are lost, and the old URL must get no more events.
        Credential::WebhookDestination(id) => {
            if !webhooks::pause(tx, *id).await? {
                return Ok(None);
            }
            return Ok(Some(format!(
                "~ webhook {id} paused, because its URL or secret is outdated"
            )));
        }
        Credential::LockedAccess(lock) => {
            // A lock that was itself removed must not come back.
            if exists(tx, &Credential::Lock(lock.id)).await? || !locks::insert(tx, lock).await? {
                return Ok(None);
            }
            let target = &lock.target;
            return Ok(Some(format!(
                "+ lock {} of {} {target}",
                lock.id,
                target.kind()
            )));
        }
        Credential::Lock(id) => locks::delete_row(tx, *id).await?,
        Credential::SealedSecret(_) => false,
    };

    Ok(has_changed.then(|| format!("- {credential}")))
}

/// Returns `None` for a row from a newer version.
fn revocation_from_row(row: &DbRow) -> Result<Option<Revocation>> {
    let Ok(credential) = row.text("credential")?.parse() else {
        return Ok(None);
    };
    Ok(Some(Revocation {
        credential,
        created_ms: row.number("created_ms")?,
        effective_s: row.number("effective_s")?,
        expires_s: row.number_optional("expires_s")?,
    }))
}
