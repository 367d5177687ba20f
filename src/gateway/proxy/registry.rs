//! Every verified tunnel, and what each group reports about itself.
//!
//! [`Registry::admit`] adds a tunnel once an echo went through it, so every tunnel listed here carries data.
//! [`Registry::observe`] adds the groups' snapshots. The registry gives out plans for sessions
//! ([`Group::plan`]), proposals to the group ([`Registry::propose`]), and status for people
//! ([`Registry::group`]).
//!
//! One lock per group, never held over an await.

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

/// Handle to the registry of one gateway process.
#[derive(Debug, Clone)]
pub struct Registry {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    groups: RwLock<BTreeMap<GroupId, Arc<Group>>>,
    revoked: RwLock<BTreeSet<AgentId>>,
    tunnels_made: AtomicU64,
    /// Counts the changes of any group.
    changed: watch::Sender<u64>,
    signer: OnceLock<Arc<TokenKey>>,
    /// Groups that were founded again and wait for their config.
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
    /// Sets the key that signs this gateway's requests to groups. Only the first call counts.
    pub fn sign_with(&self, key: Arc<TokenKey>) {
        // A second key would be the same: all gateways on one store have one key.
        let _ = self.shared.signer.set(key);
    }

    /// Sets the groups whose resources will come back and need their ports.
    pub fn keep_ports_of(&self, heirs: BTreeSet<GroupId>) {
        *self.shared.heirs.write() = heirs;
    }

    pub(crate) fn keeps_ports_of(&self, group: GroupId) -> bool {
        self.shared.heirs.read().contains(&group)
    }

    /// The public half of the key that signs gateways' requests.
    pub(crate) fn signer(&self) -> Option<[u8; 32]> {
        self.shared.signer.get().map(|key| *key.verifier().public_key())
    }

    /// The group as this gateway sees it; `None` if none of its agents has had a tunnel since the gateway started.
    pub fn group(&self, group: GroupId) -> Option<Arc<GroupObserved>> {
        let observed = self.known(group)?.observe_all();
        (!observed.members.is_empty()).then(|| Arc::new(observed))
    }

    /// Sets the group's agents that are enrolled and not revoked, with their names, as the store has them.
    pub fn enrolled(&self, group: GroupId, agents: BTreeMap<AgentId, Name>) {
        self.entry(group).stand(|stand| stand.enrolled = agents);
    }

    /// Names of the group's agents, as the store has them.
    pub fn names(&self, group: GroupId) -> BTreeMap<AgentId, Name> {
        self.entry(group).stand(|stand| stand.enrolled.clone())
    }

    /// Whether the group has agents, connected here or in the store when it was last read.
    pub(crate) fn has_agents(&self, group: GroupId) -> bool {
        self.has_tunnels(group) || self.entry(group).stand(|stand| !stand.enrolled.is_empty())
    }

    /// The group's latest status. `None` if that is over 2 s old, or was judged with another number of `enrolled` agents.
    pub fn judged_lately(&self, group: GroupId, enrolled: usize, now_ms: u64) -> Option<GroupJudged> {
        self.known(group)?.stand(|stand| stand.lately(enrolled, now_ms))
    }

    /// The status of the group and its members, and since when.
    pub fn standing(&self, group: GroupId, now_ms: u64) -> Standing {
        let group = self.entry(group);
        let observed = group.observe_all();
        let observed = (!observed.members.is_empty()).then_some(&observed);
        group.stand(|stand| {
            let enrolled: Vec<AgentId> = stand.enrolled.keys().copied().collect();
            stand.note(judge(observed, &enrolled), now_ms)
        })
    }

    /// Every group with an agent that has, or lately had, a tunnel.
    pub fn groups(&self) -> Vec<Arc<GroupObserved>> {
        let ids: Vec<_> = self.shared.groups.read().keys().copied().collect();
        ids.into_iter().filter_map(|id| self.group(id)).collect()
    }

    /// Every group that exists, even if none of its agents has connected since the gateway started.
    pub fn named_groups(&self) -> Vec<GroupObserved> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter(|group| group.is_named()).map(|group| group.observe_all()).collect()
    }

    /// Closes the tunnels of an agent of `group`, which resets its sessions; returns how many there were. When the reason is
    /// [`CloseReason::Revoked`], the agent is refused from then on.
    pub fn cut_agent(&self, group: GroupId, agent: AgentId, reason: CloseReason) -> usize {
        let is_news = reason == CloseReason::Revoked && self.shared.revoked.write().insert(agent);
        // A group that is unknown here has no tunnels.
        let Some(group) = self.known(group) else { return 0 };
        if is_news {
            group.count_revocation();
        }
        group.cut(Some(agent), reason)
    }

    /// Cuts a session that a member carries; `false` when none does.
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

    /// Closes the tunnels of the whole group and forgets the group; returns how many tunnels there were.
    pub fn cut_group(&self, group: GroupId, reason: CloseReason) -> usize {
        let removed = self.shared.groups.write().remove(&group);
        let cut = removed.map_or(0, |group| group.cut(None, reason));
        self.tell();
        cut
    }

    /// Sets the group's name, for people and metrics, and the customer it belongs to.
    pub fn name_group(&self, group: &GroupRecord) {
        let customer = group.customer.as_ref().map(|customer| customer.id);
        self.entry(group.id).name(&group.label(), customer);
    }

    /// Whether `scope` covers the group.
    pub(crate) fn is_within(&self, group: GroupId, scope: &Scope) -> bool {
        match scope {
            Scope::All => true,
            Scope::Customer(customer) => self.entry(group).customer() == Some(customer.id),
            Scope::Group(own) => own.id == group,
        }
    }

    /// All groups of the customer that `group` belongs to; only `group` if it belongs to none.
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

    /// Changes whenever any group does.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changed.subscribe()
    }

    /// Changes whenever the group does.
    pub fn changes_of(&self, group: GroupId) -> watch::Receiver<u64> {
        self.entry(group).changes()
    }

    /// Adds a tunnel that has carried an echo. It replaces older tunnels: those of an earlier boot of the
    /// agent, and the earlier connection of the same slot. A revoked agent is refused.
    pub(crate) fn admit(
        &self,
        identity: &PeerIdentity,
        hello: Hello,
        handle: Handle,
    ) -> Result<Arc<Tunnel>, NotAdmitted> {
        let number = self.shared.tunnels_made.fetch_add(1, Relaxed) + 1;
        let tunnel = Arc::new(Tunnel::new(number, identity, hello, handle));
        self.entry(identity.group).admit(&tunnel, Instant::now())?;
        // A concurrent revocation or drill either finds the tunnel in its group, or is noticed here.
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

    /// Forgets a tunnel that has ended.
    pub(crate) fn remove(&self, tunnel: &Tunnel) {
        if let Some(group) = self.known(tunnel.group) {
            group.remove(tunnel);
        }
        self.tell();
    }

    /// Stores what a member reports about its group.
    pub fn observe(&self, tunnel: &Tunnel, snapshot: Snapshot) {
        if let Some(group) = self.known(tunnel.group) {
            group.observe(tunnel.agent, snapshot);
        }
        self.tell();
    }

    /// Notes that a tunnel has become silent, answers again, or drains.
    pub(crate) fn touch(&self, group: GroupId) {
        if let Some(group) = self.known(group) {
            group.touch();
        }
        self.tell();
    }

    /// The current view of each group.
    pub fn views(&self) -> Vec<(GroupId, Arc<Snapshot>)> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter_map(|group| Some((group.id, group.view()?))).collect()
    }

    /// Restores the group's known voters, and the view that they had settled.
    pub fn remember(&self, group: GroupId, mut electorate: Electorate, view: Option<Snapshot>) {
        electorate.voters.retain(|voter| !self.is_revoked(*voter));
        self.entry(group).remember(electorate, view);
        self.tell();
    }

    pub fn electorate(&self, group: GroupId) -> Electorate {
        self.entry(group).electorate()
    }

    /// The view that most voters of each group have reported.
    pub fn settled(&self) -> Vec<(GroupId, Settled)> {
        let groups: Vec<_> = self.shared.groups.read().values().cloned().collect();
        groups.iter().filter_map(|group| Some((group.id, group.settled()?))).collect()
    }

    /// Whether the group's view is more than the claim of a minority while the other voters are away.
    pub fn is_settled(&self, group: GroupId) -> bool {
        self.known(group).is_some_and(|group| group.is_settled())
    }

    /// Whether any agent of the group has a tunnel here.
    pub fn has_tunnels(&self, group: GroupId) -> bool {
        self.known(group).is_some_and(|group| group.has_tunnels())
    }

    /// Whether this very agent has a tunnel here.
    pub fn has_tunnel_of(&self, group: GroupId, agent: AgentId) -> bool {
        self.known(group).is_some_and(|group| group.has_tunnel_of(agent))
    }

    /// Returns whether the groups belong to more than one customer. Groups without a customer count as one.
    pub(crate) fn has_multiple_customers(&self) -> bool {
        let groups = self.shared.groups.read();
        let mut customers = groups.values().filter(|group| group.is_named()).map(|group| group.customer());
        customers.next().is_some_and(|first| customers.any(|other| other != first))
    }

    /// Groups that have a name here.
    pub fn named(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.read();
        groups.values().filter(|group| group.is_named()).map(|group| group.id).collect()
    }

    /// Every tunnel of every group.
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
