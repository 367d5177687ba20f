//! Applies one committed proposal.

use std::{collections::btree_map::Entry, sync::Arc};

use super::{
    AppliedProposal, ConfigChange, GroupCommand, GroupState, HealthChange, HealthRecord,
    MAX_CACHED_RESULTS, MAX_DEPARTED_AGENTS, MemberRecord, Proposal, ProposalRejection,
    ProposalResult,
};
use crate::{
    config::AgentAttributes,
    group::signed_config::{ConfigUpdate, Setting},
    id::AgentId,
    message_formatting::truncate,
};

/// How many installed revisions the state describes, and the size of each description in bytes.
const MAX_RECENT_CHANGES: usize = 20;
const MAX_DIFF_BYTES: usize = 8 << 10;

impl GroupState {
    /// Applies a committed proposal. A repeated request ID returns the cached result and changes
    /// nothing.
    ///
    /// # Errors
    ///
    /// Returns the reason if the proposal is rejected. Only the result cache changes in that case.
    pub fn apply(&mut self, proposal: &Proposal) -> ProposalResult {
        if let Some((_, result)) = self.requests.iter().find(|(id, _)| *id == proposal.request) {
            return result.clone();
        }

        let previous_revision = self.revision;
        let applied = self.execute(proposal);
        let result = applied.map(|()| AppliedProposal {
            config: self.signed_config.version(),
            previous_revision,
        });

        if self.requests.len() == MAX_CACHED_RESULTS {
            self.requests.pop_front();
        }
        self.requests.push_back((proposal.request, result.clone()));
        result
    }

    fn execute(&mut self, proposal: &Proposal) -> Result<(), ProposalRejection> {
        match &proposal.command {
            GroupCommand::Install { update } => self.install(update)?,
            GroupCommand::Join {
                member,
                name,
                peer_address,
                version,
            } => {
                self.join(*member, name, peer_address, version, proposal.at_ms)?;
            }
            GroupCommand::Declare { member, attributes } => self.declare(*member, attributes)?,
            GroupCommand::Pause { member, notice } => {
                self.require_member(*member)?;
                self.pause_notices.insert(*member, notice.clone());
            }
            GroupCommand::ClaimFolder {
                member,
                folder,
                identity,
            } => {
                self.require_member(*member)?;
                self.set_folder_claim(*member, folder, *identity);
            }
            GroupCommand::Leave { member } => self.remove_permanently(*member),
            GroupCommand::Health { changes } => {
                for change in changes {
                    self.set_health(change, proposal.at_ms);
                }
            }
            GroupCommand::Level { level } => self.level = self.level.max(*level),
        }

        Ok(())
    }

    fn require_member(&self, member: AgentId) -> Result<(), ProposalRejection> {
        if !self.members.contains_key(&member) {
            return Err(ProposalRejection::UnknownMember(member));
        }
        Ok(())
    }

    /// Adds a member, or updates the name, address and version of a returning one.
    fn join(
        &mut self,
        member: AgentId,
        name: &str,
        peer_address: &str,
        version: &str,
        at_ms: u64,
    ) -> Result<(), ProposalRejection> {
        if self.departed.contains(&member) {
            return Err(ProposalRejection::Departed(member));
        }

        match self.members.entry(member) {
            Entry::Occupied(entry) => {
                let record = entry.into_mut();
                name.clone_into(&mut record.name);
                peer_address.clone_into(&mut record.peer_address);
                version.clone_into(&mut record.version);
            }
            Entry::Vacant(entry) => {
                entry.insert(MemberRecord {
                    name: name.to_owned(),
                    peer_address: peer_address.to_owned(),
                    settings: self.signed_config.member_settings(member),
                    health: HealthRecord {
                        since_ms: at_ms,
                        ..HealthRecord::default()
                    },
                    version: version.to_owned(),
                    attributes: AgentAttributes::default(),
                    declared_at: 0,
                });
            }
        }

        self.clear_unselected_health(member);
        Ok(())
    }

    fn declare(
        &mut self,
        member: AgentId,
        attributes: &AgentAttributes,
    ) -> Result<(), ProposalRejection> {
        let record = self
            .members
            .get_mut(&member)
            .ok_or(ProposalRejection::UnknownMember(member))?;
        record.attributes.clone_from(attributes);
        record.declared_at = self.revision;

        self.clear_unselected_health(member);
        Ok(())
    }

    /// Replaces the config with a later one. An update that the config already has changes nothing.
    fn install(&mut self, update: &ConfigUpdate) -> Result<(), ProposalRejection> {
        let old = self.signed_config.clone();
        if old.follows(update.head.version) {
            return Ok(());
        }

        let new = old
            .with_update(update)
            .map_err(|_| ProposalRejection::ConfigMismatch)?;
        for setting in new.changed_settings(&old) {
            if let Setting::Resource(name, value) = &setting
                && self.config.resources.get(name) != value.as_ref().map(|value| &value.resource)
            {
                // The old target's health does not apply to the new one.
                for health in self.resource_health.values_mut() {
                    health.remove(name);
                }
            }
        }

        let diff = truncate(&new.diff_from(&old).join("\n"), MAX_DIFF_BYTES)
            .lines()
            .map(str::to_owned)
            .collect();
        let author = update.head.author.clone();
        if self.recent_changes.len() >= MAX_RECENT_CHANGES {
            self.recent_changes.pop_front();
        }
        let change = ConfigChange {
            revision: new.revision(),
            author,
            at_ms: update.head.at_ms,
            diff,
        };
        self.recent_changes.push_back(Arc::new(change));

        self.set_config(Arc::new(new));
        self.remove_unused_folder_claims();
        Ok(())
    }

    /// Forgets a member's health reports for the resources that no longer select it.
    fn clear_unselected_health(&mut self, member: AgentId) {
        let Some(mut health) = self.resource_health.remove(&member) else {
            return;
        };
        health.retain(|resource, _| self.selects(member, resource));
        self.resource_health.insert(member, health);
    }

    /// Removes an agent and bars it from rejoining. An agent that never joined is barred too,
    /// because its certificate may still be valid.
    fn remove_permanently(&mut self, id: AgentId) {
        self.members.remove(&id);
        self.resource_health.remove(&id);
        self.pause_notices.remove(&id);
        self.folder_claims.retain(|claim| claim.member != id);

        if self.departed.contains(&id) {
            return;
        }

        if self.departed.len() == MAX_DEPARTED_AGENTS {
            self.departed.pop_front();
        }
        self.departed.push_back(id);
    }

    /// Applies a health change. Changes for members or resources that have since been removed are
    /// ignored.
    fn set_health(&mut self, change: &HealthChange, at_ms: u64) {
        let HealthChange {
            member: id,
            resource,
            status,
            detail,
        } = change;

        let health = HealthRecord {
            status: *status,
            since_ms: at_ms,
            detail: detail.clone(),
        };

        if let Some(name) = resource {
            if self.members.contains_key(id) && self.selects(*id, name) {
                let records = self.resource_health.entry(*id).or_default();
                records.insert(name.clone(), health);
            }
            return;
        }

        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        if member.health.status == *status {
            member.health.detail = health.detail;
        } else {
            member.health = health;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::Resource,
        group::{
            signed_config::{MemberSettings, SignedConfig, testing},
            state::{HealthState, RequestId},
        },
        id::Name,
    };

    fn name() -> Name {
        "db".parse().unwrap()
    }

    fn put(target: &str) -> Vec<Setting> {
        vec![testing::resource(
            name(),
            Resource::new(target.parse().unwrap()),
        )]
    }

    fn join(member: AgentId) -> GroupCommand {
        GroupCommand::Join {
            member,
            name: "a".into(),
            peer_address: "a:1".into(),
            version: "1".into(),
        }
    }

    fn apply(state: &mut GroupState, request: u128, command: GroupCommand) -> ProposalResult {
        state.apply(&Proposal {
            request: RequestId(request),
            at_ms: 7,
            command,
        })
    }

    fn install(state: &mut GroupState, request: u128, config: &SignedConfig) -> ProposalResult {
        apply(
            state,
            request,
            GroupCommand::Install {
                update: config.update_since(0).unwrap(),
            },
        )
    }

    #[test]
    fn config_only_moves_to_one_that_includes_it() {
        let one = testing::edited(&SignedConfig::default(), put("db:1"));
        let two = testing::edited(&one, put("db:2"));
        let fork = one.edit(put("db:3"), testing::input_at(9)).unwrap();
        let mut state = GroupState::default();
        assert_eq!(
            install(&mut state, 1, &two),
            Ok(AppliedProposal {
                config: two.version(),
                previous_revision: 0
            })
        );
        assert_eq!(
            install(&mut state, 2, &one),
            Ok(AppliedProposal {
                config: two.version(),
                previous_revision: 2
            })
        );
        assert_eq!(
            install(&mut state, 3, &testing::edited(&fork, put("db:4"))),
            Err(ProposalRejection::ConfigMismatch)
        );
        assert_eq!(*state.config, two.to_document().config);
    }

    #[test]
    fn repeated_request_returns_its_first_result() {
        let member = AgentId::from_random(1);
        let declare = GroupCommand::Declare {
            member,
            attributes: AgentAttributes::default(),
        };
        let mut state = GroupState::default();
        assert_eq!(
            apply(&mut state, 1, declare.clone()),
            Err(ProposalRejection::UnknownMember(member))
        );
        apply(&mut state, 2, join(member)).unwrap();
        assert_eq!(
            apply(&mut state, 1, declare.clone()),
            Err(ProposalRejection::UnknownMember(member))
        );
        for request in 3..MAX_CACHED_RESULTS as u128 + 3 {
            apply(&mut state, request, join(member)).unwrap();
        }
        assert!(
            apply(&mut state, 1, declare).is_ok(),
            "the cache is bounded"
        );
    }

    #[test]
    fn settings_apply_to_a_member_that_joins_later_and_survive_a_snapshot() {
        let member = AgentId::from_random(1);
        let settings = MemberSettings {
            weight: 7,
            ..MemberSettings::default()
        };
        let mut state = GroupState::default();
        testing::install(
            &mut state,
            [put("db:1"), vec![Setting::Agent(member, settings)]].concat(),
        );
        apply(&mut state, 1, join(member)).unwrap();
        assert_eq!(state.members[&member].settings, settings);
        assert_eq!(
            serde_json::from_str::<GroupState>(&serde_json::to_string(&state).unwrap()).unwrap(),
            state
        );
    }

    #[test]
    fn health_of_a_resource_is_forgotten_when_it_changes() {
        let member = AgentId::from_random(1);
        let down = HealthChange {
            member,
            resource: Some(name()),
            status: HealthState::Down,
            detail: String::new(),
        };
        let mut state = GroupState::default();
        apply(&mut state, 1, join(member)).unwrap();
        testing::install(&mut state, put("db:1"));
        apply(
            &mut state,
            2,
            GroupCommand::Health {
                changes: vec![down],
            },
        )
        .unwrap();
        testing::install(
            &mut state,
            vec![Setting::Agent(
                member,
                MemberSettings {
                    tier: 1,
                    ..Default::default()
                },
            )],
        );
        assert_eq!(state.resource_status(member, &name()), HealthState::Down);
        testing::install(&mut state, put("db:2"));
        assert_eq!(state.resource_status(member, &name()), HealthState::Up);
    }

    #[test]
    fn removed_agent_cannot_join_even_if_it_never_had() {
        let member = AgentId::from_random(1);
        let mut state = GroupState::default();
        apply(&mut state, 1, GroupCommand::Leave { member }).unwrap();
        assert_eq!(
            apply(&mut state, 2, join(member)),
            Err(ProposalRejection::Departed(member))
        );
        for number in 2..MAX_DEPARTED_AGENTS as u64 + 9 {
            state.remove_permanently(AgentId::from_random(number));
        }
        assert_eq!(state.departed.len(), MAX_DEPARTED_AGENTS);
    }

    #[test]
    fn description_of_recent_changes_is_bounded() {
        let mut state = GroupState::default();
        (1..=30).for_each(|port| testing::install(&mut state, put(&format!("db:{port}"))));
        let revisions: Vec<_> = state
            .recent_changes
            .iter()
            .map(|change| change.revision)
            .collect();
        assert_eq!(revisions, (11..=30).collect::<Vec<_>>());
    }
}
