//! Publishes this gateway's reports in the store, and reads those of its peers.
//!
//! Each group's report is a row of its own, so only the ones that have changed are written and read.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};
use tracing::debug;
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_fleet::registry::{
    AgentUsage, ChangedGroups, PeerGroupReports, PortErrors, RemoteAgent, ResourceOutcomes,
};
use warren_store::{ObservationVersion, Result};

use super::{Observer, yield_periodically};
use crate::lifecycle::observation::{GroupReport, KeyedConditions};

/// What a report is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// The report is a [`PublishedGroup`].
    Group(GroupId),
    /// The report is a [`PublishedGateway`].
    Gateway,
}

impl Subject {
    const GATEWAY_KEY: &str = "gateway";

    /// Parses the key of a row in the store. Returns `None` for a subject that is unknown here.
    fn from_key(key: &str) -> Option<Self> {
        match key {
            Self::GATEWAY_KEY => Some(Self::Gateway),
            _ => key.parse().ok().map(Self::Group),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(group) => write!(f, "{group}"),
            Self::Gateway => f.write_str(Self::GATEWAY_KEY),
        }
    }
}

/// What a gateway publishes about itself.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PublishedGateway {
    /// Changes when the gateway restarts.
    pub started_ms: u64,
    pub has_receivers: bool,
    pub conditions: KeyedConditions,
    /// The resource ports that are not listening. Every peer includes them in its own status.
    pub port_errors: PortErrors,
}

/// What a gateway publishes about one group.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PublishedGroup {
    /// `None` without a tunnel.
    pub lifecycle: Option<GroupReport>,
    pub agents: BTreeMap<AgentId, RemoteAgent>,
    pub usage: BTreeMap<AgentId, AgentUsage>,
    pub outcomes: ResourceOutcomes,
}

/// This gateway's copy of what one peer has published.
#[derive(Default)]
pub(super) struct PeerReports {
    version: Option<ObservationVersion>,
    pub gateway: PublishedGateway,
    pub groups: BTreeMap<GroupId, PublishedGroup>,
    /// The subjects that could not be parsed. A newer version may report unknown states.
    unreadable: BTreeSet<Subject>,
}

pub(super) struct Exchange<'a> {
    observer: &'a Observer,
    changed: ChangedGroups,
    /// This gateway's reports as JSON, by subject.
    published: BTreeMap<Subject, String>,
    unsaved: BTreeSet<Subject>,
    /// What the store has. `None` if that is unknown, and everything must be saved again.
    saved: Option<ObservationVersion>,
    /// The peers that accept forwarded sessions.
    available: BTreeSet<GatewayId>,
    /// The groups whose peer reports have to be passed to the registry.
    unapplied: BTreeSet<GroupId>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(observer: &'a Observer) -> Self {
        Self {
            observer,
            changed: observer.context.registry.subscribe(),
            published: BTreeMap::new(),
            unsaved: BTreeSet::new(),
            saved: None,
            available: BTreeSet::new(),
            unapplied: BTreeSet::new(),
        }
    }

    /// Returns `false` if a peer's report is missing or unreadable. An agent that appears to be down
    /// may then be connected to that peer.
    pub(super) async fn run_round(&mut self, now_ms: u64) -> Result<bool> {
        self.publish(Subject::Gateway, Some(self.observer.describe_gateway()));
        for (index, group) in self.changed.take(now_ms).into_iter().enumerate() {
            yield_periodically(index).await;
            self.publish(
                Subject::Group(group),
                self.observer.describe_group(group, now_ms),
            );
            self.unapplied.insert(group);
        }

        self.save().await?;
        let is_complete = self.load_peers().await?;

        self.apply_gateways();
        for (index, group) in std::mem::take(&mut self.unapplied).into_iter().enumerate() {
            yield_periodically(index).await;
            self.apply_group(group);
        }

        self.observer.context.registry.confirm_peer_reports();
        Ok(is_complete)
    }

    /// Replaces the report about `subject`, or withdraws it if `report` is `None`.
    fn publish(&mut self, subject: Subject, report: Option<impl Serialize>) {
        let text = report.and_then(|report| serde_json::to_string(&report).ok());
        if text.as_ref() == self.published.get(&subject) {
            return;
        }

        match text {
            Some(text) => self.published.insert(subject, text),
            None => self.published.remove(&subject),
        };
        self.unsaved.insert(subject);
    }

    async fn save(&mut self) -> Result<()> {
        let version = match self.saved {
            Some(_) if self.unsaved.is_empty() => return Ok(()),
            Some(saved) => ObservationVersion {
                number: saved.number + 1,
                ..saved
            },
            None => {
                self.unsaved = self.published.keys().copied().collect();
                ObservationVersion {
                    epoch: rand::random::<u64>() >> 1,
                    number: 1,
                }
            }
        };

        // A save that fails may have been committed all the same.
        self.saved = None;
        let subjects = std::mem::take(&mut self.unsaved);
        let keys: Vec<_> = subjects.iter().map(Subject::to_string).collect();
        let mut changes = Vec::new();
        for (subject, key) in subjects.iter().zip(&keys) {
            let text = self.published.get(subject).map(String::as_str);
            changes.push((key.as_str(), text));
        }

        let context = &self.observer.context;
        let is_saved = context
            .store
            .observations()
            .save(context.gateway, version, &changes)
            .await?;
        self.saved = is_saved.then_some(version);
        Ok(())
    }

    async fn load_peers(&mut self) -> Result<bool> {
        let observer = self.observer;
        let live = observer.context.store.observations().list().await?;
        let mut gone: BTreeSet<_> = observer.peers.read().keys().copied().collect();
        let mut is_complete = true;

        for summary in live {
            gone.remove(&summary.gateway);
            if summary.gateway == observer.context.gateway {
                // The store may have been restored from a backup.
                self.saved.take_if(|saved| summary.version != Some(*saved));
            } else if let Some(version) = summary.version {
                self.load_peer(summary.gateway, version).await?;
            } else {
                debug!(gateway = %summary.gateway, "waiting for health report from peer gateway");
                is_complete = false;
            }
        }

        for gateway in gone {
            self.forget_peer(gateway);
        }

        let peers = observer.peers.read();
        Ok(is_complete && peers.values().all(|peer| peer.unreadable.is_empty()))
    }

    async fn load_peer(&mut self, gateway: GatewayId, version: ObservationVersion) -> Result<()> {
        let observer = self.observer;
        let loaded = observer
            .peers
            .read()
            .get(&gateway)
            .and_then(|peer| peer.version);
        if loaded == Some(version) {
            return Ok(());
        }

        let base =
            loaded.filter(|loaded| loaded.epoch == version.epoch && loaded.number < version.number);
        let after = base.map_or(0, |base| base.number);
        let changes = observer
            .context
            .store
            .observations()
            .list_changes(gateway, after)
            .await?;

        if base.is_none() {
            self.forget_peer(gateway);
        }

        let mut peers = observer.peers.write();
        let peer = peers.entry(gateway).or_default();
        peer.version = Some(version);

        for (key, text) in changes {
            let Some(subject) = Subject::from_key(&key) else {
                continue;
            };
            if let Subject::Group(group) = subject {
                self.touch(group);
            }

            match peer.update(subject, text.as_deref()) {
                Ok(()) => peer.unreadable.remove(&subject),
                Err(_) => peer.unreadable.insert(subject),
            };
        }
        Ok(())
    }

    fn forget_peer(&mut self, gateway: GatewayId) {
        let peer = self.observer.peers.write().remove(&gateway);
        for group in peer.unwrap_or_default().groups.into_keys() {
            self.touch(group);
        }
    }

    /// Records that a peer's report about the group has changed.
    fn touch(&mut self, group: GroupId) {
        self.unapplied.insert(group);
        self.observer.context.registry.mark_group(group);
    }

    fn apply_gateways(&mut self) {
        let observer = self.observer;
        let context = &observer.context;
        let available: BTreeSet<_> = context
            .peers
            .available()
            .iter()
            .map(|peer| peer.gateway)
            .collect();

        let mut port_errors = PortErrors::new();
        let mut with_agents = BTreeSet::new();
        for (gateway, peer) in observer.peers.read().iter() {
            if available.contains(gateway) != self.available.contains(gateway) {
                self.unapplied.extend(peer.groups.keys());
            }
            if peer.groups.values().any(|group| !group.agents.is_empty()) {
                with_agents.insert(*gateway);
            }
            for (group, errors) in &peer.gateway.port_errors {
                let errors = errors
                    .iter()
                    .map(|(name, error)| (name.clone(), format!("{error} on gateway {gateway}")));
                port_errors.entry(*group).or_default().extend(errors);
            }
        }

        self.available = available;
        context.registry.health().set_peer_port_errors(port_errors);
        context.peers.set_peers_with_agents(with_agents);
    }

    fn apply_group(&self, group: GroupId) {
        let mut all = PeerGroupReports::default();
        for (gateway, peer) in self.observer.peers.read().iter() {
            let Some(report) = peer.groups.get(&group) else {
                continue;
            };

            for (id, part) in &report.usage {
                all.usage.entry(*id).or_default().merge(part);
            }
            for (name, part) in &report.outcomes {
                all.outcomes.entry(name.clone()).or_default().merge(part);
            }

            if !self.available.contains(gateway) {
                all.unreachable_agents.extend(report.agents.keys());
                continue;
            }

            for (id, agent) in &report.agents {
                let chosen = all.agents.get(id).and_then(|remote| remote.gateway);
                if chosen.is_none_or(|chosen| affinity(chosen, *id) < affinity(*gateway, *id)) {
                    all.agents.insert(
                        *id,
                        RemoteAgent {
                            gateway: Some(*gateway),
                            ..agent.clone()
                        },
                    );
                }
            }
        }

        self.observer.context.registry.set_peer_reports(group, all);
    }
}

impl PeerReports {
    /// Replaces the report about `subject`. A `text` of `None` withdraws a group's report.
    fn update(&mut self, subject: Subject, text: Option<&str>) -> serde_json::Result<()> {
        match (subject, text) {
            (Subject::Gateway, Some(text)) => self.gateway = serde_json::from_str(text)?,
            (Subject::Gateway, None) => return Err(serde::de::Error::custom("missing report")),
            (Subject::Group(group), text) => {
                // The old report must not remain if the new one is unreadable.
                self.groups.remove(&group);
                if let Some(text) = text {
                    self.groups.insert(group, serde_json::from_str(text)?);
                }
            }
        }
        Ok(())
    }
}

/// Ranks the peers that have the same agent; the highest is chosen. Of two peers, each gets about
/// half of the agents that both have.
fn affinity(gateway: GatewayId, agent: AgentId) -> u64 {
    gateway.number() ^ agent.number()
}
