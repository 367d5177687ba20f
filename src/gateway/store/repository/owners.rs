//! Which setup file owns each declared object.

use std::collections::BTreeMap;

use warren_core::id::CustomerId;

use super::OwnerRepository;
use crate::{
    OwnedKey, Result, SetupOwner,
    db::{DbRow, Statement, sql},
};

/// Number of keys that one transaction writes, which keeps other writers waiting only briefly.
const KEYS_PER_WRITE: usize = 256;

impl OwnerRepository<'_> {
    /// Lists the IDs of the objects of which `owner` has any part. Some may no longer exist.
    pub async fn list_objects_of(self, owner: &SetupOwner) -> Result<Vec<String>> {
        let text = "SELECT DISTINCT object FROM owners WHERE customer = $1 AND name = $2";
        bind_owner(sql("list owned objects", text), owner)
            .fetch_all(self.db, |row| row.text("object"))
            .await
    }

    /// Returns the owners of the objects with these IDs, and of their parts.
    pub async fn find(self, objects: Vec<String>) -> Result<BTreeMap<OwnedKey, SetupOwner>> {
        let query = sql("read owners", "SELECT * FROM owners WHERE object IN (?)");
        let found = query.fetch_by_keys(self.db, objects, entry_from_row);
        Ok(found.await?.into_iter().collect())
    }

    /// Counts the keys that the setup files of a customer's own users have.
    pub async fn count_of_customer(self, customer: CustomerId) -> Result<u32> {
        let text = "SELECT count(*) AS count FROM owners WHERE customer = $1";
        let query = sql("count owned objects", text).bind(customer);
        let count = query.fetch_optional(self.db, |row| row.number("count"));
        Ok(count.await?.unwrap_or_default())
    }

    /// Gives `keys` to `owner`, regardless of their current owner. This may take several transactions.
    pub async fn claim(self, owner: &SetupOwner, keys: &[OwnedKey]) -> Result<()> {
        for keys in keys.chunks(KEYS_PER_WRITE) {
            let text = format!(
                "INSERT INTO owners (customer, name, object, part) VALUES {} \
                 ON CONFLICT (object, part) DO UPDATE SET customer = $1, name = $2",
                placeholders("$1, $2, ", keys.len())
            );
            let insert = bind_owner(sql("record an owner", text), owner);
            bind_keys(insert, keys).execute(self.db).await?;
        }
        Ok(())
    }

    /// Takes `keys` from `owner`, if it still has them. This may take several transactions.
    pub async fn release(self, owner: &SetupOwner, keys: &[OwnedKey]) -> Result<()> {
        for keys in keys.chunks(KEYS_PER_WRITE) {
            let text = format!(
                "DELETE FROM owners WHERE customer = $1 AND name = $2 AND (object, part) IN (VALUES {})",
                placeholders("", keys.len())
            );
            let delete = bind_owner(sql("remove an owner", text), owner);
            bind_keys(delete, keys).execute(self.db).await?;
        }
        Ok(())
    }
}

/// Returns `count` rows, each with `prefix` and the two parameters of a key. They start at `$3`.
fn placeholders(prefix: &str, count: usize) -> String {
    let rows: Vec<_> = (0..count)
        .map(|index| format!("({prefix}${}, ${})", 2 * index + 3, 2 * index + 4))
        .collect();
    rows.join(", ")
}

fn bind_owner(statement: Statement, owner: &SetupOwner) -> Statement {
    let customer = owner.customer.map(|id| id.to_string());
    statement
        .bind(customer.unwrap_or_default())
        .bind(&owner.name)
}

fn bind_keys(statement: Statement, keys: &[OwnedKey]) -> Statement {
    keys.iter().fold(statement, |statement, key| {
        statement.bind(&key.object).bind(&key.part)
    })
}

fn entry_from_row(row: &DbRow) -> Result<(OwnedKey, SetupOwner)> {
    let key = OwnedKey {
        object: row.text("object")?,
        part: row.text("part")?,
    };
    let is_global = row.text("customer")?.is_empty();
    let owner = SetupOwner {
        customer: (!is_global).then(|| row.parse("customer")).transpose()?,
        name: row.text("name")?,
    };
    Ok((key, owner))
}
