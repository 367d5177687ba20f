//! Keeps the group's record of this agent's labels and quick-start resource current.

use std::time::Duration;

use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use warren_core::{
    backoff::Backoff,
    config::{AgentAttributes, MAX_RESOURCES, QuickStartDeclaration},
    group_view::GroupView,
    state::{GroupCommand, GroupState, ProposalRejection, QuickStartStatus, RequestId, Revision},
    status::ConditionKind,
};
use warren_group::Group;
use warren_net::conditions::ProcessConditions;

use crate::uplink::UplinkStatus;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The author of the revisions in which a gateway restores a group's config.
const RESTORE_AUTHOR: &str = "gateway";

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
    /// The latest revision that had the quick-start resource.
    present_at: Option<Revision>,
    /// An operator has deleted the quick-start resource. It stays deleted until the agent restarts.
    is_deleted: bool,
}

impl DeclarationTask {
    pub(crate) async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.declare_whenever_needed()).await;
    }

    async fn declare_whenever_needed(&self) {
        let new_backoff = || Backoff::new(Duration::from_millis(250), Duration::from_secs(10), Duration::MAX);
        let (mut views, mut backoff) = (self.group.watch_view(), new_backoff());
        let mut tracker = DeclarationTracker::default();
        loop {
            let view = views.borrow_and_update().clone();
            if !tracker.must_declare(&view, &self.attributes) {
                let declared = self.attributes.quick_start.as_ref();
                let conflict = declared.and_then(|declared| describe_conflict(&view.state, declared));
                self.conditions.set(ConditionKind::QuickStartConflict, conflict.as_deref());
                drop(view);
                if views.changed().await.is_err() {
                    return;
                }
                backoff = new_backoff();
                continue;
            }
            // Only a gateway can tell whether this process is a clone, which must not replace the original's labels.
            if self.uplink.borrow().verified == 0 {
                drop(view);
                if self.uplink.clone().wait_for(|uplink| uplink.verified > 0).await.is_err() {
                    return;
                }
                continue;
            }
            let (request, author) = (RequestId(rand::random()), format!("agent {}", view.me));
            let command = GroupCommand::Declare { member: view.me, attributes: self.attributes.clone() };
            match self.group.propose(request, &author, command, PROPOSE_TIMEOUT).await {
                Ok(Ok(_)) => tracing::info!("labels and quick-start resource declared"),
                Ok(Err(ProposalRejection::NotPermitted(_))) => {
                    let detail = "the group has too many quick-start resources without agents; delete them";
                    self.conditions.set(ConditionKind::QuickStartConflict, Some(detail));
                }
                Ok(Err(error)) => tracing::warn!(%error, "group rejected the agent's declaration, retrying"),
                Err(error) => {
                    tracing::warn!(%error, "failed to declare labels and quick-start resource, retrying")
                }
            }
            sleep(backoff.next_delay(rand::random()).max(Duration::from_millis(100))).await;
        }
    }
}

impl DeclarationTracker {
    fn must_declare(&mut self, view: &GroupView, attributes: &AgentAttributes) -> bool {
        let state = &view.state;
        let Some(member) = state.members.get(&view.me) else { return false };
        let needs_resource = match attributes.quick_start.as_ref().map(|own| state.quick_start_status(own)) {
            None => false,
            Some(QuickStartStatus::Missing) => {
                // A rollback or a restore may lose the resource too, and then it is declared again.
                if let Some(present_at) = self.present_at.take() {
                    self.is_deleted = state.revision > present_at
                        && state.history.back().is_some_and(|entry| entry.author != RESTORE_AUTHOR);
                }
                !self.is_deleted && state.config.resources.len() < MAX_RESOURCES
            }
            Some(status) => {
                self.present_at = Some(state.revision);
                status == QuickStartStatus::Abandoned
            }
        };
        needs_resource || member.attributes != *attributes
    }
}

/// Explains why the resource with the declared name does not lead to the declared target, if it does not.
fn describe_conflict(state: &GroupState, declared: &QuickStartDeclaration) -> Option<String> {
    let QuickStartDeclaration { resource: name, target } = declared;
    let Some(resource) = state.config.resources.get(name) else {
        let is_full = state.config.resources.len() >= MAX_RESOURCES;
        return is_full.then(|| "the group has reached its resource limit".to_owned());
    };
    match (state.quick_start_status(declared), &resource.agents.quick_start) {
        (QuickStartStatus::Conflict, Some(other)) => {
            Some(format!("another agent declares resource `{name}` with target {other}, not {target}"))
        }
        (QuickStartStatus::OperatorManaged, _) if resource.targets().all(|other| other != target) => {
            Some(format!("an operator has configured resource `{name}` with {}, not {target}", resource.kind))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        id::AgentId,
        state::{ConfigEdit, Proposal},
    };

    use super::*;

    #[test]
    fn resource_is_declared_again_unless_an_operator_deleted_it() {
        let me = AgentId::from_random(1);
        let declared =
            QuickStartDeclaration { resource: "db".parse().unwrap(), target: "a:1".parse().unwrap() };
        let attributes = AgentAttributes { quick_start: Some(declared), ..AgentAttributes::default() };
        for (deleted_by, expected) in [("ann", false), (RESTORE_AUTHOR, true)] {
            let (mut state, mut tracker) = (GroupState::default(), DeclarationTracker::default());
            let mut must_declare_after = |author: &str, command| {
                let (request, author) = (RequestId(rand::random()), author.to_owned());
                state.apply(&Proposal { request, author, via_agent: None, at_ms: 1, command }).unwrap();
                tracker.must_declare(&GroupView::new(me, Arc::new(state.clone())), &attributes)
            };
            let (name, peer_address, version) = Default::default();
            assert!(must_declare_after(
                "agent",
                GroupCommand::Join { member: me, name, peer_address, version }
            ));
            let declare = GroupCommand::Declare { member: me, attributes: attributes.clone() };
            assert!(!must_declare_after("agent", declare));
            let change = ConfigEdit::DeleteResource { name: "db".parse().unwrap() };
            let delete = GroupCommand::Config { expected: None, change };
            assert_eq!(must_declare_after(deleted_by, delete), expected, "{deleted_by}");
        }
    }
}
