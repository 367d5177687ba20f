//! A simulated host: a member, a disk that survives crashes, and a client that edits the config.

use std::{path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::sleep};
use tonic::{Request, Status, service::interceptor::InterceptedService, transport::Server};
use turmoil::Sim;
use warren_control::{EditError, InstallResult};
use warren_core::{
    group::{
        state::{AppliedProposal, GroupCommand, RequestId},
        view::GroupView,
    },
    id::AgentId,
};

use super::{
    gateway::{GROUP, SimGateway},
    net::{KEEPALIVE, PORT, RelayedLinks, SimDialer, host_name, listen},
    oracle::{EditOutcome, Oracle},
};
use crate::{
    Group, Options, RaftProfile,
    options::Tuning,
    store::{FaultyDisk, LogLocation},
    tests::harness::caller_from_user_agent,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a host fetches the gateway's trust update.
const TRUST_INTERVAL: Duration = Duration::from_millis(200);

/// What all hosts share.
pub(super) struct SimSite {
    pub(super) size: u64,
    pub(super) oracle: Oracle,
    pub(super) gateway: SimGateway,
    pub(super) relayed: RelayedLinks,
}

pub(super) struct SimHost {
    number: u64,
    /// A clone has no uplink and no client.
    is_clone: bool,
    seed: u64,
    starts: Mutex<u64>,
    disk: Mutex<FaultyDisk>,
    site: Arc<SimSite>,
    view: Mutex<Option<watch::Receiver<Arc<GroupView>>>>,
    handover: watch::Sender<Handover>,
}

/// How far a hot restart has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Handover {
    #[default]
    None,
    /// The member is to release its log. If the successor fails after this time, the member takes
    /// the log back.
    Requested { fails_after: Option<Duration> },
    /// The successor may open the log.
    Released,
}

impl SimHost {
    pub(super) fn new(number: u64, seed: u64, site: Arc<SimSite>) -> Arc<Self> {
        let disk = Mutex::new(FaultyDisk::new(Vec::new(), usize::MAX));
        Arc::new(Self {
            number,
            is_clone: false,
            seed,
            starts: Mutex::new(0),
            disk,
            site,
            view: Mutex::new(None),
            handover: watch::Sender::default(),
        })
    }

    pub(super) fn add_to(self: &Arc<Self>, sim: &mut Sim<'_>) {
        let host = self.clone();
        sim.host(self.name(), move || host.clone().run());
    }

    pub(super) fn name(&self) -> String {
        if self.is_clone {
            "clone".to_owned()
        } else {
            host_name(self.number)
        }
    }

    pub(super) fn agent(&self) -> AgentId {
        AgentId::from_random(self.number)
    }

    pub(super) fn is_running(&self) -> bool {
        self.view.lock().is_some()
    }

    /// Simulates a power loss, which may drop unsynced writes.
    pub(super) fn crash(&self, sim: &mut Sim<'_>, rng: &mut impl RngExt) {
        let left = self.disk.lock().contents_after_power_loss(rng);
        self.replace_disk(left);
        sim.crash(self.name());
    }

    pub(super) fn restart(&self, sim: &mut Sim<'_>) {
        sim.bounce(self.name());
    }

    pub(super) fn start_handover(&self, fails_after: Option<Duration>) {
        self.handover
            .send_replace(Handover::Requested { fails_after });
    }

    /// Starts the successor once the log is released. Unlike after a crash, the gateway sees no
    /// gap.
    pub(super) fn finish_handover(&self, sim: &mut Sim<'_>) {
        if *self.handover.borrow() == Handover::Released {
            let contents = self.back_up();
            *self.disk.lock() = FaultyDisk::new(contents, usize::MAX);
            self.handover.send_replace(Handover::None);
            self.restart(sim);
        }
    }

    /// Completes a handover in progress at once.
    pub(super) fn force_handover(&self, sim: &mut Sim<'_>) {
        if *self.handover.borrow() == (Handover::Requested { fails_after: None }) {
            self.handover.send_replace(Handover::Released);
        }
        self.finish_handover(sim);
    }

    async fn serve_handovers(self: Arc<Self>, group: Group) {
        let mut requests = self.handover.subscribe();
        while requests.changed().await.is_ok() {
            let Handover::Requested { fails_after } = *requests.borrow_and_update() else {
                continue;
            };
            let _released = group.release_log().await;
            let Some(delay) = fails_after else {
                self.handover.send_replace(Handover::Released);
                return std::future::pending().await;
            };
            sleep(delay).await;
        }
    }

    pub(super) fn back_up(&self) -> Vec<u8> {
        self.disk.lock().contents_after_kill()
    }

    /// Restarts the host from `backup`.
    pub(super) fn restore(&self, sim: &mut Sim<'_>, backup: Vec<u8>) {
        self.replace_disk(backup);
        self.restart(sim);
    }

    pub(super) fn start_clone(&self, sim: &mut Sim<'_>) -> Arc<Self> {
        let clone = Arc::new(Self {
            number: self.number,
            is_clone: true,
            seed: self.seed,
            starts: Mutex::new(1),
            disk: Mutex::new(FaultyDisk::new(self.back_up(), usize::MAX)),
            site: self.site.clone(),
            view: Mutex::new(None),
            handover: watch::Sender::default(),
        });
        clone.add_to(sim);
        clone
    }

    fn replace_disk(&self, contents: Vec<u8>) {
        if !self.is_clone {
            self.site.gateway.on_agent_stopped(self.agent());
        }
        *self.view.lock() = None;
        self.handover.send_replace(Handover::None);
        *self.disk.lock() = FaultyDisk::new(contents, usize::MAX);
    }

    /// Starts the member, joins the group and runs the client until the host crashes.
    async fn run(self: Arc<Self>) -> turmoil::Result {
        let starts = {
            let mut starts = self.starts.lock();
            *starts += 1;
            *starts
        };
        let options = Options {
            group: GROUP,
            me: self.agent(),
            name: host_name(self.number),
            peer_address: format!("{}:{PORT}", self.name()),
            version: "1".into(),
            data_dir: PathBuf::new(),
            profile: RaftProfile::Lan,
            may_roll_back: Default::default(),
        };
        // Snapshot often, so that returning members need one.
        let tuning = Tuning {
            snapshot_interval: 25,
            retained_entries: 5,
            max_log_bytes: 5_000,
            ..Tuning::default()
        };
        let location = LogLocation::Memory(self.disk.lock().clone());
        let dialer = SimDialer {
            me: self.agent(),
            host: self.name(),
            relayed: self.site.relayed.clone(),
        };
        let group = Group::open_at(location, options, Arc::new(dialer), tuning).await?;
        group.set_gateway_keys(&[self.site.gateway.public_key]);
        *self.view.lock() = Some(group.watch_view());
        let admit = |mut request: Request<()>| {
            let caller = caller_from_user_agent(&request, GROUP)
                .ok_or_else(|| Status::unauthenticated("nobody"))?;
            request.extensions_mut().insert(caller);
            Ok(request)
        };
        let service = InterceptedService::new(group.peer_service(), admit);
        let incoming = Box::pin(listen().await?);
        let mut server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE));
        tokio::spawn(async move {
            server
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
        });
        if !self.is_clone {
            tokio::spawn(self.clone().forward_trust_updates(group.clone()));
            tokio::spawn(self.clone().install_configs(group.clone()));
            tokio::spawn(self.clone().serve_handovers(group.clone()));
        }
        self.bootstrap_or_join(&group, starts).await;
        if self.is_clone {
            std::future::pending::<()>().await;
        }
        self.run_client(StdRng::seed_from_u64(self.seed.wrapping_add(starts)))
            .await;
        Ok(())
    }

    async fn forward_trust_updates(self: Arc<Self>, group: Group) {
        let mut sent = None;
        loop {
            let update = self.site.gateway.trust_update(self.agent());
            if update != sent
                && let Some(update) = &update
            {
                // An update that cannot be saved is in effect all the same.
                let _ = group.update_trust(update).await;
            }
            sent = update;
            sleep(TRUST_INTERVAL).await;
        }
    }

    async fn bootstrap_or_join(&self, group: &Group, starts: u64) {
        if (self.number, starts) == (1, 1) {
            group.bootstrap().await.unwrap();
            return;
        }
        let others = (1..=self.site.size).filter(|number| *number != self.number);
        let others: Vec<_> = others
            .map(|number| {
                (
                    AgentId::from_random(number),
                    format!("{}:{PORT}", host_name(number)),
                )
            })
            .collect();
        group.set_peer_hints(&others);
        // Like the agent, a member that has a log and has not moved leaves the announcing to the
        // group.
        while (self.is_clone || !group.has_log())
            && group.join(&others, Duration::from_secs(5)).await.is_err()
        {
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn run_client(&self, mut rng: StdRng) {
        let SimSite {
            oracle,
            gateway,
            size,
            ..
        } = &*self.site;
        loop {
            sleep(Duration::from_millis(rng.random_range(20..400 * size))).await;
            if !oracle.wants_edits() {
                continue;
            }
            let number = oracle.begin_edit();
            let mut edit = gateway.begin_edit();
            let outcome = loop {
                match gateway.resume_edit(&mut edit, number) {
                    None => sleep(POLL_INTERVAL).await,
                    Some(Ok(revision)) => break EditOutcome::Acknowledged(revision),
                    Some(Err(EditError::Unconfirmed { .. })) => break EditOutcome::Unknown,
                    Some(Err(_)) => break EditOutcome::Failed,
                }
            };
            oracle.record_outcome(number, outcome);
        }
    }

    async fn install_configs(self: Arc<Self>, group: Group) {
        loop {
            sleep(POLL_INTERVAL).await;
            let Some((update, is_catch_up)) = self.site.gateway.take_update(self.agent()) else {
                continue;
            };
            let result = if is_catch_up {
                let applied = AppliedProposal {
                    config: update.head.version,
                    previous_revision: 0,
                };
                Ok(group.catch_up(&update).map(|()| applied))
            } else {
                group
                    .propose(
                        RequestId(rand::random()),
                        GroupCommand::Install { update },
                        REQUEST_TIMEOUT,
                    )
                    .await
            };
            let result = match result {
                Ok(Ok(applied)) => InstallResult::Applied(applied),
                Ok(Err(rejection)) => InstallResult::Rejected(rejection.to_string()),
                Err(_) => InstallResult::Failed,
            };
            self.site.gateway.finish_install(self.agent(), &result);
        }
    }

    /// Reports this member's leadership and state to the oracle.
    pub(super) fn report_to_oracle(&self) {
        let mut view = self.view.lock();
        if let Some(view) = view
            .as_mut()
            .filter(|view| view.has_changed().unwrap_or(false))
        {
            self.site.oracle.check_view(&view.borrow_and_update());
        }
    }

    pub(super) fn view(&self) -> Option<Arc<GroupView>> {
        self.view.lock().as_ref().map(|view| view.borrow().clone())
    }

    pub(super) fn describe(&self) -> String {
        let shown = self.view().map(|view| {
            let GroupView { me, epoch, leader, term, quorum, applied, conditions, state, raft, .. } = &*view;
            format!(
                "{me} epoch {epoch} leader {leader:?} term {term} quorum {quorum} last {}/{} applied {applied} \
                 revision {} voters {:?} {conditions:?}",
                raft.last_log_term, raft.last_log_index, state.revision, raft.voters
            )
        });
        format!(
            "{}: {}",
            self.name(),
            shown.unwrap_or_else(|| "down".to_owned())
        )
    }
}
