//! Answers the link tests of `warren doctor`. See [`warren_tunnel::link_test`].

use std::{error::Error, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, Request, Response, StatusCode},
};
use tokio::time::sleep;
use tracing::info;
use warren_core::id::GroupId;
use warren_identity::PeerIdentity;
use warren_net::{keyed_limiter::KeyedLimiter, tls::TlsStream};
use warren_tunnel::{
    accept_websocket::{self, PendingUpgrade},
    dial::{configure_socket, congestion_control::select_bbr},
    link_test::{PADDING_HEADER, PADDING_REASON, serve_throughput},
};

use super::AgentTunnelRejection;
use crate::client::error_response::text_response;

/// Limits on the tests that are running or cooling down.
const MAX_TESTS: usize = 8;
const MAX_TESTS_PER_GROUP: usize = 3;
/// How long a finished test keeps its permit, so that an agent cannot make the gateway send without
/// pause.
const COOLDOWN: Duration = Duration::from_secs(30);

/// Returns the response to an MTU test, or `None` if the request is not one.
pub(super) fn echo_padding(headers: &HeaderMap) -> Option<Response<Body>> {
    let padding = headers.get(PADDING_HEADER)?;
    let mut response = text_response(StatusCode::BAD_REQUEST, PADDING_REASON, "padding received");
    response
        .headers_mut()
        .insert(PADDING_HEADER, padding.clone());
    Some(response)
}

/// Runs the throughput tests of authorized agents.
#[derive(Debug)]
pub(super) struct ThroughputTests {
    limiter: KeyedLimiter<GroupId>,
    use_bbr: bool,
}

impl ThroughputTests {
    pub(super) fn new(use_bbr: bool) -> Self {
        Self {
            limiter: KeyedLimiter::fair_share(MAX_TESTS, 1),
            use_bbr,
        }
    }

    /// Responds with 101, and runs the test in the background.
    pub(super) fn start<B>(
        &self,
        request: &mut Request<B>,
        identity: &PeerIdentity,
    ) -> Result<Response<Body>, AgentTunnelRejection> {
        let permit = self
            .limiter
            .try_acquire_up_to(identity.group, MAX_TESTS_PER_GROUP);
        let permit = permit.map_err(|_| AgentTunnelRejection::ThroughputTestLimit)?;
        let (response, upgrading) = accept_websocket::upgrade(request)?;
        let agent = identity.agent;
        let use_bbr = self.use_bbr;
        info!(group = %identity.group, %agent, "throughput test started");
        tokio::spawn(async move {
            if let Err(error) = run_test(upgrading, use_bbr).await {
                info!(%agent, error = &error as &dyn Error, "throughput test failed");
            }
            sleep(COOLDOWN).await;
            drop(permit);
        });
        Ok(response)
    }
}

async fn run_test(upgrading: PendingUpgrade, use_bbr: bool) -> std::io::Result<()> {
    let upgraded = upgrading
        .into_stream::<TlsStream>()
        .await
        .map_err(std::io::Error::other)?;
    configure_socket(upgraded.stream.socket())?;
    if use_bbr {
        // Like a tunnel, the test otherwise uses the system's default.
        let _ = select_bbr(upgraded.stream.socket());
    }
    serve_throughput(upgraded.stream, &upgraded.read_buf).await
}
