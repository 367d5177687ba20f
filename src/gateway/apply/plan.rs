//! Compares a document with the current state, and decides which changes to make. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use warren_alerting::sender::WebhookSender;
use warren_api::v1::{AppliedChange, ChangeAction, ObjectKind};
use warren_core::{
    config::{GroupConfig, MAX_RESOURCES, Resource},
    id::{CallerId, CustomerId, GroupId, Name},
    metadata::{Metadata, MetadataUpdate},
    settings::config_reader::{ProblemCollector, format_duration},
};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_gateway_config::config::GatewayConfig;
use warren_identity::bearer_secret::hash_secret;
use warren_ports::IngressError;
use warren_store::{
    CallerRecord, Creator, Credential, CustomerRecord, CustomerRef, GroupRecord, OwnedKey,
    PortOwner, ResourceGrant, RevocationJournal, Scope, SetupOwner, UserRecord, UserRole,
    WebhookChange, WebhookRecord,
};

use crate::{
    ResourceMetadata,
    conflicts::{Conflicts, Section},
    document::{
        DeclaredCaller, DeclaredCustomer, DeclaredGroup, DeclaredMetadata, ScopedName,
        SetupDocument, qualify_group,
    },
    ownership::Ownership,
    patch::{ConfigPatch, ConfigTree, SETTINGS, has_setting, read_tree, resources_of},
    rules::{Exposure, NAME_IS_ID, cap_expiry, check_access_choice, describe_expiry},
};

mod owner_changes;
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
    /// Describes a change of a caller, or its creation.
    fn diff_callers(&self, old: Option<&CallerRecord>, new: &CallerRecord) -> Vec<String> {
        let held = old.map_or(&[][..], |old| &old.allow);
        let lost = held.iter().filter(|grant| !new.allow.contains(grant));
        let gained = new.allow.iter().filter(|grant| !held.contains(grant));
        let mut diff = diff_lines(
            lost.map(|grant| self.describe_grant(grant)),
            gained.map(|grant| self.describe_grant(grant)),
        );

        if old.and_then(|old| old.expires_s) != new.expires_s {
            diff.extend(diff_lines(
                old.map(|old| describe_expiry(old.expires_s)),
                Some(describe_expiry(new.expires_s)),
            ));
        }

        if new.is_token_declared && old.is_none_or(|old| old.token_hash != new.token_hash) {
            diff.push("+ new token".to_owned());
        } else if new.is_token_declared && old.is_some_and(|old| !old.is_token_declared) {
            diff.push("+ declared token".to_owned());
        }
        diff
    }

    fn describe_grant(&self, grant: &ResourceGrant) -> String {
        let resource = grant.resource.as_ref().map_or("*", Name::as_str);
        match self.group_labels.get(&grant.group) {
            Some(label) => format!("allow {label}/{resource}"),
            None => format!("allow {}/{resource}", grant.group),
        }
    }

    /// Returns the section of the group with this label, which need not exist.
    fn section_of_label(&self, label: &str) -> Section {
        let customer = label
            .split_once('/')
            .and_then(|(name, _)| name.parse().ok());
        Section::of(
            customer
                .filter(|name| self.customers.contains_key(name))
                .as_ref(),
        )
    }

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

    fn add_caller(&mut self, caller: CallerRecord) {
        self.token_hashes.insert(caller.token_hash);
        self.callers
            .entry((caller.scope.label(), caller.name.clone()))
            .or_default()
            .push(caller);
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

    /// Operations run in this order, after those that only remove access. An object has its owner
    /// for as long as it exists, so that an interrupted run leaves nothing that a later one would not
    /// remove. A renamed caller frees its token first, and pods may enroll only once their group is
    /// set up. Generated tokens come last, because an error response cannot return them.
    const fn phase(&self) -> u8 {
        match self {
            Self::Claim(..) => 0,
            Self::CreateCustomer(_) | Self::UpdateCustomer(..) => 1,
            Self::CreateGroup(_) | Self::UpdateGroup(..) => 2,
            Self::DeleteCaller(_)
            | Self::DeleteRenamedCaller(_)
            | Self::DeleteUser(_)
            | Self::DeleteWebhook(_) => 3,
            Self::SetConfig { .. } => 4,
            Self::UpdateResourceMetadata(..)
            | Self::CreateCaller(_, Some(_))
            | Self::UpdateCaller(..)
            | Self::CreateUser(_)
            | Self::UpdateUser(_)
            | Self::CreateWebhook(_)
            | Self::UpdateWebhook(..) => 5,
            Self::DeleteGroup(_) => 6,
            Self::SetServiceAccounts(..) => 7,
            Self::DeleteCustomer(_) => 8,
            Self::Release(..) => 9,
            Self::CreateCaller(_, None) => 10,
        }
    }
}

/// How one resource changes.
struct PlannedResource {
    diff: Vec<String>,
    /// Its listen address, if that changes.
    address: Option<SocketAddr>,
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
                self.user.scope == Scope::All,
                self.take_over,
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

    /// Returns whether the group was added to the draft.
    fn plan_group(&self, draft: &mut Draft<'_>, declared: &DeclaredGroup) -> bool {
        let path = &declared.path;
        let Some(customer) = self.resolve_customer(draft, path, &declared.name) else {
            return false;
        };

        let id = GroupId::from_random(rand::random());
        let record = GroupRecord::new(id, declared.name.name.clone(), customer, self.now_s);
        let label = record.label();
        if draft.group_positions.contains_key(&label) {
            self.problems.report(path, "the group is declared twice");
            return false;
        }

        let existing = draft.current_groups.get(&label).copied().cloned();
        let is_new = existing.is_none();
        if is_new && declared.name.name.as_str().parse::<GroupId>().is_ok() {
            self.problems.report(path, NAME_IS_ID);
        }
        let group = existing.unwrap_or_else(|| GroupSetup {
            record,
            config: ConfigTree::new(),
            listen: BTreeMap::new(),
            service_accounts: Vec::new(),
            agent_count: 0,
            is_offline: true,
        });

        draft
            .ownership
            .declare_container(OwnedKey::object(group.record.id), is_new);
        self.plan_group_contents(draft, declared, group, is_new);
        true
    }

    fn plan_group_contents(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredGroup,
        mut group: GroupSetup,
        is_new: bool,
    ) {
        self.plan_group_record(draft, declared, &mut group.record, is_new);
        self.plan_config(draft, declared, &mut group);
        self.plan_resource_metadata(draft, declared, &group);
        self.plan_service_accounts(draft, declared, &mut group);
        draft.add_group(group);
    }

    fn plan_group_record(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredGroup,
        record: &mut GroupRecord,
        is_new: bool,
    ) {
        let old = record.clone();
        let path = &declared.path;
        let key = OwnedKey::object(old.id);

        record.metadata =
            draft.resolve_metadata(path, &key, &declared.metadata, &old.metadata, self.prune);
        record.expected_agents = draft.ownership.resolve(
            path,
            (&key, "expected_agents"),
            declared.expected_agents.as_ref(),
            &old.expected_agents,
            self.prune,
        );

        let others = self
            .current
            .groups
            .iter()
            .chain(&draft.groups)
            .map(|group| &group.record);
        let others = others.filter(|other| other.id != old.id && other.customer == old.customer);
        self.check_external_id(
            &declared.path,
            &record.metadata,
            "group",
            others.map(|other| (&other.name, &other.metadata)),
        );

        let diff = record.diff_from(Some(&old));
        let (action, operation) = if is_new {
            (ChangeAction::Create, Operation::CreateGroup(record.clone()))
        } else if diff.is_empty() {
            return;
        } else {
            let update = old.metadata.update_to(&record.metadata);
            (
                ChangeAction::Update,
                Operation::UpdateGroup(record.clone(), update),
            )
        };
        self.add_step(
            draft,
            &declared.path,
            operation,
            vec![change(action, ObjectKind::Group, record.label(), diff)],
        );
    }

    /// `group` has the planned config.
    fn plan_resource_metadata(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredGroup,
        group: &GroupSetup,
    ) {
        let stored = &self.current.resource_metadata;
        let names = resources_of(&group.config)
            .into_iter()
            .flatten()
            .filter_map(|(name, _)| name.parse::<Name>().ok());
        let mut planned = BTreeMap::new();
        for name in names.take(MAX_RESOURCES) {
            let old = stored.get(group.record.id, &name);
            let metadata = match declared.resource_metadata.get(&name) {
                Some(metadata) => {
                    let path = format!("{}.resources.{name}", declared.path);
                    let key = OwnedKey::resource(group.record.id, &name);
                    draft.resolve_metadata(&path, &key, metadata, old, self.prune)
                }
                None => old.clone(),
            };
            planned.insert(name, metadata);
        }

        let mut updates = BTreeMap::new();
        let mut changes = Vec::new();
        for (name, new) in &planned {
            let old = stored.get(group.record.id, name);
            if old == new {
                continue;
            }

            let others = planned.iter().filter(|(other, _)| *other != name);
            self.check_external_id(
                &format!("{}.resources.{name}", declared.path),
                new,
                "resource",
                others,
            );

            let label = format!("{}/{name}", group.record.label());
            changes.push(change(
                ChangeAction::Update,
                ObjectKind::Resource,
                label,
                old.diff(new),
            ));
            updates.insert(name.clone(), old.update_to(new));
        }

        if !changes.is_empty() {
            self.add_step(
                draft,
                &declared.path,
                Operation::UpdateResourceMetadata(group.record.clone(), updates),
                changes,
            );
        }
    }

    /// Declares a group's resources and settings, and finds those to remove from `current`.
    fn build_patch(
        &self,
        ownership: &mut Ownership<'_>,
        declared: &DeclaredGroup,
        group: GroupId,
        current: &GroupConfig,
    ) -> ConfigPatch {
        let path = &declared.path;
        for name in declared.resource_metadata.keys() {
            ownership.declare(
                &format!("{path}.resources.{name}"),
                OwnedKey::resource(group, name),
            );
        }

        let mut removed_resources = Vec::new();
        for (name, resource) in &current.resources {
            // A quick-start resource was not added by hand, and its agent would add it again.
            let prune = self.prune && resource.agents.quick_start.is_none();
            let is_declared = declared.resource_metadata.contains_key(name);
            if !is_declared && ownership.removes(&OwnedKey::resource(group, name), prune) {
                removed_resources.push(name.clone());
            }
        }

        let mut removed_settings = Vec::new();
        for name in SETTINGS {
            let key = OwnedKey::object(group).setting(name);
            if has_setting(&declared.config, name) {
                ownership.declare(&format!("{path}.{name}"), key);
            } else if ownership.removes(&key, self.prune) {
                removed_settings.push(name);
            }
        }

        ConfigPatch {
            config: declared.config.clone(),
            removed_resources,
            removed_settings,
        }
    }

    fn plan_config(&self, draft: &mut Draft<'_>, declared: &DeclaredGroup, group: &mut GroupSetup) {
        let before = read_tree(group.config.clone()).config;
        let patch = self.build_patch(&mut draft.ownership, declared, group.record.id, &before);
        group.config = patch.apply_to(std::mem::take(&mut group.config));
        let after = read_tree(group.config.clone()).config;
        if resources_of(&group.config).is_some_and(|resources| resources.len() > MAX_RESOURCES) {
            self.conflicts.report(
                &declared.path,
                format!("the group would have more than {MAX_RESOURCES} resources"),
            );
        }

        let label = group.record.label();
        let mut changes = Vec::new();
        let mut listen = BTreeMap::new();
        let names: BTreeSet<_> = before
            .resources
            .keys()
            .chain(after.resources.keys())
            .collect();
        for name in names {
            let old = before.resources.get(name);
            let new = after.resources.get(name);
            let PlannedResource { diff, address } =
                self.plan_resource(declared, group, name, old, new);
            if let Some(address) = address {
                listen.insert(name.clone(), address);
            }
            if diff.is_empty() {
                continue;
            }

            let action = match (old, new) {
                (None, _) => ChangeAction::Create,
                (_, None) => ChangeAction::Delete,
                _ => ChangeAction::Update,
            };
            changes.push(change(
                action,
                ObjectKind::Resource,
                format!("{label}/{name}"),
                diff,
            ));
        }

        let [old, new] = [&before, &after].map(|config| GroupConfig {
            resources: BTreeMap::new(),
            ..config.clone()
        });
        if old != new {
            changes.push(change(
                ChangeAction::Update,
                ObjectKind::Group,
                label,
                old.diff(&new),
            ));
        }

        if !changes.is_empty() {
            for change in &mut changes {
                change.pending = group.is_offline;
            }
            let operation = Operation::SetConfig {
                group: group.record.clone(),
                patch,
                listen,
            };
            self.add_step(draft, &declared.path, operation, changes);
        }
    }

    /// Checks the change of a resource from `old` to `new`, and updates its address in `group`.
    fn plan_resource(
        &self,
        declared: &DeclaredGroup,
        group: &mut GroupSetup,
        name: &Name,
        old: Option<&Resource>,
        new: Option<&Resource>,
    ) -> PlannedResource {
        let path = format!("{}.resources.{name}", declared.path);
        let host = self.config.ingress.host;
        let mut diff = if old == new {
            Vec::new()
        } else {
            diff_lines(old, new)
        };

        let held = group.listen.get(name).copied();
        let wanted = declared.listen.get(name).map(|listen| {
            let mut address = listen.with_default_host(host);
            // The listener has the IPv4 form of an IPv4-mapped address.
            address.set_ip(address.ip().to_canonical());
            address
        });

        if let Some(resource) = new {
            let before = old.map(|resource| Exposure {
                resource,
                listen: held,
            });
            let after = Exposure {
                resource,
                listen: wanted.or(held),
            };
            if let Err(problem) = check_access_choice(before, after, host) {
                self.conflicts.report(&path, problem.message);
            }
        }

        let is_retyped = match (old, new) {
            (Some(old), Some(new)) => old.resource_type() != new.resource_type(),
            _ => false,
        };
        if is_retyped && let Some(held) = group.listen.remove(name) {
            match wanted {
                Some(wanted) if wanted.port() == held.port() => {
                    let error = IngressError::TypeChanged {
                        address: held,
                        resource: name.clone(),
                    };
                    self.conflicts.report(format!("{path}.listen"), error);
                }
                Some(_) => {}
                None => diff.push(format!("- listen {held}")),
            }
        }

        // As in an update, a resource that needs a token loses that protection only on request.
        if old.is_some_and(Resource::requires_token)
            && new.is_some_and(|new| !new.requires_token() && new.callers.is_auto())
        {
            let message = "this change would allow connections without a token; set `callers` to `token` to \
                           require a token, or to `open` to confirm the change";
            self.conflicts.report(path, message);
        }

        let mut address = None;
        if let Some(wanted) = wanted {
            let is_settled = match held {
                Some(held) => {
                    !is_retyped
                        && held.ip() == wanted.ip()
                        && [0, held.port()].contains(&wanted.port())
                }
                // A resource that needs no port stays without one.
                None => {
                    wanted.port() == 0 && old.is_some() && new.is_some_and(Resource::is_port_closed)
                }
            };
            if !is_settled {
                diff.extend(diff_lines(
                    held.map(|held| format!("listen {held}")),
                    Some(format!("listen {wanted}")),
                ));
                group.listen.insert(name.clone(), wanted);
                address = Some(wanted);
            }
        }
        if new.is_none() {
            group.listen.remove(name);
        }

        PlannedResource { diff, address }
    }

    fn plan_service_accounts(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredGroup,
        group: &mut GroupSetup,
    ) {
        let rules = declared.service_accounts.as_ref();
        let rules = rules.map(|rules| Vec::from_iter(rules.iter().map(|(_, rule)| rule.clone())));
        let key = OwnedKey::object(group.record.id);

        // A token does not name its group, so a tenant could otherwise claim another tenant's pods.
        let may_change = self.user.role == UserRole::Admin && self.user.scope == Scope::All;
        let rules = match rules {
            // Whoever cannot change the rules must not come to own them either.
            Some(rules) if !may_change => {
                draft.ownership.keep(key.setting("service_accounts"));
                rules
            }
            rules => draft.ownership.resolve(
                &declared.path,
                (&key, "service_accounts"),
                rules.as_ref(),
                &group.service_accounts,
                self.prune && self.user.scope == Scope::All,
            ),
        };

        let old = std::mem::replace(&mut group.service_accounts, rules.clone());
        let (kept, removed): (Vec<_>, Vec<_>) =
            old.into_iter().partition(|rule| rules.contains(rule));
        let added = Vec::from_iter(rules.iter().filter(|rule| !kept.contains(rule)).cloned());
        if removed.is_empty() && added.is_empty() {
            return;
        }

        let path = format!("{}.service_accounts", declared.path);
        let record = &group.record;
        if !may_change {
            let section = self.conflicts.section_at(&path);
            let message =
                "permission denied: only an admin with global scope can change service accounts";
            return self.report_denial(Some(section), &path, message);
        }

        if !removed.is_empty() {
            let operation = Operation::SetServiceAccounts(record.clone(), kept);
            let changes = vec![service_account_change(record, &removed, &[])];
            self.add_removal(draft, &path, operation, changes);
        }
        if !added.is_empty() {
            let operation = Operation::SetServiceAccounts(record.clone(), rules);
            let changes = vec![service_account_change(record, &[], &added)];
            self.add_step(draft, &path, operation, changes);
        }
    }

    fn plan_undeclared_groups(&self, draft: &mut Draft<'_>) {
        let declared: BTreeSet<_> = draft.groups.iter().map(|group| group.record.id).collect();
        for group in self
            .current
            .groups
            .iter()
            .filter(|group| !declared.contains(&group.record.id))
        {
            let record = &group.record;
            if !draft.ownership.owns_any_of(record.id) {
                draft.add_group(group.clone());
                continue;
            }

            let has_left = draft.ownership.has_left(&OwnedKey::object(record.id));
            let resources = read_tree(group.config.clone()).config.resources;
            // Deleting a group would revoke its agents for good, which a typo must not do.
            let is_in_use = group.agent_count > 0
                || !resources
                    .keys()
                    .all(|name| draft.ownership.owns(&OwnedKey::resource(record.id, name)))
                || self.is_used_by_others(draft, record.id);
            if has_left && !is_in_use {
                let label = record.label();
                let mut changes = vec![deletion(ObjectKind::Group, &label)];
                changes.extend(
                    resources
                        .keys()
                        .map(|name| deletion(ObjectKind::Resource, format!("{label}/{name}"))),
                );
                self.add_step(
                    draft,
                    "groups",
                    Operation::DeleteGroup(record.clone()),
                    changes,
                );
                continue;
            }

            let empty = DeclaredGroup::empty(ScopedName {
                customer: record
                    .customer
                    .as_ref()
                    .map(|customer| customer.name.clone()),
                name: record.name.clone(),
            });
            self.without_prune()
                .plan_group_contents(draft, &empty, group.clone(), false);
            if has_left {
                draft.warn_kept(&format!("group `{}`", record.label()));
            }
        }
    }

    /// `declared` is in the order of `draft.groups`.
    fn check_service_accounts(&self, draft: &Draft<'_>, declared: &[&DeclaredGroup]) {
        for (declared, group) in declared.iter().zip(&draft.groups) {
            for (path, rule) in declared.service_accounts.iter().flatten() {
                if rule.cluster.is_none() && self.config.kubernetes.api_server.is_none() {
                    let message =
                        "this gateway does not run in Kubernetes; set `issuer` and `keys` instead";
                    self.problems.report(format!("{path}.cluster"), message);
                }

                let overlapping = draft.groups.iter().find(|other| {
                    other.record.id != group.record.id
                        && other
                            .service_accounts
                            .iter()
                            .any(|theirs| theirs.overlaps(rule))
                });
                if let Some(other) = overlapping {
                    let other = other.record.label();
                    self.conflicts.report(
                        path,
                        format!("group `{other}` accepts the same tokens; use another account or audience"),
                    );
                }
            }
        }
    }

    /// `declared` is in the order of `draft.groups`.
    fn claim_ports(&self, draft: &mut Draft<'_>, declared: &[&DeclaredGroup]) {
        let before = owners_by_port(&self.current.groups);
        let after = owners_by_port(&draft.groups);

        for (declared, group) in declared.iter().zip(&draft.groups) {
            let resources = read_tree(declared.config.clone()).config.resources;
            for name in declared.listen.keys() {
                let Some(&address) = group.listen.get(name) else {
                    continue;
                };
                let claimant = (group.record.id, name);
                let holders = before.get(&address).map(Vec::as_slice).unwrap_or_default();
                if holders
                    .iter()
                    .any(|(owner, resource)| (owner.id, *resource) == claimant)
                {
                    continue;
                }

                let path = format!("{}.resources.{name}.listen", declared.path);
                let rival = after
                    .get(&address)
                    .into_iter()
                    .flatten()
                    .find(|(owner, resource)| (owner.id, *resource) != claimant);
                if let Some((owner, resource)) = rival {
                    self.conflicts.report(
                        path,
                        format!(
                            "{address} is also used by resource `{}/{resource}`",
                            owner.label()
                        ),
                    );
                    continue;
                }

                // The port of another resource is quarantined for everyone but global users.
                let previous = if self.user.scope == Scope::All {
                    holders.first()
                } else {
                    None
                };
                let previous_owner =
                    previous.map(|(owner, resource)| (owner.id, Name::clone(resource)));

                let Some(resource) = resources.get(name) else {
                    continue;
                };
                let owner = PortOwner {
                    tenant: group.record.tenant(),
                    group: group.record.id,
                    resource: name.clone(),
                    resource_type: resource.resource_type(),
                };
                draft.plan.ports.push(PortClaim {
                    path,
                    owner,
                    address,
                    previous_owner,
                });
            }
        }

        // A request for any free port must not get one that another resource names.
        draft
            .plan
            .ports
            .sort_by_key(|claim| claim.address.port() == 0);
    }

    fn plan_callers(&self, draft: &mut Draft<'_>, declared: &[DeclaredCaller]) {
        let mut callers = Vec::new();
        for caller in declared {
            if let Some(customer) = self.resolve_customer(draft, &caller.path, &caller.name) {
                callers.push((caller, customer.map_or(Scope::All, Scope::Customer)));
            }
        }
        self.plan_undeclared_callers(draft, &callers);

        let mut labels = BTreeSet::new();
        for (caller, scope) in callers {
            // A customer's own user can write both `NAME` and `CUSTOMER/NAME`.
            if !labels.insert((scope.label(), &caller.name.name)) {
                self.problems
                    .report(&caller.path, "the caller is declared twice");
                continue;
            }
            self.plan_caller(draft, caller, scope);
        }
    }

    fn plan_undeclared_callers(
        &self,
        draft: &mut Draft<'_>,
        declared: &[(&DeclaredCaller, Scope)],
    ) {
        let declared_tokens: BTreeMap<_, _> = declared
            .iter()
            .filter(|(caller, _)| caller.expires_s.is_none_or(|at_s| at_s > self.now_s))
            .filter_map(|(caller, _)| Some((hash_secret(caller.token.as_deref()?), &caller.path)))
            .collect();
        let declared: BTreeMap<_, _> = declared
            .iter()
            .map(|(caller, scope)| ((scope.label(), &caller.name.name), scope))
            .collect();

        for caller in &self.current.callers {
            let is_declared =
                declared.get(&(caller.scope.label(), &caller.name)) == Some(&&caller.scope);
            if is_declared || !draft.ownership.owns(&OwnedKey::object(caller.id)) {
                draft.add_caller(caller.clone());
                continue;
            }

            let new_path = declared_tokens.get(&caller.token_hash);
            if let Some(&new_path) = new_path
                && self.current.locked_callers.contains(&caller.id)
            {
                let message = format!(
                    "caller `{}` is locked, so its token cannot pass to another name",
                    caller.label()
                );
                self.conflicts.report(new_path, message);
                // The new name may be in another section than the deletion.
                draft.ownership.keep(OwnedKey::object(caller.id));
                continue;
            }

            let operation = match new_path {
                Some(_) => Operation::DeleteRenamedCaller(caller.clone()),
                None => Operation::DeleteCaller(caller.clone()),
            };
            let changes = vec![deletion(ObjectKind::Caller, caller.label())];
            self.add_step(draft, "callers", operation, changes);
        }
    }

    fn plan_caller(&self, draft: &mut Draft<'_>, declared: &DeclaredCaller, scope: Scope) {
        let path = &declared.path;

        // A customer and a group without a customer can have the same label.
        let namesakes = draft
            .callers
            .get(&(scope.label(), declared.name.name.clone()));
        let existing = namesakes
            .into_iter()
            .flatten()
            .find(|caller| caller.scope == scope)
            .cloned();
        if let Some(caller) = &existing
            && (caller.is_lease || caller.dedicated_port.is_some())
        {
            return self.conflicts.report(
                path,
                "a lease or a caller with dedicated ports has this name; choose another name",
            );
        }

        let mut hash = declared.token.as_deref().map(hash_secret);
        let old_hash = existing.as_ref().map(|caller| caller.token_hash);
        let mut new_hash = if hash == old_hash { None } else { hash };
        if let Some(candidate) = new_hash
            && !self.check_new_token(draft, path, candidate)
        {
            if existing.is_none() {
                return;
            }
            hash = None;
            new_hash = None;
        }

        let unrotated = if new_hash.is_none() {
            existing.as_ref()
        } else {
            None
        };
        let expires_s = self.resolve_caller_expiry(declared, unrotated);
        let held = existing.as_ref().map_or(&[][..], |caller| &caller.allow);
        let allow = self.resolve_grants(draft, declared, &scope, held);

        let mut record = existing.clone().unwrap_or_else(|| CallerRecord {
            id: CallerId::from_random(rand::random()),
            name: declared.name.name.clone(),
            scope,
            allow: Vec::new(),
            created_s: self.now_s,
            token_hash: [0; 32],
            is_token_declared: false,
            is_lease: false,
            scram_verifier: None,
            expires_s,
            creator: Some(Creator::from(self.user)),
            dedicated_port: None,
        });

        // An expired caller is deleted after a while, and must not come back then.
        if existing.is_none() && record.is_expired(self.now_s) {
            return;
        }
        draft.ownership.declare(path, OwnedKey::object(record.id));

        record.allow = allow;
        record.expires_s = expires_s;
        record.is_token_declared |= hash.is_some();
        if let Some(hash) = new_hash {
            record.token_hash = hash;
            record.created_s = self.now_s;
            record.creator = Some(Creator::from(self.user));
        }

        let token = if new_hash.is_some() {
            declared.token.clone()
        } else {
            None
        };
        self.add_caller_steps(draft, path, existing, record, token);
    }

    /// Returns when a caller is to expire. `unrotated` is its current record, if it keeps its token.
    fn resolve_caller_expiry(
        &self,
        declared: &DeclaredCaller,
        unrotated: Option<&CallerRecord>,
    ) -> Option<u64> {
        let max = self.config.max_caller_lifetime;
        if let Some(max) = max
            && declared.expires_s > Some(self.now_s + max.as_secs())
        {
            let message = format!(
                "must be within {}, this gateway's maximum caller lifetime",
                format_duration(max)
            );
            self.problems
                .report(format!("{}.expires_at", declared.path), message);
        }

        // Applying a document again must not extend a token beyond the maximum lifetime.
        let capped_s = match unrotated {
            Some(caller) if max.is_some() => caller.expires_s,
            _ => None,
        };
        cap_expiry(declared.expires_s.or(capped_s), max, self.now_s)
    }

    /// Adds the steps that lead from `old` to `new`. `token` is set if that has a new, declared one.
    fn add_caller_steps(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        old: Option<CallerRecord>,
        new: CallerRecord,
        mut token: Option<String>,
    ) {
        let Some(mut old) = old else {
            let diff = draft.diff_callers(None, &new);
            if !diff.is_empty() {
                let operation = Operation::CreateCaller(new.clone(), token);
                let changes = vec![change(
                    ChangeAction::Create,
                    ObjectKind::Caller,
                    new.label(),
                    diff,
                )];
                self.add_step(draft, path, operation, changes);
                draft.add_caller(new);
            }
            return;
        };
        if draft.diff_callers(Some(&old), &new).is_empty() {
            return;
        }

        // What the caller loses is a step of its own, which runs even if its customer is skipped.
        if let Some(narrowed) = sections::narrow_caller(&old, &new) {
            let diff = draft.diff_callers(Some(&old), &narrowed);
            let operation = Operation::UpdateCaller(narrowed.clone(), token.take());
            let changes = vec![change(
                ChangeAction::Update,
                ObjectKind::Caller,
                new.label(),
                diff,
            )];
            self.add_removal(draft, path, operation, changes);
            old = narrowed;
        }

        let diff = draft.diff_callers(Some(&old), &new);
        if !diff.is_empty() {
            let operation = Operation::UpdateCaller(new.clone(), token);
            let changes = vec![change(
                ChangeAction::Update,
                ObjectKind::Caller,
                new.label(),
                diff,
            )];
            self.add_step(draft, path, operation, changes);
        }
        draft.add_caller(new);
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

    /// Returns the grants that a caller gets instead of those that it has `held`.
    fn resolve_grants(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredCaller,
        scope: &Scope,
        held: &[ResourceGrant],
    ) -> Vec<ResourceGrant> {
        let own_section = self.conflicts.section_at(&declared.path);
        let mut allow = Vec::new();
        for (path, text) in &declared.allow {
            // A customer must not be able to hold up a caller that serves others too.
            let section = match (scope, text.rsplit_once('/')) {
                (Scope::All, Some((group, _))) => draft.section_of_label(group),
                _ => own_section.clone(),
            };
            if section != own_section {
                draft.plan.granted_sections.insert(section.clone());
            }

            match self.resolve_grant(draft, path, text, scope, held) {
                Ok(Some(grant)) if !allow.contains(&grant) => allow.push(grant),
                Ok(_) => {}
                Err(missing) => self.conflicts.report_in(section, path.clone(), missing),
            }
        }
        allow
    }

    /// Resolves `GROUP/RESOURCE`. A group's name without a customer means one of the caller's own
    /// customer. Returns `None` after an error in the document.
    ///
    /// # Errors
    ///
    /// Describes what does not exist.
    fn resolve_grant(
        &self,
        draft: &Draft<'_>,
        path: &str,
        text: &str,
        scope: &Scope,
        held: &[ResourceGrant],
    ) -> Result<Option<ResourceGrant>, String> {
        let Some((group, resource)) = text.rsplit_once('/') else {
            let message = format!("expected GROUP/RESOURCE or GROUP/*, got `{text}`");
            self.problems.report(path, message);
            return Ok(None);
        };

        let label = qualify_group(scope.label(), group);
        let Some(group) = draft.group(&label) else {
            return Err(format!(
                "group `{label}` not found; write a customer's group as CUSTOMER/GROUP"
            ));
        };
        if !scope.contains_group(&group.record) {
            let message =
                format!("group `{label}` does not belong to the same customer as the caller");
            self.problems.report(path, message);
            return Ok(None);
        }

        // An invalid name has been reported where it is declared.
        let grant = ResourceGrant {
            group: group.record.id,
            resource: resource.parse().ok(),
        };
        let exists = resources_of(&group.config).is_some_and(|all| all.contains_key(resource));
        if resource == "*" || exists {
            return Ok(Some(grant));
        }

        // A customer who has deleted a resource by hand must not hold up the callers that had it.
        let before = draft
            .current_groups
            .get(&label)
            .and_then(|group| resources_of(&group.config));
        let was_deleted_by_hand = grant.resource.is_some()
            && held.contains(&grant)
            && !before.is_some_and(|all| all.contains_key(resource));
        if !was_deleted_by_hand {
            return Err(format!("resource `{text}` not found"));
        }
        Ok(Some(grant))
    }
}

fn owners_by_port(groups: &[GroupSetup]) -> BTreeMap<SocketAddr, Vec<(&GroupRecord, &Name)>> {
    let mut owners = BTreeMap::<_, Vec<_>>::new();
    for group in groups {
        for (name, address) in group
            .listen
            .iter()
            .filter(|(_, address)| address.port() != 0)
        {
            owners
                .entry(*address)
                .or_default()
                .push((&group.record, name));
        }
    }
    owners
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

fn service_account_change(
    group: &GroupRecord,
    removed: &[ServiceAccountRule],
    added: &[ServiceAccountRule],
) -> AppliedChange {
    let diff = diff_lines::<&ServiceAccountRule>(removed, added);
    change(ChangeAction::Update, ObjectKind::Group, group.label(), diff)
}
