//! Warns a user who changes by hand what a setup file owns.

use warren_problem::Problem;
use warren_store::OwnedKey;

use super::ScopedApi;

/// Adds a warning to the response if a setup file owns the object with this ID, or any part of it.
/// `kind` and `label` name the object.
pub(crate) async fn warn_if_owned(
    api: &ScopedApi,
    kind: &str,
    label: &str,
    id: impl ToString,
) -> Result<(), Problem> {
    warn_if_part_is_owned(api, kind, label, id, |_| true).await
}

/// Like [`warn_if_owned`], for the parts that `is_changed` selects.
pub(crate) async fn warn_if_part_is_owned(
    api: &ScopedApi,
    kind: &str,
    label: &str,
    id: impl ToString,
    is_changed: impl Fn(&OwnedKey) -> bool,
) -> Result<(), Problem> {
    let objects = vec![id.to_string()];
    let store = api.store.unscoped();
    let owners = store.owners().find(objects).await?;
    let Some((key, owner)) = owners.iter().find(|(key, _)| is_changed(key)) else {
        return Ok(());
    };

    let subject = match key.resource_name() {
        Some(resource) => format!("resource `{label}/{resource}`"),
        None => format!("{kind} `{label}`"),
    };
    // The warning is sent as a header, which must be ASCII.
    let owner = owner.name.replace(|c: char| !c.is_ascii(), "?");
    api.warning.get_or_init(|| {
        format!("{subject} is managed by the setup file `{owner}`; applying that file again can undo this change")
    });
    Ok(())
}
