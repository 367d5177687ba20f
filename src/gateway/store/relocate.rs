//! Moves a SQLite store to another database while its gateway is running.

use std::path::Path;

use crate::{
    Result, Store,
    db::{Database, Transaction, WriteLock, sql},
    import_export::{TABLES, export_tables, import_store},
    restore::{MARK_KEY, position_file::PositionFile},
};

const OPERATION: &str = "move the store";

/// Copies this SQLite store to the empty `target`, and makes it reject changes for good. Writes wait
/// meanwhile, so `target` has every change that was ever acknowledged.
///
/// # Errors
///
/// Fails like [`import_store`]. This store then remains writable.
pub async fn move_store(store: &Store, target: &Store, own_file: &Path) -> Result<()> {
    // The position file and the mark apply only to this database, so the target could not detect an
    // earlier restore. Record one now, so that the export includes the record.
    PositionFile::new(store, own_file)
        .detect_restore(store)
        .await?;
    store.restores().detect_copy().await?;

    // Unlike after a restore, clients may still be retrying their requests.
    let tables = [&TABLES[..], &["idempotency_keys"]].concat();

    // On SQLite, every write transaction starts with `BEGIN IMMEDIATE`, whatever its `WriteLock`.
    // Other writers therefore wait until this one ends.
    let mut tx = store.database.begin(OPERATION, WriteLock::None).await?;
    reject_future_writes(&mut tx, &tables).await?;

    let mut export = export_tables(store, &tables).await?;
    // Nothing is lost, so the target must not take itself for a restored copy.
    export
        .rows
        .retain(|(table, row)| *table != "settings" || row["key"] != MARK_KEY);

    // The triggers commit only after the import has succeeded.
    let imported = import_store(target, &export).await;
    let (tx, _) = tx.continue_if_ok(imported).await?;
    tx.commit().await
}

/// Creates triggers that abort every change to `tables` once `tx` has committed.
async fn reject_future_writes(tx: &mut Transaction, tables: &[&str]) -> Result<()> {
    for table in tables {
        for event in ["INSERT", "UPDATE", "DELETE"] {
            let name = trigger_name(table, event);
            let trigger = format!(
                "CREATE TRIGGER {name} BEFORE {event} ON {table} \
                 BEGIN SELECT RAISE(ABORT, 'the store has moved to another database'); END"
            );
            sql(OPERATION, trigger).execute(&mut *tx).await?;
        }
    }

    Ok(())
}

fn trigger_name(table: &str, event: &str) -> String {
    format!("moved_{table}_{event}")
}

/// Returns whether [`move_store`] has succeeded for this store.
pub async fn has_moved(store: &Store) -> Result<bool> {
    is_moved(&store.database).await
}

pub(crate) async fn is_moved(db: &Database) -> Result<bool> {
    if !db.is_sqlite() {
        return Ok(false);
    }

    // The triggers commit together, so one stands for all.
    let name = trigger_name("settings", "INSERT");
    let text = format!("SELECT name FROM sqlite_schema WHERE name = '{name}'");
    let trigger = sql(OPERATION, text).fetch_optional_row(db).await?;
    Ok(trigger.is_some())
}
