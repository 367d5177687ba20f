//! The record of revoked credentials, which makes revocations permanent.
//!
//! ```text
//! a change takes access away ─▶ a row, in the same transaction ─▶ each gateway's journal
//! a journal has a revocation that the table lacks ─▶ apply it again, with its row
//! ```
//! A revocation only ever takes access away, so gateways can apply them again in any order.
//! Unlocking is the exception, and wins over its lock whichever comes first.

use tracing::warn;
use warren_core::id::Tenant;

use super::{agents, callers, groups, locks, registration_tokens, users, webhooks};
use crate::{
    Credential, Result, Revocation, RevocationJournal, StoreError,
    clock::now_s,
    db::{Database, DbRow, Transaction, sql},
    revocation_journal::{RowPosition, format_line, parse_line},
};

const ROWS_PER_READ: usize = 5_000;
/// Maximum number of revocations that one transaction applies again. Their descriptions fit in one
/// audit entry.
const MAX_REAPPLIED: usize = 32;

tokio::task_local! {
    static CHARGED_TENANT: Option<Tenant>;
}

/// Runs `future`, and counts the revocations that it records against the quota of `tenant`.
pub fn with_revocations_charged_to<F: Future>(
    tenant: Option<Tenant>,
    future: F,
) -> impl Future<Output = F::Output> {
    CHARGED_TENANT.scope(tenant, future)
}

/// Repository returned by [`Store::revocations`](crate::Store::revocations).
#[derive(Debug, Clone, Copy)]
pub struct RevocationRepository<'a> {
    pub(crate) db: &'a Database,
}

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

    /// Copies new revocations to the journal, and applies some of those that the database lacks.
    /// Call this again while it finds any. Calls must not overlap.
    pub async fn sync(self) -> Result<ReappliedRevocations> {
        let read = self.read_new_rows().await;
        self.journal().save().await;
        read?;
        let missing = self.journal().list_missing(now_s(), MAX_REAPPLIED);
        if missing.is_empty() {
            return Ok(ReappliedRevocations::default());
        }
        let mut tx = self.db.begin("apply lost revocations").await?;
        let mut reapplied = ReappliedRevocations::default();
        for revocation in &missing {
            if insert(&mut tx, revocation).await? {
                reapplied.count += 1;
                reapplied
                    .changes
                    .extend(Box::pin(apply(&mut tx, revocation)).await?);
            }
        }
        tx.commit_and_notify_if(reapplied.count > 0).await?;
        Ok(reapplied)
    }

    /// Forgets the revocations of credentials that expired by `before_s`.
    pub async fn delete_expired(self, before_s: u64) -> Result<()> {
        self.journal().forget_expired(before_s);
        // The last row stays, because gateways take its absence for a rollback and read the whole
        // table.
        let text = "DELETE FROM revoked_credentials WHERE expires_s <= $1 \
                    AND number < (SELECT max(number) FROM revoked_credentials)";
        sql("delete expired revocations", text)
            .bind(before_s)
            .execute(self.db)
            .await
            .map(drop)
    }

    /// Records that the sealed value `old` is being replaced with `new` or deleted. Both are
    /// SHA-256 hashes. Returns `false`, and records nothing, if `new` was itself replaced or
    /// deleted before.
    pub async fn retire_sealed_secret(
        self,
        old: Option<[u8; 32]>,
        new: Option<[u8; 32]>,
    ) -> Result<bool> {
        if old == new {
            return Ok(true);
        }
        let mut tx = self.db.begin("retire a sealed secret").await?;
        if let Some(new) = new
            && exists(&mut tx, &Credential::SealedSecret(new)).await?
        {
            return Ok(false);
        }
        let credential = old.map(Credential::SealedSecret);
        let revoke = |credential| Revocation {
            credential,
            created_ms: 0,
            effective_s: 0,
            expires_s: None,
        };
        record(&mut tx, credential.map(revoke)).await?;
        tx.commit_and_notify().await?;
        Ok(true)
    }

    /// Returns the number of the row at which the journal's next read must start.
    pub fn next_row(self) -> u64 {
        self.journal().last_read().map_or(0, |last| last.number)
    }

    /// Reads rows for a gateway that cannot reach the database, starting at its [`Self::next_row`].
    /// Each becomes a line with its number, its nonce and its form in the journal.
    pub async fn export_rows(self, first: u64) -> Result<String> {
        let format = |(RowPosition { number, nonce }, revocation): (_, Option<Revocation>)| {
            format!(
                "{number} {nonce} {}",
                revocation
                    .as_ref()
                    .map_or_else(|| "\n".to_owned(), format_line)
            )
        };
        Ok(self
            .read_rows(first)
            .await?
            .into_iter()
            .map(format)
            .collect())
    }

    /// Adds the result of another gateway's [`Self::export_rows`] to the journal, unless it is
    /// malformed. Must not overlap with [`Self::sync`].
    pub async fn import_rows(self, text: &str) {
        let parse = |line: &str| {
            let mut fields = line.splitn(3, ' ');
            let position = RowPosition {
                number: fields.next()?.parse().ok()?,
                nonce: fields.next()?.parse().ok()?,
            };
            line.ends_with('\n')
                .then_some((position, parse_line(fields.next()?)))
        };
        if let Some(rows) = text.split_inclusive('\n').map(parse).collect() {
            self.journal().add_rows(rows);
            self.journal().save().await;
        }
    }

    async fn read_rows(self, first: u64) -> Result<Vec<(RowPosition, Option<Revocation>)>> {
        let text = "SELECT * FROM revoked_credentials WHERE number >= $1 ORDER BY number LIMIT $2";
        let query = sql("read revocations", text)
            .bind(first)
            .bind(ROWS_PER_READ as u64);
        query.fetch_all(self.db, revocation_from_row).await
    }

    async fn read_new_rows(self) -> Result<()> {
        loop {
            let rows = self.read_rows(self.next_row()).await?;
            let is_last_page = rows.len() < ROWS_PER_READ;
            if !self.journal().add_rows(rows) {
                warn!("store has gone back in time, comparing its revocations with the journal");
            } else if is_last_page {
                return Ok(());
            }
        }
    }
}

/// Records revocations that the rest of the transaction carries out. The commit adds them to the
/// journal.
pub(super) async fn record(
    tx: &mut Transaction,
    revocations: impl IntoIterator<Item = Revocation, IntoIter: Send>,
) -> Result<()> {
    for revocation in revocations {
        insert(tx, &revocation).await?;
        tx.add_to_journal_on_commit(revocation);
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

/// Returns `false` if the row exists.
async fn insert(tx: &mut Transaction, revocation: &Revocation) -> Result<bool> {
    let text = "INSERT INTO revoked_credentials (credential, created_ms, effective_s, expires_s, nonce, tenant) \
                VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT (credential, created_ms, effective_s) DO NOTHING";
    let tenant = CHARGED_TENANT.try_with(|tenant| *tenant).ok().flatten();
    let inserted = sql("record a revocation", text)
        .bind(revocation.credential.to_string())
        .bind(revocation.created_ms)
        .bind(revocation.effective_s)
        .bind(revocation.expires_s)
        .bind(rand::random::<u32>())
        .bind(tenant.map(|tenant| tenant.to_string()))
        .execute(tx)
        .await?;
    Ok(inserted > 0)
}

/// Carries out a revocation again. Describes the change, if there is one.
async fn apply(tx: &mut Transaction, revocation: &Revocation) -> Result<Option<String>> {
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
            groups::remove_service_account(tx, *group, *hash).await?
        }
        Credential::User(id) => users::delete_row(tx, *id).await?,
        Credential::Caller(id) => callers::delete_row(tx, *id).await?.is_some(),
        Credential::Grant(id, grant) => callers::remove_grant(tx, *id, grant).await?,
        Credential::Lifetime(id) => {
            callers::limit_lifetime(tx, *id, revocation.effective_s).await?
        }
        Credential::Webhook(id) => webhooks::delete_row(tx, *id).await?,
        Credential::LockedAccess(lock) => {
            let is_restored =
                !exists(tx, &Credential::Lock(lock.id)).await? && locks::insert(tx, lock).await?;
            return Ok(is_restored.then(|| {
                format!(
                    "+ lock {} of {} {}",
                    lock.id,
                    lock.target.kind(),
                    lock.target
                )
            }));
        }
        Credential::Lock(id) => locks::delete_row(tx, *id).await?,
        Credential::SealedSecret(_) => false,
    };
    Ok(has_changed.then(|| format!("- {credential}")))
}

fn revocation_from_row(row: &DbRow) -> Result<(RowPosition, Option<Revocation>)> {
    let position = RowPosition {
        number: row.number("number")?,
        nonce: row.number("nonce")?,
    };
    let Ok(credential) = row.text("credential")?.parse() else {
        return Ok((position, None));
    };
    let revocation = Revocation {
        credential,
        created_ms: row.number("created_ms")?,
        effective_s: row.number("effective_s")?,
        expires_s: row.number_optional("expires_s")?,
    };
    Ok((position, Some(revocation)))
}
