//! What a change of owner needs, and how it is shown.

use std::collections::BTreeMap;

use warren_api::v1::{AppliedChange, ChangeAction, ObjectKind};
use warren_core::id::{CallerId, CustomerId, GroupId, UserId, WebhookId};
use warren_store::OwnedKey;

use super::{CurrentState, Step, change};

/// Returns the API method whose permission it takes to remove `key`, or `None` if it is not an ID.
pub(super) fn method_to_remove(key: &OwnedKey) -> Option<&'static str> {
    let (of_object, of_part) = match key.object.as_str() {
        id if id.parse::<CustomerId>().is_ok() => ("Customers/Delete", "Customers/Update"),
        id if id.parse::<GroupId>().is_ok() => ("Groups/Delete", "Config/Set"),
        id if id.parse::<CallerId>().is_ok() => return Some("Callers/Delete"),
        id if id.parse::<UserId>().is_ok() => return Some("Users/Delete"),
        id if id.parse::<WebhookId>().is_ok() => return Some("Webhooks/Delete"),
        _ => return None,
    };
    Some(if key.part.is_empty() {
        of_object
    } else {
        of_part
    })
}

/// Returns a change with `line` for each existing object that has one of `keys`, and is not in
/// `steps`.
pub(super) fn describe_owner_changes(
    current: &CurrentState,
    steps: &[Step],
    keys: &[OwnedKey],
    line: &str,
) -> Vec<AppliedChange> {
    let objects = index_objects(current);
    let mut diffs = BTreeMap::<_, Vec<_>>::new();
    for key in keys {
        let Some((kind, label)) = objects.get(&key.object) else {
            continue;
        };

        let subject = match key.resource_name() {
            Some(resource) => (ObjectKind::Resource, format!("{label}/{resource}")),
            None => (*kind, label.clone()),
        };
        diffs
            .entry(subject)
            .or_default()
            .push(match key.setting_name() {
                Some(setting) => format!("{line} of {setting}"),
                None => line.to_owned(),
            });
    }

    for shown in steps.iter().flat_map(|step| &step.changes) {
        diffs.remove(&(shown.kind(), shown.name.clone()));
    }

    diffs
        .into_iter()
        .map(|((kind, name), diff)| change(ChangeAction::Update, kind, name, diff))
        .collect()
}

/// Returns the kind and label of each object, by ID.
fn index_objects(current: &CurrentState) -> BTreeMap<String, (ObjectKind, String)> {
    let mut objects = BTreeMap::new();
    for customer in &current.customers {
        objects.insert(
            customer.id.to_string(),
            (ObjectKind::Customer, customer.name.to_string()),
        );
    }
    for group in current.groups.iter().map(|group| &group.record) {
        objects.insert(group.id.to_string(), (ObjectKind::Group, group.label()));
    }
    for caller in &current.callers {
        objects.insert(caller.id.to_string(), (ObjectKind::Caller, caller.label()));
    }
    for user in &current.users {
        objects.insert(user.id.to_string(), (ObjectKind::User, user.label()));
    }
    for webhook in &current.webhooks {
        objects.insert(
            webhook.id.to_string(),
            (ObjectKind::Webhook, webhook.label()),
        );
    }
    objects
}
