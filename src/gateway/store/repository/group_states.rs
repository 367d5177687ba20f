//! Each group's signed config, its history, and the record of its site.
//!
//! [`GroupStateRepository::commit`] is the commit point of every config change.

use std::{collections::BTreeMap, sync::Arc};

use warren_core::{
    group::{
        signed::Signed,
        signed_config::{ConfigHead, ConfigUpdate, Setting, SignedConfig},
        state::Revision,
    },
    id::{GroupId, Name},
};

use super::{GroupStateRepository, dedicated_ports, listeners, revocations};
use crate::{
    AuditRecord, Keys, Result, StoreError,
    db::{DbRow, Owner, Statement, Transaction, WriteLock, not_found, sql},
};

const LOAD: &str = "read a group's config";
/// Number of groups whose configs one statement reads.
const GROUPS_PER_READ: usize = 64;
const COMMIT: &str = "commit a config change";
/// The history keeps this many revisions, or fewer if they exceed [`MAX_HISTORY_BYTES`] together.
const MAX_HISTORY_ENTRIES: u64 = 100;
const MAX_HISTORY_BYTES: u64 = 8 << 20;
/// This many revisions are kept whatever their size, so the latest change can be rolled back.
const MIN_HISTORY_ENTRIES: u64 = 2;

/// What the store has about a group. A new group has the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredGroup {
    pub config: Arc<SignedConfig>,
    /// The members and grants, as JSON that the store does not interpret.
    pub site: String,
    /// Increases with each write of `site`.
    pub site_version: u64,
    /// 0 at first, and different after every write, even across a restore.
    pub change: u64,
    /// The store was restored, and the group's agents have not reported their config since.
    pub awaits_report: bool,
}

/// The result of [`GroupStateRepository::commit`].
#[derive(Debug, Clone)]
pub enum CommitOutcome {
    Committed {
        /// Whether resources that were deleted, or changed their type, had dedicated ports.
        has_released_ports: bool,
    },
    /// The stored config is not the expected one.
    Conflict,
    /// Other resources have the listen addresses of these.
    AddressesTaken(Vec<Name>),
}

/// One revision in a group's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryRecord {
    pub revision: Revision,
    pub author: String,
    pub at_ms: u64,
    /// The differences from the previous revision, one line each.
    pub diff: Vec<String>,
    /// What the revision changed in the config document, as it was before.
    pub replaced: Vec<Setting>,
}

impl GroupStateRepository<'_> {
    /// Reads a group. Only what is later than `known` is read.
    ///
    /// # Errors
    ///
    /// Fails if the database operation fails, or the config is corrupt or from a later version.
    pub async fn load(self, group: GroupId, known: &Arc<SignedConfig>) -> Result<StoredGroup> {
        let mut connection = self.db.acquire(LOAD).await?;
        let rows = connection
            .fetch_rows(&select_since(group, known.revision()))
            .await?;

        match read_group(&rows, known) {
            // The store has gone back in time.
            Err(StoreError::Corrupt { .. }) if known.revision() > 0 => {
                let rows = connection.fetch_rows(&select_since(group, 0)).await?;
                read_group(&rows, &Arc::default())
            }
            result => result,
        }
    }

    /// Like [`Self::load`], for those of `groups` that have ever been written. One that is corrupt
    /// is logged and left out, so that it affects no other.
    pub(crate) async fn list_changed(
        self,
        groups: &Keys<GroupId>,
        known: impl Fn(GroupId) -> Arc<SignedConfig>,
    ) -> Result<Vec<(GroupId, StoredGroup)>> {
        let ids: Vec<GroupId> = match groups {
            Keys::Only(ids) => ids.iter().copied().collect(),
            Keys::All => {
                let select = sql(LOAD, "SELECT group_id FROM group_states");
                select
                    .fetch_all(self.db, |row| row.parse("group_id"))
                    .await?
            }
        };

        let mut found = Vec::new();
        for batch in ids.chunks(GROUPS_PER_READ) {
            let known: BTreeMap<_, _> = batch.iter().map(|id| (*id, known(*id))).collect();
            for (group, rows) in self.fetch_later_rows(&known).await? {
                let stored = match read_group(&rows, &known[&group]) {
                    // The store may have gone back in time.
                    Err(StoreError::Corrupt { .. }) => self.load(group, &Arc::default()).await,
                    stored => stored,
                };
                match stored {
                    Ok(stored) => found.push((group, stored)),
                    Err(error @ StoreError::Corrupt { .. }) => {
                        tracing::error!(%group, %error, "failed to read the group's config");
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(found)
    }

    /// Like [`select_since`], for several groups.
    async fn fetch_later_rows(
        self,
        known: &BTreeMap<GroupId, Arc<SignedConfig>>,
    ) -> Result<BTreeMap<GroupId, Vec<DbRow>>> {
        let wanted = self.db.rows_sql("$1", &["id", "revision BIGINT"]);
        let select = format!(
            "SELECT s.group_id, CAST(0 AS BIGINT) AS is_entry, head AS text, site, site_version, change_id, awaits_report \
             FROM {wanted} k JOIN group_states s ON s.group_id = k.id \
             UNION ALL SELECT e.group_id, 1, entry, '', 0, 0, 0 \
             FROM {wanted} k JOIN config_entries e ON e.group_id = k.id AND e.revision > k.revision"
        );
        let revisions = known
            .iter()
            .map(|(id, config)| (id.to_string(), config.revision()));

        let mut by_group = BTreeMap::<GroupId, Vec<DbRow>>::new();
        for row in sql(LOAD, select)
            .bind_rows(revisions)
            .fetch_rows(self.db)
            .await?
        {
            by_group
                .entry(row.parse("group_id")?)
                .or_default()
                .push(row);
        }
        Ok(by_group)
    }

    /// Returns the [`StoredGroup::change`] of each of `groups` that exists.
    pub async fn list_changes(self, groups: &Keys<GroupId>) -> Result<BTreeMap<GroupId, u64>> {
        let text = "SELECT g.id, coalesce(s.change_id, 0) AS change_id FROM groups g \
             LEFT JOIN group_states s ON s.group_id = g.id WHERE g.deleted_s IS NULL";
        let rows = sql("list the changes of groups", text)
            .fetch_changed(self.db, "g.id", groups, |row| {
                Ok((row.parse("id")?, row.number("change_id")?))
            })
            .await?;
        Ok(rows.into_iter().collect())
    }

    /// Replaces the config `base` with `next`. The same transaction claims its listen addresses,
    /// cleans up after deleted resources, retires replaced secrets, and writes the history and the
    /// `audit` entries, in addition to that of the current action.
    ///
    /// # Errors
    ///
    /// Fails if the group was deleted or the database operation fails. After a timeout, it may have
    /// succeeded.
    pub async fn commit(
        self,
        group: GroupId,
        base: &SignedConfig,
        next: &SignedConfig,
        audit: Vec<AuditRecord>,
    ) -> Result<CommitOutcome> {
        let Some(head) = next.head() else {
            return Ok(CommitOutcome::Conflict);
        };

        let removed = deleted_or_retyped_resources(base, next);
        // No caller may claim a port for a resource while its ports are released.
        let lock = if removed.is_empty() {
            WriteLock::Shared(Owner::Group(group))
        } else {
            WriteLock::Exclusive(Owner::Group(group))
        };
        let mut tx = self.db.begin(COMMIT, lock).await?;
        let exists = ensure_row(&mut tx, group).await;
        let (mut tx, ()) = tx.continue_if_ok(exists).await?;

        // The head must still be that of `base`, or this would overwrite a concurrent change.
        let replaced = sql(
            COMMIT,
            "UPDATE group_states SET head = $2, change_id = $3, resources = $5 WHERE group_id = $1 AND head = $4",
        )
        .bind(group)
        .bind(head.to_string())
        .bind(new_change_id())
        .bind(base.head().map(ToString::to_string).unwrap_or_default())
        .bind(next.resources().count() as u64)
        .execute(&mut tx)
        .await?;
        if replaced == 0 {
            tx.rollback().await?;
            return Ok(CommitOutcome::Conflict);
        }

        let taken = listeners::apply_change(&mut tx, group, base, next).await?;
        if !taken.is_empty() {
            tx.rollback().await?;
            return Ok(CommitOutcome::AddressesTaken(taken));
        }

        write_entries(&mut tx, group, base, next).await?;

        // A later resource of the same name must inherit no metadata, history or ports.
        delete_resource_rows(&mut tx, group, &deleted_resources(base, next)).await?;
        let has_released_ports =
            dedicated_ports::release_resources(&mut tx, group, &removed).await?;

        revocations::retire_replaced_secrets(&mut tx, base, next).await?;
        append_history(&mut tx, head, base, next).await?;

        tx.audit_on_commit(audit);
        tx.commit().await?;
        Ok(CommitOutcome::Committed { has_released_ports })
    }

    /// Replaces the site record. Returns `false` if it is no longer at `version`.
    ///
    /// # Errors
    ///
    /// Fails if the group was deleted or the database operation fails.
    pub async fn replace_site(
        self,
        group: GroupId,
        version: u64,
        site: &str,
        awaits_report: bool,
    ) -> Result<bool> {
        let op = "save a group's members";
        let mut tx = self
            .db
            .begin(op, WriteLock::Shared(Owner::Group(group)))
            .await?;
        let exists = ensure_row(&mut tx, group).await;
        let (mut tx, ()) = tx.continue_if_ok(exists).await?;

        let update = "UPDATE group_states SET site = $2, site_version = site_version + 1, change_id = $3, \
                      awaits_report = $5 WHERE group_id = $1 AND site_version = $4";
        let replaced = sql(op, update)
            .bind(group)
            .bind(site)
            .bind(new_change_id())
            .bind(version)
            .bind(awaits_report)
            .execute(&mut tx)
            .await?;
        if replaced == 0 {
            tx.rollback().await?;
            return Ok(false);
        }

        tx.commit().await?;
        Ok(true)
    }

    /// Returns the retained revisions up to `latest`, newest first. Revisions that the store had
    /// lost appear as one.
    pub async fn history(self, group: GroupId, latest: Revision) -> Result<Vec<HistoryRecord>> {
        let select = "SELECT * FROM config_history WHERE group_id = $1 AND revision <= $2 ORDER BY revision DESC";
        sql("read a group's config history", select)
            .bind(group)
            .bind(latest)
            .fetch_all(self.db, history_from_row)
            .await
    }
}

/// Deletes everything about a group, and retires its listen addresses.
pub(super) async fn delete(tx: &mut Transaction, group: GroupId) -> Result<()> {
    listeners::retire_group(tx, group).await?;
    for table in ["config_history", "config_entries", "group_states"] {
        sql(
            "delete a group's config",
            format!("DELETE FROM {table} WHERE group_id = $1"),
        )
        .bind(group)
        .execute(&mut *tx)
        .await?;
    }
    Ok(())
}

/// Selects the row and the later entries in one statement, so that they are consistent.
fn select_since(group: GroupId, revision: Revision) -> Statement {
    let select = "SELECT CAST(0 AS BIGINT) AS is_entry, head AS text, site, site_version, change_id, awaits_report \
        FROM group_states WHERE group_id = $1 \
        UNION ALL SELECT 1, entry, '', 0, 0, 0 FROM config_entries WHERE group_id = $1 AND revision > $2";
    sql(LOAD, select).bind(group).bind(revision)
}

fn read_group(rows: &[DbRow], known: &Arc<SignedConfig>) -> Result<StoredGroup> {
    let mut stored = StoredGroup::default();
    let mut head = None;
    let mut entries = Vec::new();
    for row in rows {
        let text = row.text("text")?;
        if row.flag("is_entry")? {
            entries.push(Arc::new(text.parse().map_err(|error| corrupt(&error))?));
            continue;
        }

        stored.site = row.text("site")?;
        stored.site_version = row.number("site_version")?;
        stored.change = row.number("change_id")?;
        stored.awaits_report = row.flag("awaits_report")?;
        // The column is empty until the group's first config change.
        head = (!text.is_empty()).then_some(text);
    }
    let Some(head) = head else {
        return Ok(stored);
    };

    let update = ConfigUpdate {
        head: head.parse().map_err(|error| corrupt(&error))?,
        entries,
    };
    stored.config = if known.version() == update.head.version {
        known.clone()
    } else {
        Arc::new(
            known
                .with_update(&update)
                .map_err(|error| corrupt(&error))?,
        )
    };
    Ok(stored)
}

fn history_from_row(row: &DbRow) -> Result<HistoryRecord> {
    Ok(HistoryRecord {
        revision: row.number("revision")?,
        author: row.text("author")?,
        at_ms: row.number("at_ms")?,
        diff: row.text("diff")?.lines().map(str::to_owned).collect(),
        replaced: serde_json::from_str(&row.text("replaced")?).map_err(|error| corrupt(&error))?,
    })
}

/// Creates the group's row if it has none. Fails if the group was deleted.
async fn ensure_row(tx: &mut Transaction, group: GroupId) -> Result<()> {
    let select = sql(
        COMMIT,
        "SELECT id FROM groups WHERE id = $1 AND deleted_s IS NULL",
    )
    .bind(group);
    let row = select.fetch_optional_row(&mut *tx).await?;
    row.ok_or_else(|| not_found("group", group))?;

    let insert =
        "INSERT INTO group_states (group_id) VALUES ($1) ON CONFLICT (group_id) DO NOTHING";
    sql(COMMIT, insert).bind(group).execute(tx).await.map(drop)
}

/// Returns the resources that `next` deletes.
fn deleted_resources(base: &SignedConfig, next: &SignedConfig) -> Vec<Name> {
    next.changed_settings(base)
        .filter_map(|setting| match setting {
            Setting::Resource(name, None) => Some(name),
            _ => None,
        })
        .collect()
}

/// Returns the resources of `base` that `next` deletes or gives another type.
fn deleted_or_retyped_resources(base: &SignedConfig, next: &SignedConfig) -> Vec<Name> {
    let mut removed = Vec::new();
    for setting in next.changed_settings(base) {
        let Setting::Resource(name, _) = setting else {
            continue;
        };
        let old = base.resource_type(&name);
        if old.is_some() && next.resource_type(&name) != old {
            removed.push(name);
        }
    }
    removed
}

async fn write_entries(
    tx: &mut Transaction,
    group: GroupId,
    base: &SignedConfig,
    next: &SignedConfig,
) -> Result<()> {
    let changed = next.changes_from(base).map(|entry| {
        (
            entry.setting.key().to_string(),
            entry.revision,
            entry.to_string(),
        )
    });

    let upsert = format!(
        "INSERT INTO config_entries (group_id, key, revision, entry) SELECT $1, r.key, r.revision, r.entry FROM {} r \
         WHERE true ON CONFLICT (group_id, key) DO UPDATE SET revision = excluded.revision, entry = excluded.entry",
        tx.rows_sql("$2", &["key", "revision BIGINT", "entry"])
    );
    sql(COMMIT, upsert)
        .bind(group)
        .bind_rows(changed)
        .execute(&mut *tx)
        .await?;

    let pruned: Vec<_> = next
        .pruned_from(base)
        .map(|entry| [entry.setting.key().to_string()])
        .collect();
    if !pruned.is_empty() {
        let keys = tx.rows_sql("$2", &["key"]);
        let delete = format!("DELETE FROM config_entries WHERE group_id = $1 AND key IN {keys}");
        sql(COMMIT, delete)
            .bind(group)
            .bind_rows(pruned)
            .execute(tx)
            .await?;
    }
    Ok(())
}

/// Deletes the metadata and the history of resources.
async fn delete_resource_rows(
    tx: &mut Transaction,
    group: GroupId,
    resources: &[Name],
) -> Result<()> {
    if resources.is_empty() {
        return Ok(());
    }

    let names = tx.rows_sql("$2", &["name"]);
    for table in ["resource_metadata", "resource_history"] {
        let delete = format!("DELETE FROM {table} WHERE group_id = $1 AND resource IN {names}");
        let rows = resources.iter().map(|name| [name]);
        sql(COMMIT, delete)
            .bind(group)
            .bind_rows(rows)
            .execute(&mut *tx)
            .await?;
    }
    Ok(())
}

async fn append_history(
    tx: &mut Transaction,
    head: &Signed<ConfigHead>,
    base: &SignedConfig,
    next: &SignedConfig,
) -> Result<()> {
    let replaced: Vec<_> = next
        .changed_settings(base)
        .map(|setting| base.setting(&setting.key()))
        .filter(Setting::is_in_document)
        .collect();
    let replaced = serde_json::to_string(&replaced).map_err(|error| corrupt(&error))?;
    let diff = next.diff_from(base).join("\n");

    let insert = "INSERT INTO config_history (group_id, revision, author, at_ms, size, diff, replaced) \
                  VALUES ($1, $2, $3, $4, $5, $6, $7)";
    sql(COMMIT, insert)
        .bind(head.group)
        .bind(head.version.revision)
        .bind(&head.author)
        .bind(head.at_ms)
        .bind((diff.len() + replaced.len()) as u64)
        .bind(diff)
        .bind(replaced)
        .execute(&mut *tx)
        .await?;

    let prune = "DELETE FROM config_history WHERE group_id = $1 AND revision IN (SELECT revision FROM (\
                 SELECT revision, ROW_NUMBER() OVER newest AS age, SUM(size) OVER newest AS total FROM config_history \
                 WHERE group_id = $1 WINDOW newest AS (ORDER BY revision DESC)) AS ranked \
        WHERE age > $2 OR (age > $4 AND total > $3))";
    sql(COMMIT, prune)
        .bind(head.group)
        .bind(MAX_HISTORY_ENTRIES)
        .bind(MAX_HISTORY_BYTES)
        .bind(MIN_HISTORY_ENTRIES)
        .execute(tx)
        .await
        .map(drop)
}

pub(crate) fn new_change_id() -> u64 {
    rand::random::<u64>() >> 1
}

fn corrupt(error: &dyn std::error::Error) -> StoreError {
    StoreError::corrupt("a group's config", error)
}
