//! A simulated host: a member, a disk that survives crashes, and a client that writes and reads through the
//! member.

use std::{path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Request, Status, service::interceptor::InterceptedService, transport::Server};
use turmoil::Sim;
use warren_core::{
    group_view::GroupView,
    id::AgentId,
    state::{ProposalRejection, Revision},
};

use super::{
    gateway::{GROUP, SimGateway},
    net::{KEEPALIVE, PORT, RelayedLinks, SimDialer, host_name, listen},
    oracle::{EditOutcome, Oracle},
};
use crate::{
    Group, Options, ProposeError, RaftProfile,
    options::Tuning,
    store::{FaultyDisk, LogLocation},
    tests::harness::caller_from_user_agent,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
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
        })
    }

    pub(super) fn add_to(self: &Arc<Self>, sim: &mut Sim<'_>) {
        let host = self.clone();
        sim.host(self.name(), move || host.clone().run());
    }

    pub(super) fn name(&self) -> String {
        if self.is_clone { "clone".to_owned() } else { host_name(self.number) }
    }

    pub(super) fn agent(&self) -> AgentId {
        AgentId::from_random(self.number)
    }

    pub(super) fn is_running(&self) -> bool {
        self.view.lock().is_some()
    }

    /// Simulates a power loss, which may drop unsynced writes.
    pub(super) fn crash(&self, sim: &mut Sim<'_>, rng: &mut impl Rng) {
        let left = self.disk.lock().contents_after_power_loss(rng);
        self.replace_disk(left);
        sim.crash(self.name());
    }

    pub(super) fn restart(&self, sim: &mut Sim<'_>) {
        sim.bounce(self.name());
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
        });
        clone.add_to(sim);
        clone
    }

    fn replace_disk(&self, contents: Vec<u8>) {
        *self.view.lock() = None;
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
        };
        // Snapshot often, so that returning members need one.
        let tuning =
            Tuning { snapshot_interval: 25, retained_entries: 5, max_log_bytes: 5_000, ..Tuning::default() };
        let location = LogLocation::Memory(self.disk.lock().clone());
        let dialer = SimDialer { me: self.agent(), host: self.name(), relayed: self.site.relayed.clone() };
        let group = Group::open_at(location, options, Arc::new(dialer), tuning).await?;
        *self.view.lock() = Some(group.watch_view());
        let admit = |mut request: Request<()>| {
            let caller =
                caller_from_user_agent(&request, GROUP).ok_or_else(|| Status::unauthenticated("nobody"))?;
            request.extensions_mut().insert(caller);
            Ok(request)
        };
        let service = InterceptedService::new(group.peer_service(), admit);
        let incoming = Box::pin(listen().await?);
        let mut server = Server::builder()
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE));
        tokio::spawn(async move { server.add_service(service).serve_with_incoming(incoming).await });
        if !self.is_clone {
            tokio::spawn(self.clone().forward_trust_updates(group.clone()));
            tokio::spawn(self.clone().forward_restores(group.clone()));
        }
        self.bootstrap_or_join(&group, starts).await;
        if self.is_clone {
            std::future::pending::<()>().await;
        }
        self.run_client(&group, StdRng::seed_from_u64(self.seed.wrapping_add(starts))).await;
        Ok(())
    }

    async fn forward_trust_updates(self: Arc<Self>, group: Group) {
        let mut sent = None;
        loop {
            let update = self.site.gateway.trust_update(self.agent());
            if let Some(update) = update.as_ref().filter(|_| update != sent) {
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
            .map(|number| (AgentId::from_random(number), format!("{}:{PORT}", host_name(number))))
            .collect();
        group.set_peer_hints(&others);
        // Like the agent, a member that has a log and has not moved leaves the announcing to the group.
        while (self.is_clone || !group.has_log())
            && group.join(&others, Duration::from_secs(5)).await.is_err()
        {
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn run_client(&self, group: &Group, mut rng: StdRng) {
        let SimSite { oracle, gateway, size, .. } = &*self.site;
        loop {
            sleep(Duration::from_millis(rng.random_range(20..400 * size))).await;
            let epoch = group.watch_view().borrow().epoch;
            if !oracle.wants_edits() {
                continue;
            }
            if rng.random_bool(0.3) {
                let floor = oracle.min_readable_revision();
                if let Ok(state) = group.read_linearizable(REQUEST_TIMEOUT).await
                    && gateway.is_writable(epoch)
                {
                    oracle.check_read(floor, state.revision);
                }
                continue;
            }
            let edit = oracle.begin_edit();
            let outcome = match self.propose_edit(group, edit, rng.random_range(0..4)).await {
                Some(Ok(revision)) if self.is_acknowledged(epoch, edit, revision).await => {
                    EditOutcome::Acknowledged(revision)
                }
                Some(Err(error)) if !error.may_still_be_applied() => EditOutcome::Failed,
                _ => EditOutcome::Unknown,
            };
            oracle.record_outcome(edit, outcome);
        }
    }

    /// Proposes an edit, and retries it with the same ID while the outcome is unknown. It must still be
    /// applied only once. Returns `None` if the gateway or the group rejects it.
    async fn propose_edit(
        &self,
        group: &Group,
        edit: u64,
        retries: u32,
    ) -> Option<Result<Revision, ProposeError>> {
        let view = group.watch_view().borrow().clone();
        let signed = self.site.gateway.sign_edit(edit, &view)?;
        let mut answer = group.propose_signed(&signed, REQUEST_TIMEOUT).await;
        for _ in 0..retries {
            if !answer.as_ref().is_err_and(ProposeError::may_still_be_applied) {
                break;
            }
            let again = group.propose_signed(&signed, REQUEST_TIMEOUT).await;
            // An error of the second attempt says nothing about the first.
            if again.is_ok() {
                answer = again;
            }
        }
        match answer {
            Ok(Ok(applied)) => Some(Ok(applied.revision)),
            Ok(Err(ProposalRejection::RolledBack)) => None,
            Ok(Err(rejection)) => {
                self.site.oracle.record_rejection(edit, &rejection.to_string());
                None
            }
            Err(error) => Some(Err(error)),
        }
    }

    /// Waits for the gateway to acknowledge an edit that was proposed in `epoch`.
    async fn is_acknowledged(&self, epoch: u64, edit: u64, revision: Revision) -> bool {
        let gateway = &self.site.gateway;
        let is_saved = async {
            while !gateway.is_saved(edit, revision) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(REQUEST_TIMEOUT, is_saved).await.is_ok()
            && gateway.record_commit(self.agent(), epoch, revision)
    }

    /// Proposes the checkpoint's config whenever the gateway finds that the group lacks it.
    async fn forward_restores(self: Arc<Self>, group: Group) {
        loop {
            let view = group.watch_view().borrow().clone();
            if let Some(signed) = self.site.gateway.sign_restore(&view) {
                self.site.oracle.record_restore();
                // The gateway asks again if this fails.
                let _ = group.propose_signed(&signed, REQUEST_TIMEOUT).await;
            }
            sleep(TRUST_INTERVAL).await;
        }
    }

    /// Reports this member's leadership and state to the oracle.
    pub(super) fn report_to_oracle(&self) {
        let mut view = self.view.lock();
        if let Some(view) = view.as_mut().filter(|view| view.has_changed().unwrap_or(false)) {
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
                 revision {} voters {:?} {:?} {conditions:?}",
                raft.last_log_term, raft.last_log_index, state.revision, raft.voters, raft.outgoing_voters
            )
        });
        format!("{}: {}", self.name(), shown.unwrap_or_else(|| "down".to_owned()))
    }
}
