//! Names that count from the scope of who asks. A call that is repeated must not find a namesake of what it has deleted.

use warren_store::{CallerRecord, GroupRecord, Scope, UserRecord};

use crate::error::Problem;

/// Namesakes that an error lists.
const HINTS_MAX: usize = 5;

pub(super) trait Named {
    const KIND: &'static str;

    /// The id and the whole name, such as `acme/site-1/ann`.
    fn names(&self) -> (String, String);
}

/// The record with this id or whole name. The user who asks may leave out the own scope, and no more.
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
