//! A simulated host: a member, a disk that survives crashes, and a client that writes and reads through the
//! member.

use std::{path::PathBuf, sync::Arc, time::Duration};

use openraft::ServerState;
use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::sleep};
use tonic::{Request, Status, service::interceptor::InterceptedService, transport::Server};
use warren_core::{
    group_view::GroupView,
    id::{AgentId, GroupId},
    state::{GroupState, RequestId},
};

use super::{
    net::{KEEPALIVE, PORT, SimDialer, listen},
    oracle::Oracle,
};
use crate::{
    Group, Options, RaftProfile,
    options::Tuning,
    raft_types::RaftMetrics,
    store::{FaultyDisk, LogLocation},
    tests::harness::{caller_from_user_agent, put_resource_command, voter_count},
};

const GROUP: GroupId = GroupId::from_random(1);
/// Number of distinct resources that the client edits. Few, so that the state stays small.
const RESOURCE_COUNT: u64 = 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SimHost {
    number: u64,
    size: u64,
    seed: u64,
    starts: Mutex<u64>,
    disk: Mutex<FaultyDisk>,
    oracle: Arc<Oracle>,
    watchers: Mutex<Option<MemberWatchers>>,
}

/// Receivers for a running member's Raft metrics and view.
struct MemberWatchers {
    raft: watch::Receiver<RaftMetrics>,
    view: watch::Receiver<Arc<GroupView>>,
}

impl SimHost {
    pub(super) fn new(number: u64, size: u64, seed: u64, oracle: Arc<Oracle>) -> Self {
        let disk = Mutex::new(FaultyDisk::new(Vec::new(), usize::MAX));
        let (starts, watchers) = (Mutex::new(0), Mutex::new(None));
        Self { number, size, seed, starts, disk, oracle, watchers }
    }

    pub(super) fn name(&self) -> String {
        format!("host-{}", self.number)
    }

    fn agent(&self) -> AgentId {
        AgentId::from_random(self.number)
    }

    fn address(&self) -> String {
        format!("{}:{PORT}", self.name())
    }

    pub(super) fn is_running(&self) -> bool {
        self.watchers.lock().is_some()
    }

    /// Simulates a power loss, which may drop unsynced writes.
    pub(super) fn lose_power(&self, rng: &mut impl Rng) {
        *self.watchers.lock() = None;
        let mut disk = self.disk.lock();
        let left = disk.contents_after_power_loss(rng);
        *disk = FaultyDisk::new(left, usize::MAX);
    }

    /// Starts the member, joins the group and runs the client until the host crashes.
    pub(super) async fn run(self: Arc<Self>) -> turmoil::Result {
        let starts = {
            let mut starts = self.starts.lock();
            *starts += 1;
            *starts
        };
        let disk = self.disk.lock().clone();
        let options = Options {
            group: GROUP,
            me: self.agent(),
            name: self.name(),
            peer_address: self.address(),
            version: "1".into(),
            data_dir: PathBuf::new(),
            profile: RaftProfile::Lan,
        };
        // Snapshot often, so that returning members need one.
        let tuning = Tuning { snapshot_interval: 40, retained_entries: 10, ..Tuning::default() };
        let group =
            Group::open_at(LogLocation::Memory(disk), options, Arc::new(SimDialer(self.agent())), tuning)
                .await?;
        let (raft, view) = (group.member()?.raft.metrics(), group.watch_view());
        *self.watchers.lock() = Some(MemberWatchers { raft, view });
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
        self.bootstrap_or_join(&group).await;
        let rng = StdRng::seed_from_u64(self.seed.wrapping_add(starts));
        self.run_client(&group, rng).await;
        Ok(())
    }

    async fn bootstrap_or_join(&self, group: &Group) {
        if self.number == 1 && !group.has_log() {
            group.bootstrap().await.unwrap();
            return;
        }
        let others = (1..=self.size).filter(|number| *number != self.number);
        let others: Vec<_> =
            others.map(|number| (AgentId::from_random(number), format!("host-{number}:{PORT}"))).collect();
        while let Err(error) = group.join(&others, Duration::from_secs(5)).await {
            tracing::debug!(%error, "again");
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn run_client(&self, group: &Group, mut rng: StdRng) {
        loop {
            sleep(Duration::from_millis(rng.random_range(20..400))).await;
            if !self.oracle.wants_edits() {
                continue;
            }
            if rng.random_bool(0.3) {
                let floor = self.oracle.min_readable_revision();
                if let Ok(state) = group.read_linearizable(REQUEST_TIMEOUT).await {
                    self.oracle.check_read(floor, state.revision);
                }
                continue;
            }
            let faults_ended = self.oracle.have_faults_ended();
            let edit = self.oracle.begin_edit();
            let command =
                put_resource_command(&format!("r{}", edit % RESOURCE_COUNT), &format!("db:{}", edit + 1));
            let request = RequestId(edit.into());
            // Retry with the same ID while the outcome is unknown. The edit must still be applied only once.
            let mut answer =
                group.propose(request, &edit.to_string(), command.clone(), REQUEST_TIMEOUT).await;
            for _ in 0..rng.random_range(0..4) {
                if !answer.as_ref().is_err_and(crate::ProposeError::may_still_be_applied) {
                    break;
                }
                let again = group.propose(request, &edit.to_string(), command.clone(), REQUEST_TIMEOUT).await;
                // An error of the second attempt says nothing about the first.
                if again.is_ok() {
                    answer = again;
                }
            }
            match answer {
                Ok(Err(refusal)) => self.oracle.record_rejection(edit, &refusal.to_string()),
                Ok(Ok(accepted)) => {
                    self.oracle.record_edit_result(edit, &Ok(accepted.revision));
                    if faults_ended {
                        self.oracle.record_recovery();
                    }
                }
                Err(error) => self.oracle.record_edit_result(edit, &Err(error)),
            }
        }
    }

    /// Reports this member's leadership and state to the oracle.
    pub(super) fn report_to_oracle(&self) {
        let mut watchers = self.watchers.lock();
        let Some(MemberWatchers { raft, view }) = watchers.as_mut() else { return };
        if raft.has_changed().unwrap_or(false) {
            let metrics = raft.borrow_and_update();
            if metrics.state == ServerState::Leader {
                self.oracle.check_leader(metrics.current_term, self.agent());
            }
        }
        if view.has_changed().unwrap_or(false) {
            self.oracle.check_state(self.agent(), &view.borrow_and_update().state);
        }
    }

    pub(super) fn state(&self) -> Arc<GroupState> {
        self.with_view(|view| view.state.clone()).unwrap_or_default()
    }

    /// Returns the number of voters in this member's view.
    pub(super) fn voter_count(&self) -> u64 {
        self.with_view(|view| voter_count(view) as u64).unwrap_or(0)
    }

    pub(super) fn describe(&self) -> String {
        let shown = self.with_view(|view| {
            let GroupView { leader, term, quorum, last_log, applied, error, state, .. } = view;
            format!("{leader:?} {term} {quorum} {last_log} {applied} {} {error}", state.revision)
        });
        format!("{}: {}", self.name(), shown.unwrap_or_else(|| "down".to_owned()))
    }

    fn with_view<T>(&self, read: impl FnOnce(&GroupView) -> T) -> Option<T> {
        self.watchers.lock().as_ref().map(|watchers| read(&watchers.view.borrow()))
    }
}

/// Returns whether all members are running, follow one leader and have the same state.
pub(super) fn have_converged(hosts: &[Arc<SimHost>]) -> bool {
    let summary = |host: &Arc<SimHost>| {
        host.with_view(|view| (view.leader, view.applied, view.state.clone(), view.quorum))
    };
    let Some(first) = summary(&hosts[0]) else { return false };
    first.0.is_some() && first.3 && hosts.iter().all(|host| summary(host).as_ref() == Some(&first))
}
