//! The invariants. The oracle follows which value replaced which, so it does not depend on the
//! product's merge.

use std::{collections::BTreeMap, sync::Arc};

use warren_balance::routing_inputs::RoutingInputs;
use warren_control::{ConfigWrite, Now};
use warren_core::{
    condition::ConditionKind,
    group::{
        epoch_grant::{EpochGrant, GrantReason},
        signed_config::{ConfigVersion, Setting, SignedConfig},
        state::Revision,
    },
};

use crate::gateway::Gateway;

#[derive(Default)]
pub(crate) struct Oracle {
    edits: Vec<ObservedEdit>,
    /// Each value that an edit has set, with the one that it replaced.
    replacements: Vec<(Setting, Setting)>,
    /// The values that lost a conflict, which the audit log has.
    discarded: Vec<Setting>,
    /// Each config that a Raft log has committed.
    replicated: Vec<Arc<SignedConfig>>,
    /// The ID of each revision that the store has committed.
    revisions: BTreeMap<Revision, u64>,
    committed: BTreeMap<ConfigVersion, Arc<SignedConfig>>,
    highest_acknowledged: Revision,
    last_value: u16,
    pub(crate) has_store_lost_commits: bool,
    /// An agent was restored, wiped or cloned.
    pub(crate) has_site_lost_state: bool,
}

struct ObservedEdit {
    gateway: usize,
    /// The highest revision that was acknowledged before the edit began.
    floor: Revision,
    setting: Option<Setting>,
    outcome: Option<Outcome>,
    /// Faults have destroyed every copy.
    is_excused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged(ConfigVersion),
    Pending,
    Unconfirmed,
    Refused,
}

impl Outcome {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Acknowledged(_) => "acknowledged edit",
            Self::Pending => "pending edit",
            Self::Unconfirmed => "unconfirmed edit",
            Self::Refused => "refused edit",
        }
    }
}

impl ObservedEdit {
    /// Returns the value that the client was promised.
    fn promised(&self) -> Option<&Setting> {
        let has_succeeded = matches!(
            self.outcome,
            Some(Outcome::Acknowledged(_) | Outcome::Pending)
        );
        if !has_succeeded || self.is_excused {
            return None;
        }

        self.setting.as_ref()
    }
}

impl Oracle {
    pub(crate) const fn next_value(&mut self) -> u16 {
        self.last_value += 1;
        self.last_value
    }

    pub(crate) fn begin_edit(&mut self, gateway: usize) -> usize {
        let floor = self.highest_acknowledged;
        self.edits.push(ObservedEdit {
            gateway,
            floor,
            setting: None,
            outcome: None,
            is_excused: false,
        });
        self.edits.len() - 1
    }

    pub(crate) fn on_prepared(
        &mut self,
        edit: Option<usize>,
        base: &SignedConfig,
        settings: &[Setting],
    ) {
        for setting in settings {
            self.replacements.extend(
                base.entry(&setting.key())
                    .map(|old| (setting.clone(), old.setting.clone())),
            );
        }
        if let Some(edit) = edit {
            self.edits[edit].setting = settings.first().cloned();
        }
    }

    /// While the store keeps its commits, it uses no revision twice, and nothing is merged. A
    /// version never names two configs, and no value is discarded without a lasting conflict.
    pub(crate) fn on_commit(&mut self, write: &ConfigWrite) -> Result<(), String> {
        self.discarded.extend(
            write
                .conflicts
                .iter()
                .map(|conflict| conflict.discarded.clone()),
        );
        for key in write.conflicts.iter().map(|conflict| conflict.kept.key()) {
            require(write.next.is_in_conflict(&key), || {
                format!("{key} has lost a value, and is not in conflict")
            })?;
        }
        let earlier = self
            .committed
            .insert(write.next.version(), write.next.clone());
        require(earlier.is_none_or(|earlier| earlier == write.next), || {
            format!("{:?} names two configs", write.next.version())
        })?;
        let ConfigVersion { revision, id } = write.next.version();
        let is_new =
            self.revisions.insert(revision, id).is_none() && write.next.last_merge().is_none();
        require(is_new || self.has_store_lost_commits, || {
            format!("revision {revision} is reused, or a merge")
        })
    }

    /// Nothing is said to have gone back in time unless something has.
    pub(crate) fn check_conditions(&self, gateway: &Gateway, now: Now) -> Result<(), String> {
        if self.has_store_lost_commits || self.has_site_lost_state {
            return Ok(());
        }
        let mut conditions = gateway.controller.conditions(now).into_iter();
        match conditions.find(|(kind, _)| *kind == ConditionKind::ConfigRolledBack) {
            Some((_, Some(detail))) => Err(format!("false alarm: {detail}")),
            _ => Ok(()),
        }
    }

    pub(crate) fn on_replicated(&mut self, config: &Arc<SignedConfig>) {
        self.replicated.push(config.clone());
    }

    /// An acknowledged edit is in a Raft log. It follows every edit that was acknowledged before it
    /// began.
    pub(crate) fn finish_edit(&mut self, number: usize, outcome: Outcome) -> Result<(), String> {
        self.edits[number].outcome = Some(outcome);
        let Outcome::Acknowledged(version) = outcome else {
            return Ok(());
        };
        self.highest_acknowledged = self.highest_acknowledged.max(version.revision);
        let is_in_order =
            version.revision > self.edits[number].floor || self.has_store_lost_commits;
        require(is_in_order, || {
            format!("edit {number} is acknowledged out of order")
        })?;
        self.check_replicated(version, "acknowledged")
    }

    pub(crate) fn check_replicated(
        &self,
        version: ConfigVersion,
        what: &str,
    ) -> Result<(), String> {
        let is_replicated = self
            .replicated
            .iter()
            .rev()
            .any(|config| config.follows(version));
        require(is_replicated, || {
            format!("{version:?} is {what}, but no majority has had it")
        })
    }

    pub(crate) fn on_gateway_crashed(&mut self, gateway: usize) {
        for edit in self.edits.iter_mut().filter(|edit| edit.gateway == gateway) {
            edit.outcome.get_or_insert(Outcome::Unconfirmed);
        }
    }

    /// Stops expecting the edits that none of `copies` has. Returns their number.
    pub(crate) fn excuse_edits_not_in(&mut self, copies: &[&SignedConfig]) -> usize {
        let known = self.known_to(copies);
        let is_lost = |edit: &&mut ObservedEdit| {
            // If a copy includes the edit's revision, a merge has lost the value, not a fault.
            let is_included = match edit.outcome {
                Some(Outcome::Acknowledged(version)) => {
                    copies.iter().any(|copy| copy.follows(version))
                }
                _ => false,
            };
            !is_included
                && edit
                    .promised()
                    .is_some_and(|setting| !known.contains(setting))
        };
        self.edits
            .iter_mut()
            .filter(is_lost)
            .map(|edit| edit.is_excused = true)
            .count()
    }

    pub(crate) fn has_open_edits(&self) -> bool {
        self.edits.iter().any(|edit| edit.outcome.is_none())
    }

    pub(crate) fn check_acknowledged(&self, number: usize) -> Result<(), String> {
        let outcome = self.edits[number].outcome;
        require(matches!(outcome, Some(Outcome::Acknowledged(_))), || {
            format!("edit {number} is {outcome:?}")
        })
    }

    /// Raft needs no help in a group of three or more whose members keep their logs.
    pub(crate) fn check_grant(&self, grant: &EpochGrant, size: usize) -> Result<(), String> {
        let may_be_needed =
            grant.reason == GrantReason::Bootstrap || size <= 2 || self.has_site_lost_state;
        require(may_be_needed, || format!("needless {grant:?}"))
    }

    /// No successful edit is lost, and no refused one has taken effect. A value includes its port.
    pub(crate) fn check_final_config(&self, config: &SignedConfig) -> Result<(), String> {
        let known = self.known_to(&[config]);
        for (number, edit) in self.edits.iter().enumerate() {
            let is_kept = edit
                .promised()
                .is_none_or(|setting| known.contains(setting));
            require(is_kept, || {
                format!("edit {number} is lost: {:?}", edit.setting)
            })?;

            if edit.outcome == Some(Outcome::Refused)
                && let Some(setting) = &edit.setting
            {
                let has_effect = setting.as_resource().is_some() && known.contains(setting);
                require(!has_effect, || {
                    format!("edit {number} was refused, and has taken effect")
                })?;
            }
        }
        Ok(())
    }

    /// Returns the values in `copies` or in the audit log, and those that they have replaced.
    fn known_to(&self, copies: &[&SignedConfig]) -> Vec<Setting> {
        let present = copies
            .iter()
            .flat_map(|config| config.entries())
            .map(|entry| &entry.setting);
        let mut pending: Vec<_> = present.chain(&self.discarded).collect();
        let mut known = Vec::new();
        while let Some(setting) = pending.pop() {
            if !known.contains(setting) {
                pending.extend(
                    self.replacements
                        .iter()
                        .filter(|(new, _)| new == setting)
                        .map(|(_, old)| old),
                );
                known.push(setting.clone());
            }
        }
        known
    }
}

/// A gateway's config never goes back, and no agent gets sessions under older access rules than it
/// had itself. A resource in conflict is closed.
pub(crate) fn check_decision(old: &RoutingInputs, gateway: &Gateway) -> Result<(), String> {
    let new = &gateway.decision;
    require(new.config.includes(&old.config), || {
        format!("a gateway has left {:?} behind", old.config.version())
    })?;
    let conflicts = new.config.entries().filter(|entry| entry.is_in_conflict);
    for (name, _) in conflicts.filter_map(|entry| entry.setting.as_resource()) {
        require(new.suspended.contains(name), || {
            format!("{name} serves while it is in conflict")
        })?;
    }
    let mut arrived = new
        .routable
        .iter()
        .filter(|(agent, arrival)| old.routable.get(agent) != Some(arrival));
    arrived.try_for_each(|(agent, _)| {
        let is_covered = new.config.includes(&gateway.tunnels[agent].first_config);
        require(is_covered, || {
            format!("{agent} gets sessions from a gateway that lacks its config")
        })
    })
}

fn require(holds: bool, describe: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(describe()) }
}
