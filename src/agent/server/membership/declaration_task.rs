//! Keeps the group's record of this agent's labels and quick-start resource current.

use tokio::{sync::watch, time::sleep};
use warren_core::{
    condition::ConditionKind,
    config::{AgentAttributes, QuickStartDeclaration},
    group::{
        state::{GroupCommand, GroupState, QuickStartStatus, RequestId},
        view::GroupView,
    },
    limits::backoff::Backoff,
    timeouts,
};
use warren_group::Group;
use warren_net::conditions::ProcessConditions;

use crate::uplink::UplinkStatus;

/// The task that declares the agent's attributes to its group.
#[derive(Debug)]
pub(crate) struct DeclarationTask {
    pub(crate) group: Group,
    pub(crate) attributes: AgentAttributes,
    pub(crate) conditions: ProcessConditions,
    pub(crate) uplink: watch::Receiver<UplinkStatus>,
}

/// Decides when the agent must declare its attributes.
#[derive(Debug, Default)]
struct DeclarationTracker {
    /// The quick-start resource has existed while this process ran. If an operator deletes it then,
    /// it stays deleted until the agent restarts.
    has_seen_resource: bool,
}

impl DeclarationTask {
    pub(crate) async fn run(self) {
        let mut views = self.group.watch_view();
        let mut backoff = Backoff::STANDARD;
        let mut tracker = DeclarationTracker::default();

        loop {
            let view = views.borrow_and_update().clone();
            if !tracker.must_declare(&view, &self.attributes) {
                let declared = self.attributes.quick_start.as_ref();
                let conflict =
                    declared.and_then(|declared| describe_conflict(&view.state, declared));
                self.conditions
                    .set(ConditionKind::QuickStartConflict, conflict.as_deref());

                drop(view);
                if views.changed().await.is_err() {
                    return;
                }
                backoff = Backoff::STANDARD;
                continue;
            }

            // Only a gateway can tell whether this process is a clone, which must not replace the
            // original's labels.
            if self.uplink.borrow().verified == 0 {
                drop(view);
                if self
                    .uplink
                    .clone()
                    .wait_for(|uplink| uplink.verified > 0)
                    .await
                    .is_err()
                {
                    return;
                }
                continue;
            }

            let command = GroupCommand::Declare {
                member: view.me,
                attributes: self.attributes.clone(),
            };
            match self
                .group
                .propose(RequestId(rand::random()), command, timeouts::PROPOSAL)
                .await
            {
                Ok(Ok(_)) => tracing::info!("labels and quick-start resource declared"),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "group rejected the agent's declaration, retrying")
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to declare labels and quick-start resource, retrying")
                }
            }

            sleep(backoff.next_delay(rand::random())).await;
        }
    }
}

impl DeclarationTracker {
    fn must_declare(&mut self, view: &GroupView, attributes: &AgentAttributes) -> bool {
        let state = &view.state;
        let Some(member) = state.members.get(&view.me) else {
            return false;
        };
        let needs_resource = attributes.quick_start.as_ref().is_some_and(|own| {
            self.has_seen_resource |= state.config.resources.contains_key(&own.resource);
            !self.has_seen_resource
                && state
                    .declarations()
                    .was_deleted_since(own, member.declared_at)
        });
        needs_resource || member.attributes != *attributes
    }
}

/// Explains why the resource with the declared name does not lead to the declared target, if it
/// does not.
fn describe_conflict(state: &GroupState, declared: &QuickStartDeclaration) -> Option<String> {
    let QuickStartDeclaration {
        resource: name,
        target,
    } = declared;
    let status = state.declarations().status(declared);
    let Some(resource) = state.config.resources.get(name) else {
        if status != QuickStartStatus::NoRoom {
            return None;
        }
        let detail = "the group has too many resources, or too many quick-start resources without agents; delete some";
        return Some(detail.to_owned());
    };

    match (status, &resource.agents.quick_start) {
        (QuickStartStatus::Conflict, Some(other)) => Some(format!(
            "another agent declares resource `{name}` with target {other}, not {target}"
        )),
        (QuickStartStatus::OperatorManaged, _)
            if resource.targets().all(|other| other != target) =>
        {
            Some(format!(
                "an operator has configured resource `{name}` with {}, not {target}",
                resource.kind
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        group::{
            signed_config::{Setting, testing},
            state::Proposal,
        },
        id::AgentId,
    };

    use super::*;

    #[test]
    fn deleted_resource_is_declared_again_only_after_a_restart() {
        let me = AgentId::from_random(1);
        let declared = QuickStartDeclaration {
            resource: "db".parse().unwrap(),
            target: "a:1".parse().unwrap(),
        };
        let attributes = AgentAttributes {
            quick_start: Some(declared.clone()),
            ..AgentAttributes::default()
        };
        let apply = |state: &mut GroupState, command| {
            state
                .apply(&Proposal {
                    request: RequestId(rand::random()),
                    at_ms: 1,
                    command,
                })
                .unwrap();
        };
        let must_declare = |tracker: &mut DeclarationTracker, state: &GroupState| {
            tracker.must_declare(&GroupView::new(me, Arc::new(state.clone())), &attributes)
        };
        let declare = GroupCommand::Declare {
            member: me,
            attributes: attributes.clone(),
        };
        let mut state = GroupState::default();
        let mut tracker = DeclarationTracker::default();
        let (name, peer_address, version) = Default::default();
        apply(
            &mut state,
            GroupCommand::Join {
                member: me,
                name,
                peer_address,
                version,
            },
        );
        assert!(must_declare(&mut tracker, &state));
        apply(&mut state, declare.clone());
        assert!(!must_declare(&mut tracker, &state));

        let create = state.declarations().setting_for(&declared, 0).unwrap();
        testing::install(&mut state, vec![create]);
        assert!(!must_declare(&mut tracker, &state));
        testing::install(&mut state, vec![Setting::Resource(declared.resource, None)]);
        assert!(!must_declare(&mut tracker, &state));

        let mut restarted = DeclarationTracker::default();
        assert!(must_declare(&mut restarted, &state));
        apply(&mut state, declare);
        assert!(!must_declare(&mut restarted, &state));
    }
}
