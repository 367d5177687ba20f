//! The in-memory registry of agents' tunnels and of each group's reported state.
//!
//! [`Registry::admit`] adds a tunnel after it has passed an echo check, and [`Registry::apply_snapshot`]
//! records what its agent reports. The registry routes sessions ([`GroupEntry::route`]), sends requests to
//! groups ([`Registry::propose`]) and provides their status ([`Registry::group`]).
//!
//! Each group has its own lock, which is never held across an await.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::RwLock;
use tokio::sync::watch;
use warren_api::convert::Snapshot;
use warren_core::{
    belief::Electorate,
    id::{AgentId, GroupId, Name},
    status::GroupJudged,
};
use warren_identity::{PeerIdentity, TokenKey};
use warren_store::{GroupRecord, Scope};
use warren_tunnel::{CloseReason, Handle, Hello, ResetReason};

use crate::sessions::{Attempt, SessionRecord};

mod belief;
mod drill;
mod fate;
mod group;
mod hearing;
mod judge;
mod observed;
mod plan;
mod propose;
#[cfg(test)]
mod tests;
mod tunnel;

pub(crate) use belief::Settled;
pub use drill::Out;
pub(crate) use fate::Fate;
pub(crate) use group::Group;
pub(crate) use hearing::Hearing;
pub use judge::{Judgement, Standing, judge};
pub use observed::{GroupObserved, MemberObserved, TunnelObserved};
pub(crate) use plan::{Asked, Chosen, Lease, Outlook, Planned};
pub use propose::ProposeError;
pub use tunnel::NotAdmitted;
pub(crate) use tunnel::Tunnel;

/// A handle to this gateway's registry of groups, agents and tunnels. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Registry {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    groups: RwLock<BTreeMap<GroupId, Arc<Group>>>,
    revoked: RwLock<BTreeSet<AgentId>>,
    tunnels_made: AtomicU64,
    /// Incremented whenever any group changes.
    changed: watch::Sender<u64>,
    signer: OnceLock<Arc<TokenKey>>,
    /// Groups that were bootstrapped again and are waiting for their config to be restored.
    heirs: RwLock<BTreeSet<GroupId>>,
}

impl Default for Registry {
    fn default() -> Self {
        Self {
            shared: Arc::new(Shared {
                groups: RwLock::default(),
                revoked: RwLock::default(),
                tunnels_made: AtomicU64::new(0),
                changed: watch::Sender::new(0),
                signer: OnceLock::new(),
                heirs: RwLock::default(),
            }),
        }
    }
}

impl Registry {
    /// Sets the key that signs this gateway's change requests. Only the first call has an effect.
    pub fn sign_with(&self, key: Arc<TokenKey>) {
        // All gateways that share a store use the same key.
        let _ = self.shared.signer.set(key);
    }

    /// Sets the groups that are being bootstrapped again. They keep their ports while their resources are
    /// missing.
    pub fn keep_ports_of(&self, heirs: BTreeSet<GroupId>) {
        *self.shared.heirs.write() = heirs;
    }

    pub(crate) fn keeps_ports_of(&self, group: GroupId) -> bool {
        self.shared.heirs.read().contains(&group)
    }

    /// Returns the Ed25519 public key that verifies gateways' change requests.
    pub(crate) fn signer(&self) -> Option<[u8; 32]> {
        self.shared.signer.get().map(|key| *key.verifier().public_key())
    }

    /// Returns the group as this gateway sees it, or `None` if none of its agents has connected since
    /// startup.
    pub fn group(&self, group: GroupId) -> Option<Arc<GroupObserved>> {
        let observed = self.known(group)?.observe_all();
        (!observed.members.is_empty()).then(|| Arc::new(observed))
    }

    /// Caches the group's enrolled, unrevoked agents and their names from the store.
    pub fn enrolled(&self, group: GroupId, agents: BTreeMap<AgentId, Name>) {
        self.entry(group).stand(|stand| stand.enrolled = agents);
    }

    /// Returns the cached names of the group's enrolled agents.
    pub fn names(&self, group: GroupId) -> BTreeMap<AgentId, Name> {
        self.entry(group).stand(|stand| stand.enrolled.clone())
    }

    /// Returns whether the group has any connected or enrolled agents.
    pub(crate) fn has_agents(&self, group: GroupId) -> bool {
        self.has_tunnels(group) || self.entry(group).stand(|stand| !stand.enrolled.is_empty())
    }

    /// Returns the group's last evaluated health, unless it is more than 2 s old or was based on a different
    /// number of `enrolled` agents.
    pub fn judged_lately(&self, group: GroupId, enrolled: usize, now_ms: u64) -> Option<GroupJudged> {
        self.known(group)?.stand(|stand| stand.lately(enrolled, now_ms))
    }

    /// Evaluates the health of the group and its agents, and records when each last changed.
    pub fn standing(&self, group: GroupId, now_ms: u64) -> Standing {
        let group = self.entry(group);
        let observed = group.observe_all();
        let observed = (!observed.members.is_empty()).then_some(&observed);
        group.stand(|stand| {
            let enrolled: Vec<AgentId> = stand.enrolled.keys().copied().collect();
            stand.note(judge(observed, &enrolled), now_ms)
        })
    }

    /// Returns every group with an agent that has, or recently had, a tunnel.
    pub fn groups(&self) -> Vec<Arc<GroupObserved>> {
        let ids: Vec<_> = self.shared.groups.read().keys().copied().collect();
        ids.into_iter().filter_map(|id| self.group(id)).collect()
    }

    /// Returns every group that exists in the store, whether or not its agents have connected.
    pub fn named_groups(&self) -> Vec<GroupObserved> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter(|group| group.is_named()).map(|group| group.observe_all()).collect()
    }

    /// Closes an agent's tunnels, which resets its sessions, and returns the number of tunnels. If the reason
    /// is [`CloseReason::Revoked`], the agent is rejected from then on.
    pub fn cut_agent(&self, group: GroupId, agent: AgentId, reason: CloseReason) -> usize {
        let is_news = reason == CloseReason::Revoked && self.shared.revoked.write().insert(agent);
        // An unknown group has no tunnels.
        let Some(group) = self.known(group) else { return 0 };
        if is_news {
            group.count_revocation();
        }
        group.cut(Some(agent), reason)
    }

    /// Resets a session. Returns false if no locally connected agent carries it.
    pub fn end_session(&self, session: &SessionRecord, why: &str) -> bool {
        let Some(Attempt { chosen, number: Some(number), .. }) = session.attempts.last() else {
            return false;
        };
        let tunnels = self.known(session.group).map(|group| group.tunnels()).unwrap_or_default();
        // Any tunnel of the agent works: they share its sessions.
        let tunnel = tunnels.iter().find(|tunnel| tunnel.agent == *chosen);
        tunnel.is_some_and(|tunnel| {
            tunnel.handle.reset(*number, ResetReason::Ended, why);
            true
        })
    }

    /// Closes all of a group's tunnels and removes the group. Returns the number of tunnels.
    pub fn cut_group(&self, group: GroupId, reason: CloseReason) -> usize {
        let removed = self.shared.groups.write().remove(&group);
        let cut = removed.map_or(0, |group| group.cut(None, reason));
        self.tell();
        cut
    }

    /// Records a group's display name and customer.
    pub fn name_group(&self, group: &GroupRecord) {
        let customer = group.customer.as_ref().map(|customer| customer.id);
        self.entry(group.id).name(&group.label(), customer);
    }

    /// Returns whether `scope` covers the group.
    pub(crate) fn is_within(&self, group: GroupId, scope: &Scope) -> bool {
        match scope {
            Scope::All => true,
            Scope::Customer(customer) => self.entry(group).customer() == Some(customer.id),
            Scope::Group(own) => own.id == group,
        }
    }

    /// Returns all groups of the customer that owns `group`, or only `group` if it has no customer.
    pub(crate) fn siblings(&self, group: GroupId) -> BTreeSet<GroupId> {
        let customer = self.known(group).and_then(|group| group.customer());
        let groups = self.shared.groups.read();
        let siblings = groups.values().filter(|other| customer.is_some() && other.customer() == customer);
        siblings.map(|other| other.id).chain([group]).collect()
    }

    pub(crate) fn label(&self, group: GroupId) -> Arc<str> {
        self.entry(group).label()
    }

    pub fn is_revoked(&self, agent: AgentId) -> bool {
        self.shared.revoked.read().contains(&agent)
    }

    /// Returns a receiver that is notified whenever any group changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Returns a receiver that is notified whenever this group changes.
    pub fn changes_of(&self, group: GroupId) -> watch::Receiver<u64> {
        self.entry(group).changes()
    }

    /// Adds a verified tunnel. It replaces the agent's tunnels from an earlier boot, and its previous tunnel
    /// in the same slot.
    pub(crate) fn admit(
        &self,
        identity: &PeerIdentity,
        hello: Hello,
        handle: Handle,
    ) -> Result<Arc<Tunnel>, NotAdmitted> {
        let number = self.shared.tunnels_made.fetch_add(1, Relaxed) + 1;
        let tunnel = Arc::new(Tunnel::new(number, identity, hello, handle));
        self.entry(identity.group).admit(&tunnel, Instant::now())?;
        // A concurrent revocation or drill either finds the tunnel in its group, or is detected here.
        let refused = if self.is_revoked(identity.agent) {
            Some(NotAdmitted::Revoked)
        } else {
            self.cut_for(identity.group, identity.agent).map(|_| NotAdmitted::Drill)
        };
        if let Some(refused) = refused {
            self.remove(&tunnel);
            return Err(refused);
        }
        self.tell();
        Ok(tunnel)
    }

    /// Removes a closed tunnel.
    pub(crate) fn remove(&self, tunnel: &Tunnel) {
        if let Some(group) = self.known(tunnel.group) {
            group.remove(tunnel);
        }
        self.tell();
    }

    /// Records the snapshot that the tunnel's agent has reported, and updates the group's view.
    pub fn observe(&self, tunnel: &Tunnel, snapshot: Snapshot) {
        if let Some(group) = self.known(tunnel.group) {
            group.observe(tunnel.agent, snapshot);
        }
        self.tell();
    }

    /// Notifies watchers of a change in the group, such as a tunnel becoming unresponsive or starting to
    /// drain.
    pub(crate) fn touch(&self, group: GroupId) {
        if let Some(group) = self.known(group) {
            group.touch();
        }
        self.tell();
    }

    /// Returns the current view of each group.
    pub fn views(&self) -> Vec<(GroupId, Arc<Snapshot>)> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter_map(|group| Some((group.id, group.view()?))).collect()
    }

    /// Restores a group's voters and last agreed view, as read from the store.
    pub fn remember(&self, group: GroupId, mut electorate: Electorate, view: Option<Snapshot>) {
        electorate.voters.retain(|voter| !self.is_revoked(*voter));
        self.entry(group).remember(electorate, view);
        self.tell();
    }

    /// Returns the group's epoch, applied index and voters, as last agreed.
    pub fn electorate(&self, group: GroupId) -> Electorate {
        self.entry(group).electorate()
    }

    /// Returns each group's last view that a majority of its voters agreed on.
    pub fn settled(&self) -> Vec<(GroupId, Settled)> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter_map(|group| Some((group.id, group.settled()?))).collect()
    }

    /// Returns whether a majority of the group's voters backs its current view.
    pub fn is_settled(&self, group: GroupId) -> bool {
        self.known(group).is_some_and(|group| group.is_settled())
    }

    /// Returns whether any agent of the group has a tunnel to this gateway.
    pub fn has_tunnels(&self, group: GroupId) -> bool {
        self.known(group).is_some_and(|group| group.has_tunnels())
    }

    /// Returns whether this agent has a tunnel to this gateway.
    pub fn has_tunnel_of(&self, group: GroupId, agent: AgentId) -> bool {
        self.known(group).is_some_and(|group| group.has_tunnel_of(agent))
    }

    /// Returns whether the groups belong to more than one customer. Groups without a customer count as one.
    pub(crate) fn has_multiple_customers(&self) -> bool {
        let groups = self.shared.groups.read();
        let mut customers = groups.values().filter(|group| group.is_named()).map(|group| group.customer());
        customers.next().is_some_and(|first| customers.any(|other| other != first))
    }

    /// Returns the IDs of the groups that have been loaded from the store.
    pub fn named(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.read();
        groups.values().filter(|group| group.is_named()).map(|group| group.id).collect()
    }

    /// Returns the tunnels of all groups.
    pub fn tunnels(&self) -> Vec<Arc<Tunnel>> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().flat_map(|group| group.tunnels()).collect()
    }

    pub(crate) fn entry(&self, group: GroupId) -> Arc<Group> {
        if let Some(known) = self.known(group) {
            return known;
        }
        let mut groups = self.shared.groups.write();
        groups.entry(group).or_insert_with(|| Arc::new(Group::new(group, Instant::now()))).clone()
    }

    fn known(&self, group: GroupId) -> Option<Arc<Group>> {
        self.shared.groups.read().get(&group).cloned()
    }

    fn tell(&self) {
        self.shared.changed.send_modify(|changes| *changes += 1);
    }
}
