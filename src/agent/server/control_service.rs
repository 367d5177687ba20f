//! The Control gRPC service, which a gateway calls over a tunnel's control session to watch the group,
//! propose config changes, read logs and run health checks.

use std::{
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Semaphore, mpsc, watch},
    time::{interval_at, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status,
    transport::{Server, server::Connected},
};
use warren_api::{
    convert,
    v1::{
        self,
        control_server::{Control, ControlServer},
    },
};
use warren_core::{
    epoch_grant::SignedGrant,
    group_view::GroupView,
    host_usage::HostUsage,
    id::{AgentId, Name},
    state::{MAX_PORTABLE_CONFIG_BYTES, ProposalResult},
    status::ConditionSet,
};
use warren_group::{Group, ProposeError, SignedRequest, TrustUpdate};
use warren_tunnel::{Bundles, OpenResult};

use crate::{
    config::ReloadableConfig,
    config_checkpoint::ConfigCheckpoints,
    enrollment_client::error_chain,
    identity::AgentIdentity,
    log_buffer::LogBuffer,
    membership_task::current_view,
    peers::PeerPaths,
    probes::{HealthReport, Prober, busy_targets_from_proto},
    revocation_proofs, system_usage,
    targets::RemoteReports,
    time::now_ms,
    tunnel_verified_flag::TunnelVerification,
};

/// Minimum interval between snapshots. Changes within it are coalesced.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a snapshot with a fresh self-report is sent even if nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a proposal whose request does not specify one.
const DEFAULT_PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a committed change to be applied on this member before responding anyway.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of log lines in one response.
const MAX_LOG_LINES: u32 = 1_000;
/// Maximum number of concurrent on-demand health checks.
const MAX_CONCURRENT_PROBES: usize = 16;
const NO_CHECKPOINTS: &str = "this agent does not keep config checkpoints";

/// The agent state that the Control services of all tunnels share. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ControlContext {
    pub(crate) group: Group,
    identity: Arc<AgentIdentity>,
    sessions: watch::Receiver<usize>,
    usage: watch::Receiver<HostUsage>,
    health: watch::Receiver<HealthReport>,
    /// The number of agents that the group should have, as a gateway last reported it.
    expected_agents: watch::Sender<u32>,
    started_at: Instant,
    /// The agent's current config, which provides the site key to report to gateways and the `remote_logs`
    /// setting.
    config: watch::Receiver<Arc<ReloadableConfig>>,
    prober: Option<Prober>,
    tunnels: Option<Bundles>,
    probe_permits: Arc<Semaphore>,
    log_buffer: Option<LogBuffer>,
    checkpoints: Option<Arc<ConfigCheckpoints>>,
    conditions: watch::Receiver<ConditionSet>,
    peer_paths: PeerPaths,
}

impl ControlContext {
    pub(crate) fn new(
        group: Group,
        identity: Arc<AgentIdentity>,
        sessions: watch::Receiver<usize>,
        usage: watch::Receiver<HostUsage>,
        health: watch::Receiver<HealthReport>,
    ) -> Self {
        Self {
            group,
            identity,
            sessions,
            usage,
            health,
            expected_agents: watch::Sender::default(),
            started_at: Instant::now(),
            config: watch::channel(Arc::default()).1,
            prober: None,
            tunnels: None,
            probe_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PROBES)),
            log_buffer: None,
            checkpoints: None,
            conditions: watch::channel(ConditionSet::default()).1,
            peer_paths: PeerPaths::default(),
        }
    }

    /// Reports the agent's conditions to gateways.
    pub(crate) fn with_conditions(self, conditions: watch::Receiver<ConditionSet>) -> Self {
        Self { conditions, ..self }
    }

    /// Reports which peers the agent reaches through the relay.
    pub(crate) fn with_peer_paths(self, peer_paths: PeerPaths) -> Self {
        Self { peer_paths, ..self }
    }

    /// Publishes the number of agents that gateways expect the group to have.
    pub(crate) fn with_expected_agents(self, expected_agents: watch::Sender<u32>) -> Self {
        Self { expected_agents, ..self }
    }

    /// Enables site key reporting, on-demand health checks and remote log access.
    pub(crate) fn with_diagnostics(
        self,
        config: watch::Receiver<Arc<ReloadableConfig>>,
        prober: Prober,
        log_buffer: LogBuffer,
    ) -> Self {
        Self { config, prober: Some(prober), log_buffer: Some(log_buffer), ..self }
    }

    /// Samples the tunnels' TCP statistics for each report, which also keeps their metrics current.
    pub(crate) fn with_tcp_stats(self, tunnels: Bundles) -> Self {
        Self { tunnels: Some(tunnels), ..self }
    }

    /// Enables config checkpoints.
    pub(crate) fn with_checkpoints(self, checkpoints: Arc<ConfigCheckpoints>) -> Self {
        Self { checkpoints: Some(checkpoints), ..self }
    }

    /// Starts serving one gateway's control session. The tunnel is marked as verified when the gateway calls
    /// `Watch`, because it has then carried data in both directions.
    pub(crate) async fn serve<S>(self, session: S, verification: TunnelVerification)
    where
        S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let other_agents = self.prober.as_ref().map(|prober| prober.targets.connections.remote_reports());
        let service = ControlServer::new(ControlService { context: self, verification, other_agents })
            .max_decoding_message_size(MAX_PORTABLE_CONFIG_BYTES);
        // The server starts a task for each connection, and returns when there are no more connections.
        let sessions = tokio_stream::once(Ok::<_, std::io::Error>(session));
        if let Err(error) = Server::builder().add_service(service).serve_with_incoming(sessions).await {
            tracing::debug!(error = error_chain(&error), "control session failed");
        }
    }

    fn self_report(&self) -> v1::SelfReport {
        let expires = self.identity.validity().ok();
        let expires = expires.and_then(|validity| validity.not_after.duration_since(UNIX_EPOCH).ok());
        let site_key = self.config.borrow().secrets.site_key.as_ref().map(|key| key.public().to_string());
        let mut report = v1::SelfReport {
            resident_bytes: system_usage::resident_bytes().unwrap_or_default(),
            sessions: u32::try_from(*self.sessions.borrow()).unwrap_or(u32::MAX),
            uptime_s: self.started_at.elapsed().as_secs(),
            certificate_expires_s: expires.unwrap_or_default().as_secs(),
            site_key: site_key.unwrap_or_default(),
            tcp_stats: convert::tcp_stats_to_proto(
                self.tunnels.iter().flat_map(Bundles::sample_tcp_stats).collect(),
            ),
            platform: format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH),
            relayed_peers: self.peer_paths.relayed_peers().iter().map(ToString::to_string).collect(),
            time_ms: now_ms(),
            bandwidth: self.config.borrow().bandwidth.to_optional_string(),
            conditions: convert::reported_conditions_to_proto(&self.conditions.borrow()),
            ..Default::default()
        };
        convert::set_usage(&mut report, &self.usage.borrow());
        report
    }

    /// Streams snapshots until the gateway disconnects or the group shuts down.
    async fn stream_snapshots(
        mut self,
        request: v1::WatchRequest,
        snapshots: mpsc::Sender<Result<v1::GroupSnapshot, Status>>,
    ) {
        let (mut views, mut sent) = (self.group.watch_view(), convert::ConfigDeltaEncoder::default());
        let mut saved =
            self.checkpoints.as_ref().map_or_else(|| watch::channel(None).1, |all| all.watch_saved());
        let mut heartbeat = interval_at(tokio::time::Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        loop {
            // Reserve capacity first, so that a slow gateway gets the latest view rather than a backlog.
            let Ok(permit) = snapshots.reserve().await else { return };
            let view: Arc<GroupView> = views.borrow_and_update().clone();
            self.health.mark_unchanged();
            self.config.mark_unchanged();
            self.conditions.mark_unchanged();
            let mut snapshot = convert::snapshot_to_proto(&view, self.self_report());
            self.health.borrow().add_to_snapshot(&view, &mut snapshot);
            if let Some(checkpoints) = &self.checkpoints {
                checkpoints.add_to_snapshot(&view.state, &mut snapshot);
            }
            permit.send(Ok(if request.accept_deltas { sent.encode_delta(snapshot) } else { snapshot }));
            drop(view);
            // Send the first change immediately, and coalesce the ones that follow closely.
            let next = tokio::time::Instant::now() + MIN_SNAPSHOT_INTERVAL;
            tokio::select! {
                changed = views.changed() => match changed {
                    Ok(()) => sleep_until(next).await,
                    Err(_) => return,
                },
                Ok(()) = self.health.changed() => sleep_until(next).await,
                Ok(()) = self.config.changed() => sleep_until(next).await,
                Ok(()) = self.conditions.changed() => sleep_until(next).await,
                Ok(()) = saved.changed() => {}
                _ = heartbeat.tick() => {}
                () = snapshots.closed() => return,
            }
        }
    }
}

/// The Control service of one tunnel.
#[derive(Debug)]
struct ControlService {
    context: ControlContext,
    verification: TunnelVerification,
    /// What this gateway says about the other agents' sessions, until the control session ends.
    other_agents: Option<RemoteReports>,
}

#[tonic::async_trait]
impl Control for ControlService {
    type WatchStream = ReceiverStream<Result<v1::GroupSnapshot, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (snapshots, receiver) = mpsc::channel(1);
        tokio::spawn(self.context.clone().stream_snapshots(request.into_inner(), snapshots));
        self.verification.mark_verified();
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let v1::ProposeRequest { change_request, signature, timeout_ms } = request.into_inner();
        let signed = SignedRequest::decode(change_request, signature)
            .map_err(|error| Status::invalid_argument(error_chain(&error)))?;
        let time_limit = match timeout_ms {
            0 => DEFAULT_PROPOSE_TIMEOUT,
            millis => Duration::from_millis(millis.into()).min(MAX_PROPOSE_TIMEOUT),
        };
        let group = &self.context.group;
        let result = group.propose_signed(&signed, time_limit).await;
        let change = signed.request();
        tracing::info!(request_id = %change.id, actor = change.author, outcome = proposal_outcome_label(&result), "processed a config change requested by a gateway");
        if let Ok(Ok(accepted)) = &result {
            // Read-your-writes: the next request to this member should see the change.
            let mut views = group.watch_view();
            let applied = views.wait_for(|view| view.state.revision >= accepted.revision);
            // A lagging member applies the change later. The response is valid either way.
            let _ = timeout(APPLY_TIMEOUT, applied).await;
        }
        Ok(Response::new(to_propose_response(result)))
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let limit = match request.get_ref().limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let view = current_view(&self.context.group);
        Ok(Response::new(v1::HistoryResponse { entries: convert::history_to_proto(&view.state, limit) }))
    }

    async fn update_trust(
        &self,
        request: Request<v1::UpdateTrustRequest>,
    ) -> Result<Response<v1::UpdateTrustResponse>, Status> {
        self.context.expected_agents.send_replace(request.get_ref().expected_agents);
        let updated = self.context.group.update_trust(&parse_trust_update(request.get_ref())).await;
        updated.map_err(|error| Status::unavailable(error.to_string()))?;
        let (path, received) =
            (self.context.identity.revocations_path(), request.into_inner().revocation_proofs);
        let exchanged =
            tokio::task::spawn_blocking(move || revocation_proofs::exchange(&path, &received)).await;
        Ok(Response::new(v1::UpdateTrustResponse { revocation_proofs: exchanged.unwrap_or_default() }))
    }

    async fn export_config(
        &self,
        request: Request<v1::ExportConfigRequest>,
    ) -> Result<Response<v1::ExportConfigResponse>, Status> {
        let checkpoints =
            self.context.checkpoints.clone().ok_or_else(|| Status::unimplemented(NO_CHECKPOINTS))?;
        let export = checkpoints.export(&request.get_ref().config_digest).await;
        export.map(Response::new).map_err(|error| Status::failed_precondition(error_chain(&error)))
    }

    async fn save_checkpoint(
        &self,
        request: Request<v1::SaveCheckpointRequest>,
    ) -> Result<Response<v1::SaveCheckpointResponse>, Status> {
        let checkpoints =
            self.context.checkpoints.clone().ok_or_else(|| Status::unimplemented(NO_CHECKPOINTS))?;
        let saved = checkpoints.save(request.into_inner()).await;
        saved.map_err(|error| Status::failed_precondition(error_chain(&error)))?;
        Ok(Response::new(v1::SaveCheckpointResponse {}))
    }

    async fn update_busy_targets(
        &self,
        request: Request<v1::UpdateBusyTargetsRequest>,
    ) -> Result<Response<v1::UpdateBusyTargetsResponse>, Status> {
        if let Some(other_agents) = &self.other_agents {
            other_agents.replace(busy_targets_from_proto(&request.get_ref().targets));
        }
        Ok(Response::new(v1::UpdateBusyTargetsResponse {}))
    }

    async fn log(&self, request: Request<v1::LogRequest>) -> Result<Response<v1::LogResponse>, Status> {
        let allowed = self.context.log_buffer.as_ref().filter(|_| self.context.config.borrow().remote_logs);
        let Some(log_buffer) = allowed else {
            return Err(Status::permission_denied(
                "remote log access is disabled on this agent (`remote_logs: false`)",
            ));
        };
        let v1::LogRequest { after, limit, verbose } = *request.get_ref();
        if verbose {
            log_buffer.enable_verbose();
        }
        let (lines, last) = log_buffer.lines_after(after, limit.clamp(1, MAX_LOG_LINES) as usize);
        Ok(Response::new(v1::LogResponse { lines, last }))
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        let Some(prober) = &self.context.prober else {
            return Err(Status::unimplemented("this agent does not support on-demand health checks"));
        };
        let Ok(_permit) = self.context.probe_permits.try_acquire() else {
            return Err(Status::resource_exhausted("too many health checks are in progress on this agent"));
        };
        let name = request.get_ref().resource.parse::<Name>();
        let name = name.map_err(|error| Status::invalid_argument(error_chain(&error)))?;
        let start = Instant::now();
        let (result, detail) = match prober.probe_by_name(&name).await {
            Ok(()) => (OpenResult::Ok, String::new()),
            Err(failure) => (failure.open_result(), failure.to_string()),
        };
        let duration_us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(Response::new(v1::ProbeResponse { result: result.as_str().to_owned(), detail, duration_us }))
    }
}

/// Converts a trust update. Malformed IDs and grants are skipped, so that the valid ones still take effect.
fn parse_trust_update(request: &v1::UpdateTrustRequest) -> TrustUpdate {
    let parse_ids = |ids: &[String]| ids.iter().filter_map(|id| id.parse().ok()).collect::<Vec<AgentId>>();
    TrustUpdate {
        revoked: parse_ids(&request.revoked),
        epoch: request.epoch,
        voters: parse_ids(&request.voters).into_iter().collect(),
        signers: request.signers.iter().filter_map(|key| key[..].try_into().ok()).collect(),
        active_grant: SignedGrant::from_bytes(&request.active_grant).ok().flatten(),
        pending_grant: SignedGrant::from_bytes(&request.pending_grant).ok().flatten(),
        committed_index: request.committed_index,
    }
}

fn to_propose_response(result: Result<ProposalResult, ProposeError>) -> v1::ProposeResponse {
    use v1::propose_response::Outcome;
    let outcome = match result {
        Ok(Ok(accepted)) => Outcome::Revision(accepted.revision),
        Ok(Err(refusal)) => Outcome::Refused(v1::Refused {
            reason: refusal.reason().to_owned(),
            message: refusal.to_string(),
        }),
        Err(error) => Outcome::Failed(v1::Failed {
            reason: error.reason().to_owned(),
            message: error.to_string(),
            maybe_applied: error.may_still_be_applied(),
        }),
    };
    v1::ProposeResponse { outcome: Some(outcome) }
}

fn proposal_outcome_label(result: &Result<ProposalResult, ProposeError>) -> &'static str {
    match result {
        Ok(Ok(_)) => "accepted",
        Ok(Err(refusal)) => refusal.reason(),
        Err(error) => error.reason(),
    }
}

#[cfg(test)]
mod tests;
