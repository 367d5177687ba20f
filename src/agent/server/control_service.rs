//! The Control gRPC service, which a gateway calls over a tunnel's control session to watch the
//! group, install configs, read logs and run health checks.

use std::{sync::Arc, time::Instant};

use log_buffer::LogBuffer;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Semaphore, mpsc, watch},
    time::{interval_at, sleep_until, timeout_at},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status,
    transport::{Server, server::Connected},
};
use tunnel_verified_flag::TunnelVerification;
use warren_agent_config::ReloadableConfig;
use warren_agent_records::{
    audit_log::{AuditEntry, AuditLog, entry::LockSet},
    time::{now_ms, unix_ms},
};
use warren_agent_targets::{
    RemoteReports,
    probes::{HealthReport, Prober, busy_targets_from_proto},
};
use warren_api::{
    convert,
    v1::{
        self,
        control_server::{Control, ControlServer},
    },
};
use warren_core::{
    condition::ConditionSet,
    group::{
        signed_config::{ConfigUpdate, MAX_CONFIG_BYTES},
        state::{AppliedProposal, GroupCommand, ProposalResult, RequestId},
        view::GroupView,
    },
    id::{AgentId, Name},
    status::host_usage::HostUsage,
};
use warren_group::{Group, ProposeError, TrustUpdate, current_view};
use warren_net::offload;
use warren_tunnel::{Bundles, OpenResult};

use crate::{
    gateway_list::GatewayList,
    identity::{AgentIdentity, enrollment_client::error_chain},
    peers::PeerPaths,
    system_usage,
    timeouts::ControlServiceTimeouts,
    update::Updates,
};

pub(crate) mod log_buffer;
pub(crate) mod revocation_proofs;
pub(crate) mod tunnel_verified_flag;

/// Maximum number of log lines in one response.
const MAX_LOG_LINES: u32 = 1_000;
/// The largest config, and room for the rest of the request that carries it.
const MAX_REQUEST_BYTES: usize = MAX_CONFIG_BYTES + (1 << 20);
/// Maximum number of concurrent on-demand health checks.
pub(crate) const MAX_ON_DEMAND_PROBES: usize = 16;

/// The agent state that the Control services of all tunnels share. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ControlContext {
    pub(crate) group: Group,
    pub(crate) identity: Arc<AgentIdentity>,
    pub(crate) sessions: watch::Receiver<usize>,
    pub(crate) usage: watch::Receiver<HostUsage>,
    pub(crate) health: watch::Receiver<HealthReport>,
    /// The number of agents that the group should have, as a gateway last reported it.
    pub(crate) expected_agents: watch::Sender<u32>,
    pub(crate) started_at: Instant,
    pub(crate) prober: Prober,
    /// Each report samples their TCP statistics, which also keeps their metrics current.
    pub(crate) tunnels: Bundles,
    /// Has [`MAX_ON_DEMAND_PROBES`] permits.
    pub(crate) probe_permits: Arc<Semaphore>,
    pub(crate) log_buffer: LogBuffer,
    pub(crate) audit_log: AuditLog,
    pub(crate) conditions: watch::Receiver<ConditionSet>,
    pub(crate) peer_paths: PeerPaths,
    pub(crate) gateways: GatewayList,
    pub(crate) updates: Updates,
    /// The agent's current config, which provides the site key to report to gateways and the
    /// `remote_logs` setting.
    pub(crate) config: watch::Receiver<Arc<ReloadableConfig>>,
    pub(crate) timeouts: ControlServiceTimeouts,
}

impl ControlContext {
    fn record_request(&self, request: &'static str, resource: Option<Name>) {
        self.audit_log
            .record(AuditEntry::GatewayRequest { request, resource });
    }

    /// Starts serving one gateway's control session. The tunnel is marked as verified when the
    /// gateway calls `Watch`, because it has then carried data in both directions.
    pub(crate) async fn serve<S>(self, session: S, verification: TunnelVerification)
    where
        S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let other_agents = self.prober.targets.connections.remote_reports();
        let service = ControlServer::new(ControlService {
            id: rand::random(),
            context: self,
            verification,
            other_agents,
        })
        .max_decoding_message_size(MAX_REQUEST_BYTES);

        // The server starts a task for each connection, and returns when there are no more
        // connections.
        let sessions = tokio_stream::once(Ok::<_, std::io::Error>(session));
        if let Err(error) = Server::builder()
            .add_service(service)
            .serve_with_incoming(sessions)
            .await
        {
            tracing::debug!(error = error_chain(&error), "control session failed");
        }
    }

    fn self_report(&self) -> v1::SelfReport {
        let validity = self.identity.validity();
        let expires_ms = validity.map_or(0, |validity| unix_ms(validity.not_after));

        // A guard in the struct expression would live to its end. A second read lock then deadlocks
        // if a writer has begun to wait in between.
        let config = self.config.borrow().clone();
        let sessions = *self.sessions.borrow();
        let conditions = convert::reported_conditions_to_proto(&self.conditions.borrow());
        let site_key = config
            .secrets
            .site_key
            .as_ref()
            .map(|key| key.public().to_string());

        let mut report = v1::SelfReport {
            resident_bytes: system_usage::resident_bytes().unwrap_or_default(),
            sessions: u32::try_from(sessions).unwrap_or(u32::MAX),
            uptime_s: self.started_at.elapsed().as_secs(),
            certificate_expires_s: expires_ms / 1_000,
            site_key: site_key.unwrap_or_default(),
            tcp_stats: convert::tcp_stats_to_proto(self.tunnels.sample_tcp_stats()),
            platform: warren_core::release::own_platform(),
            update: Some(self.updates.report(&config)),
            relayed_peers: self
                .peer_paths
                .relayed_peers()
                .iter()
                .map(ToString::to_string)
                .collect(),
            gateway_urls: self
                .gateways
                .urls_in_use()
                .iter()
                .map(ToString::to_string)
                .collect(),
            time_ms: now_ms(),
            bandwidth: config.bandwidth.to_optional_string(),
            conditions,
            ..Default::default()
        };

        convert::set_usage(&mut report, &self.usage.borrow());
        report
    }

    /// Streams snapshots until the gateway disconnects or the group shuts down.
    async fn stream_snapshots(
        mut self,
        snapshots: mpsc::Sender<Result<v1::GroupSnapshot, Status>>,
    ) {
        let mut views = self.group.watch_view();
        let mut urls = self.gateways.watch_urls_in_use();
        let mut attempt = self.updates.attempt.clone();
        let mut poll = interval_at(
            tokio::time::Instant::now() + self.timeouts.snapshot_poll_interval,
            self.timeouts.snapshot_poll_interval,
        );
        let mut filter = SnapshotFilter::default();

        loop {
            // Reserve capacity first, so that a slow gateway gets the latest view rather than a
            // backlog.
            let Ok(permit) = snapshots.reserve().await else {
                return;
            };

            let view: Arc<GroupView> = views.borrow_and_update().clone();
            self.health.mark_unchanged();
            self.config.mark_unchanged();
            self.conditions.mark_unchanged();

            let mut snapshot = convert::snapshot_to_proto(&view, self.self_report());
            self.health.borrow().add_to_snapshot(&view, &mut snapshot);
            if filter.admit(&snapshot, Instant::now()) {
                permit.send(Ok(snapshot));
            }

            let revision = view.replicated_config.revision();
            drop(view);

            // Send the first change immediately, and coalesce the ones that follow closely.
            let next = tokio::time::Instant::now() + self.timeouts.min_snapshot_interval;
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }

                    // A new revision does not wait for the interval to pass.
                    let revised = views.wait_for(|view| view.replicated_config.revision() != revision);
                    drop(timeout_at(next, revised).await);
                }
                Ok(()) = self.health.changed() => sleep_until(next).await,
                Ok(()) = self.config.changed() => sleep_until(next).await,
                Ok(()) = self.conditions.changed() => sleep_until(next).await,
                Ok(()) = urls.changed() => sleep_until(next).await,
                Ok(()) = attempt.changed() => sleep_until(next).await,
                _ = poll.tick() => {}
                () = snapshots.closed() => return,
            }
        }
    }
}

/// Holds back the snapshots of an idle agent, to save uplink traffic.
#[derive(Debug, Default)]
struct SnapshotFilter {
    /// The last snapshot that was sent, without its gauges, and when it was sent.
    last: Option<(v1::GroupSnapshot, Instant)>,
    timeouts: ControlServiceTimeouts,
}

impl SnapshotFilter {
    /// Returns whether to send `snapshot`.
    fn admit(&mut self, snapshot: &v1::GroupSnapshot, now: Instant) -> bool {
        let next = without_gauges(snapshot.clone());
        if snapshot.quorum
            && let Some((last, sent_at)) = &self.last
            && *last == next
            && now < *sent_at + self.timeouts.gauge_interval
        {
            return false;
        }

        self.last = Some((next, now));
        true
    }
}

/// Clears the values that differ in every snapshot. The health of each usage metric stays.
fn without_gauges(mut snapshot: v1::GroupSnapshot) -> v1::GroupSnapshot {
    if let Some(report) = &mut snapshot.self_ {
        report.uptime_s = 0;
        report.time_ms = 0;
        report.resident_bytes = 0;
        report.tcp_stats.clear();

        let usages = [
            &mut report.cpu,
            &mut report.memory,
            &mut report.files,
            &mut report.disk,
        ];
        for usage in usages.into_iter().flatten() {
            usage.used = 0;
            usage.limit = 0;
        }
    }
    snapshot
}

/// The Control service of one tunnel.
#[derive(Debug)]
struct ControlService {
    /// Identifies this control session's report of the locks, which is withdrawn when it ends.
    id: u64,
    context: ControlContext,
    verification: TunnelVerification,
    /// What this gateway says about the other agents' sessions, until the control session ends.
    other_agents: RemoteReports,
}

impl Drop for ControlService {
    fn drop(&mut self) {
        self.context.prober.targets.locks().report(self.id, None);
    }
}

impl Control for ControlService {
    type WatchStream = ReceiverStream<Result<v1::GroupSnapshot, Status>>;

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (snapshots, receiver) = mpsc::channel(1);
        tokio::spawn(self.context.clone().stream_snapshots(snapshots));
        self.verification.mark_verified();
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn install_config(
        &self,
        request: Request<v1::InstallConfigRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let v1::InstallConfigRequest {
            update,
            is_catch_up,
        } = request.into_inner();
        let update: ConfigUpdate = serde_json::from_slice(&update)
            .map_err(|error| Status::invalid_argument(error_chain(&error)))?;

        let head = update.head.clone();
        let group = &self.context.group;
        let result = if is_catch_up {
            let applied = AppliedProposal {
                config: head.version,
                previous_revision: head.version.revision,
            };
            Ok(group.catch_up(&update).map(|()| applied))
        } else {
            group
                .propose(
                    RequestId(rand::random()),
                    GroupCommand::Install { update },
                    self.context.timeouts.propose,
                )
                .await
        };

        tracing::info!(
            revision = head.version.revision,
            actor = head.author,
            outcome = proposal_outcome_label(&result),
            "processed a config from a gateway"
        );
        Ok(Response::new(to_propose_response(result)))
    }

    async fn export_config(
        &self,
        request: Request<v1::ExportConfigRequest>,
    ) -> Result<Response<v1::ExportConfigResponse>, Status> {
        let view = current_view(&self.context.group);
        let wanted = convert::config_version_from_proto(request.get_ref().version);
        let config = if view.replicated_config.version() == wanted {
            &view.replicated_config
        } else {
            &view.state.signed_config
        };

        let config =
            serde_json::to_vec(config).map_err(|error| Status::internal(error_chain(&error)))?;
        Ok(Response::new(v1::ExportConfigResponse {
            config: config.into(),
        }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let removal = request
            .get_ref()
            .removal
            .parse()
            .map_err(|error| Status::invalid_argument(error_chain(&error)))?;
        Ok(Response::new(to_propose_response(
            self.context
                .group
                .remove_member(removal, self.context.timeouts.propose)
                .await,
        )))
    }

    async fn update_trust(
        &self,
        request: Request<v1::UpdateTrustRequest>,
    ) -> Result<Response<v1::UpdateTrustResponse>, Status> {
        let request = request.into_inner();
        let context = &self.context;

        let locks = parse_locks(&request);
        context.prober.targets.locks().report(self.id, Some(locks));
        context
            .expected_agents
            .send_replace(request.expected_agents);
        context
            .gateways
            .receive_advertisement(&request.gateway_urls);

        let update = parse_trust_update(&request);
        context
            .group
            .update_trust(&update)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        let path = context.identity.revocations_path();
        let received = request.revocation_proofs;
        let exchanged = offload!(revocation_proofs::exchange(&path, &received)).await;
        Ok(Response::new(v1::UpdateTrustResponse {
            revocation_proofs: exchanged,
        }))
    }

    async fn update_busy_targets(
        &self,
        request: Request<v1::UpdateBusyTargetsRequest>,
    ) -> Result<Response<v1::UpdateBusyTargetsResponse>, Status> {
        self.other_agents
            .replace(busy_targets_from_proto(&request.get_ref().targets));
        Ok(Response::new(v1::UpdateBusyTargetsResponse {}))
    }

    async fn log(
        &self,
        request: Request<v1::LogRequest>,
    ) -> Result<Response<v1::LogResponse>, Status> {
        if !self.context.config.borrow().remote_logs {
            return Err(Status::permission_denied(
                "remote log access is disabled on this agent (`remote_logs: false`)",
            ));
        }

        self.context.record_request("read_log", None);
        let v1::LogRequest {
            after,
            limit,
            verbose,
        } = *request.get_ref();

        let log_buffer = &self.context.log_buffer;
        if verbose {
            log_buffer.enable_verbose();
        }

        let (lines, last) = log_buffer.lines_after(after, limit.clamp(1, MAX_LOG_LINES) as usize);
        Ok(Response::new(v1::LogResponse { lines, last }))
    }

    async fn install_release(
        &self,
        request: Request<v1::InstallReleaseRequest>,
    ) -> Result<Response<v1::InstallReleaseResponse>, Status> {
        let remaining = self.context.updates.offer(request.into_inner()).await?;
        Ok(Response::new(v1::InstallReleaseResponse { remaining }))
    }

    async fn probe(
        &self,
        request: Request<v1::ProbeRequest>,
    ) -> Result<Response<v1::ProbeResponse>, Status> {
        let Ok(_permit) = self.context.probe_permits.try_acquire() else {
            return Err(Status::resource_exhausted(
                "too many health checks are in progress on this agent",
            ));
        };

        let name = request
            .get_ref()
            .resource
            .parse::<Name>()
            .map_err(|error| Status::invalid_argument(error_chain(&error)))?;
        self.context
            .record_request("check_resource", Some(name.clone()));

        let start = Instant::now();
        let test_id = request.get_ref().test_id;
        let (result, detail) = match self.context.prober.test_by_name(&name, test_id).await {
            Ok(failures) if failures.is_empty() => (OpenResult::Ok, String::new()),
            Ok(failures) => {
                let messages: Vec<_> = failures.iter().map(ToString::to_string).collect();
                (
                    OpenResult::Ok,
                    format!("targets not in use: {}", messages.join("; ")),
                )
            }
            Err(failure) => (failure.open_result(), failure.to_string()),
        };

        let duration_us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(Response::new(v1::ProbeResponse {
            result: result.as_str().to_owned(),
            detail,
            duration_us,
        }))
    }
}

/// Returns the locks in a trust update, and skips malformed resource names.
fn parse_locks(request: &v1::UpdateTrustRequest) -> LockSet {
    LockSet {
        group: request.group_locked,
        resources: request
            .locked_resources
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect(),
    }
}

/// Converts a trust update. Malformed IDs and grants are skipped, so that the valid ones still take
/// effect.
fn parse_trust_update(request: &v1::UpdateTrustRequest) -> TrustUpdate {
    TrustUpdate {
        revoked: parse_ids(&request.revoked),
        epoch: request.epoch,
        voters: parse_ids(&request.voters).into_iter().collect(),
        signers: request
            .signers
            .iter()
            .filter_map(|key| key[..].try_into().ok())
            .collect(),
        signed_voters: request.signed_voters.parse().ok(),
        grant: request.grant.parse().ok(),
        committed_index: request.committed_index,
    }
}

/// Parses agent IDs, and skips the malformed ones.
fn parse_ids(ids: &[String]) -> Vec<AgentId> {
    ids.iter().filter_map(|id| id.parse().ok()).collect()
}

fn to_propose_response(result: Result<ProposalResult, ProposeError>) -> v1::ProposeResponse {
    use v1::propose_response::Outcome;
    let outcome = match result {
        Ok(Ok(applied)) => Outcome::Applied(v1::Applied {
            config: Some(convert::config_version_to_proto(applied.config)),
            previous_revision: applied.previous_revision,
        }),
        Ok(Err(refusal)) => Outcome::Refused(v1::Refused {
            reason: refusal.reason().to_owned(),
            message: refusal.to_string(),
        }),
        Err(error) => Outcome::Failed(v1::Failed {
            reason: error.reason().to_owned(),
            message: error.to_string(),
        }),
    };
    v1::ProposeResponse {
        outcome: Some(outcome),
    }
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
