//! Moves a SQLite store to another database while its gateway is running.

use std::path::Path;

use crate::{
    Result, Store,
    db::{Database, WriteLock, sql},
    import_export::{TABLES, export_tables, import_store},
    restore::position_file::PositionFile,
};

const OPERATION: &str = "move the store";

/// Copies this SQLite store to the empty `target`, and makes it reject changes for good. Writes wait
/// meanwhile, so `target` has every change that was ever acknowledged.
///
/// # Errors
///
/// Fails like [`import_store`]. This store then remains writable.
pub async fn move_store(store: &Store, target: &Store, own_file: &Path) -> Result<()> {
    // The signs of an earlier restore do not move along.
    PositionFile::new(store, own_file)
        .detect_restore(store)
        .await?;
    store.restores().detect_copy().await?;

    // Unlike after a restore, clients may still be retrying their requests.
    let tables = [&TABLES[..], &["idempotency_keys"]].concat();
    let mut tx = store.database.begin(OPERATION, WriteLock::None).await?;

    // The triggers commit only after the import has succeeded.
    for table in &tables {
        for event in ["INSERT", "UPDATE", "DELETE"] {
            let trigger = format!(
                "CREATE TRIGGER moved_{table}_{event} BEFORE {event} ON {table} \
                 BEGIN SELECT RAISE(ABORT, 'the store has moved to another database'); END"
            );
            sql(OPERATION, trigger).execute(&mut tx).await?;
        }
    }

    let mut export = export_tables(store, &tables).await?;
    // Nothing is lost, so the target must not take itself for a restored copy.
    export
        .rows
        .retain(|(table, row)| *table != "settings" || row["key"] != "mark");

    let imported = import_store(target, &export).await;
    tx.continue_if_ok(imported).await?.0.commit().await
}

/// Returns whether [`move_store`] has succeeded for this store.
pub async fn has_moved(store: &Store) -> Result<bool> {
    is_moved(&store.database).await
}

pub(crate) async fn is_moved(db: &Database) -> Result<bool> {
    if !db.is_sqlite() {
        return Ok(false);
    }
    let text = "SELECT name FROM sqlite_schema WHERE name = 'moved_settings_INSERT'";
    let trigger = sql(OPERATION, text).fetch_optional_row(db);
    Ok(trigger.await?.is_some())
}
