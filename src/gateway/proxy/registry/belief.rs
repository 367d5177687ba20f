//! Builds the gateway's view of a group from its agents' snapshots, without trusting any single agent. The
//! rules for choosing a snapshot are in `warren_core`.
//!
//! The config and member settings come from the chosen snapshot as a whole. Fast-changing fields do not: each
//! agent's resource health comes from that agent, and the leader, quorum and member health are what most
//! voters report.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

use warren_api::convert::Snapshot;
use warren_core::{
    belief::{Believed, Certainty, Electorate, Report},
    id::AgentId,
};

use super::{
    Group,
    group::{Member, State},
};

/// Random per process, so that an agent cannot craft a hash collision.
static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// An agent's latest snapshot, and the summary that is compared with other agents' snapshots.
#[derive(Debug)]
pub(super) struct Said {
    pub(super) report: Report,
    pub(super) snapshot: Arc<Snapshot>,
    /// Hash of the resources and the config document.
    config: u64,
}

impl Said {
    /// Summarizes a snapshot. `before` is the same agent's previous one, whose config hash is reused if
    /// possible.
    pub(super) fn new(snapshot: Snapshot, before: Option<&Self>) -> Self {
        let is_same = |before: &&Self| {
            Arc::ptr_eq(&before.snapshot.resources, &snapshot.resources)
                && Arc::ptr_eq(&before.snapshot.document, &snapshot.document)
        };
        let config = before.filter(is_same).map_or_else(|| config(&snapshot), |before| before.config);
        let report = Report {
            epoch: snapshot.epoch,
            applied: snapshot.applied,
            content: content(&snapshot, config),
            voters: snapshot.voters(),
            quorum: snapshot.quorum,
        };
        Self { report, snapshot: Arc::new(snapshot), config }
    }
}

/// Hashes the fields that the Raft log determines, which are equal on members that have applied the same
/// entries. Health and software versions are left out, because brief differences in them are harmless.
fn content(snapshot: &Snapshot, config: u64) -> u64 {
    let mut hasher = KEYS.build_hasher();
    (snapshot.revision, config).hash(&mut hasher);
    for (id, member) in &snapshot.members {
        (id, &member.name, &member.peer_address).hash(&mut hasher);
        (member.intent, member.weight, member.tier, member.role).hash(&mut hasher);
    }
    hasher.finish()
}

fn config(snapshot: &Snapshot) -> u64 {
    KEYS.hash_one((&snapshot.document, &snapshot.resources))
}

/// A view that a majority of a group's voters has reported, in the form that is saved in the store.
#[derive(Debug, Clone)]
pub struct Settled {
    pub(crate) electorate: Electorate,
    /// Changes whenever the view needs to be saved again. Only comparable within this process.
    pub(crate) content: u64,
    pub view: Arc<Snapshot>,
}

impl Group {
    /// Restores the last agreed voters and view. Without a view, only the bootstrap agent is trusted at
    /// first.
    pub(super) fn remember(&self, electorate: Electorate, view: Option<Snapshot>) {
        let mut state = self.state.lock();
        let view = view.map(|view| (content(&view, config(&view)), Arc::new(view)));
        state.belief.remember(electorate, view);
        state.believe();
        drop(state);
        self.touch();
    }

    pub(crate) fn electorate(&self) -> Electorate {
        self.state.lock().belief.electorate().clone()
    }

    /// Returns the highest Raft log index that this gateway knows of.
    pub(super) fn seen(&self) -> u64 {
        self.state.lock().belief.seen()
    }

    pub(super) fn settled(&self) -> Option<Settled> {
        let state = self.state.lock();
        let (content, view) = state.belief.settled()?;
        Some(Settled { electorate: state.belief.electorate().clone(), content, view: view.clone() })
    }

    /// Returns whether a majority of the voters backs the current view.
    pub(super) fn is_settled(&self) -> bool {
        self.state.lock().belief.certainty() == Certainty::Settled
    }
}

impl State {
    /// Recomputes the view. Call this whenever an agent reports, connects or disconnects.
    pub(super) fn believe(&mut self) {
        let present = self.members.iter().filter(|(_, member)| !member.tunnels.is_empty());
        let said = present.filter_map(|(id, member)| Some((*id, member.said.as_ref()?)));
        // An agent whose Raft has stopped says so itself. Its snapshot is stale, but the agent counts as
        // connected.
        let (well, ill): (Vec<_>, Vec<_>) = said.partition(|(_, said)| said.snapshot.trouble.is_empty());
        let well = well.into_iter().map(|(id, said)| (id, &said.report, &said.snapshot));
        self.belief.hear(well, ill.into_iter().map(|(id, _)| id));
        let (base, claimed) = match self.belief.believed() {
            Believed::Nothing => return,
            Believed::View(view) => (view, None),
            Believed::Disputed { settled, claimed } => (settled, Some(claimed)),
        };
        let mut view = Snapshot { own: Default::default(), hears: None, ..(**base).clone() };
        (view.vitals, view.trouble, view.ended) = Default::default();
        for (name, resource) in claimed.into_iter().flat_map(|claimed| claimed.resources.iter()) {
            if !view.resources.contains_key(name) {
                Arc::make_mut(&mut view.resources).insert(name.clone(), resource.clone());
            }
        }
        self.tell_now(&mut view);
        if self.view.as_deref() != Some(&view) {
            self.view = Some(Arc::new(view));
        }
    }

    /// Overwrites the fast-changing fields with what the connected agents report.
    fn tell_now(&self, view: &mut Snapshot) {
        let said = |(id, member): (&AgentId, &Member)| {
            let said = member.said.as_ref().filter(|_| !member.tunnels.is_empty())?;
            Some((*id, said.snapshot.clone()))
        };
        let present: BTreeMap<_, _> = self.members.iter().filter_map(said).collect();
        view.verdicts.retain(|(of, _), _| !present.contains_key(of));
        for (id, own) in present.iter().filter(|(id, _)| view.members.contains_key(id)) {
            let verdicts = own.verdicts.iter().filter(|((of, _), _)| of == id);
            view.verdicts.extend(verdicts.map(|(key, judged)| (key.clone(), judged.clone())));
        }
        let electorate = &self.belief.electorate().voters;
        let voters: Vec<_> = electorate.iter().filter_map(|id| present.get(id)).collect();
        if voters.is_empty() {
            return;
        }
        let in_touch: Vec<_> = voters.iter().filter(|own| own.quorum).collect();
        view.quorum = in_touch.len() * 2 >= voters.len();
        let leaders = if view.quorum { in_touch.iter().map(|own| own.leader).collect() } else { Vec::new() };
        view.leader = most(leaders.into_iter().flatten());
        let terms = voters.iter().filter(|own| own.leader == view.leader).map(|own| own.term);
        view.term = terms.max().unwrap_or(view.term);
        for (id, member) in &mut view.members {
            let verdicts = voters.iter().filter_map(|own| Some(&own.members.get(id)?.verdict));
            let Some(verdict) = most(verdicts.clone().map(|judged| judged.verdict)) else { continue };
            if let Some(judged) = verdicts.clone().find(|judged| judged.verdict == verdict) {
                member.verdict = judged.clone();
            }
        }
    }
}

/// Returns the most frequent value, or the first of several equally frequent ones.
fn most<T: Copy + PartialEq>(all: impl Iterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.collect();
    let count = |one: &T| all.iter().filter(|other| *other == one).count();
    let best = all.iter().map(count).max()?;
    all.iter().copied().find(|one| count(one) == best)
}
