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
    id::{AgentId, Name},
    state::Answer,
    view::GroupView,
    vitals::Vitals,
};
use warren_group::{Group, Notice, ProposeError, Warrant};
use warren_tunnel::OpenResult;

use crate::{
    cloud::causes,
    config::Live,
    identity::Identity,
    journal::Journal,
    membership::current_view,
    probes::{Looked, Looker},
    proof::Proof,
    system,
};

/// Minimum interval between snapshots. Changes within it are coalesced.
const COALESCE: Duration = Duration::from_millis(50);
/// Interval at which a snapshot with a fresh self-report is sent even if nothing has changed.
const REPEAT: Duration = Duration::from_secs(5);
/// Timeout for a proposal whose request does not specify one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// How long to wait for a committed change to be applied on this member before responding anyway.
const SHOWN_WITHIN: Duration = Duration::from_millis(500);

/// Maximum number of log lines in one response.
const LINES_MAX: u32 = 1_000;
/// Maximum number of concurrent on-demand health checks.
const LOOKS_MAX: usize = 16;

/// The agent state that the Control services of all tunnels share. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Desk {
    group: Group,
    identity: Arc<Identity>,
    sessions: watch::Receiver<usize>,
    vitals: watch::Receiver<Vitals>,
    looked: watch::Receiver<Looked>,
    begun: Instant,
    /// The settings that hold the site key, whose public key is reported to gateways.
    live: watch::Receiver<Arc<Live>>,
    looker: Option<Looker>,
    looks: Arc<Semaphore>,
    journal: Option<(Journal, watch::Receiver<Arc<Live>>)>,
}

impl Desk {
    pub(crate) fn new(
        group: Group,
        identity: Arc<Identity>,
        sessions: watch::Receiver<usize>,
        vitals: watch::Receiver<Vitals>,
        looked: watch::Receiver<Looked>,
    ) -> Self {
        Self {
            group,
            identity,
            sessions,
            vitals,
            looked,
            begun: Instant::now(),
            live: watch::channel(Arc::default()).1,
            looker: None,
            looks: Arc::new(Semaphore::new(LOOKS_MAX)),
            journal: None,
        }
    }

    /// Reports the site key in `live` to gateways, also after a reload.
    pub(crate) fn with_site_key(self, live: watch::Receiver<Arc<Live>>) -> Self {
        Self { live, ..self }
    }

    /// Enables on-demand health checks.
    pub(crate) fn with_looker(self, looker: Looker) -> Self {
        Self { looker: Some(looker), ..self }
    }

    /// Lets gateways read recent log lines while `remote_logs` is enabled.
    pub(crate) fn with_journal(self, journal: Journal, live: watch::Receiver<Arc<Live>>) -> Self {
        Self { journal: Some((journal, live)), ..self }
    }

    /// Starts serving one gateway's control session. The tunnel is marked as verified when the gateway calls
    /// `Watch`, because it has then carried data in both directions.
    pub(crate) async fn serve<S>(self, session: S, proof: Proof)
    where
        S: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    {
        let service = ControlServer::new(Service { desk: self, proof });
        // The server starts a task for each connection, and returns when there are no more connections.
        let sessions = tokio_stream::once(Ok::<_, std::io::Error>(session));
        if let Err(error) = Server::builder().add_service(service).serve_with_incoming(sessions).await {
            tracing::debug!(error = causes(&error), "control session failed");
        }
    }

    fn report(&self) -> v1::SelfReport {
        let expires = self.identity.validity().ok();
        let expires = expires.and_then(|validity| validity.not_after.duration_since(UNIX_EPOCH).ok());
        let mut report = v1::SelfReport {
            resident_bytes: system::resident_bytes().unwrap_or_default(),
            sessions: u32::try_from(*self.sessions.borrow()).unwrap_or(u32::MAX),
            uptime_s: self.begun.elapsed().as_secs(),
            certificate_expires_s: expires.unwrap_or_default().as_secs(),
            ..Default::default()
        };
        let looked = self.looked.borrow().clone();
        report.site_key = self
            .live
            .borrow()
            .secrets
            .site_key
            .as_ref()
            .map(|key| key.public().to_string())
            .unwrap_or_default();
        report.probed_revision = Some(looked.revision);
        report.recovering_resources = looked.answering.iter().map(ToString::to_string).collect();
        convert::tell_vitals(&mut report, &self.vitals.borrow());
        report
    }

    /// Streams snapshots until the gateway disconnects or the group shuts down.
    async fn tell(
        mut self,
        asked: v1::WatchRequest,
        snapshots: mpsc::Sender<Result<v1::GroupSnapshot, Status>>,
    ) {
        let (mut views, mut sent) = (self.group.watch(), convert::SentConfig::default());
        let mut repeat = interval_at(tokio::time::Instant::now() + REPEAT, REPEAT);
        loop {
            // Reserve capacity first, so that a slow gateway gets the latest view rather than a backlog.
            let Ok(room) = snapshots.reserve().await else { return };
            let view: Arc<GroupView> = views.borrow_and_update().clone();
            self.looked.mark_unchanged();
            self.live.mark_unchanged();
            let whole = convert::snapshot(&view, self.report());
            room.send(Ok(if asked.accept_deltas { sent.shorten(whole) } else { whole }));
            drop(view);
            // Send the first change immediately, and coalesce the ones that follow closely.
            let next = tokio::time::Instant::now() + COALESCE;
            tokio::select! {
                changed = views.changed() => match changed {
                    Ok(()) => sleep_until(next).await,
                    Err(_) => return,
                },
                Ok(()) = self.looked.changed() => sleep_until(next).await,
                Ok(()) = self.live.changed() => sleep_until(next).await,
                _ = repeat.tick() => {}
                () = snapshots.closed() => return,
            }
        }
    }
}

/// The Control service of one tunnel.
#[derive(Debug)]
struct Service {
    desk: Desk,
    proof: Proof,
}

#[tonic::async_trait]
impl Control for Service {
    type WatchStream = ReceiverStream<Result<v1::GroupSnapshot, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (snapshots, told) = mpsc::channel(1);
        tokio::spawn(self.desk.clone().tell(request.into_inner(), snapshots));
        self.proof.give();
        Ok(Response::new(ReceiverStream::new(told)))
    }

    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let v1::ProposeRequest { change_request: ask, signature, timeout_ms } = request.into_inner();
        let warrant =
            Warrant::read(ask, signature).map_err(|error| Status::invalid_argument(causes(&error)))?;
        let within = match timeout_ms {
            0 => TIMEOUT_DEFAULT,
            millis => Duration::from_millis(millis.into()).min(TIMEOUT_MAX),
        };
        let group = &self.desk.group;
        let answer = group.pass_on(&warrant, within).await;
        let asked = warrant.request();
        tracing::info!(request_id = %asked.id, actor = asked.author, outcome = told(&answer), "processed a config change requested by a gateway");
        if let Ok(Ok(accepted)) = &answer {
            // Read-your-writes: the next request to this member should see the change.
            let mut views = group.watch();
            let shown = views.wait_for(|view| view.state.revision >= accepted.revision);
            // A lagging member applies the change later. The response is valid either way.
            let _ = timeout(SHOWN_WITHIN, shown).await;
        }
        Ok(Response::new(response(answer)))
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        let limit = match request.get_ref().limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let view = current_view(&self.desk.group);
        let newest_first = view.state.history.iter().rev().take(limit);
        Ok(Response::new(v1::HistoryResponse { entries: newest_first.map(convert::history_entry).collect() }))
    }

    async fn update_trust(
        &self,
        request: Request<v1::UpdateTrustRequest>,
    ) -> Result<Response<v1::UpdateTrustResponse>, Status> {
        let informed = self.desk.group.inform(&notice(request.get_ref())).await;
        informed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(v1::UpdateTrustResponse {}))
    }

    async fn log(&self, request: Request<v1::LogRequest>) -> Result<Response<v1::LogResponse>, Status> {
        let allowed = self.desk.journal.as_ref().filter(|(_, live)| live.borrow().remote_logs);
        let Some((journal, _)) = allowed else {
            return Err(Status::permission_denied(
                "remote log access is disabled on this agent (`remote_logs: false`)",
            ));
        };
        let v1::LogRequest { after, limit, verbose: detail } = *request.get_ref();
        if detail {
            journal.want_detail();
        }
        let (lines, last) = journal.after(after, limit.clamp(1, LINES_MAX) as usize);
        Ok(Response::new(v1::LogResponse { lines, last }))
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        let Some(looker) = &self.desk.looker else {
            return Err(Status::unimplemented("this agent does not support on-demand health checks"));
        };
        let Ok(_room) = self.desk.looks.try_acquire() else {
            return Err(Status::resource_exhausted("too many health checks are in progress on this agent"));
        };
        let name: Name =
            request.get_ref().resource.parse().map_err(|error| Status::invalid_argument(causes(&error)))?;
        let begun = Instant::now();
        let (result, detail) = match looker.look(&name).await {
            Ok(()) => (OpenResult::Ok, String::new()),
            Err(failure) => (failure.result(), failure.to_string()),
        };
        let took_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(Response::new(v1::ProbeResponse {
            result: result.as_str().to_owned(),
            detail,
            duration_us: took_us,
        }))
    }
}

/// Converts a trust update. Malformed IDs are skipped, so that the valid ones still take effect.
fn notice(told: &v1::UpdateTrustRequest) -> Notice {
    let read = |ids: &[String]| ids.iter().filter_map(|id| id.parse().ok()).collect::<Vec<AgentId>>();
    Notice {
        revoked: read(&told.revoked),
        epoch: told.epoch,
        voters: read(&told.voters).into_iter().collect(),
        signers: told.signers.iter().filter_map(|key| key[..].try_into().ok()).collect(),
    }
}

fn response(answer: Result<Answer, ProposeError>) -> v1::ProposeResponse {
    use v1::propose_response::Outcome;
    let outcome = match answer {
        Ok(Ok(accepted)) => Outcome::Revision(accepted.revision),
        Ok(Err(refusal)) => Outcome::Refused(v1::Refused {
            reason: refusal.reason().to_owned(),
            message: refusal.to_string(),
        }),
        Err(error) => {
            let unsure = error.may_still_be_applied();
            Outcome::Failed(v1::Failed {
                reason: error.reason().to_owned(),
                message: error.to_string(),
                maybe_applied: unsure,
            })
        }
    };
    v1::ProposeResponse { outcome: Some(outcome) }
}

fn told(answer: &Result<Answer, ProposeError>) -> &'static str {
    match answer {
        Ok(Ok(_)) => "accepted",
        Ok(Err(refusal)) => refusal.reason(),
        Err(error) => error.reason(),
    }
}

#[cfg(test)]
mod tests;
