//! Compares a document with the current state, and decides which changes to make. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use warren_alerting::sender::WebhookSender;
use warren_api::v1::{AppliedChange, ChangeAction, ObjectKind};
use warren_core::{
    id::{CallerId, CustomerId, GroupId, Name},
    metadata::{Metadata, MetadataUpdate},
    settings::config_reader::ProblemCollector,
};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_gateway_config::config::GatewayConfig;
use warren_store::{
    CallerRecord, Credential, CustomerRecord, CustomerRef, GroupRecord, OwnedKey, PortOwner,
    RevocationJournal, Scope, SetupOwner, UserRecord, WebhookChange, WebhookRecord,
};

use crate::{
    ResourceMetadata,
    conflicts::{Conflicts, Section},
    document::{DeclaredCustomer, DeclaredMetadata, ScopedName, SetupDocument},
    ownership::{Authority, Ownership},
    patch::{ConfigPatch, ConfigTree},
    rules::NAME_IS_ID,
};

mod callers;
mod groups;
mod owner_changes;
mod ports;
mod sections;
#[cfg(test)]
mod tests;
mod users;
mod webhooks;

use owner_changes::{describe_owner_changes, method_to_remove};
pub use sections::ObjectSections;

const TOKEN_IN_USE: &str = "another caller or user has the same token";

/// What exists in the user's scope, as far as the document concerns it.
#[derive(Default)]
pub struct CurrentState {
    pub customers: Vec<CustomerRecord>,
    pub groups: Vec<GroupSetup>,
    pub callers: Vec<CallerRecord>,
    pub locked_callers: BTreeSet<CallerId>,
    pub users: Vec<UserRecord>,
    pub webhooks: Vec<WebhookRecord>,
    /// The owners of these objects, and all that the document's owner has.
    pub owners: BTreeMap<OwnedKey, SetupOwner>,
    /// The IDs of the customers and groups that have left the document, but have secrets or
    /// credentials that it does not own.
    pub occupied: BTreeSet<String>,
    /// When the access of the user who applies the document ends, if it declares users.
    pub own_expiry_s: Option<u64>,
    /// The hashes of those declared tokens that a user has, or a caller that is not in `callers`.
    pub other_tokens: BTreeSet<[u8; 32]>,
    pub revocations: RevocationJournal,
    pub resource_metadata: ResourceMetadata,
}

#[derive(Clone)]
pub struct GroupSetup {
    pub record: GroupRecord,
    pub config: ConfigTree,
    pub listen: BTreeMap<Name, SocketAddr>,
    pub service_accounts: Vec<ServiceAccountRule>,
    pub agent_count: usize,
    /// Whether a change would have to wait for the group.
    pub is_offline: bool,
}

pub enum Operation {
    Claim(SetupOwner, Vec<OwnedKey>),
    Release(SetupOwner, Vec<OwnedKey>),
    CreateCustomer(CustomerRecord),
    UpdateCustomer(CustomerRecord, MetadataUpdate),
    CreateGroup(GroupRecord),
    /// Saves a group's metadata and expected number of agents.
    UpdateGroup(GroupRecord, MetadataUpdate),
    UpdateResourceMetadata(GroupRecord, BTreeMap<Name, MetadataUpdate>),
    SetServiceAccounts(GroupRecord, Vec<ServiceAccountRule>),
    /// `listen` has the addresses that change.
    SetConfig {
        group: GroupRecord,
        patch: ConfigPatch,
        listen: BTreeMap<Name, SocketAddr>,
    },
    /// Creates a caller with the declared token, or else a generated one.
    CreateCaller(CallerRecord, Option<String>),
    /// Saves a caller, with its token if that has changed.
    UpdateCaller(CallerRecord, Option<String>),
    DeleteCaller(CallerRecord),
    /// Deletes a caller whose token the document gives to another one.
    DeleteRenamedCaller(CallerRecord),
    DeleteGroup(GroupRecord),
    DeleteCustomer(CustomerRecord),
    CreateUser(UserRecord),
    /// Saves a user's role, token and expiration time.
    UpdateUser(UserRecord),
    DeleteUser(UserRecord),
    CreateWebhook(WebhookRecord),
    /// Changes a webhook, and rotates to the encrypted signing secret if there is one.
    UpdateWebhook(WebhookRecord, WebhookChange, Option<String>),
    DeleteWebhook(WebhookRecord),
}

/// An operation, and how it is shown to the user.
pub struct Step {
    pub operation: Operation,
    pub changes: Vec<AppliedChange>,
    /// Whether it only takes access away. It then comes first, and runs even if its customer is
    /// skipped.
    pub removes_access: bool,
}

/// A port that a resource is to get.
pub struct PortClaim {
    pub path: String,
    pub owner: PortOwner,
    pub address: SocketAddr,
    /// The resource that gives up the port in the same document.
    pub previous_owner: Option<(GroupId, Name)>,
}

#[derive(Default)]
pub struct SetupPlan {
    /// The customers whose resources are granted to callers without a customer.
    pub granted_sections: BTreeSet<Section>,
    pub steps: Vec<Step>,
    pub sections: ObjectSections,
    pub ports: Vec<PortClaim>,
    /// The labels of the declared groups.
    pub groups: BTreeMap<GroupId, String>,
    pub warnings: Vec<String>,
    /// The paths of the declared tokens that have been revoked. The steps do without them.
    pub revoked_tokens: Vec<String>,
    /// Whose file the document is.
    pub owner: Option<SetupOwner>,
}

pub struct Planner<'a> {
    pub current: &'a CurrentState,
    pub user: &'a UserRecord,
    /// Returns why `user` may not call an API method, if that is so.
    pub denial_reason: &'a dyn Fn(&str) -> Option<String>,
    pub config: &'a GatewayConfig,
    pub sender: &'a WebhookSender,
    pub owner: Option<&'a SetupOwner>,
    pub take_over: bool,
    /// Whether the declared objects also lose the resources and settings that nobody owns.
    pub prune: bool,
    pub now_s: u64,
    /// The document's own errors, which reject all of it.
    pub problems: &'a ProblemCollector,
    pub conflicts: &'a Conflicts,
}

/// The state after the steps so far.
struct Draft<'a> {
    plan: SetupPlan,
    ownership: Ownership<'a>,
    /// The groups that exist, by label.
    current_groups: BTreeMap<String, &'a GroupSetup>,
    customers: BTreeMap<Name, CustomerRecord>,
    /// The groups that the document declares, and later also those that it leaves alone.
    groups: Vec<GroupSetup>,
    /// The position in `groups` of each label.
    group_positions: BTreeMap<String, usize>,
    /// The label of each group that exists or is declared.
    group_labels: BTreeMap<GroupId, String>,
    /// By the label of their scope and their name.
    callers: BTreeMap<(Option<String>, Name), Vec<CallerRecord>>,
    token_hashes: BTreeSet<[u8; 32]>,
}

impl Draft<'_> {
    /// Returns the metadata that the object or resource `key` is to have.
    fn resolve_metadata(
        &mut self,
        path: &str,
        key: &OwnedKey,
        declared: &DeclaredMetadata,
        current: &Metadata,
        prune: bool,
    ) -> Metadata {
        let owned = &mut self.ownership;
        let DeclaredMetadata {
            display_name,
            external_id,
            labels,
        } = declared;
        Metadata {
            display_name: owned.resolve(
                path,
                (key, "display_name"),
                display_name.as_ref(),
                &current.display_name,
                prune,
            ),
            external_id: owned.resolve(
                path,
                (key, "external_id"),
                external_id.as_ref(),
                &current.external_id,
                prune,
            ),
            labels: owned.resolve(
                path,
                (key, "labels"),
                labels.as_ref(),
                &current.labels,
                prune,
            ),
        }
    }

    /// Warns about a customer or group that has left the document, but is still in use. It loses
    /// its owner, so it is not deleted later either, when nobody would expect that.
    fn warn_kept(&mut self, subject: &str) {
        self.plan.warnings.push(format!(
            "{subject} is no longer declared, but is kept because it has agents or objects that this file does not own"
        ));
    }

    fn group(&self, label: &str) -> Option<&GroupSetup> {
        self.groups.get(*self.group_positions.get(label)?)
    }

    fn add_group(&mut self, group: GroupSetup) {
        self.group_positions
            .insert(group.record.label(), self.groups.len());
        self.group_labels
            .insert(group.record.id, group.record.label());
        self.groups.push(group);
    }
}

impl Operation {
    /// The API method whose permission the operation needs, and under whose name it is audited.
    pub const fn method(&self) -> &'static str {
        match self {
            Self::CreateCustomer(_) => "Customers/Create",
            Self::UpdateCustomer(..) => "Customers/Update",
            Self::CreateGroup(_) => "Groups/Create",
            Self::UpdateGroup(..) => "Groups/Update",
            Self::UpdateResourceMetadata(..) => "Resources/Update",
            Self::Claim(..) | Self::Release(..) | Self::SetServiceAccounts(..) => "Config/Apply",
            Self::SetConfig { .. } => "Config/Set",
            Self::CreateCaller(..) => "Callers/Create",
            Self::UpdateCaller(..) => "Callers/Update",
            Self::DeleteCaller(_) | Self::DeleteRenamedCaller(_) => "Callers/Delete",
            Self::DeleteGroup(_) => "Groups/Delete",
            Self::DeleteCustomer(_) => "Customers/Delete",
            Self::CreateUser(_) => "Users/Create",
            Self::UpdateUser(_) => "Users/Renew",
            Self::DeleteUser(_) => "Users/Delete",
            Self::CreateWebhook(_) => "Webhooks/Create",
            Self::UpdateWebhook(..) => "Webhooks/Update",
            Self::DeleteWebhook(_) => "Webhooks/Delete",
        }
    }

    const fn phase(&self) -> Phase {
        match self {
            Self::Claim(..) => Phase::Claim,
            Self::CreateCustomer(_) | Self::UpdateCustomer(..) => Phase::SaveCustomers,
            Self::CreateGroup(_) | Self::UpdateGroup(..) => Phase::SaveGroups,
            Self::DeleteCaller(_)
            | Self::DeleteRenamedCaller(_)
            | Self::DeleteUser(_)
            | Self::DeleteWebhook(_) => Phase::DeleteCredentials,
            Self::SetConfig { .. } => Phase::SetConfig,
            Self::UpdateResourceMetadata(..)
            | Self::CreateCaller(_, Some(_))
            | Self::UpdateCaller(..)
            | Self::CreateUser(_)
            | Self::UpdateUser(_)
            | Self::CreateWebhook(_)
            | Self::UpdateWebhook(..) => Phase::SaveCredentials,
            Self::DeleteGroup(_) => Phase::DeleteGroups,
            Self::SetServiceAccounts(..) => Phase::SetServiceAccounts,
            Self::DeleteCustomer(_) => Phase::DeleteCustomers,
            Self::Release(..) => Phase::Release,
            Self::CreateCaller(_, None) => Phase::GenerateTokens,
        }
    }
}

/// Operations run in this order, after those that only remove access. An object has its owner
/// for as long as it exists, so that an interrupted run leaves nothing that a later one would not
/// remove. A renamed caller frees its token first, and pods may enroll only once their group is
/// set up. Generated tokens come last, because an error response cannot return them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Claim,
    SaveCustomers,
    SaveGroups,
    DeleteCredentials,
    SetConfig,
    /// Also saves the metadata of resources.
    SaveCredentials,
    DeleteGroups,
    SetServiceAccounts,
    DeleteCustomers,
    Release,
    GenerateTokens,
}

impl Planner<'_> {
    /// Returns the steps in order. They may be carried out only if no problem was reported, and
    /// only for the customers without a conflict.
    pub fn plan(&self, document: &SetupDocument) -> SetupPlan {
        let mut draft = self.start_draft();

        for customer in &document.customers {
            let is_new = !draft.customers.contains_key(&customer.name);
            self.plan_customer(&mut draft, customer);
            let key = OwnedKey::object(draft.customers[&customer.name].id);
            draft.ownership.declare_container(key, is_new);
        }

        let declared: Vec<_> = document
            .groups
            .iter()
            .filter(|group| self.plan_group(&mut draft, group))
            .collect();
        draft.plan.groups = draft
            .groups
            .iter()
            .map(|group| (group.record.id, group.record.label()))
            .collect();
        self.plan_undeclared_groups(&mut draft);
        self.check_service_accounts(&draft, &declared);
        self.claim_ports(&mut draft, &declared);

        self.plan_callers(&mut draft, &document.callers);
        self.plan_users(&mut draft, &document.users);
        self.plan_webhooks(&mut draft, &document.webhooks);
        self.plan_undeclared_customers(&mut draft, document);

        draft.plan.sections = ObjectSections::new(self.current, &draft.plan.steps);
        self.plan_owner(&mut draft);

        let steps = &mut draft.plan.steps;
        steps.sort_by_key(|step| (!step.removes_access, step.operation.phase()));
        draft.plan
    }

    /// Returns a draft of the current state, without any steps.
    fn start_draft(&self) -> Draft<'_> {
        let CurrentState {
            customers, groups, ..
        } = self.current;
        Draft {
            customers: customers
                .iter()
                .map(|customer| (customer.name.clone(), customer.clone()))
                .collect(),
            current_groups: groups
                .iter()
                .map(|group| (group.record.label(), group))
                .collect(),
            group_labels: groups
                .iter()
                .map(|group| (group.record.id, group.record.label()))
                .collect(),
            ownership: Ownership::new(
                self.owner,
                &self.current.owners,
                Authority {
                    is_global: self.user.scope == Scope::All,
                    take_over: self.take_over,
                },
                self.conflicts,
            ),
            plan: SetupPlan {
                owner: self.owner.cloned(),
                ..SetupPlan::default()
            },
            groups: Vec::new(),
            group_positions: BTreeMap::new(),
            callers: BTreeMap::new(),
            token_hashes: BTreeSet::new(),
        }
    }

    fn plan_owner(&self, draft: &mut Draft<'_>) {
        let Some(owner) = self.owner else { return };
        let gained = draft.ownership.gained();
        let lost = draft.ownership.lost();

        // The file's next run may be someone else's, and removes what it no longer declares.
        let needed: BTreeSet<_> = gained
            .iter()
            .filter_map(|key| Some((method_to_remove(key)?, draft.plan.sections.get(&key.object))))
            .collect();
        for (method, section) in needed {
            if let Some(denial) = (self.denial_reason)(method) {
                let message = format!("{denial}; a file can own only what its user may remove");
                self.report_denial(section.cloned(), "owner", &message);
            }
        }

        let [gains, losses] = [('+', &gained), ('-', &lost)].map(|(sign, keys)| {
            let line = format!("{sign} owner {}", owner.name);
            describe_owner_changes(self.current, &draft.plan.steps, keys, &line)
        });
        if !gained.is_empty() {
            self.add_step(
                draft,
                "owner",
                Operation::Claim(owner.clone(), gained),
                gains,
            );
        }
        if !lost.is_empty() {
            self.add_step(
                draft,
                "owner",
                Operation::Release(owner.clone(), lost),
                losses,
            );
        }
    }

    fn add_step(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        operation: Operation,
        changes: Vec<AppliedChange>,
    ) {
        let denial = (self.denial_reason)(operation.method());
        if let Some(denial) = &denial {
            self.report_denial(operation.section(), path, denial);
        }

        let is_deletion = matches!(
            operation,
            Operation::DeleteCaller(_) | Operation::DeleteUser(_) | Operation::DeleteWebhook(_)
        );
        draft.plan.steps.push(Step {
            operation,
            changes,
            removes_access: is_deletion && denial.is_none(),
        });
    }

    /// Like [`Self::add_step`], for an update of the object at `path` that takes access away.
    fn add_removal(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        operation: Operation,
        changes: Vec<AppliedChange>,
    ) {
        if (self.denial_reason)(operation.method()).is_some() || self.conflicts.disputes(path) {
            return self.add_step(draft, path, operation, changes);
        }

        draft.plan.steps.push(Step {
            operation,
            changes,
            removes_access: true,
        });
    }

    /// Reports that the user may not make a change in `section`.
    ///
    /// A customer can make the operator's file need another permission, for example by deleting a
    /// group that only an admin may create again.
    fn report_denial(&self, section: Option<Section>, path: &str, message: &str) {
        match section {
            Some(section @ Section::Customer(_)) if self.user.scope == Scope::All => {
                self.conflicts.report_in(section, path.to_owned(), message);
            }
            _ => self.problems.report(path, message),
        }
    }

    fn plan_customer(
        &self,
        draft: &mut Draft<'_>,
        DeclaredCustomer {
            path,
            name,
            metadata,
        }: &DeclaredCustomer,
    ) {
        let existing = draft.customers.get(name).cloned();
        let old = existing.clone().unwrap_or_else(|| {
            CustomerRecord::new(
                CustomerId::from_random(rand::random()),
                name.clone(),
                self.now_s,
            )
        });
        if existing.is_none() && name.as_str().parse::<CustomerId>().is_ok() {
            self.problems.report(path, NAME_IS_ID);
        }

        let key = OwnedKey::object(old.id);
        // A customer's own users cannot change its metadata, so it is not theirs to prune.
        let prune = self.prune && self.user.scope == Scope::All;
        let metadata = draft.resolve_metadata(path, &key, metadata, &old.metadata, prune);
        let diff = old.metadata.diff(&metadata);
        let update = old.metadata.update_to(&metadata);

        let others = self
            .current
            .customers
            .iter()
            .chain(draft.customers.values())
            .filter(|other| other.id != old.id);
        self.check_external_id(
            path,
            &metadata,
            "customer",
            others.map(|other| (&other.name, &other.metadata)),
        );

        let record = CustomerRecord { metadata, ..old };
        draft.customers.insert(name.clone(), record.clone());
        let (action, operation) = match existing {
            Some(_) if diff.is_empty() => return,
            Some(_) => (
                ChangeAction::Update,
                Operation::UpdateCustomer(record, update),
            ),
            None => (ChangeAction::Create, Operation::CreateCustomer(record)),
        };
        self.add_step(
            draft,
            path,
            operation,
            vec![change(action, ObjectKind::Customer, name, diff)],
        );
    }

    /// Reports an error if one of `others` has the external ID in `metadata`.
    fn check_external_id<'m>(
        &self,
        path: &str,
        metadata: &Metadata,
        kind: &str,
        mut others: impl Iterator<Item = (&'m Name, &'m Metadata)>,
    ) {
        if !metadata.external_id.is_empty()
            && let Some((name, _)) =
                others.find(|(_, other)| other.external_id == metadata.external_id)
        {
            self.conflicts.report(
                format!("{path}.external_id"),
                format!("already used by {kind} `{name}`"),
            );
        }
    }

    fn plan_undeclared_customers(&self, draft: &mut Draft<'_>, document: &SetupDocument) {
        let declared: BTreeSet<_> = document
            .customers
            .iter()
            .map(|customer| &customer.name)
            .collect();
        let with_groups: BTreeSet<_> = draft
            .groups
            .iter()
            .filter_map(|group| Some(group.record.customer.as_ref()?.id))
            .collect();

        for customer in &self.current.customers {
            if declared.contains(&customer.name) || !draft.ownership.owns_any_of(customer.id) {
                continue;
            }

            let name = &customer.name;
            let has_left = draft.ownership.has_left(&OwnedKey::object(customer.id));
            let is_in_use =
                with_groups.contains(&customer.id) || self.is_used_by_others(draft, customer.id);
            if has_left && !is_in_use {
                let changes = vec![deletion(ObjectKind::Customer, name)];
                self.add_step(
                    draft,
                    "customers",
                    Operation::DeleteCustomer(customer.clone()),
                    changes,
                );
                continue;
            }

            let empty = DeclaredCustomer {
                path: "customers".to_owned(),
                name: name.clone(),
                metadata: DeclaredMetadata::default(),
            };
            self.without_prune().plan_customer(draft, &empty);
            if has_left {
                draft.warn_kept(&format!("customer `{name}`"));
            }
        }
    }

    fn is_used_by_others(&self, draft: &Draft<'_>, id: impl ToString) -> bool {
        self.current.occupied.contains(&id.to_string()) || draft.ownership.is_shared(id)
    }

    /// Returns a planner for the objects that have left the document.
    const fn without_prune(&self) -> Self {
        Self {
            prune: false,
            ..*self
        }
    }

    /// Returns the owner of `name`, which defaults to the user's own customer. Returns `None` after
    /// an error.
    fn resolve_customer(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        name: &ScopedName,
    ) -> Option<Option<CustomerRef>> {
        let wanted = match (&name.customer, &self.user.scope) {
            (Some(wanted), _) => wanted,
            (None, Scope::Customer(own)) => &own.name,
            (None, _) => return Some(None),
        };
        let Some(customer) = draft.customers.get(wanted) else {
            self.problems.report(
                path,
                format!("customer `{wanted}` not found; add it to `customers`"),
            );
            return None;
        };
        // The file keeps a customer for as long as it declares anything in it.
        draft.ownership.keep(OwnedKey::object(customer.id));
        Some(Some(customer.clone().into()))
    }

    /// Returns whether the holder at `path` can get the token with this hash.
    ///
    /// Any customer can revoke its own declared token. That must not keep the rest of the file from
    /// being applied, which may remove someone else's access.
    fn check_new_token(&self, draft: &mut Draft<'_>, path: &str, hash: [u8; 32]) -> bool {
        let path = format!("{path}.token");
        if self.current.revocations.contains(&Credential::Token(hash)) {
            draft.plan.revoked_tokens.push(path);
            return false;
        }
        if draft.token_hashes.contains(&hash) || self.current.other_tokens.contains(&hash) {
            self.conflicts.report(&path, TOKEN_IN_USE);
        }
        true
    }
}

fn change(
    action: ChangeAction,
    kind: ObjectKind,
    name: impl ToString,
    diff: Vec<String>,
) -> AppliedChange {
    let action = action.into();
    let kind = kind.into();
    let name = name.to_string();
    AppliedChange {
        action,
        kind,
        name,
        diff,
        ..AppliedChange::default()
    }
}

fn deletion(kind: ObjectKind, name: impl ToString) -> AppliedChange {
    change(ChangeAction::Delete, kind, name, Vec::new())
}

fn diff_lines<T: std::fmt::Display>(
    old: impl IntoIterator<Item = T>,
    new: impl IntoIterator<Item = T>,
) -> Vec<String> {
    let removed = old.into_iter().map(|value| format!("- {value}"));
    removed
        .chain(new.into_iter().map(|value| format!("+ {value}")))
        .collect()
}
