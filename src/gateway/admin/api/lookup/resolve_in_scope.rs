//! Resolves names relative to the user's scope.
//!
//! A name never matches a record in a narrower scope, so a repeated delete cannot hit another
//! record with the same name.

use warren_core::{
    id::{CallerId, GroupId, Name, UserId},
    metadata::MetadataFilter,
};
use warren_problem::Problem;
use warren_store::{CallerRecord, GroupRecord, Scope, Selection, UserRecord};

/// Maximum number of suggestions in a "not found" error.
const MAX_SUGGESTIONS: u32 = 5;

pub(super) trait ScopedRecord: Clone {
    const KIND: &'static str;
    const ID_PREFIX: &'static str;

    /// Returns the ID and the qualified name, such as `acme/site-1/ann`.
    fn id_and_name(&self) -> (String, String);
}

/// Returns the record whose ID or qualified name is `text`. The user's own scope may be omitted
/// from the name.
pub(super) async fn find_by_scoped_name<T: ScopedRecord>(
    records: Selection<'_, T>,
    text: &str,
    user_scope: &Scope,
) -> Result<T, Problem> {
    let mut labels = vec![text.to_owned()];
    if let Some(scope) = user_scope.label() {
        labels.push(format!("{scope}/{text}"));
    }

    // Every ID is also a valid name.
    let mut found = match text.parse::<Name>() {
        Ok(id) if text.starts_with(T::ID_PREFIX) => {
            records.clone().find_by_id_or_labels(&id, &labels).await?
        }
        _ => records.clone().find_by_labels(&labels).await?,
    };

    if found.len() > 1 {
        let names: Vec<_> = found
            .iter()
            .map(T::id_and_name)
            .map(|(id, name)| format!("{name} ({id})"))
            .collect();
        return Err(Problem::ambiguous(T::KIND, text, &names));
    }
    if let Some(record) = found.pop() {
        return Ok(record);
    }

    let mut problem = Problem::not_found(T::KIND, text);
    if let Ok(suffix) = MetadataFilter::parse(&format!("/{text}"), "", &[]) {
        // Only an SSO user has a name that is not valid, and that no index covers.
        let others = match text.rsplit('/').next().unwrap_or(text).parse() {
            Ok(name) => records.named(&name),
            Err(_) => records,
        };
        let others = others
            .matching(&suffix)
            .page(None, Some(MAX_SUGGESTIONS))
            .await?;

        let names: Vec<_> = others
            .entries
            .iter()
            .map(|record| record.id_and_name().1)
            .collect();
        if !names.is_empty() {
            problem.message += &format!("; did you mean `{}`?", names.join("` or `"));
        }
    }

    Err(problem)
}

impl ScopedRecord for CallerRecord {
    const KIND: &'static str = "caller";
    const ID_PREFIX: &'static str = CallerId::PREFIX;

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl ScopedRecord for GroupRecord {
    const KIND: &'static str = "group";
    const ID_PREFIX: &'static str = GroupId::PREFIX;

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}

impl ScopedRecord for UserRecord {
    const KIND: &'static str = "user";
    const ID_PREFIX: &'static str = UserId::PREFIX;

    fn id_and_name(&self) -> (String, String) {
        (self.id.to_string(), self.label())
    }
}
