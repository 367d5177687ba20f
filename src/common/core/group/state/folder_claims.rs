//! Decides which directory a folder resource means when the agents that serve it disagree.
//!
//! Each agent publishes the identity of its directory. Among the agents that a resource selects,
//! the oldest claim counts. A majority would not do: two new agents without the mount must not
//! outvote the one that has the files.

use serde::{Deserialize, Serialize};

use super::GroupState;
use crate::{
    config::ResourceKind,
    id::{AgentId, Name},
};

/// Identifies the directory behind a folder. Each value is a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FolderIdentity {
    /// The content of the directory's marker file.
    Marker(u64),
    /// The file system and the path within it, for a directory without a marker.
    Location(u64),
}

/// The directory that one member serves as a folder. The claim stays while the directory is not
/// mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FolderClaim {
    pub member: AgentId,
    /// The folder's name in the agent's config file.
    pub folder: Name,
    pub identity: FolderIdentity,
}

impl GroupState {
    /// Returns the identity that `member` has published for `folder`.
    pub fn claimed_folder(&self, member: AgentId, folder: &Name) -> Option<FolderIdentity> {
        let index = self.find_folder_claim(member, folder)?;
        Some(self.folder_claims[index].identity)
    }

    /// Returns the identity that an agent's directory must have to serve `resource`, or `None` if
    /// no agent that the resource selects has published one.
    pub fn expected_folder(&self, resource: &Name) -> Option<FolderIdentity> {
        self.folder_claims_of(resource)
            .next()
            .map(|claim| claim.identity)
    }

    /// Returns the names of the agents that have the directory which [`Self::expected_folder`]
    /// identifies.
    pub fn agents_with_expected_folder(&self, resource: &Name) -> Vec<&str> {
        let expected = self.expected_folder(resource);
        let matching = self
            .folder_claims_of(resource)
            .filter(|claim| Some(claim.identity) == expected);
        matching
            .filter_map(|claim| Some(self.members.get(&claim.member)?.name.as_str()))
            .collect()
    }

    /// Replaces or withdraws a claim. A changed claim becomes the newest, so one agent that accepts
    /// another directory does not move the whole group there.
    pub(super) fn set_folder_claim(
        &mut self,
        member: AgentId,
        folder: &Name,
        identity: Option<FolderIdentity>,
    ) {
        if let Some(index) = self.find_folder_claim(member, folder) {
            let claim = &mut self.folder_claims[index];
            match (claim.identity, identity) {
                (old, Some(new)) if old == new => return,
                // The same directory has gained a marker.
                (FolderIdentity::Location(_), Some(new @ FolderIdentity::Marker(_))) => {
                    claim.identity = new;
                    return;
                }
                _ => _ = self.folder_claims.remove(index),
            }
        }

        if let Some(identity) = identity
            && self.has_resource_for_folder(folder)
        {
            self.folder_claims.push(FolderClaim {
                member,
                folder: folder.clone(),
                identity,
            });
        }
    }

    /// Forgets the claims to folders that no resource refers to, which bounds their number.
    pub(super) fn remove_unused_folder_claims(&mut self) {
        let mut claims = std::mem::take(&mut self.folder_claims);
        claims.retain(|claim| self.has_resource_for_folder(&claim.folder));
        self.folder_claims = claims;
    }

    fn find_folder_claim(&self, member: AgentId, folder: &Name) -> Option<usize> {
        self.folder_claims
            .iter()
            .position(|claim| claim.member == member && claim.folder == *folder)
    }

    fn folder_claims_of<'a>(&'a self, resource: &Name) -> impl Iterator<Item = &'a FolderClaim> {
        let kind = self
            .config
            .resources
            .get(resource)
            .map(|resource| &resource.kind);
        self.folder_claims.iter().filter(move |claim| {
            kind.is_some_and(|kind| is_folder(kind, &claim.folder))
                && self.selects(claim.member, resource)
        })
    }

    fn has_resource_for_folder(&self, folder: &Name) -> bool {
        self.config
            .resources
            .values()
            .any(|resource| is_folder(&resource.kind, folder))
    }
}

fn is_folder(kind: &ResourceKind, folder: &Name) -> bool {
    matches!(kind, ResourceKind::Folder(name) if name == folder)
}

#[cfg(test)]
mod tests {
    use FolderIdentity::{Location, Marker};

    use super::*;
    use crate::{
        config::GroupDocument,
        group::{
            signed_config::{Setting, testing},
            state::{GroupCommand, Proposal, RequestId},
        },
    };

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn apply(state: &mut GroupState, command: GroupCommand) {
        let request = RequestId(state.requests.len() as u128 + 1_000);
        state
            .apply(&Proposal {
                request,
                at_ms: 0,
                command,
            })
            .unwrap();
    }

    fn claim(state: &mut GroupState, agent: u64, identity: Option<FolderIdentity>) {
        let member = AgentId::from_random(agent);
        apply(
            state,
            GroupCommand::ClaimFolder {
                member,
                folder: name("inbox"),
                identity,
            },
        );
    }

    /// Returns a group of the agents `a1` to `a3`. The resource `all` selects each, and `own` only
    /// `a3`.
    fn group() -> GroupState {
        let mut state = GroupState::default();
        for number in 1..=3 {
            let join = GroupCommand::Join {
                member: AgentId::from_random(number),
                name: format!("a{number}"),
                peer_address: "a:1".into(),
                version: "1".into(),
            };
            apply(&mut state, join);
        }
        let text = "resources: {all: {folder: inbox}, own: {folder: inbox, agents: {names: [a3]}}}";
        for (name, resource) in GroupDocument::parse("t", text).unwrap().config.resources {
            testing::install(&mut state, vec![testing::resource(name, resource)]);
        }
        state
    }

    #[test]
    fn oldest_claim_among_the_selected_agents_counts() {
        let mut state = group();
        assert_eq!(state.expected_folder(&name("all")), None);
        claim(&mut state, 2, Some(Marker(1)));
        claim(&mut state, 1, Some(Marker(2)));
        claim(&mut state, 3, Some(Marker(2)));
        claim(&mut state, 2, Some(Marker(1)));
        assert_eq!(state.agents_with_expected_folder(&name("all")), ["a2"]);
        assert_eq!(state.expected_folder(&name("own")), Some(Marker(2)));
        apply(
            &mut state,
            GroupCommand::Leave {
                member: AgentId::from_random(2),
            },
        );
        assert_eq!(
            state.agents_with_expected_folder(&name("all")),
            ["a1", "a3"]
        );
    }

    #[test]
    fn changed_claim_becomes_the_newest_unless_it_only_gains_a_marker() {
        let mut state = group();
        claim(&mut state, 1, Some(Location(1)));
        claim(&mut state, 2, Some(Location(2)));
        claim(&mut state, 1, Some(Marker(1)));
        assert_eq!(state.expected_folder(&name("all")), Some(Marker(1)));
        claim(&mut state, 1, Some(Marker(3)));
        assert_eq!(state.expected_folder(&name("all")), Some(Location(2)));
        claim(&mut state, 2, None);
        assert_eq!(state.expected_folder(&name("all")), Some(Marker(3)));
    }

    #[test]
    fn folder_without_a_resource_has_no_claims() {
        let mut state = group();
        claim(&mut state, 1, Some(Marker(1)));
        testing::install(&mut state, vec![Setting::Resource(name("all"), None)]);
        assert_eq!(state.folder_claims.len(), 1);
        testing::install(&mut state, vec![Setting::Resource(name("own"), None)]);
        claim(&mut state, 2, Some(Marker(1)));
        assert_eq!(state.folder_claims, []);
    }
}
