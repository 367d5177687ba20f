//! Divides a plan among customers, so that one can be skipped without the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use warren_api::v1::{AppliedChange, ObjectKind};
use warren_core::id::GroupId;
use warren_store::{CallerRecord, CustomerRef, ResourceGrant, Scope, UserRecord};

use super::{CurrentState, Operation, Step};
use crate::conflicts::Section;

/// The section of each object that a plan concerns.
#[derive(Default)]
pub struct ObjectSections {
    by_id: BTreeMap<String, Section>,
    /// The labels of the groups that the plan creates.
    new_groups: BTreeMap<GroupId, String>,
}

impl ObjectSections {
    pub(super) fn new(current: &CurrentState, steps: &[Step]) -> Self {
        let mut by_id = BTreeMap::new();
        for customer in &current.customers {
            by_id.insert(
                customer.id.to_string(),
                Section::Customer(customer.name.clone()),
            );
        }
        for group in current.groups.iter().map(|group| &group.record) {
            by_id.insert(group.id.to_string(), of_owner(group.customer.as_ref()));
        }
        for caller in &current.callers {
            by_id.insert(caller.id.to_string(), of_scope(&caller.scope));
        }
        for user in &current.users {
            by_id.insert(user.id.to_string(), of_scope(&user.scope));
        }
        for webhook in &current.webhooks {
            by_id.insert(webhook.id.to_string(), of_owner(webhook.customer.as_ref()));
        }
        by_id.extend(steps.iter().filter_map(|step| step.operation.object()));

        let new_groups = steps.iter().filter_map(|step| match &step.operation {
            Operation::CreateGroup(group) => Some((group.id, group.label())),
            _ => None,
        });
        Self {
            by_id,
            new_groups: new_groups.collect(),
        }
    }

    pub fn get(&self, id: impl ToString) -> Option<&Section> {
        self.by_id.get(&id.to_string())
    }

    /// Returns what is left of `step` without the `skipped` sections.
    pub fn narrow(&self, mut step: Step, skipped: &BTreeSet<Section>) -> Option<Step> {
        let (Operation::Claim(_, keys) | Operation::Release(_, keys)) = &mut step.operation else {
            let is_skipped = step
                .operation
                .section()
                .is_some_and(|it| skipped.contains(&it));
            return if is_skipped {
                None
            } else {
                self.drop_missing_grants(step, skipped)
            };
        };

        // An object that is missing here no longer exists.
        keys.retain(|key| self.get(&key.object).is_none_or(|it| !skipped.contains(it)));
        step.changes
            .retain(|change| !skipped.contains(&of_change(change)));
        (!keys.is_empty()).then_some(step)
    }

    /// Leaves out a caller's grants of groups that a `skipped` section was to create.
    fn drop_missing_grants(&self, mut step: Step, skipped: &BTreeSet<Section>) -> Option<Step> {
        let (Operation::CreateCaller(caller, _) | Operation::UpdateCaller(caller, _)) =
            &mut step.operation
        else {
            return Some(step);
        };

        let missing: BTreeMap<_, _> = caller
            .allow
            .iter()
            .filter_map(|grant| Some((grant.group, self.skipped_new_group(grant.group, skipped)?)))
            .collect();
        caller
            .allow
            .retain(|grant| !missing.contains_key(&grant.group));

        let added_lines: Vec<_> = missing
            .values()
            .map(|label| format!("+ {}", grant_prefix(label)))
            .collect();
        for change in &mut step.changes {
            change
                .diff
                .retain(|line| !added_lines.iter().any(|start| line.starts_with(start)));
        }

        let is_update = matches!(step.operation, Operation::UpdateCaller(..));
        let is_idle = is_update && step.changes.iter().all(|change| change.diff.is_empty());
        if is_idle { None } else { Some(step) }
    }

    /// Returns the label of `group` if one of the `skipped` sections was to create it.
    fn skipped_new_group(&self, group: GroupId, skipped: &BTreeSet<Section>) -> Option<&str> {
        let label = self.new_groups.get(&group)?;
        let section = self.get(group)?;
        skipped.contains(section).then_some(label.as_str())
    }
}

impl Operation {
    /// Returns `None` for a change of owner, which concerns any number of sections.
    pub fn section(&self) -> Option<Section> {
        self.object().map(|(_, section)| section)
    }

    /// Returns the ID and the section of the object that the operation changes.
    fn object(&self) -> Option<(String, Section)> {
        Some(match self {
            Self::Claim(..) | Self::Release(..) => return None,
            Self::CreateCustomer(customer)
            | Self::UpdateCustomer(customer, _)
            | Self::DeleteCustomer(customer) => (
                customer.id.to_string(),
                Section::Customer(customer.name.clone()),
            ),
            Self::CreateGroup(group)
            | Self::UpdateGroup(group, _)
            | Self::UpdateResourceMetadata(group, _)
            | Self::SetServiceAccounts(group, _)
            | Self::SetConfig { group, .. }
            | Self::DeleteGroup(group) => (group.id.to_string(), of_owner(group.customer.as_ref())),
            Self::CreateCaller(caller, _)
            | Self::UpdateCaller(caller, _)
            | Self::DeleteCaller(caller)
            | Self::DeleteRenamedCaller(caller) => (caller.id.to_string(), of_scope(&caller.scope)),
            Self::CreateUser(user) | Self::UpdateUser(user) | Self::DeleteUser(user) => {
                (user.id.to_string(), of_scope(&user.scope))
            }
            Self::CreateWebhook(webhook)
            | Self::UpdateWebhook(webhook, ..)
            | Self::DeleteWebhook(webhook) => {
                (webhook.id.to_string(), of_owner(webhook.customer.as_ref()))
            }
        })
    }
}

/// Returns the text with which a caller's diff introduces a grant of one of `group`'s resources.
pub(super) fn grant_prefix(group: impl fmt::Display) -> String {
    format!("allow {group}/")
}

/// Returns `new` without the access that `old` lacks, or `None` if `old` loses nothing. Replacing a
/// token takes access away.
pub(super) fn narrow_caller(old: &CallerRecord, new: &CallerRecord) -> Option<CallerRecord> {
    let is_rotation = new.token_hash != old.token_hash;
    let is_shortened = expires_sooner(new.expires_s, old.expires_s);
    if !is_rotation && !is_shortened && old.allow.iter().all(|grant| allows(new, grant)) {
        return None;
    }

    let mut narrowed = new.clone();
    narrowed.allow.retain(|grant| allows(old, grant));
    for grant in &old.allow {
        if allows(new, grant) && !allows(&narrowed, grant) {
            narrowed.allow.push(grant.clone());
        }
    }

    if !is_rotation && !is_shortened {
        narrowed.expires_s = old.expires_s;
    }
    Some(narrowed)
}

fn allows(caller: &CallerRecord, grant: &ResourceGrant) -> bool {
    caller.allow.iter().any(|held| held.includes(grant))
}

/// Returns whether `old` loses anything. Unlike a caller, a user depends on no other step, so the
/// whole update can come first.
pub(super) fn narrows_user(old: &UserRecord, new: &UserRecord) -> bool {
    new.token.hash != old.token.hash
        || new.role < old.role
        || expires_sooner(new.token.expires_s, old.token.expires_s)
}

fn expires_sooner(new_s: Option<u64>, old_s: Option<u64>) -> bool {
    match (new_s, old_s) {
        (Some(new_s), Some(old_s)) => new_s < old_s,
        (Some(_), None) => true,
        (None, _) => false,
    }
}

fn of_owner(customer: Option<&CustomerRef>) -> Section {
    Section::of(customer.map(|customer| &customer.name))
}

pub(super) fn of_scope(scope: &Scope) -> Section {
    match scope {
        Scope::All => Section::Global,
        Scope::Customer(customer) => of_owner(Some(customer)),
        Scope::Group(group) => of_owner(group.customer.as_ref()),
    }
}

/// Returns the section of a change. The name of an object that has a customer starts with
/// `CUSTOMER/`, and that of a resource ends with `GROUP/RESOURCE`.
fn of_change(change: &AppliedChange) -> Section {
    let parts: Vec<_> = change.name.split('/').collect();
    let customer = match (change.kind(), parts.as_slice()) {
        (ObjectKind::Resource, [_group, _resource]) => return Section::Global,
        (ObjectKind::Customer, [customer, ..]) | (_, [customer, _, ..]) => customer,
        _ => return Section::Global,
    };

    customer.parse().map_or(Section::Global, Section::Customer)
}
