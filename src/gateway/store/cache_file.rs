//! The file in which a gateway keeps a copy of a shared store, for outages of the database.
//!
//! It is a log in JSON Lines. All rows come first, and then one batch for each round of changes:
//!
//! ```text
//! {"table":"callers","key":"clr-…"}        the rows with this key are deleted, or follow
//! {"table":"callers","row":{"id":"clr-…",…}}
//! {"read_s":1800000000}                    the end of a batch, and when the copy was current
//! ```
//! Keys in it are encrypted with the operator key, and tokens are only hashes. The file is loaded
//! into memory only when the database fails.

use futures_util::future::join_all;

use crate::{
    Changes, Keys, Result, Store, Table,
    db::{
        DbRow, SqlValue,
        copy_log::{COPIED_TABLES, LogLine, format_row, key_column},
        sql,
    },
    import_export::export_tables,
};

/// Reads the rows that have changed as lines of the log, or all rows without `changes`.
pub(crate) async fn copy_rows(store: &Store, changes: Option<&Changes>) -> Result<String> {
    let mut text = String::new();
    let Some(changes) = changes else {
        let export = export_tables(
            store,
            &Vec::from_iter(COPIED_TABLES.iter().map(<&str>::from)),
        )
        .await?;
        text.extend(
            export
                .rows
                .into_iter()
                .map(|(table, row)| format_row(table, row)),
        );
        return Ok(text);
    };
    let mut tables = COPIED_TABLES.to_vec();
    tables.retain(|table| changes.affects(*table));
    // A lease changes two tables. More reads at once would only open more connections.
    for pair in tables.chunks(2) {
        let mut reads = Vec::new();
        for &table in pair {
            reads.push(copy_changed_rows(store, table, changes));
        }
        for rows in join_all(reads).await {
            text += &rows?;
        }
    }
    Ok(text)
}

async fn copy_changed_rows(store: &Store, table: Table, changes: &Changes) -> Result<String> {
    let mut text = String::new();
    let name: &str = table.into();
    if let Keys::Only(keys) = changes.keys::<String>(table) {
        let mut values = Vec::<SqlValue>::new();
        for key in keys {
            values.push(match table {
                Table::Ports => key.parse::<u64>().ok().into(),
                _ => key.as_str().into(),
            });
            let table = name.to_owned();
            text += &LogLine::Delete { table, key }.to_text();
        }
        let select = format!("SELECT * FROM {name} WHERE {} IN (?)", key_column(table));
        let read = |row: &DbRow| Ok(format_row(name, row.to_json()?));
        text.extend(
            sql("copy the store", select)
                .fetch_by_keys(&store.database, values, read)
                .await?,
        );
    }
    Ok(text)
}
