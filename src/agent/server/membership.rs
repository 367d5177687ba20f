//! Joins the agent to its Raft group, and keeps its advertised address current.
//!
//! A new agent asks a gateway for peers to join through. An agent that already has the Raft log can start
//! without a gateway: it serves immediately, and advertises its address once the gateway and the group are
//! reachable.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use warren_api::v1;
use warren_core::{
    backoff::Backoff,
    config::Resource,
    id::AgentId,
    state::{Change, Command, Refusal, RequestId},
    text,
    view::GroupView,
};
use warren_group::{Group, JoinError};

use crate::{
    cloud::{Cloud, CloudError},
    config::App,
    peer_address::Whereabouts,
};

/// Interval between checks for a change of this host's address.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Timeout for one attempt to join through the known peers.
const JOIN_WITHIN: Duration = Duration::from_secs(10);
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);

/// The task that joins the group and advertises the agent's address.
#[derive(Debug)]
pub(crate) struct Membership {
    pub(crate) group: Group,
    pub(crate) cloud: Cloud,
    pub(crate) me: AgentId,
    /// The agent's display name.
    pub(crate) name: String,
    /// The advertised `host:port`.
    pub(crate) address: String,
    /// Detects address changes. `None` if the address is fixed.
    pub(crate) whereabouts: Option<Whereabouts>,
    pub(crate) app: Option<App>,
}

/// The gateway's response to a discovery request: bootstrap the group, or join through these peers.
#[derive(Debug, PartialEq, Eq)]
struct Introduction {
    found: bool,
    peers: Vec<(AgentId, String)>,
}

/// An attempt to join the group or to advertise this agent's address failed.
#[derive(Debug, thiserror::Error)]
enum MembershipError {
    #[error(transparent)]
    Gateway(#[from] CloudError),
    #[error(transparent)]
    Group(#[from] JoinError),
    #[error("no other agent in the group has advertised its address yet")]
    NoPeers,
    #[error(
        "{error}; if the other agents ({peers}) are permanently gone, revoke them so that this agent can \
         bootstrap the group again with the same config"
    )]
    FirstJoin { error: JoinError, peers: String },
}

impl Membership {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        loop {
            let moved = tokio::select! {
                () = stop.cancelled() => return,
                moved = another_address(self.whereabouts.as_ref(), &self.address) => moved,
                // This never completes. It is restarted whenever the address changes.
                () = self.take_part() => return,
            };
            tracing::info!(
                address = moved,
                previous_address = self.address,
                "local address changed, notifying the group"
            );
            self.group.moved(&moved);
            self.address = moved;
        }
    }

    /// Joins the group, advertises the address and declares the quick-start resource. Never returns.
    async fn take_part(&self) {
        self.announce().await;
        joined(self.group.watch(), self.me).await;
        tracing::info!(agent = %self.me, address = self.address, "joined the group");
        if let Some(app) = &self.app {
            self.declare(app).await;
        }
        std::future::pending().await
    }

    /// Joins the group or updates this member's address, retrying until it succeeds.
    async fn announce(&self) {
        let mut backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(10), Duration::MAX);
        let mut patient = Backoff::new(Duration::from_secs(10), Duration::from_secs(300), Duration::MAX);
        while let Err(error) = self.try_once().await {
            if matches!(error, MembershipError::Gateway(CloudError::Refused { .. })) {
                let wait = patient.next_wait(rand::random()).max(Duration::from_secs(5));
                tracing::error!(%error, retry_in = %text::duration(wait), "gateway rejected the request to join the group");
                sleep(wait).await;
                continue;
            }
            let wait = backoff.next_wait(rand::random()).max(Duration::from_millis(50));
            if is_member(&current_view(&self.group), self.me) {
                // This is not urgent: the group works, only an address may be stale.
                tracing::info!(%error, retry_in = %text::duration(wait), "failed to advertise peer address, retrying");
            } else {
                tracing::warn!(%error, retry_in = %text::duration(wait), "failed to join the group, retrying");
            }
            sleep(wait).await;
        }
    }

    async fn try_once(&self) -> Result<(), MembershipError> {
        let has_log = self.group.has_log();
        let introduced = match self.introduce(has_log).await {
            // A rejection by the gateway is final: a revoked agent must not rejoin through its peers.
            Err(refused @ CloudError::Refused { .. }) => return Err(refused.into()),
            introduced => introduced,
        };
        if !has_log {
            let introduction = introduced?;
            if introduction.found {
                tracing::info!("bootstrapping the group");
                return Ok(self.group.found().await?);
            }
            if introduction.peers.is_empty() {
                return Err(MembershipError::NoPeers);
            }
            let others: Vec<_> = introduction.peers.iter().map(|(id, _)| id.to_string()).collect();
            let joined = self.group.join(&introduction.peers, JOIN_WITHIN).await;
            return joined.map_err(|error| MembershipError::FirstJoin { error, peers: others.join(", ") });
        }
        let view = current_view(&self.group);
        if self.is_known(&view) {
            // The group's record is current. Registering with the gateway only helps new agents find this
            // one.
            return Ok(introduced.map(|_| ())?);
        }
        // Use both sources: the gateway has the newest addresses, and the local log works without a gateway.
        let (mut peers, told) = match introduced {
            Ok(introduction) => (introduction.peers, Ok(())),
            Err(why) => (Vec::new(), Err(why)),
        };
        let others = view.state.members.iter().filter(|(id, _)| **id != self.me);
        peers.extend(others.map(|(id, member)| (*id, member.peer_address.clone())));
        // The only member of a group needs no peers for this.
        self.group.join(&peers, JOIN_WITHIN).await?;
        // Retry until the gateway also has the address, because new agents get their peers from it.
        Ok(told?)
    }

    /// Returns whether the group's record has this agent's current name, address and version.
    fn is_known(&self, view: &GroupView) -> bool {
        view.state.members.get(&self.me).is_some_and(|member| {
            member.peer_address == self.address
                && member.name == self.name
                && member.version == crate::VERSION
        })
    }

    async fn introduce(&self, has_log: bool) -> Result<Introduction, CloudError> {
        let (peer_address, name) = (self.address.clone(), self.name.clone());
        let request = v1::DiscoverRequest { peer_address, has_log, name };
        let answer = self.cloud.ask(|mut client| {
            let request = request.clone();
            async move { client.discover(request).await }
        });
        Ok(read_introduction(answer.await?, self.me))
    }

    /// Adds the quick-start resource to the group's config, or updates its target. Its other settings are
    /// preserved. If an operator or another agent changed the resource last, the group rejects the update.
    async fn declare(&self, app: &App) {
        let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30), Duration::MAX);
        loop {
            let view = current_view(&self.group);
            let Some(command) = declaration(&view, app) else { return };
            let (request, author) = (RequestId(rand::random()), format!("agent {}", self.me));
            match self.group.propose(request, &author, command, PROPOSE_WITHIN).await {
                Ok(Ok(_)) => {
                    tracing::info!(resource = %app.name, target = %app.target, "quick-start resource saved");
                }
                // A concurrent change won. Check again.
                Ok(Err(Refusal::Stale { .. })) => {}
                Ok(Err(Refusal::NotPermitted(_))) => {
                    tracing::error!(
                        resource = %app.name, target = %app.target,
                        "not overwriting the quick-start resource because a user or another agent has changed it"
                    );
                    return;
                }
                Ok(Err(refusal)) => {
                    tracing::error!(resource = %app.name, error = %refusal, "group rejected the quick-start resource");
                    return;
                }
                Err(error) => {
                    tracing::warn!(resource = %app.name, %error, "failed to save the quick-start resource, retrying")
                }
            }
            sleep(backoff.next_wait(rand::random()).max(Duration::from_millis(100))).await;
        }
    }
}

/// Waits until this host has lost the address `current` and routes to a gateway from another one, which it
/// returns.
async fn another_address(whereabouts: Option<&Whereabouts>, current: &str) -> String {
    let Some(whereabouts) = whereabouts else { return std::future::pending().await };
    // Accept an address only after seeing it twice in a row. While one interface comes up, another may
    // briefly carry the route.
    let mut seen = None;
    loop {
        sleep(LOOK_EVERY).await;
        if is_here(current) {
            continue;
        }
        let found = whereabouts.now().await.filter(|found| found != current);
        if let Some(found) = found.clone().filter(|found| seen.as_ref() == Some(found)) {
            return found;
        }
        seen = found;
    }
}

/// Returns whether an interface of this host has the IP address in `address`.
fn is_here(place: &str) -> bool {
    let ip = place.parse().map(|place: SocketAddr| place.ip());
    ip.is_ok_and(|ip| UdpSocket::bind((ip, 0)).is_ok())
}

/// Resolves once `me` is a member in the group's view. Never resolves if the group stops before.
pub(crate) async fn joined(mut view: watch::Receiver<Arc<GroupView>>, me: AgentId) {
    if view.wait_for(|view| is_member(view, me)).await.is_err() {
        std::future::pending().await
    }
}

/// Returns this member's current view of the group.
pub(crate) fn current_view(group: &Group) -> Arc<GroupView> {
    group.watch().borrow().clone()
}

pub(crate) fn is_member(view: &GroupView, me: AgentId) -> bool {
    view.state.members.contains_key(&me)
}

/// Parses a discovery response, skipping this agent and peers with malformed IDs.
fn read_introduction(answer: v1::DiscoverResponse, me: AgentId) -> Introduction {
    let peers = answer.peers.into_iter().filter_map(|peer| Some((peer.id.parse().ok()?, peer.address)));
    Introduction { found: answer.bootstrap, peers: peers.filter(|(id, _)| *id != me).collect() }
}

/// Returns the command that saves the quick-start resource, or `None` if the group's config is up to date.
fn declaration(view: &GroupView, app: &App) -> Option<Command> {
    let resource = match view.state.config.resources.get(&app.name) {
        Some(known) if known.target() == Some(&app.target) => return None,
        Some(known) => {
            // The group rejects this for anything but a TCP resource that this agent declared.
            let kind = known.kind.with_target(app.target.clone()).unwrap_or_else(|| app.resource().kind);
            Resource { kind, ..known.clone() }
        }
        None => app.resource(),
    };
    let change = Change::PutResource { name: app.name.clone(), resource };
    Some(Command::Config { expected: Some(view.state.revision), change })
}

#[cfg(test)]
mod tests {

    use warren_core::{config::Policy, state::GroupState};

    use super::*;

    fn view(state: GroupState) -> GroupView {
        GroupView { epoch: 1, quorum: true, ..GroupView::new(AgentId::from_random(1), Arc::new(state)) }
    }

    #[test]
    fn the_quick_start_is_declared_once_and_keeps_what_people_set() {
        let app = App { name: "db".parse().unwrap(), target: "db.corp:5432".parse().unwrap() };
        let mut state = GroupState::default();
        state.revision = 3;
        let asked = declaration(&view(state.clone()), &app);
        let expected = Command::Config {
            expected: Some(3),
            change: Change::PutResource { name: app.name.clone(), resource: app.resource() },
        };
        assert_eq!(asked, Some(expected));

        let mut known = app.resource();
        (known.policy, known.description) = (Policy::RoundRobin, "ours".into());
        state.config.resources.insert(app.name.clone(), known.clone());
        assert_eq!(declaration(&view(state.clone()), &app), None);

        state.config.resources.get_mut(&app.name).unwrap().kind =
            Resource::new("old:1".parse().unwrap()).kind;
        let Some(Command::Config { change: Change::PutResource { resource, .. }, .. }) =
            declaration(&view(state), &app)
        else {
            panic!("expected a command that updates the target")
        };
        assert_eq!(resource, known);
    }

    #[test]
    fn an_introduction_leaves_out_ourselves_and_what_cannot_be_read() {
        let me = AgentId::from_random(1);
        let peer = |id: String| v1::discover_response::Peer { id, address: "10.0.0.2:7400".into() };
        let other = AgentId::from_random(2);
        let peers = vec![peer(me.to_string()), peer("??".into()), peer(other.to_string())];
        let read = read_introduction(v1::DiscoverResponse { bootstrap: false, peers }, me);
        assert_eq!(read, Introduction { found: false, peers: vec![(other, "10.0.0.2:7400".into())] });
    }
}
