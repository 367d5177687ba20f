//! Plans the changes of groups, their resources and their settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use warren_api::v1::{AppliedChange, ChangeAction, ObjectKind};
use warren_core::{
    config::{GroupConfig, MAX_RESOURCES, Resource},
    id::{GroupId, Name},
};
use warren_enroll::service_account_rule::ServiceAccountRule;
use warren_ports::IngressError;
use warren_store::{GroupRecord, OwnedKey, Scope, UserRole};

use super::{Draft, GroupSetup, Operation, Planner, change, deletion, diff_lines};
use crate::{
    document::{DeclaredGroup, Located, ScopedName},
    ownership::Ownership,
    patch::{ConfigPatch, ConfigTree, GroupSetting, read_tree, resources_of},
    rules::{Exposure, NAME_IS_ID, check_access_choice},
};

/// How one resource changes.
struct PlannedResource {
    diff: Vec<String>,
    /// Its listen address, if that changes.
    address: Option<SocketAddr>,
}

impl Planner<'_> {
    /// Returns whether the group was added to the draft.
    pub(super) fn plan_group(&self, draft: &mut Draft<'_>, declared: &DeclaredGroup) -> bool {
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

        let siblings = self
            .current
            .groups
            .iter()
            .chain(&draft.groups)
            .map(|group| &group.record)
            .filter(|other| other.id != old.id && other.customer == old.customer)
            .map(|other| (&other.name, &other.metadata));
        self.check_external_id(path, &record.metadata, "group", siblings);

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
        for setting in GroupSetting::ALL {
            let name = setting.key();
            let key = OwnedKey::object(group).setting(name);
            if setting.is_set_in(&declared.config) {
                ownership.declare(&format!("{path}.{name}"), key);
            } else if ownership.removes(&key, self.prune) {
                removed_settings.push(setting);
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

        let is_retyped = changes_type(old, new);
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

        let address = wanted.filter(|&wanted| needs_new_listener(old, new, held, wanted));
        if let Some(address) = address {
            diff.extend(diff_lines(
                held.map(|held| format!("listen {held}")),
                Some(format!("listen {address}")),
            ));
            group.listen.insert(name.clone(), address);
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
        let rules: Option<Vec<_>> = declared
            .service_accounts
            .as_ref()
            .map(|rules| rules.iter().map(|rule| rule.value.clone()).collect());
        let key = OwnedKey::object(group.record.id);

        // A token does not name its group, so a tenant could otherwise claim another tenant's pods.
        let may_change = self.user.role == UserRole::Admin && self.user.scope == Scope::All;
        let rules = match rules {
            // A user who cannot change the rules must not become their owner either.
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

    pub(super) fn plan_undeclared_groups(&self, draft: &mut Draft<'_>) {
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
    pub(super) fn check_service_accounts(&self, draft: &Draft<'_>, declared: &[&DeclaredGroup]) {
        for (declared, group) in declared.iter().zip(&draft.groups) {
            for Located { path, value: rule } in declared.service_accounts.iter().flatten() {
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
}

fn changes_type(old: Option<&Resource>, new: Option<&Resource>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => old.resource_type() != new.resource_type(),
        _ => false,
    }
}

/// Whether a resource that listens on `held` needs a new listener to be at `wanted`, where port 0
/// stands for any port.
fn needs_new_listener(
    old: Option<&Resource>,
    new: Option<&Resource>,
    held: Option<SocketAddr>,
    wanted: SocketAddr,
) -> bool {
    let accepts_any_port = wanted.port() == 0;
    let Some(held) = held else {
        // An existing resource that needs no port stays without one.
        let stays_closed =
            accepts_any_port && old.is_some() && new.is_some_and(Resource::is_port_closed);
        return !stays_closed;
    };

    let keeps_port = accepts_any_port || wanted.port() == held.port();
    changes_type(old, new) || wanted.ip() != held.ip() || !keeps_port
}

fn service_account_change(
    group: &GroupRecord,
    removed: &[ServiceAccountRule],
    added: &[ServiceAccountRule],
) -> AppliedChange {
    let diff = diff_lines::<&ServiceAccountRule>(removed, added);
    change(ChangeAction::Update, ObjectKind::Group, group.label(), diff)
}
