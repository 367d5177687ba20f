//! Alert rules: derives the active alerts of each group from a gateway's view of it.
//!
//! An agent may be connected to a different gateway, so an alert counts only if every gateway with a tunnel
//! to the group observes it. A group that has no tunnel to any gateway is down.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use warren_api::convert::Snapshot;
use warren_core::{
    id::{AgentId, GroupId, Name},
    state::{Intent, Verdict},
    status::{Judged, MemberStatus},
    text::cut_short,
};
use warren_proxy::registry::{GroupObserved, Standing};

use crate::{
    Trouble, What,
    trouble::{Resolution, format_time},
};

/// How long after gateway startup agents have to reconnect before their group is evaluated.
const RETURN_MS: u64 = 60_000;

const REASON_BYTES_MAX: usize = 200;

/// The active alerts that one gateway observes. Published in the store for its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sight {
    /// The alerts of each group that has a tunnel to this gateway.
    pub groups: BTreeMap<GroupId, Vec<Trouble>>,
    /// Alerts about the gateway itself.
    pub own: Vec<Trouble>,
}

/// Evaluates the alert rules on one gateway.
#[derive(Debug)]
pub(crate) struct Eyes {
    started_ms: u64,
    /// Agents that have connected since the gateway started.
    came: BTreeSet<AgentId>,
    /// An agent certificate with fewer seconds left than this is overdue for renewal.
    certificate_left_s: u64,
}

/// The result of evaluating one group on one gateway.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// The group's agents may still be reconnecting, or it has no enabled agents.
    Unknown,
    Here(Vec<Trouble>),
    /// No agent of the group is connected to this gateway. The alerts apply only if that is true of all
    /// gateways.
    NotHere(Vec<Trouble>),
}

impl Eyes {
    pub(crate) fn new(now_ms: u64, certificate_lifetime_s: u64) -> Self {
        Self { started_ms: now_ms, came: BTreeSet::new(), certificate_left_s: certificate_lifetime_s / 4 }
    }

    pub(crate) fn look(
        &mut self,
        group: &GroupObserved,
        standing: &Standing,
        names: &BTreeMap<AgentId, Name>,
        is_revoked: impl Fn(AgentId) -> bool,
        now_ms: u64,
    ) -> Seen {
        let here = |id: &AgentId| group.members.get(id).is_some_and(|member| !member.tunnels.is_empty());
        self.came.extend(group.members.keys().filter(|id| here(id)));
        let Some(view) = group.view.as_deref() else { return Seen::Unknown };
        let enabled = view.members.iter().filter(|(_, member)| member.intent == Intent::Enabled);
        let wanted: Vec<AgentId> = enabled.map(|(id, _)| *id).filter(|id| !is_revoked(*id)).collect();
        let is_settling = now_ms.saturating_sub(self.started_ms) < RETURN_MS
            && !wanted.iter().all(|id| self.came.contains(id));
        if is_settling || wanted.is_empty() {
            return Seen::Unknown;
        }
        let look = Look { group, view, standing, names };
        let mut troubles: Vec<Trouble> = wanted.iter().filter_map(|id| look.member(*id)).collect();
        if group.members.keys().any(here) {
            troubles.extend(look.group(&troubles));
            let (left_s, now_s) = (self.certificate_left_s, now_ms / 1_000);
            troubles.extend(wanted.iter().filter_map(|id| look.certificate(*id, left_s, now_s)));
            Seen::Here(troubles)
        } else {
            troubles.extend(look.group(&troubles));
            Seen::NotHere(troubles)
        }
    }
}

struct Look<'a> {
    group: &'a GroupObserved,
    view: &'a Snapshot,
    standing: &'a Standing,
    names: &'a BTreeMap<AgentId, Name>,
}

impl Look<'_> {
    fn about(&self, what: What, id: AgentId, reason: String) -> Trouble {
        let in_group = || self.view.members.get(&id).map(|member| member.name.clone());
        let name = self.names.get(&id).map(ToString::to_string).or_else(in_group).unwrap_or_default();
        Trouble {
            what,
            id: id.to_string(),
            name: one_line(&name),
            reason: one_line(&reason),
            expected: false,
        }
    }

    fn member(&self, id: AgentId) -> Option<Trouble> {
        let seen = self.group.members.get(&id);
        let judged = self.standing.judgement.members.get(&id);
        let is_here = seen.is_some_and(|seen| !seen.tunnels.is_empty());
        match judged {
            Some(Judged { status: MemberStatus::Degraded, reason }) => {
                Some(self.about(What::AgentDegraded, id, reason.clone()))
            }
            Some(Judged { status: MemberStatus::NoResponse, reason }) => {
                let expected = seen.is_some_and(|seen| seen.stopped || seen.drilled);
                Some(Trouble { expected, ..self.about(What::AgentNotResponding, id, reason.clone()) })
            }
            // The agent has no health status because its group has not connected since startup.
            _ if !is_here && self.group.members.is_empty() => {
                let reason = "has not connected since the gateway started";
                Some(self.about(What::AgentNotResponding, id, reason.to_owned()))
            }
            _ => None,
        }
    }

    /// Returns the group-level and resource alerts. `members` holds the alerts of the group's agents.
    fn group(&self, members: &[Trouble]) -> Vec<Trouble> {
        let judged = &self.standing.judgement.members;
        let serves = |id: &&AgentId| judged.get(*id).is_some_and(|judged| judged.status.serves());
        let serving: BTreeSet<AgentId> = self.view.members.keys().filter(serves).copied().collect();
        let id = self.group.group.to_string();
        let about = |what, expected| Trouble {
            what,
            id: id.clone(),
            name: self.group.label.to_string(),
            reason: String::new(),
            expected,
        };
        if serving.is_empty() {
            // If no agent has failed, operators took all of them out of service, which is not an alert.
            let lost = || members.iter().filter(|trouble| trouble.what == What::AgentNotResponding);
            let expected = lost().all(|trouble| trouble.expected);
            return lost().next().map(|_| about(What::GroupDown, expected)).into_iter().collect();
        }
        let mut troubles = Vec::new();
        if !self.view.quorum {
            troubles.push(about(What::NoQuorum, false));
        }
        let mut down: BTreeMap<&Name, (usize, &str)> = BTreeMap::new();
        for ((member, resource), judged) in &self.view.verdicts {
            if judged.verdict == Verdict::Down
                && serving.contains(member)
                && self.view.resources.contains_key(resource)
            {
                let (count, why) = down.entry(resource).or_default();
                (*count, *why) = (*count + 1, &judged.detail);
            }
        }
        let down = down.into_iter().filter(|(_, (count, _))| *count == serving.len());
        troubles.extend(down.map(|(resource, (_, why))| Trouble {
            what: What::ResourceDown,
            id: resource.to_string(),
            name: resource.to_string(),
            reason: one_line(why),
            expected: false,
        }));
        troubles
    }

    fn certificate(&self, id: AgentId, left_s: u64, now_s: u64) -> Option<Trouble> {
        let member = self.group.members.get(&id).filter(|member| !member.tunnels.is_empty())?;
        let ends_s = member.snapshot.as_ref()?.own.certificate_expires_s;
        let is_near = ends_s > 0 && ends_s < now_s + left_s;
        is_near.then(|| {
            self.about(What::CertificateExpiring, id, format!("valid until {}", format_time(ends_s * 1_000)))
        })
    }
}

/// Determines why `alert` stopped firing. An alert also ends when its resource or agent is no longer monitored,
/// which must not be reported as a recovery.
pub(crate) fn resolution(
    alert: &Trouble,
    view: &Snapshot,
    is_revoked: impl Fn(AgentId) -> bool,
) -> Resolution {
    match alert.what {
        What::GroupDown | What::NoQuorum => Resolution::Recovered,
        What::ResourceDown => {
            let exists = view.resources.keys().any(|name| name.as_str() == alert.id);
            if exists { Resolution::Recovered } else { Resolution::Deleted }
        }
        What::AgentNotResponding | What::AgentDegraded | What::CertificateExpiring => {
            let id = alert.id.parse::<AgentId>().ok().filter(|id| !is_revoked(*id));
            match id.and_then(|id| view.members.get(&id)) {
                None => Resolution::Removed,
                Some(agent) if agent.intent == Intent::Enabled => Resolution::Recovered,
                Some(_) => Resolution::OutOfService,
            }
        }
    }
}

/// Truncates `text` and replaces control characters. It comes from agents and may end up in email headers.
fn one_line(text: &str) -> String {
    cut_short(text, REASON_BYTES_MAX).replace(char::is_control, " ")
}

/// Returns the alerts of one group that are in every gateway's report, or `None` if there is no report.
pub(crate) fn agreed<'a>(sights: impl Iterator<Item = &'a Vec<Trouble>>) -> Option<Vec<Trouble>> {
    let mut sights = sights.peekable();
    let mut agreed = sights.next()?.clone();
    for other in sights {
        agreed.retain_mut(|trouble| {
            let same = other.iter().find(|other| other.key() == trouble.key());
            // Only a gateway that the agent was connected to knows that it shut down gracefully.
            trouble.expected |= same.is_some_and(|same| same.expected);
            same.is_some()
        });
    }
    Some(agreed)
}

#[cfg(test)]
mod tests;
