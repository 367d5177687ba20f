//! Dials the tunnel, reconnects it, and switches it to new tokens.

use std::{
    error::Error as _,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::{HeaderValue, header::AUTHORIZATION};
use serde::Deserialize;
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_client::{ConnectionConfig, GatewayDialer};
use warren_core::limits::backoff::Backoff;
use warren_net::{block_in_place, dial::DialError, offload};
use warren_protocols::caller_tunnel::RENEW_TOKEN_SESSION;
use warren_terminal::{
    exit::{CliError, Exit},
    output::print_stderr,
};
use warren_tunnel::{
    Budget, Bundles, Config, Hello, MAX_BULK_CONNECTIONS, TunnelHandle, TunnelRole, TunnelStatus,
    dial::{DialedStream, dial_with_headers},
    replica::{GatewaySelector, reset_if_down, resume_sessions},
    websocket::WebSocketSide,
};

use super::{ClientTunnelState, control_request};
use crate::timeouts::ConnectTimeouts;

/// Buffer memory for all sessions together, in bytes.
const MEMORY_BUDGET: usize = 256 << 20;

#[derive(Clone)]
pub(super) struct ClientTunnelDialer {
    config: Arc<ConnectionConfig>,
    gateway: GatewayDialer,
    /// The token that the gateway last saw on a tunnel. Sessions resume only on a tunnel with that
    /// token.
    token: String,
    drivers: TaskTracker,
    draining: CancellationToken,
    pub(super) bundles: Bundles,
    hello: Hello,
    timeouts: ConnectTimeouts,
}

/// Why new sessions need another tunnel.
#[derive(Debug)]
enum Unusable {
    /// The gateway has handed over to a new process, in a hot restart.
    HandedOver,
    Lost {
        reason: String,
    },
}

#[derive(Debug, Deserialize)]
struct RenewalResponse {
    error: Option<String>,
}

impl ClientTunnelDialer {
    /// The tasks that drive tunnels run in `drivers`. Each tunnel announces a drain once `draining`
    /// is canceled.
    pub(super) fn new(
        config: Arc<ConnectionConfig>,
        bbr: bool,
        drivers: TaskTracker,
        draining: CancellationToken,
    ) -> Result<Self, CliError> {
        let gateway = GatewayDialer::new(&config)?;
        let tunnel_config = Config {
            bbr,
            max_bulk_connections: MAX_BULK_CONNECTIONS,
            ..Config::default()
        };
        let bundles = Bundles::with_side(
            WebSocketSide::Client,
            TunnelRole::Gateway,
            tunnel_config,
            Budget::new(MEMORY_BUDGET),
        );

        // Use random IDs, so that no other process can resume this process's sessions.
        let connection_seq = 0;
        let slot = 0;
        let hello = Hello {
            gateway_id: rand::random(),
            ..Hello::new(rand::random(), connection_seq, slot)
        };

        Ok(Self {
            token: config.token.clone(),
            config,
            gateway,
            drivers,
            draining,
            bundles,
            hello,
            timeouts: ConnectTimeouts::DEFAULT,
        })
    }

    fn authorization(&self) -> Result<HeaderValue, CliError> {
        let mut authorization = HeaderValue::from_str(&format!("Bearer {}", self.token))
            .map_err(|_| CliError::usage("the token contains invalid characters"))?;
        authorization.set_sensitive(true);
        Ok(authorization)
    }

    async fn dial_stream(
        &self,
        selector: GatewaySelector,
        authorization: HeaderValue,
    ) -> Result<DialedStream, DialError> {
        let mut headers = selector.to_headers();
        headers.insert(AUTHORIZATION, authorization);
        let GatewayDialer { tls, connector, .. } = &self.gateway;
        dial_with_headers(&self.config.api, tls.clone(), connector.as_ref(), headers).await
    }

    /// Opens bulk connections for `tunnel` as they are needed, with the current token.
    async fn dial_bulk_connections(&self, tunnel: &TunnelHandle) -> ! {
        // The gateway has already accepted the token.
        let Ok(authorization) = self.authorization() else {
            std::future::pending().await
        };
        let Ok(gateway) = tunnel.ready().await else {
            std::future::pending().await
        };
        let selector = GatewaySelector::sender_of(&gateway);
        self.bundles
            .dial_bulk_connections(tunnel, || self.dial_stream(selector, authorization.clone()))
            .await
    }

    pub(super) async fn dial(&self, selector: GatewaySelector) -> Result<TunnelHandle, CliError> {
        let dialed = self.dial_stream(selector, self.authorization()?).await;
        let dialed = dialed.map_err(|error| self.gateway.explain_error(error))?;

        let handshake = self
            .bundles
            .handshake(dialed.stream, dialed.read_buf, self.hello)
            .await;
        let handshake =
            handshake.map_err(|error| self.gateway.unreachable("").with_source(error))?;

        let gateway = handshake.peer.gateway_id;
        let (handle, driver) = self.bundles.join(gateway, handshake.with_socket_features());
        self.drivers.spawn(driver.into_task());
        tokio::spawn(announce_drain(
            handle.clone(),
            self.draining.clone(),
            self.timeouts.drain,
        ));

        Ok(handle)
    }

    pub(super) async fn reconnect_loop(
        mut self,
        mut tunnel: TunnelHandle,
        state: watch::Sender<ClientTunnelState>,
    ) {
        let mut backoff = Backoff::STANDARD;
        let mut resume_tasks = JoinSet::new();
        loop {
            let connected_at = Instant::now();
            while resume_tasks.try_join_next().is_some() {}
            let unusable = tokio::select! {
                unusable = wait_until_unusable(&tunnel) => unusable,
                never = self.renew_token_on_change(&tunnel) => match never {},
            };

            backoff.record_uptime(connected_at.elapsed());
            state.send_replace(ClientTunnelState::Down);

            let delay = match &unusable {
                Unusable::HandedOver => Duration::ZERO,
                Unusable::Lost { reason } => {
                    print_stderr(format_args!(
                        "Lost the connection to {} ({reason}). Reconnecting...",
                        self.config.api
                    ));
                    backoff.next_delay(rand::random())
                }
            };

            let previous = tunnel.status().borrow().peer;
            let replacement = self.reconnect(previous, delay, &mut backoff, &state).await;
            let old = std::mem::replace(&mut tunnel, replacement);
            resume_tasks.spawn(self.clone().finish_sessions(old, previous));

            if matches!(unusable, Unusable::Lost { .. }) {
                print_stderr(format_args!("Reconnected to {}", self.config.api));
            }
            state.send_replace(ClientTunnelState::Up(tunnel.clone()));
        }
    }

    /// Keeps a second tunnel to the process that sent `gateway` for its sessions, after the main
    /// tunnel has gone elsewhere. `old` is the previous main tunnel, which may still be open.
    async fn finish_sessions(mut self, old: TunnelHandle, gateway: Option<Hello>) {
        self.keep_until_idle(&old).await;
        let Some(gateway) = &gateway else { return };

        // Each attempt needs the token to which the previous one has switched.
        let bundles = self.bundles.clone();
        let dialer = Mutex::new(self);
        let dialer = &dialer;
        let may_have_missed_opens = false;
        resume_sessions(
            &bundles,
            gateway,
            may_have_missed_opens,
            move || async move { dialer.lock().await.run_tunnel_until_idle(gateway).await },
        )
        .await;
    }

    async fn run_tunnel_until_idle(&mut self, gateway: &Hello) {
        match Box::pin(self.dial(GatewaySelector::sender_of(gateway))).await {
            Ok(tunnel) => self.keep_until_idle(&tunnel).await,
            // Each session reports its own failure if it never resumes.
            Err(failure) => {
                if let Some(error) = dial_error(&failure) {
                    reset_if_down(&self.bundles, gateway, error);
                }
            }
        }
    }

    async fn keep_until_idle(&mut self, tunnel: &TunnelHandle) {
        tokio::select! {
            () = tunnel.close_when_idle(self.timeouts.idle_check_interval) => {}
            never = self.renew_token_on_change(tunnel) => match never {},
        }
    }

    /// Dials until a gateway accepts, preferring `previous` while sessions wait for it. The token
    /// changes only after the gateway has rejected it.
    async fn reconnect(
        &mut self,
        previous: Option<Hello>,
        mut delay: Duration,
        backoff: &mut Backoff,
        state: &watch::Sender<ClientTunnelState>,
    ) -> TunnelHandle {
        let mut reporter = DedupReporter::default();
        loop {
            sleep(delay).await;
            self.reload_ca().await;

            let selector = match previous {
                Some(previous) if self.bundles.has_parked_resources(&previous) => {
                    GatewaySelector::Prefer(previous.gateway_id)
                }
                _ => GatewaySelector::Any,
            };
            let failure = match self.dial(selector).await {
                Ok(tunnel) => return tunnel,
                Err(failure) => failure,
            };

            if failure.exit_code() == Exit::Unreachable {
                delay = backoff.next_delay(rand::random());
                reporter.report(format!("{:#}; retrying", anyhow::Error::new(failure)));
                state.send_replace(ClientTunnelState::Down);
                continue;
            }

            let remedy = if block_in_place!(self.config.is_token_replaceable()) {
                "waiting for a new token in the token file or saved context"
            } else {
                "restart the command with a new token"
            };
            let message = format!("the gateway rejected the tunnel's token: {failure}; {remedy}");
            reporter.report(message.clone());
            state.send_replace(ClientTunnelState::Rejected {
                token: self.token.clone(),
                message,
            });

            let replaced = timeout(
                self.timeouts.rejected_retry_delay,
                self.wait_for_token_other_than(&self.token),
            )
            .await;
            if let Ok(token) = replaced {
                self.token = token;
            }
            delay = Duration::ZERO;
        }
    }

    /// Offers each new token to the gateway, which then extends the sessions that the token allows.
    /// In between, dials the tunnel's bulk connections, which need the current token.
    async fn renew_token_on_change(&mut self, tunnel: &TunnelHandle) -> ! {
        let mut reporter = DedupReporter::default();
        loop {
            let token = tokio::select! {
                token = self.wait_for_token_other_than(&self.token) => token,
                never = self.dial_bulk_connections(tunnel) => match never {},
            };

            match self.offer_token(tunnel, &token).await {
                Ok(()) => {
                    self.token = token;
                    reporter.reset();
                    print_stderr("Switched to the new token");
                }
                Err(error) => {
                    reporter.report(format!(
                        "warning: failed to switch to the new token ({error}); keeping the old one"
                    ));

                    // Offer the same token again after the delay, or a newer one at once.
                    let replaced = self.wait_for_token_other_than(&token);
                    drop(timeout(self.timeouts.renewal_retry_delay, replaced).await);
                }
            }
        }
    }

    /// Asks the gateway to switch `tunnel` to `token`. The error is a message for the user.
    async fn offer_token(&self, tunnel: &TunnelHandle, token: &str) -> Result<(), String> {
        let response = control_request::<RenewalResponse>(
            tunnel,
            RENEW_TOKEN_SESSION,
            token.as_bytes(),
            self.timeouts.control,
        )
        .await
        .map_err(|error| format!("{error:#}"))?;

        match response.error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    async fn wait_for_token_other_than(&self, known: &str) -> String {
        loop {
            sleep(self.timeouts.token_poll_interval).await;
            let config = self.config.clone();
            let token = offload!(config.reread_token()).await;
            if let Some(token) = token.filter(|token| token != known) {
                return token;
            }
        }
    }

    /// Rereads the CA certificate, which changes when the gateway's CA is rotated. Keeps the
    /// previous one if it came from a pipe or its file is being rewritten.
    async fn reload_ca(&mut self) {
        let config = self.config.clone();
        let reloaded = offload!({
            let is_rereadable = config.ca.as_ref().is_none_or(|path| path.is_file());
            is_rereadable.then(|| GatewayDialer::new(&config))
        });
        if let Some(Ok(gateway)) = reloaded.await {
            self.gateway = gateway;
        }
    }
}

/// Waits until new sessions need another tunnel. Open sessions continue until the gateway's process
/// stops.
async fn wait_until_unusable(tunnel: &TunnelHandle) -> Unusable {
    let mut status = tunnel.status();
    let unusable = status.wait_for(|status| {
        status.closed.is_some() || status.peer_drain.is_some() || status.has_peer_handed_over
    });

    match unusable.await.as_deref() {
        Ok(TunnelStatus {
            closed: Some(closed),
            ..
        }) => Unusable::Lost {
            reason: closed.detail.clone(),
        },
        Ok(TunnelStatus {
            has_peer_handed_over: true,
            ..
        }) => Unusable::HandedOver,
        _ => Unusable::Lost {
            reason: "the gateway is shutting down or restarting".to_owned(),
        },
    }
}

/// Tells the gateway process at the other end of `tunnel` when this one drains.
async fn announce_drain(
    tunnel: TunnelHandle,
    draining: CancellationToken,
    drain_timeout: Duration,
) {
    if draining
        .run_until_cancelled(tunnel.closed())
        .await
        .is_none()
    {
        tunnel
            .drain(drain_timeout, "warren connect is shutting down")
            .await;
    }
}

fn dial_error(failure: &CliError) -> Option<&DialError> {
    failure.source()?.downcast_ref()
}

/// Prints the messages of a retry loop, except those that repeat the previous one.
#[derive(Debug, Default)]
struct DedupReporter {
    previous: Option<String>,
}

impl DedupReporter {
    fn report(&mut self, message: String) {
        if self.previous.as_ref() != Some(&message) {
            print_stderr(&message);
            self.previous = Some(message);
        }
    }

    fn reset(&mut self) {
        self.previous = None;
    }
}
