//! The rules for the quick-start resources that agents declare.
//!
//! A quick-start resource belongs to the agents that declare it with one target. An agent that declares
//! another target gets the resource only when none of them is left in the group. Being down is not enough,
//! because an outage would then send callers to a different server.

use super::GroupState;
use crate::config::{AgentSelector, QuickStartDeclaration, Resource};

/// How a quick-start declaration relates to the group's config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuickStartStatus {
    /// The group has no resource with this name.
    Missing,
    /// The resource selects the agents that make this declaration.
    Current,
    /// The resource was declared with another target, which no member declares anymore.
    Abandoned,
    /// Another member declares the resource with another target.
    Conflict,
    /// An operator has created the resource or chosen its agents, so declarations have no effect on it.
    OperatorManaged,
}

impl GroupState {
    /// Compares a declaration with the group's config.
    pub fn quick_start_status(&self, declaration: &QuickStartDeclaration) -> QuickStartStatus {
        let name = &declaration.resource;
        let Some(resource) = self.config.resources.get(name) else { return QuickStartStatus::Missing };
        match &resource.agents.quick_start {
            None => QuickStartStatus::OperatorManaged,
            Some(target) if *target == declaration.target => QuickStartStatus::Current,
            Some(target) if self.members.values().any(|member| member.attributes.declares(name, target)) => {
                QuickStartStatus::Conflict
            }
            Some(_) => QuickStartStatus::Abandoned,
        }
    }

    /// Returns the resource as it should be after `declaration`, or `None` if it does not change.
    pub(super) fn declared_resource(&self, declaration: &QuickStartDeclaration) -> Option<Resource> {
        let QuickStartDeclaration { resource: name, target } = declaration;
        match self.quick_start_status(declaration) {
            QuickStartStatus::Missing => {
                let agents = AgentSelector { quick_start: Some(target.clone()), ..AgentSelector::default() };
                Some(Resource { agents, ..Resource::new(target.clone()) })
            }
            QuickStartStatus::Abandoned => {
                let mut resource = self.config.resources.get(name)?.clone();
                let previous = resource.agents.quick_start.replace(target.clone());
                // An agent never changes targets that an operator chose, or where the site's credentials go.
                if resource.targets().eq(&previous) && !resource.uses_site_privileges() {
                    resource.kind = resource.kind.with_target(target.clone())?;
                }
                Some(resource)
            }
            QuickStartStatus::Current | QuickStartStatus::Conflict | QuickStartStatus::OperatorManaged => {
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::{AgentAttributes, GroupConfig},
        id::{AgentId, Name},
        state::{ConfigEdit, GroupCommand, MemberAdminState, Proposal, ProposalResult, RequestId},
    };

    struct DeclaringGroup {
        state: GroupState,
        requests: u128,
    }

    impl DeclaringGroup {
        fn new() -> Self {
            let mut group = Self { state: GroupState::default(), requests: 0 };
            for member in (1..=3).map(AgentId::from_random) {
                let (name, peer_address, version) = Default::default();
                group.apply(GroupCommand::Join { member, name, peer_address, version }).unwrap();
            }
            group
        }

        fn apply(&mut self, command: GroupCommand) -> ProposalResult {
            self.requests += 1;
            let request = RequestId(self.requests);
            self.state.apply(&Proposal { request, author: "t".into(), via_agent: None, at_ms: 1, command })
        }

        fn declare(&mut self, number: u64, declared: Option<(&str, &str)>) {
            let quick_start = declared.map(|(resource, target)| QuickStartDeclaration {
                resource: resource.parse().unwrap(),
                target: target.parse().unwrap(),
            });
            let attributes = AgentAttributes { quick_start, ..AgentAttributes::default() };
            self.apply(GroupCommand::Declare { member: AgentId::from_random(number), attributes }).unwrap();
        }

        fn replace_config(&mut self, text: &str) {
            let change = ConfigEdit::Replace { config: GroupConfig::parse("t", text).unwrap() };
            self.apply(GroupCommand::Config { expected: None, change }).unwrap();
        }

        /// Returns the resource's target and the numbers of the agents that serve it.
        fn route(&self, resource: &str) -> String {
            let name: Name = resource.parse().unwrap();
            let agents = (1..=3).filter(|number| self.state.selects(AgentId::from_random(*number), &name));
            format!("{} {:?}", self.state.config.resources[&name].kind, agents.collect::<Vec<u64>>())
        }
    }

    #[test]
    fn only_declaring_agents_serve_a_quick_start_resource() {
        let mut group = DeclaringGroup::new();
        group.declare(1, Some(("orders", "localhost:5432")));
        group.declare(2, Some(("staging", "localhost:5432")));
        group.declare(3, Some(("orders", "localhost:5432")));
        assert_eq!(group.route("orders"), "localhost:5432 [1, 3]");
        assert_eq!(group.route("staging"), "localhost:5432 [2]");
        group.declare(1, None);
        group.replace_config(&group.state.config.to_yaml());
        assert_eq!((group.route("orders").as_str(), group.state.revision), ("localhost:5432 [3]", 2));
    }

    #[test]
    fn another_target_takes_over_only_when_the_first_is_no_longer_declared() {
        let mut group = DeclaringGroup::new();
        group.declare(1, Some(("db", "a:1")));
        group.declare(2, Some(("db", "b:1")));
        assert_eq!(group.route("db"), "a:1 [1]");
        group.apply(GroupCommand::Leave { member: AgentId::from_random(1) }).unwrap();
        assert_eq!(group.route("db"), "a:1 []");
        group.declare(2, Some(("db", "b:1")));
        assert_eq!(group.route("db"), "b:1 [2]");
        group.declare(2, Some(("db", "c:1")));
        assert_eq!(group.route("db"), "c:1 [2]");
    }

    #[test]
    fn declaration_does_not_override_an_operator() {
        for (resource, expected) in [
            ("{target: 'a:1'}", "a:1 [1, 2, 3]"),
            ("{target: 'x:1', agents: {quick_start: 'a:1'}}", "x:1 [1]"),
            ("{target: 'a:1', agents: {quick_start: 'a:1'}, description: ours}", "b:1 [1]"),
            (
                "{target: 'a:1', agents: {quick_start: 'a:1'}, mysql: {user: u, password: {secret: p}}}",
                "a:1 [1]",
            ),
        ] {
            let mut group = DeclaringGroup::new();
            group.replace_config(&format!("resources: {{db: {resource}}}"));
            group.declare(1, Some(("db", "b:1")));
            assert_eq!(group.route("db"), expected, "{resource}");
        }
    }

    #[test]
    fn draining_the_only_selected_agent_requires_force() {
        let mut group = DeclaringGroup::new();
        group.apply(GroupCommand::Level { level: crate::state::FeatureLevel::NEWEST }).unwrap();
        group.declare(1, Some(("db", "a:1")));
        let drain = |number| GroupCommand::AdminState {
            member: AgentId::from_random(number),
            admin_state: MemberAdminState::Draining,
            force: false,
        };
        assert_eq!(group.apply(drain(1)).unwrap_err().reason(), "last_agent_for_resource");
        group.apply(drain(2)).unwrap();
    }
}
