//! Forwards a session to a peer gateway that has tunnels to the group.
//!
//! None of the caller's bytes are sent until the peer has reached the target, so a failed attempt
//! can always be retried on the next peer.

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use tracing::debug;
use warren_access::Access;
use warren_core::{
    id::{AgentId, GatewayId, Tenant},
    trace::TraceId,
};
use warren_fleet::{metrics, peering::PeerGateway};
use warren_net::keyed_limiter::Permit;
use warren_records::{ForwardAttempt, SessionRecorder};
use warren_tunnel::{Liveness, OpenRequest, OpenResult, RELAYED_OPEN_TIMEOUT, SessionStream};

use super::{
    DispatchError, Dispatcher, SessionOpenOptions,
    attempt::{AttemptError, AttemptTunnel, try_open},
    early_data::{EarlyData, EarlyDataSource},
    preface_len,
};
use crate::dispatch::forwarded_name::ForwardedName;

/// Forwards one caller's session.
pub(super) struct SessionForwarder<'a> {
    dispatcher: &'a Dispatcher,
    recorder: &'a SessionRecorder,
    access: &'a Access,
    /// No attempt starts after this time. It is on the clock of the timeouts, which tests can pause.
    pub(super) until: tokio::time::Instant,
    /// How long a peer may take to try its agents.
    open_timeout: Duration,
    preface: &'a Bytes,
    /// The only agent that the peer may use.
    only_agent: Option<AgentId>,
}

/// The result of trying the peer gateways.
pub(super) enum ForwardOutcome {
    Accepted(ForwardedSession),
    /// No peer accepted the session. Holds the last rejection, if any peer was tried.
    Declined(Option<PeerRejection>),
}

/// A session that a peer gateway has accepted.
pub(super) struct ForwardedSession {
    pub(super) session: SessionStream,
    pub(super) gateway: GatewayId,
    pub(super) permit: Permit<Tenant>,
}

/// A peer's rejection that allows trying the next peer.
pub(super) struct PeerRejection {
    gateway: GatewayId,
    failed: AttemptError,
}

impl<'a> SessionForwarder<'a> {
    pub(super) fn new(
        dispatcher: &'a Dispatcher,
        recorder: &'a SessionRecorder,
        access: &'a Access,
        until: tokio::time::Instant,
        options: SessionOpenOptions<'a>,
    ) -> Self {
        Self {
            dispatcher,
            recorder,
            access,
            until,
            open_timeout: if options.is_best_effort {
                options.open_timeout
            } else {
                RELAYED_OPEN_TIMEOUT
            },
            preface: options.preface,
            only_agent: None,
        }
    }

    /// Tries the reachable peers in order until one accepts the session. Returns an error if a
    /// peer's rejection is final. Cancel safe.
    pub(super) async fn try_peers(
        &self,
        early: &EarlyData,
    ) -> Result<ForwardOutcome, DispatchError> {
        let mut last = None;
        let peers = &self.dispatcher.peers;
        let group = self.access.request.key.group;
        let registry = &self.dispatcher.registry;

        for peer in registry.rank_peers(peers.available(), group, self.only_agent) {
            let gateway = peer.gateway;
            if tokio::time::Instant::now() >= self.until {
                break;
            }

            let failed = match self.open_and_record(&peer).await {
                Ok((session, permit)) => {
                    if peers.throttle().lift(&self.access.request.key) {
                        registry.notify_group_changed(group);
                    }
                    metrics::count_forwarded_session(OpenResult::Ok.as_str());

                    for bytes in early.chunks() {
                        if session.send_bytes(bytes.clone()).await.is_err() {
                            // The session has been reset, which its next use will report.
                            break;
                        }
                    }
                    return Ok(ForwardOutcome::Accepted(ForwardedSession {
                        session,
                        gateway,
                        permit,
                    }));
                }
                Err(failed) => failed,
            };

            debug!(session = self.recorder.id(), trace_id = %TraceId(self.recorder.trace()), %gateway, result = failed.as_str(), detail = failed.describe("the peer gateway"), "failed to forward session");
            if self.is_final_rejection(&failed) {
                metrics::count_forwarded_session(failed.as_str());
                return Err(DispatchError::new(
                    failed.failure(),
                    describe_peer_failure(gateway, &failed),
                ));
            }
            last = Some(PeerRejection { gateway, failed });
        }

        Ok(ForwardOutcome::Declined(last))
    }

    /// Tries to open the session on one agent through the peers, starting with the one that has
    /// reported it. Returns `None` if none of them can use the agent.
    pub(super) async fn try_agent_at_peers(
        &self,
        agent: AgentId,
        early: &EarlyData,
    ) -> Result<Option<ForwardedSession>, AttemptError> {
        let pinned = Self {
            only_agent: Some(agent),
            ..*self
        };
        match pinned.try_peers(early).await {
            Ok(ForwardOutcome::Accepted(forwarded)) => Ok(Some(forwarded)),
            Ok(ForwardOutcome::Declined(_)) => Ok(None),
            Err(DispatchError { failure, detail }) => Err(AttemptError::RejectedAtPeer {
                result: failure.open_result(),
                detail,
            }),
        }
    }

    /// Returns `Ok` if this caller may try the peers now, and otherwise the time at which to check
    /// again.
    pub(super) fn check_throttle(&self) -> Result<(), tokio::time::Instant> {
        self.dispatcher
            .peers
            .throttle()
            .try_acquire(&self.access.request.key, tokio::time::Instant::now())
    }

    /// Records that all peers declined, and returns when to try again.
    pub(super) fn record_all_declined(&self) -> tokio::time::Instant {
        self.dispatcher
            .peers
            .throttle()
            .record_declined(&self.access.request.key, tokio::time::Instant::now())
    }

    /// Returns whether a peer gateway's rejection makes trying other peers pointless, because it
    /// came from the target, the site's policy or the only agent that they may use, and not from a
    /// lack of agents.
    fn is_final_rejection(&self, failed: &AttemptError) -> bool {
        use OpenResult as R;
        match failed {
            AttemptError::Rejected {
                result: R::Internal,
                ..
            }
            | AttemptError::Timeout { .. } => self.only_agent.is_some(),
            AttemptError::Rejected { result, .. } => !matches!(
                result,
                R::Busy | R::Draining | R::TunnelLost | R::Unknown | R::Other(_)
            ),
            _ => false,
        }
    }

    /// Makes one attempt, and emits its span.
    async fn open_and_record(
        &self,
        peer: &PeerGateway,
    ) -> Result<(SessionStream, Permit<Tenant>), AttemptError> {
        let start = SystemTime::now();
        let started = Instant::now();
        let mut session_id = None;
        let opened = self.open_on_peer(peer, &mut session_id).await;

        let result = match &opened {
            Ok(_) => OpenResult::Ok.as_str(),
            Err(failed) => failed.as_str(),
        };
        self.recorder.record_forward_attempt(&ForwardAttempt {
            to: peer.gateway,
            session_id,
            result,
            start,
            took: started.elapsed(),
        });
        opened
    }

    async fn open_on_peer(
        &self,
        to: &PeerGateway,
        session_id: &mut Option<u64>,
    ) -> Result<(SessionStream, Permit<Tenant>), AttemptError> {
        let PeerGateway { tunnel, limits, .. } = to;
        let group = self.access.request.key.group;
        let tenant = self.access.tenant();
        let Ok((_open, permit)) = limits
            .opens
            .try_acquire(tenant)
            .and_then(|open| Ok((open, limits.sessions.try_acquire(tenant)?)))
        else {
            let detail =
                "the group or its customer has reached its limit of forwarded sessions".to_owned();
            return Err(AttemptError::Rejected {
                result: OpenResult::Busy,
                detail,
            });
        };

        let name = ForwardedName::new(self.access, self.only_agent);
        let view = self.dispatcher.registry.get_or_create_group(group).view();
        let resume_timeout = view.and_then(|view| {
            view.resources
                .get(&self.access.request.key.resource)?
                .resource
                .resume_timeout
        });

        let request = OpenRequest {
            deadline: self.open_timeout,
            trace: self.recorder.trace(),
            caller: self.access.request.from.to_string(),
            caller_name: self.recorder.caller_name(),
            preface: preface_len(self.preface),
            public_id: self.recorder.public_id(),
            ..OpenRequest::resource(name.to_string())
        };

        let mut status = tunnel.status();
        let unresponsive = async {
            drop(
                status
                    .wait_for(|status| status.liveness != Liveness::Alive)
                    .await,
            )
        };
        let tunnel = AttemptTunnel {
            handle: tunnel,
            resume_timeout,
        };

        let mut no_early_data = EarlyData::default();
        let open = try_open(
            tunnel,
            request,
            self.preface,
            &mut no_early_data,
            EarlyDataSource::Silent,
            session_id,
        );

        tokio::select! {
            opened = open => Ok((opened?, permit)),
            () = unresponsive => {
                Err(AttemptError::TunnelLost { data_sent: false, detail: "not responding".to_owned() })
            }
        }
    }
}

impl DispatchError {
    /// Appends a peer gateway's rejection to this error's detail.
    pub(super) fn with_peer_rejection(mut self, declined: Option<PeerRejection>) -> Self {
        if let Some(PeerRejection { gateway, failed }) = declined {
            metrics::count_forwarded_session(failed.as_str());
            self.detail = format!(
                "{}; {}",
                self.detail,
                describe_peer_failure(gateway, &failed)
            );
        }
        self
    }
}

fn describe_peer_failure(gateway: GatewayId, failed: &AttemptError) -> String {
    match failed {
        // The peer's detail already describes the failure.
        AttemptError::Rejected { detail, .. } if !detail.is_empty() => {
            format!("forwarding to gateway {gateway} failed: {detail}")
        }
        _ => failed.describe(&format!("gateway {gateway}")),
    }
}
