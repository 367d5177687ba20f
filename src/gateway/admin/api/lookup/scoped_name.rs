//! Resolves names relative to the user's scope.
//!
//! A name never matches a record in a narrower scope, so a repeated delete cannot hit another record with the
//! same name.

use warren_store::{CallerRecord, GroupRecord, Scope, UserRecord};

use crate::error::Problem;

/// Maximum number of suggestions in a "not found" error.
const HINTS_MAX: usize = 5;

pub(super) trait Named {
    const KIND: &'static str;

    /// Returns the ID and the qualified name, such as `acme/site-1/ann`.
    fn names(&self) -> (String, String);
}

/// Returns the record whose ID or qualified name is `text`. The user's own scope may be omitted from the
/// name.
pub(super) fn pick<T: Named>(all: Vec<T>, text: &str, own: &Scope) -> Result<T, Problem> {
    let ending = format!("/{text}");
    let within = own.label().map(|own| own + &ending);
    let (mut found, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|record| {
        let (id, name) = record.names();
        id == text || name == text || Some(name) == within
    });
    if found.len() > 1 {
        let names = found.iter().map(T::names).map(|(id, name)| format!("{name} ({id})"));
        return Err(Problem::ambiguous(T::KIND, text, &names.collect::<Vec<_>>()));
    }
    found.pop().ok_or_else(|| {
        let names = others.iter().map(|record| record.names().1);
        let namesakes: Vec<_> = names.filter(|name| name.ends_with(&ending)).take(HINTS_MAX).collect();
        let mut problem = Problem::unknown(T::KIND, text);
        if !namesakes.is_empty() {
            problem.message += &format!(
                "; did you mean {}?",
                namesakes.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(" or ")
            );
        }
        problem
    })
}

impl Named for CallerRecord {
    const KIND: &'static str = "caller";

    fn names(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl Named for GroupRecord {
    const KIND: &'static str = "group";

    fn names(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl Named for UserRecord {
    const KIND: &'static str = "user";

    fn names(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}
