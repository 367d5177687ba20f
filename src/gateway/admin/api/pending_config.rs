//! Config changes that wait in the store, because their group has no agents yet or cannot commit them now.
//!
//! A change is kept as a [`ConfigPatch`] rather than as a whole config, so that it does not undo what the
//! group's agents declare, or what a restore brings back, in the meantime.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tonic::Code;
use warren_api::{
    convert::{self, Snapshot},
    v1::{GroupSnapshot, config_change::Change},
};
use warren_core::{
    config::{GroupConfig, GroupDocument, ListenAddress},
    config_reader::{ConfigError, ProblemCollector, SectionReader, parse_yaml},
    id::{AgentId, GroupId, Name},
};
use warren_store::{GroupRecord, Store};

use super::ScopedApi;
use crate::{auth::Actor, error::Problem};

/// How often a write is repeated after another request has changed the pending config.
const MAX_SAVE_ATTEMPTS: usize = 10;
const RESOURCES: &str = "resources";

/// A group's config document, parsed as YAML but not validated.
pub(crate) type ConfigTree = Map<String, Value>;

/// Declared resources and settings, to be laid over a group's config.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConfigPatch {
    pub(crate) config: ConfigTree,
    /// Whether everything else is removed, except the quick-start resources, which belong to their agents.
    pub(crate) prune: bool,
}

impl ConfigPatch {
    /// Decodes the stored form. An empty string is a patch that changes nothing.
    pub(crate) fn decode(stored: &str) -> Result<Self, Problem> {
        if stored.is_empty() {
            return Ok(Self::default());
        }
        let corrupt = |_| Problem::new(Code::Internal, "store_failed", "a group's pending config is corrupt");
        serde_json::from_str(stored).map_err(corrupt)
    }

    /// Returns `current` with this patch applied. Each declared resource or setting replaces its namesake.
    pub(crate) fn apply_to(&self, mut current: ConfigTree) -> ConfigTree {
        let mut resources = resources_of(&current).cloned().unwrap_or_default();
        if self.prune {
            current.clear();
            resources.retain(|_, resource| !resource["agents"]["quick_start"].is_null());
        }
        resources.extend(resources_of(&self.config).cloned().unwrap_or_default());
        current.extend(self.config.clone().into_iter().filter(|(_, value)| !value.is_null()));
        current.insert(RESOURCES.to_owned(), Value::Object(resources));
        current
    }

    /// Returns the patch that has the effect of this one followed by `next`.
    pub(crate) fn followed_by(self, next: &Self) -> Self {
        if next.prune { next.clone() } else { Self { config: next.apply_to(self.config), ..self } }
    }
}

pub(crate) fn resources_of(tree: &ConfigTree) -> Option<&Map<String, Value>> {
    tree.get(RESOURCES)?.as_object()
}

pub(crate) fn parse_tree(document: &str) -> Result<ConfigTree, Problem> {
    match parse_yaml("config", document).map_err(Problem::invalid)? {
        Value::Object(tree) => Ok(tree),
        _ => Ok(ConfigTree::new()),
    }
}

/// Returns the valid parts of `tree`, and the errors in the others.
pub(crate) fn read_tree(tree: ConfigTree) -> (GroupDocument, Result<(), ConfigError>) {
    let problems = ProblemCollector::default();
    let document = GroupDocument::read(SectionReader::root(Value::Object(tree), &problems));
    (document, problems.into_result("config", ()))
}

fn validate_tree(tree: ConfigTree) -> Result<GroupDocument, Problem> {
    let (document, result) = read_tree(tree);
    result.map(|()| document).map_err(Problem::invalid)
}

/// Replaces a group's pending patch with the result of `edit`.
pub(crate) async fn edit_pending_patch(
    store: &Store,
    group: GroupId,
    edit: impl Fn(ConfigPatch) -> Result<ConfigPatch, Problem>,
) -> Result<(), Problem> {
    for _ in 0..MAX_SAVE_ATTEMPTS {
        let before = store.groups().pending_config(group).await?;
        let after = serde_json::to_string(&edit(ConfigPatch::decode(&before)?)?).map_err(Problem::invalid)?;
        if store.groups().swap_pending_config(group, &before, &after).await? {
            return Ok(());
        }
    }
    Err(Problem::new(Code::Aborted, "revision_conflict", "the group's config keeps changing; try again"))
}

impl ScopedApi {
    /// Returns the group's snapshot if the group can commit a change through this gateway now.
    pub(crate) fn writable_snapshot(&self, group: &GroupRecord) -> Option<Arc<Snapshot>> {
        let registry = &self.context.registry;
        let view =
            self.cached_snapshot(group).ok().filter(|view| view.quorum && registry.has_tunnels(group.id))?;
        let status = registry.checkpoint_status(group.id);
        (!status.is_rolled_back() && status.is_up_to_date(&view)).then_some(view)
    }

    /// Has the group commit `patch` on top of `view`, and closes the ports of the resources that it removes.
    pub(crate) async fn commit_patch(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        view: &Snapshot,
        patch: &ConfigPatch,
    ) -> Result<(), Problem> {
        let current = parse_tree(&view.document)?;
        let config = validate_tree(patch.apply_to(current.clone()))?.config;
        if config != validate_tree(current)?.config {
            self.propose_config_change(group, actor, Some(view.revision), Change::Replace(config.to_yaml()))
                .await?;
        }
        for name in view.resources.keys().filter(|name| !config.resources.contains_key(*name)) {
            self.context.ingress.close(group.id, name).await;
        }
        Ok(())
    }

    /// Commits the group's pending patch, if it has one. Read `view` first: if another gateway commits a
    /// newer patch in between, the revision then conflicts.
    pub(crate) async fn commit_pending_patch(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        view: &Snapshot,
    ) -> Result<(), Problem> {
        let groups = self.store.checked_for_group(group)?.groups();
        let stored = groups.pending_config(group.id).await?;
        if stored.is_empty() {
            return Ok(());
        }
        let patch = ConfigPatch::decode(&stored)?;
        // The ports were bound when they were declared, but a group without agents keeps them only for a day.
        for (name, listen) in validate_tree(patch.config.clone())?.listen {
            let address = listen.with_default_host(self.context.config.ingress.host).to_string();
            if self.context.ingress.address(group.id, &name).is_none() {
                match self.reserve_port(group, actor, &name, Some(&address)) {
                    Ok(port) => drop(port.commit().await?),
                    Err(error) => {
                        tracing::warn!(group = group.label(), resource = %name, %error, "declared port is unavailable, assigning another");
                    }
                }
            }
        }
        self.commit_patch(group, actor, view, &patch).await?;
        groups.swap_pending_config(group.id, &stored, "").await?;
        Ok(())
    }

    /// Returns whether the group's pending patch declares the resource.
    pub(crate) async fn is_resource_pending(
        &self,
        group: &GroupRecord,
        name: &Name,
    ) -> Result<bool, Problem> {
        let stored = self.store.checked_for_group(group)?.groups().pending_config(group.id).await?;
        let patch = ConfigPatch::decode(&stored)?;
        Ok(resources_of(&patch.config).is_some_and(|resources| resources.contains_key(name.as_str())))
    }

    /// Returns whether no agent has ever reported a config for the group.
    pub(crate) async fn awaits_first_agent(&self, group: &GroupRecord) -> Result<bool, Problem> {
        let checkpoints = self.store.checked_for_group(group)?.checkpoints();
        Ok(self.cached_snapshot(group).is_err() && checkpoints.get_signed(group.id).await?.is_none())
    }

    /// Returns the group's snapshot or, before its first agent joins, one that has only the pending config.
    pub(crate) async fn config_snapshot(&self, group: &GroupRecord) -> Result<Arc<Snapshot>, Problem> {
        if !self.awaits_first_agent(group).await? {
            return self.require_snapshot(group).await;
        }
        pending_snapshot(&self.store.checked_for_group(group)?.groups().pending_config(group.id).await?)
    }

    /// Like [`Self::config_snapshot`], for each of `groups` whose config is known.
    pub(crate) async fn config_snapshots(
        &self,
        groups: &[GroupRecord],
    ) -> Result<BTreeMap<GroupId, Arc<Snapshot>>, Problem> {
        let known = groups.iter().filter_map(|group| Some((group.id, self.cached_snapshot(group).ok()?)));
        let mut snapshots: BTreeMap<_, _> = known.collect();
        if let Some(group) = groups.iter().find(|group| !snapshots.contains_key(&group.id)) {
            let pending = self.store.checked_for_group(group)?.groups().list_pending_configs().await?;
            for group in groups {
                if let Some(stored) = pending.get(&group.id).filter(|_| !snapshots.contains_key(&group.id)) {
                    snapshots.insert(group.id, pending_snapshot(stored)?);
                }
            }
        }
        Ok(snapshots)
    }

    /// Makes `change` to the pending config of a group that awaits its first agent. Its revision stays 0.
    pub(super) async fn change_pending_config(
        &self,
        group: &GroupRecord,
        expected_revision: Option<u64>,
        change: &Change,
    ) -> Result<(), Problem> {
        if let Some(expected) = expected_revision.filter(|expected| *expected != 0) {
            let message = format!("the config is at revision 0, not {expected}");
            return Err(Problem::new(Code::Aborted, "revision_conflict", message));
        }
        let diff = parking_lot::Mutex::new(Vec::new());
        let edit = |patch: ConfigPatch| {
            let before = validate_tree(patch.config)?.config;
            let config = changed_config(before.clone(), change)?;
            *diff.lock() = before.diff(&config);
            let listen = config.resources.keys().filter_map(|name| {
                let address = self.context.ingress.address(group.id, name)?;
                let host = Some(address.ip()).filter(|ip| *ip != self.context.config.ingress.host);
                Some((name.clone(), ListenAddress { host, port: address.port() }))
            });
            let listen = listen.collect();
            let config = parse_tree(&GroupDocument { config, listen }.to_yaml())?;
            validate_tree(config.clone())?;
            Ok(ConfigPatch { config, prune: false })
        };
        edit_pending_patch(self.store.checked_for_group(group)?, group.id, edit).await?;
        diff.into_inner().into_iter().for_each(|line| self.audit.record_line(line));
        self.close_ports_of_undeclared_resources(self.store.checked_for_group(group)?, group).await
    }

    /// Frees the ports and metadata of pending resources that were removed again. No agent will ever report their deletion.
    pub(crate) async fn close_ports_of_undeclared_resources(
        &self,
        store: &Store,
        group: &GroupRecord,
    ) -> Result<(), Problem> {
        if !self.awaits_first_agent(group).await? {
            return Ok(());
        }
        // Read these first, because a concurrent request saves its resource before its metadata.
        let described = store.resource_metadata().list_in_group(group.id).await?.into_keys();
        let view = self.config_snapshot(group).await?;
        let removed: Vec<_> = described.filter(|name| !view.resources.contains_key(name)).collect();
        store.resource_metadata().delete(group.id, &removed).await?;
        for listener in store.listeners().list_in_group(group.id).await? {
            if !view.resources.contains_key(&listener.resource) {
                let resource = std::slice::from_ref(&listener.resource);
                self.context.ingress.release_ports_of_resources(group.id, resource).await;
                self.context.ingress.close(group.id, &listener.resource).await;
            }
        }
        Ok(())
    }
}

fn changed_config(mut config: GroupConfig, change: &Change) -> Result<GroupConfig, Problem> {
    match change {
        Change::Create(resource) | Change::Put(resource) => {
            let replaced = config.resources.insert(resource.name.parse()?, convert::read_resource(resource)?);
            if replaced.is_some() && matches!(change, Change::Create(_)) {
                return Err(Problem::resource_exists(&resource.name));
            }
        }
        Change::Delete(name) => {
            let key: Name = name.parse()?;
            config.resources.remove(&key).ok_or_else(|| Problem::not_found("resource", name))?;
        }
        Change::Replace(document) => config = convert::parse_config_document(document)?,
        Change::Rollback(revision) => return Err(Problem::not_found("revision", &revision.to_string())),
    }
    Ok(config)
}

fn pending_snapshot(stored: &str) -> Result<Arc<Snapshot>, Problem> {
    let config = validate_tree(ConfigPatch::decode(stored)?.config)?.config;
    let snapshot = GroupSnapshot {
        member: AgentId::from_random(0).to_string(),
        resources: config
            .resources
            .iter()
            .map(|(name, resource)| convert::resource(name, resource, 0))
            .collect(),
        document: config.to_yaml(),
        ..GroupSnapshot::default()
    };
    Ok(Arc::new(convert::snapshot_from_proto(&snapshot)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_patches_have_the_effect_of_both() {
        let tree = |text| parse_tree(text).unwrap();
        let current = tree(
            "{resources: {old: {target: 'a:1'}, own: {agents: {quick_start: 'a:2'}}}, destinations: {deny: [x]}}",
        );
        let texts = ["{}", "resources: {old: {target: 'b:1'}}", "{resources: {new: {}}, destinations: {}}"];
        let patches: Vec<_> = texts
            .into_iter()
            .flat_map(|text| [false, true].map(|prune| ConfigPatch { config: tree(text), prune }))
            .collect();
        for first in &patches {
            for second in &patches {
                let combined = first.clone().followed_by(second).apply_to(current.clone());
                assert_eq!(
                    combined,
                    second.apply_to(first.apply_to(current.clone())),
                    "{first:?} {second:?}"
                );
            }
        }
        assert_eq!(patches[0].apply_to(current.clone()), current);
        assert_eq!(patches[1].apply_to(current), tree("resources: {own: {agents: {quick_start: 'a:2'}}}"));
    }
}
