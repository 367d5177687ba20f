//! Resolves names relative to the user's scope.
//!
//! A name never matches a record in a narrower scope, so a repeated delete cannot hit another
//! record with the same name.

use warren_store::{CallerRecord, GroupRecord, Scope, UserRecord};

use crate::error::Problem;

/// Maximum number of suggestions in a "not found" error.
const MAX_SUGGESTIONS: usize = 5;

pub(super) trait ScopedRecord {
    const KIND: &'static str;

    /// Returns the ID and the qualified name, such as `acme/site-1/ann`.
    fn id_and_name(&self) -> (String, String);
}

/// Returns the record whose ID or qualified name is `text`. The user's own scope may be omitted
/// from the name.
pub(super) fn find_by_scoped_name<T: ScopedRecord>(
    records: Vec<T>,
    text: &str,
    user_scope: &Scope,
) -> Result<T, Problem> {
    let suffix = format!("/{text}");
    let qualified = user_scope.label().map(|user_scope| user_scope + &suffix);
    let (mut found, others): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| {
        let (id, name) = record.id_and_name();
        id == text || name == text || Some(name) == qualified
    });
    if found.len() > 1 {
        let names = found
            .iter()
            .map(T::id_and_name)
            .map(|(id, name)| format!("{name} ({id})"));
        return Err(Problem::ambiguous(
            T::KIND,
            text,
            &names.collect::<Vec<_>>(),
        ));
    }
    found.pop().ok_or_else(|| {
        let names = others.iter().map(|record| record.id_and_name().1);
        let suggestions: Vec<_> = names
            .filter(|name| name.ends_with(&suffix))
            .take(MAX_SUGGESTIONS)
            .collect();
        let mut problem = Problem::not_found(T::KIND, text);
        if !suggestions.is_empty() {
            problem.message += &format!("; did you mean `{}`?", suggestions.join("` or `"));
        }
        problem
    })
}

impl ScopedRecord for CallerRecord {
    const KIND: &'static str = "caller";

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl ScopedRecord for GroupRecord {
    const KIND: &'static str = "group";

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl ScopedRecord for UserRecord {
    const KIND: &'static str = "user";

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}
