//! Sends a request to all peer gateways and combines their responses.
//!
//! Lists need this for groups that have no tunnel here. Sessions need it because only the gateways that carry
//! a session know about it.
//!
//! All peers are queried concurrently, once each, regardless of the number of groups. A peer that does not
//! respond in time is left out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::{
    body::{Bytes, to_bytes},
    http::request::Parts,
    response::Response,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use prost::Message;
use tokio::time::timeout;

use tracing::debug;
use warren_api::v1::{Agent, Group, GroupState, ListAgentsResponse, ListGroupsResponse};
use warren_core::id::{GatewayId, GroupId};
use warren_proxy::neighbours::Neighbour;
use warren_store::GatewayRecord;

use super::forward::{self, Asked};
use crate::{
    api::Api,
    error::Problem,
    framing::{ANSWER_BYTES_MAX, FRAME_HEAD, encode_frame},
};

/// How long a request waits for peer gateways.
const WITHIN: Duration = Duration::from_secs(3);

/// The peer gateways that returned no result, with the cause for each.
pub(crate) type Missing = BTreeMap<GatewayId, Untold>;

/// Why a peer gateway returned no result.
#[derive(Debug)]
pub(crate) struct Untold {
    /// The reason code, if the peer rejected the request.
    pub(crate) reason: Option<String>,
    /// A human-readable description.
    pub(crate) why: String,
}

impl Untold {
    pub(crate) fn new(why: impl Into<String>) -> Self {
        Self { reason: None, why: why.into() }
    }

    fn no_tunnel() -> Self {
        Self::new("not connected")
    }

    fn busy() -> Self {
        Self::new("too many concurrent requests to peer gateways")
    }
}

/// A list response whose entries can be replaced group by group.
pub(crate) trait List: Message + Default {
    type Entry;

    fn entries(&mut self) -> &mut Vec<Self::Entry>;
    fn group(entry: &Self::Entry) -> &str;
    /// Whether the entry shows that its gateway has a tunnel to the group.
    fn is_seen(entry: &Self::Entry) -> bool;
}

impl List for ListGroupsResponse {
    type Entry = Group;

    fn entries(&mut self) -> &mut Vec<Group> {
        &mut self.groups
    }

    fn group(entry: &Group) -> &str {
        &entry.id
    }

    fn is_seen(entry: &Group) -> bool {
        entry.state() != GroupState::Down
    }
}

impl List for ListAgentsResponse {
    type Entry = Agent;

    fn entries(&mut self) -> &mut Vec<Agent> {
        &mut self.agents
    }

    fn group(entry: &Agent) -> &str {
        &entry.group
    }

    fn is_seen(entry: &Agent) -> bool {
        entry.tunnels > 0
    }
}

impl Api {
    /// Replaces the entries of the `remote_groups` in `list` with those from peer gateways that have a tunnel
    /// to them.
    pub(crate) async fn complete<M: Message, L: List>(
        &self,
        asked: Option<Asked>,
        request: &M,
        mut unseen: BTreeSet<String>,
        list: &mut L,
    ) {
        let Some(asked) = asked.filter(|_| !unseen.is_empty()) else { return };
        let others = self.context.neighbours.all();
        self.ask(&asked, request, others, |_, answer| take_over(list, answer, &mut unseen)).await;
    }

    /// Sends `request` to every peer gateway and passes each response to `on_response`. Returns the peers
    /// that failed.
    pub(crate) async fn ask_every<M: Message, A: Message + Default>(
        &self,
        asked: &Asked,
        request: &M,
        hear: impl FnMut(GatewayId, A),
    ) -> Result<Missing, Problem> {
        let records = self.records.gateways().await?.into_iter();
        let serving = records.filter(GatewayRecord::is_alive).map(|record| record.id);
        let mut missing: Missing =
            serving.filter(|id| *id != self.context.gateway).map(|id| (id, Untold::no_tunnel())).collect();
        let others = self.context.neighbours.hearing();
        missing.retain(|id, _| others.iter().all(|other| other.gateway != *id));
        missing.extend(self.ask(asked, request, others, hear).await);
        Ok(missing)
    }

    /// Like [`Self::query_all_peers`], for one gateway.
    pub(crate) async fn ask_one<M: Message, A: Message + Default>(
        &self,
        asked: &Asked,
        request: &M,
        gateway: GatewayId,
        hear: impl FnMut(GatewayId, A),
    ) -> Missing {
        let mut others = self.context.neighbours.hearing();
        others.retain(|other| other.gateway == gateway);
        if others.is_empty() {
            return Missing::from([(gateway, Untold::no_tunnel())]);
        }
        self.ask(asked, request, others, hear).await
    }

    async fn ask<M: Message, A: Message + Default>(
        &self,
        Asked(head): &Asked,
        request: &M,
        others: Vec<Neighbour>,
        mut hear: impl FnMut(GatewayId, A),
    ) -> Missing {
        let Ok(_turn) = timeout(WITHIN, self.context.neighbours.wide()).await else {
            return others.into_iter().map(|other| (other.gateway, Untold::busy())).collect();
        };
        let body = encode_frame(request);
        let mut answers: FuturesUnordered<_> =
            others.into_iter().map(|other| ask(other, head, body.clone())).collect();
        let mut missing = Missing::new();
        while let Some((gateway, answer)) = answers.next().await {
            match answer {
                Ok(answer) => hear(gateway, answer),
                Err(untold) => {
                    debug!(%gateway, error = untold.why, "request to peer gateway failed");
                    missing.insert(gateway, untold);
                }
            }
        }
        missing
    }

    /// Whether none of the group's agents is connected to this gateway.
    pub(crate) fn is_unseen(&self, group: GroupId) -> bool {
        !self.context.registry.has_tunnels(group)
    }
}

/// Replaces the entries of each group in `remote_groups` that `other` has a tunnel to, keeping the list's
/// order. Removes those groups from the set.
fn take_over<L: List>(list: &mut L, mut other: L, unseen: &mut BTreeSet<String>) {
    let mut theirs = BTreeMap::<String, Vec<L::Entry>>::new();
    for entry in std::mem::take(other.entries()) {
        theirs.entry(L::group(&entry).to_owned()).or_default().push(entry);
    }
    theirs.retain(|group, entries| unseen.contains(group) && entries.iter().any(L::is_seen));
    unseen.retain(|group| !theirs.contains_key(group));
    let taken: BTreeSet<_> = theirs.keys().cloned().collect();
    for entry in std::mem::take(list.entries()) {
        match theirs.remove(L::group(&entry)) {
            Some(better) => list.entries().extend(better),
            None if taken.contains(L::group(&entry)) => {}
            None => list.entries().push(entry),
        }
    }
}

async fn ask<A: Message + Default>(
    other: Neighbour,
    head: &Parts,
    body: Bytes,
) -> (GatewayId, Result<A, Untold>) {
    let answer = async {
        let answer = forward::ask(&other.tunnel, head, body).await;
        read(answer.map_err(|error| Untold::new(error.to_string()))?).await
    };
    let slow = |_| Err(Untold::new(format!("no response within {}s", WITHIN.as_secs())));
    (other.gateway, timeout(WITHIN, answer).await.unwrap_or_else(slow))
}

async fn read<A: Message + Default>(answer: Response) -> Result<A, Untold> {
    let reason = forward::reason_of(&answer).map(str::to_owned);
    let unfit = |error: &dyn std::error::Error| Untold::new(error.to_string());
    let body = to_bytes(answer.into_body(), ANSWER_BYTES_MAX).await.map_err(|error| unfit(&error))?;
    let Some(message) = body.get(FRAME_HEAD..) else {
        let why = format!("request rejected ({})", reason.as_deref().unwrap_or("no reason given"));
        return Err(Untold { reason, why });
    };
    A::decode(message).map_err(|error| unfit(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(group: &str, name: &str, tunnels: u32) -> Agent {
        Agent { group: group.into(), name: name.into(), tunnels, ..Agent::default() }
    }

    #[test]
    fn only_groups_that_others_see_are_taken_over() {
        let mut list = ListAgentsResponse {
            agents: vec![
                agent("a", "here", 1),
                agent("b", "one", 0),
                agent("b", "two", 0),
                agent("c", "no", 0),
            ],
            ..Default::default()
        };
        let other = ListAgentsResponse {
            agents: vec![
                agent("a", "there", 2),
                agent("b", "one", 2),
                agent("b", "new", 0),
                agent("c", "not", 0),
            ],
            ..Default::default()
        };
        let mut unseen = BTreeSet::from(["b".to_owned(), "c".to_owned()]);
        take_over(&mut list, other, &mut unseen);
        let expected =
            [agent("a", "here", 1), agent("b", "one", 2), agent("b", "new", 0), agent("c", "no", 0)];
        assert_eq!(list.agents, expected);
        assert_eq!(unseen, BTreeSet::from(["c".to_owned()]));
    }
}
