//! Applies one committed proposal.

use super::{
    AppliedProposal, ConfigEdit, DEFAULT_WEIGHT, FeatureLevel, GroupCommand, GroupState, HealthChange,
    HealthRecord, HealthState, MAX_CACHED_RESULTS, MAX_DEPARTED_AGENTS, MAX_TIER, MAX_WEIGHT,
    MemberAdminState, MemberRecord, Proposal, ProposalRejection, ProposalResult, Revision,
};
use crate::{
    config::{AgentAttributes, GroupConfig, MAX_RESOURCES},
    id::{AgentId, Name},
};

impl GroupState {
    /// Applies a committed proposal. A repeated request ID returns the cached result and changes nothing.
    ///
    /// # Errors
    ///
    /// Returns the reason if the proposal is rejected. Only the result cache changes in that case.
    pub fn apply(&mut self, proposal: &Proposal) -> ProposalResult {
        if let Some((_, result)) = self.requests.iter().find(|(id, _)| *id == proposal.request) {
            return result.clone();
        }
        let result = self.execute(proposal).map(|()| AppliedProposal { revision: self.revision });
        if self.requests.len() == MAX_CACHED_RESULTS {
            self.requests.pop_front();
        }
        self.requests.push_back((proposal.request, result.clone()));
        result
    }

    fn execute(&mut self, proposal: &Proposal) -> Result<(), ProposalRejection> {
        match &proposal.command {
            GroupCommand::Config { expected, change } => {
                if let Some(expected) = expected.filter(|expected| *expected != self.revision) {
                    return Err(ProposalRejection::Stale { expected, actual: self.revision });
                }
                let config = self.config_after(change)?;
                // Even an edit that changes nothing gets a version, by which its gateway recognizes it.
                self.record_config_version(&config, proposal.request);
                if config != self.config {
                    self.append_revision(config, proposal);
                }
            }
            GroupCommand::AdminState { member, admin_state, force } => {
                // An unknown member is reported as such, not as the last one.
                self.member_mut(*member)?;
                if *admin_state != MemberAdminState::Enabled && !*force {
                    self.check_not_last_member(*member)?;
                }
                self.member_mut(*member)?.admin_state = *admin_state;
                self.record_member_version(*member, proposal.request);
            }
            GroupCommand::Weight { member, weight } => {
                if !(1..=MAX_WEIGHT).contains(weight) {
                    return Err(ProposalRejection::Weight(*weight));
                }
                self.member_mut(*member)?.weight = *weight;
                self.record_member_version(*member, proposal.request);
            }
            GroupCommand::Tier { member, tier } => {
                if *tier > MAX_TIER {
                    return Err(ProposalRejection::Tier(*tier));
                }
                self.member_mut(*member)?.tier = *tier;
                self.record_member_version(*member, proposal.request);
            }
            GroupCommand::Join { member, .. } if self.departed.contains(member) => {
                return Err(ProposalRejection::Departed(*member));
            }
            GroupCommand::Join { member, name, peer_address, version } => {
                let joined = MemberRecord {
                    name: name.clone(),
                    peer_address: peer_address.clone(),
                    admin_state: MemberAdminState::Enabled,
                    weight: DEFAULT_WEIGHT,
                    tier: 0,
                    health: HealthRecord { since_ms: proposal.at_ms, ..HealthRecord::default() },
                    version: version.clone(),
                    attributes: AgentAttributes::default(),
                };
                let existing = self.members.entry(*member).or_insert_with(|| joined.clone());
                (existing.name, existing.peer_address, existing.version) =
                    (joined.name, joined.peer_address, joined.version);
                self.apply_saved_settings(*member);
                self.clear_unselected_health(*member);
            }
            GroupCommand::Declare { member, attributes } => self.declare(*member, attributes, proposal)?,
            GroupCommand::Leave { member } => {
                self.remove_permanently(*member);
                self.record_member_version(*member, proposal.request);
            }
            GroupCommand::Health { changes } => {
                changes.iter().for_each(|change| self.set_health(change, proposal.at_ms));
            }
            GroupCommand::Level { level } => self.level = self.level.max(*level),
            GroupCommand::Secret { name, sealed } => {
                self.set_secret(name, sealed.as_ref(), proposal)?;
                self.record_secret_version(name, proposal.request);
            }
            GroupCommand::Restore { config } => self.restore(config, proposal),
        }
        Ok(())
    }

    /// Records a member's attributes, and updates the resource that it declares. A group that is full gets no
    /// new resource, but the attributes still apply, so that the member stops serving its previous one.
    fn declare(
        &mut self,
        member: AgentId,
        attributes: &AgentAttributes,
        proposal: &Proposal,
    ) -> Result<(), ProposalRejection> {
        self.member_mut(member)?.attributes.clone_from(attributes);
        if let Some(declaration) = &attributes.quick_start
            && let Some(resource) = self.declared_resource(declaration)
            && let Ok(config) =
                self.config_after(&ConfigEdit::PutResource { name: declaration.resource.clone(), resource })
            && config != self.config
        {
            self.record_config_version(&config, proposal.request);
            self.append_revision(config, proposal);
        }
        self.clear_unselected_health(member);
        Ok(())
    }

    /// Forgets a member's health reports for the resources that no longer select it.
    fn clear_unselected_health(&mut self, member: AgentId) {
        let Some(mut health) = self.resource_health.remove(&member) else { return };
        health.retain(|resource, _| self.selects(member, resource));
        self.resource_health.insert(member, health);
    }

    fn config_after(&self, change: &ConfigEdit) -> Result<GroupConfig, ProposalRejection> {
        let mut config = self.config.clone();
        match change {
            ConfigEdit::CreateResource { name, .. } if config.resources.contains_key(name) => {
                return Err(ProposalRejection::ResourceExists(name.clone()));
            }
            ConfigEdit::CreateResource { name, resource } | ConfigEdit::PutResource { name, resource } => {
                config.resources.insert(name.clone(), resource.clone());
            }
            ConfigEdit::DeleteResource { name } => {
                let removed = config.resources.remove(name);
                removed.ok_or_else(|| ProposalRejection::UnknownResource(name.clone()))?;
            }
            ConfigEdit::Replace { config: newer } => config = newer.clone(),
            ConfigEdit::Rollback { to } => {
                config = self.config_at(*to).ok_or(ProposalRejection::UnknownRevision(*to))?;
            }
        }
        if config.resources.len() > MAX_RESOURCES {
            return Err(ProposalRejection::TooManyResources(MAX_RESOURCES));
        }
        Ok(config)
    }

    pub(super) fn append_revision(&mut self, config: GroupConfig, proposal: &Proposal) {
        self.revision += 1;
        let revision: Revision = self.revision;
        for (name, resource) in &config.resources {
            if self.config.resources.get(name) != Some(resource) {
                self.resource_revisions.insert(name.clone(), revision);
                // The old target's health does not apply to the new one.
                self.resource_health.values_mut().for_each(|health| _ = health.remove(name));
            }
        }
        self.resource_revisions.retain(|name, _| config.resources.contains_key(name));
        for health in self.resource_health.values_mut() {
            health.retain(|name, _| config.resources.contains_key(name));
        }
        self.replace_config(config, proposal);
    }

    /// Removes an agent and bars it from rejoining. An agent that never joined is barred too, because its
    /// certificate may still be valid.
    fn remove_permanently(&mut self, id: AgentId) {
        self.members.remove(&id);
        self.resource_health.remove(&id);
        if self.departed.contains(&id) {
            return;
        }
        if self.departed.len() == MAX_DEPARTED_AGENTS {
            self.departed.pop_front();
        }
        self.departed.push_back(id);
    }

    fn member_mut(&mut self, id: AgentId) -> Result<&mut MemberRecord, ProposalRejection> {
        self.members.get_mut(&id).ok_or(ProposalRejection::UnknownMember(id))
    }

    /// Checks that every resource that this member can reach is also served by another member.
    fn check_not_last_member(&self, id: AgentId) -> Result<(), ProposalRejection> {
        let serves = |member: &MemberRecord| {
            member.admin_state == MemberAdminState::Enabled && member.health.status != HealthState::Down
        };
        let others: Vec<_> =
            self.members.iter().filter(|(other, member)| **other != id && serves(member)).collect();
        if others.is_empty() {
            return Err(ProposalRejection::LastHealthyMember(id));
        }
        if self.level < FeatureLevel::TIERS {
            return Ok(());
        }
        if !self.members.get(&id).is_some_and(serves) {
            // This member takes no sessions, so no resource depends on it.
            return Ok(());
        }
        let reaches = |member, resource: &Name| {
            self.selects(member, resource) && self.resource_status(member, resource) != HealthState::Down
        };
        let only_here = |resource: &&Name| {
            reaches(id, resource) && !others.iter().any(|(other, _)| reaches(**other, resource))
        };
        match self.config.resources.keys().find(only_here) {
            Some(resource) => Err(ProposalRejection::LastToReach { member: id, resource: resource.clone() }),
            None => Ok(()),
        }
    }

    /// Applies a health change. Changes for members or resources that have since been removed are ignored.
    fn set_health(&mut self, change: &HealthChange, at_ms: u64) {
        let HealthChange { member: id, resource, status, detail } = change;
        let health = HealthRecord { status: *status, since_ms: at_ms, detail: detail.clone() };
        let is_selected = resource.as_ref().is_some_and(|name| self.selects(*id, name));
        let Some(member) = self.members.get_mut(id) else { return };
        match resource {
            None if member.health.status != *status => member.health = health,
            None => member.health.detail.clone_from(detail),
            Some(name) if is_selected => {
                self.resource_health.entry(*id).or_default().insert(name.clone(), health);
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        config::Resource,
        state::{DEFAULT_WEIGHT, RequestId},
    };

    fn agent(number: u64) -> AgentId {
        AgentId::from_random(number)
    }

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn resource(target: &str) -> Resource {
        Resource::new(target.parse().unwrap())
    }

    fn create_change(text: &str, target: &str) -> ConfigEdit {
        ConfigEdit::CreateResource { name: name(text), resource: resource(target) }
    }

    struct TestGroup {
        state: GroupState,
        requests: u128,
    }

    impl TestGroup {
        fn with_members(members: u64) -> Self {
            let mut group = Self { state: GroupState::default(), requests: 0 };
            for number in 1..=members {
                let (member, peer_address) = (agent(number), format!("10.0.0.{number}:7400"));
                group
                    .propose(GroupCommand::Join {
                        member,
                        name: format!("a{number}"),
                        peer_address,
                        version: "1".into(),
                    })
                    .unwrap();
            }
            group
        }

        fn propose(&mut self, command: GroupCommand) -> ProposalResult {
            self.requests += 1;
            let (request, at_ms) = (RequestId(self.requests), self.requests as u64 * 1_000);
            self.state.apply(&Proposal { request, author: "ann".into(), via_agent: None, at_ms, command })
        }

        fn change_config(&mut self, change: ConfigEdit) -> ProposalResult {
            self.propose(GroupCommand::Config { expected: None, change })
        }
    }

    #[test]
    fn config_change_creates_a_revision_and_history_entry() {
        let mut group = TestGroup::with_members(1);
        assert_eq!(group.change_config(create_change("db", "db:5432")), Ok(AppliedProposal { revision: 1 }));
        assert_eq!(
            group.change_config(create_change("db", "db:5432")),
            Err(ProposalRejection::ResourceExists(name("db")))
        );
        assert_eq!(
            group.change_config(ConfigEdit::DeleteResource { name: name("db") }),
            Ok(AppliedProposal { revision: 2 })
        );
        assert_eq!(group.change_config(ConfigEdit::Rollback { to: 1 }), Ok(AppliedProposal { revision: 3 }));
        assert_eq!(group.state.config.resources.len(), 1);
        assert_eq!(group.state.history[2].diff, ["+ resource db {type: tcp, target: db:5432, policy: p2c}"]);
        assert_eq!(group.state.resource_revisions[&name("db")], 3);
        assert_eq!(
            group.change_config(ConfigEdit::Rollback { to: 9 }),
            Err(ProposalRejection::UnknownRevision(9))
        );
    }

    #[test]
    fn history_records_author_and_forwarding_agent() {
        let mut group = TestGroup::with_members(1);
        group.change_config(create_change("db", "db:5432")).unwrap();
        let command = GroupCommand::Config { expected: None, change: create_change("web", "web:80") };
        let (request, via_agent) = (RequestId(99), Some(agent(1)));
        group.state.apply(&Proposal { request, author: "bob".into(), via_agent, at_ms: 5, command }).unwrap();
        let authors: Vec<_> = group.state.history.iter().map(|entry| entry.author.as_str()).collect();
        assert_eq!(authors, ["ann", "bob"]);
        assert_eq!(
            (group.state.history[0].via_agent, group.state.history[1].via_agent),
            (None, Some(agent(1)))
        );
    }

    #[test]
    fn stale_expected_revision_is_rejected() {
        let mut group = TestGroup::with_members(1);
        group.change_config(create_change("db", "db:5432")).unwrap();
        let before = group.state.config.clone();
        let stale = GroupCommand::Config { expected: Some(0), change: create_change("web", "web:80") };
        assert_eq!(group.propose(stale), Err(ProposalRejection::Stale { expected: 0, actual: 1 }));
        assert_eq!(group.state.config, before);
    }

    #[test]
    fn repeated_request_is_applied_once() {
        let mut group = TestGroup::with_members(1);
        let command = GroupCommand::Config { expected: None, change: create_change("db", "db:5432") };
        let proposal =
            Proposal { request: RequestId(77), author: "ann".into(), via_agent: None, at_ms: 5, command };
        assert_eq!(group.state.apply(&proposal), Ok(AppliedProposal { revision: 1 }));
        assert_eq!(group.state.apply(&proposal), Ok(AppliedProposal { revision: 1 }));
        assert_eq!(group.state.revision, 1);
    }

    #[test]
    fn disabling_the_last_healthy_member_requires_force() {
        let mut group = TestGroup::with_members(2);
        let admin_state = |number, admin_state, force| GroupCommand::AdminState {
            member: agent(number),
            admin_state,
            force,
        };
        group.propose(admin_state(1, MemberAdminState::Draining, false)).unwrap();
        let result = group.propose(admin_state(2, MemberAdminState::Disabled, false));
        assert_eq!(result, Err(ProposalRejection::LastHealthyMember(agent(2))));
        group.propose(admin_state(2, MemberAdminState::Disabled, true)).unwrap();
        group.propose(admin_state(1, MemberAdminState::Enabled, false)).unwrap();
    }

    #[test]
    fn down_member_does_not_count_as_healthy() {
        let mut group = TestGroup::with_members(2);
        let down = HealthChange {
            member: agent(2),
            resource: None,
            status: HealthState::Down,
            detail: "silent".into(),
        };
        group.propose(GroupCommand::Health { changes: vec![down] }).unwrap();
        let result = group.propose(GroupCommand::AdminState {
            member: agent(1),
            admin_state: MemberAdminState::Draining,
            force: false,
        });
        assert_eq!(result, Err(ProposalRejection::LastHealthyMember(agent(1))));
    }

    #[test]
    fn rejoining_member_keeps_admin_state_and_weight() {
        let mut group = TestGroup::with_members(2);
        group.propose(GroupCommand::Weight { member: agent(1), weight: 10 }).unwrap();
        group
            .propose(GroupCommand::AdminState {
                member: agent(1),
                admin_state: MemberAdminState::Disabled,
                force: false,
            })
            .unwrap();
        let peer_address = "10.0.0.9:1".to_owned();
        group
            .propose(GroupCommand::Join {
                member: agent(1),
                name: "a1".into(),
                peer_address,
                version: "2".into(),
            })
            .unwrap();
        let member = &group.state.members[&agent(1)];
        assert_eq!(
            (member.weight, member.admin_state, member.version.as_str()),
            (10, MemberAdminState::Disabled, "2")
        );
        assert_eq!(group.state.members[&agent(2)].weight, DEFAULT_WEIGHT);
        assert_eq!(
            group.propose(GroupCommand::Weight { member: agent(1), weight: 0 }),
            Err(ProposalRejection::Weight(0))
        );
        let tier = |member, tier| GroupCommand::Tier { member, tier };
        group.propose(tier(agent(1), MAX_TIER)).unwrap();
        assert_eq!(group.state.members[&agent(1)].tier, MAX_TIER);
        assert_eq!(group.propose(tier(agent(1), MAX_TIER + 1)), Err(ProposalRejection::Tier(MAX_TIER + 1)));
        assert_eq!(group.propose(tier(agent(3), 1)), Err(ProposalRejection::UnknownMember(agent(3))));
    }

    #[test]
    fn draining_the_last_member_for_a_resource_requires_force() {
        let mut group = TestGroup::with_members(3);
        group.propose(GroupCommand::Level { level: FeatureLevel::NEWEST }).unwrap();
        group.change_config(create_change("db", "db:5432")).unwrap();
        let report = |number, status| HealthChange {
            member: agent(number),
            resource: Some(name("db")),
            status,
            detail: String::new(),
        };
        let drain = |number, force| GroupCommand::AdminState {
            member: agent(number),
            admin_state: MemberAdminState::Draining,
            force,
        };
        let down = vec![report(2, HealthState::Down), report(3, HealthState::Down)];
        group.propose(GroupCommand::Health { changes: down }).unwrap();
        let mut before =
            TestGroup { state: GroupState { level: FeatureLevel::OLDEST, ..group.state.clone() }, ..group };
        before.propose(drain(1, false)).unwrap();
        let last = ProposalRejection::LastToReach { member: agent(1), resource: name("db") };
        assert_eq!(group.propose(drain(1, false)), Err(last));
        group.propose(drain(2, false)).unwrap();
        group.propose(drain(1, true)).unwrap();
        group
            .propose(GroupCommand::AdminState {
                member: agent(1),
                admin_state: MemberAdminState::Disabled,
                force: false,
            })
            .unwrap();
        // A resource that no member reaches protects no member.
        let mut group = TestGroup::with_members(2);
        group.change_config(create_change("db", "db:5432")).unwrap();
        let down = vec![report(1, HealthState::Down), report(2, HealthState::Down)];
        group.propose(GroupCommand::Health { changes: down }).unwrap();
        group.propose(drain(1, false)).unwrap();
        assert_eq!(group.propose(drain(2, false)), Err(ProposalRejection::LastHealthyMember(agent(2))));
    }

    #[test]
    fn removed_member_cannot_rejoin() {
        let mut group = TestGroup::with_members(2);
        group.propose(GroupCommand::Leave { member: agent(2) }).unwrap();
        let (name, peer_address, version) = ("a2".to_owned(), "10.0.0.2:1".to_owned(), "1".to_owned());
        let again = GroupCommand::Join { member: agent(2), name, peer_address, version };
        assert_eq!(group.propose(again), Err(ProposalRejection::Departed(agent(2))));
        group.propose(GroupCommand::Leave { member: agent(2) }).unwrap();
        assert_eq!(group.state.departed, [agent(2)], "leaving again changes nothing");
    }

    #[test]
    fn agent_can_be_removed_before_it_joins() {
        let mut group = TestGroup::with_members(1);
        group.propose(GroupCommand::Leave { member: agent(9) }).unwrap();
        let (name, peer_address, version) = ("a9".to_owned(), "10.0.0.9:1".to_owned(), "1".to_owned());
        let join = GroupCommand::Join { member: agent(9), name, peer_address, version };
        assert_eq!(group.propose(join), Err(ProposalRejection::Departed(agent(9))));
        assert_eq!(group.state.members.len(), 1);
    }

    #[test]
    fn departed_list_is_bounded() {
        let mut group = TestGroup::with_members(1);
        for number in 0..MAX_DEPARTED_AGENTS as u64 + 2 {
            group.propose(GroupCommand::Leave { member: agent(100 + number) }).unwrap();
        }
        assert_eq!(group.state.departed.len(), MAX_DEPARTED_AGENTS);
        assert_eq!(group.state.departed.front(), Some(&agent(102)), "the oldest are forgotten");
    }

    #[test]
    fn empty_departed_list_is_not_serialized() {
        let group = TestGroup::with_members(1);
        let json = serde_json::to_value(&group.state).unwrap();
        assert!(json.get("departed").is_none(), "{json}");
        assert_eq!(serde_json::from_value::<GroupState>(json).unwrap(), group.state);
    }

    #[test]
    fn changing_the_target_clears_resource_health() {
        let mut group = TestGroup::with_members(1);
        group.change_config(create_change("db", "db:5432")).unwrap();
        let change = |status| HealthChange {
            member: agent(1),
            resource: Some(name("db")),
            status,
            detail: "x".into(),
        };
        group.propose(GroupCommand::Health { changes: vec![change(HealthState::Down)] }).unwrap();
        assert_eq!(group.state.resource_status(agent(1), &name("db")), HealthState::Down);
        group
            .change_config(ConfigEdit::PutResource { name: name("db"), resource: resource("db2:5432") })
            .unwrap();
        assert_eq!(group.state.resource_status(agent(1), &name("db")), HealthState::Up);
    }

    fn any_command() -> impl Strategy<Value = GroupCommand> {
        let names = prop_oneof!["a", "b", "c"].prop_map(|text| name(&text));
        let members = (1..4_u64).prop_map(agent);
        let intents = prop_oneof![
            Just(MemberAdminState::Enabled),
            Just(MemberAdminState::Draining),
            Just(MemberAdminState::Disabled)
        ];
        prop_oneof![
            (names.clone(), 1..9_u16, proptest::option::of(0..9_u64)).prop_map(|(name, port, expected)| {
                let change = ConfigEdit::PutResource { name, resource: resource(&format!("h:{port}")) };
                GroupCommand::Config { expected, change }
            }),
            names.prop_map(|name| GroupCommand::Config {
                expected: None,
                change: ConfigEdit::DeleteResource { name }
            }),
            (0..9_u64)
                .prop_map(|to| GroupCommand::Config { expected: None, change: ConfigEdit::Rollback { to } }),
            (members.clone(), intents, any::<bool>()).prop_map(|(member, admin_state, force)| {
                GroupCommand::AdminState { member, admin_state, force }
            }),
            members.prop_map(|member| GroupCommand::Leave { member }),
        ]
    }

    proptest! {
        #[test]
        fn apply_is_deterministic_and_revision_is_monotonic(
            commands in proptest::collection::vec((any_command(), 0..20_u128), 0..60)
        ) {
            let (mut one, mut two) = (TestGroup::with_members(3), TestGroup::with_members(3));
            for (command, request) in commands {
                let before = one.state.revision;
                let proposal = Proposal { request: RequestId(1_000 + request), author: "p".into(), via_agent: None, at_ms: 1, command };
                prop_assert_eq!(one.state.apply(&proposal), two.state.apply(&proposal));
                prop_assert!(one.state.revision >= before && one.state.revision <= before + 1);
                // A member that joins from a snapshot must behave exactly as the others do.
                let json = serde_json::to_string(&two.state).unwrap();
                two.state = serde_json::from_str(&json).unwrap();
                prop_assert_eq!(&one.state, &two.state);
            }
        }
    }
}
