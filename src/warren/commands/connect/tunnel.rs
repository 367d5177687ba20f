//! The CLI's tunnel to the gateway, which reconnects automatically and follows changes to its
//! token.

use std::{
    convert::Infallible,
    error::Error as _,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::{HeaderValue, header::AUTHORIZATION};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Mutex, watch},
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_client::{ConnectionConfig, GatewayDialer};
use warren_core::{
    config::{LoginProtocol, Protocol},
    limits::backoff::Backoff,
    message_formatting::display_duration,
    net::early_data::is_replayable,
};
use warren_net::{block_in_place, dial::DialError, offload};
use warren_protocols::{
    caller_tunnel::RENEW_TOKEN_SESSION,
    rejection::{Rejection, RejectionKind},
};
use warren_terminal::{
    exit::{CliError, Exit},
    output::print_stderr,
};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, MAX_BULK_CONNECTIONS, OpenError, OpenRequest,
    OpenResult, RELAYED_OPEN_TIMEOUT, ResetReason, SessionStream, TunnelHandle, TunnelRole,
    TunnelStatus,
    dial::{DialedStream, dial_with_headers},
    replica::{GatewaySelector, reset_if_down, resume_sessions},
    splice::SpliceOutcome,
    websocket::WebSocketSide,
};

use crate::timeouts::ConnectTimeouts;

/// Buffer memory for all sessions together, in bytes.
const MEMORY_BUDGET: usize = 256 << 20;
/// How many tunnels a session tries while gateways drain or fail.
const MAX_OPEN_ATTEMPTS: u32 = 3;
/// How much of a client's data may be sent before the gateway has accepted its session.
const MAX_EARLY_BYTES: usize = 16 << 10;
/// Maximum size of the response to a control request.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;

/// A handle for opening sessions through the gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClientTunnel {
    tunnel: watch::Receiver<ClientTunnelState>,
    config: Arc<ConnectionConfig>,
    /// One task for each forwarded connection.
    sessions: TaskTracker,
    /// The tasks that drive each tunnel's I/O.
    drivers: TaskTracker,
    reconnect_task: AbortHandle,
    bundles: Bundles,
    draining: CancellationToken,
    timeouts: ConnectTimeouts,
}

#[derive(Debug, Clone)]
enum ClientTunnelState {
    Up(TunnelHandle),
    Down,
    /// The gateway rejected a reconnection attempt with `token`.
    Rejected {
        token: String,
        message: String,
    },
}

/// The caller's name and the resources that its token allows.
#[derive(Debug, Deserialize)]
pub(super) struct AllowedResources {
    pub(super) caller: String,
    pub(super) endpoints: Vec<AllowedResource>,
}

#[derive(Debug, Deserialize)]
pub(super) struct AllowedResource {
    pub(super) resource: String,
    pub(super) port: u16,
    pub(super) target_is_loopback: bool,
    pub(super) protocol: Option<String>,
}

#[derive(Debug, Deserialize)]
struct RenewalResponse {
    error: Option<String>,
}

#[derive(Clone)]
struct ClientTunnelDialer {
    config: Arc<ConnectionConfig>,
    gateway: GatewayDialer,
    /// The token that the gateway last saw on a tunnel. Sessions resume only on a tunnel with that
    /// token.
    token: String,
    drivers: TaskTracker,
    draining: CancellationToken,
    bundles: Bundles,
    hello: Hello,
    timeouts: ConnectTimeouts,
}

impl AllowedResource {
    /// Returns the resource's protocol, or `None` for a TCP resource or a protocol that this
    /// version lacks.
    pub(super) fn parsed_protocol(&self) -> Option<Protocol> {
        let mut known = LoginProtocol::ALL
            .into_iter()
            .map(Protocol::Login)
            .chain([Protocol::Http]);
        known.find(|protocol| Some(protocol.as_str()) == self.protocol.as_deref())
    }
}

impl ClientTunnel {
    /// Connects to the gateway. The first attempt is not retried, so configuration errors are
    /// reported immediately.
    pub(crate) async fn connect(config: &ConnectionConfig) -> Result<Self, CliError> {
        Self::connect_with_bbr(config, true).await
    }

    /// Like [`Self::connect`]. Without `bbr`, the tunnel keeps the system's congestion control.
    pub(super) async fn connect_with_bbr(
        config: &ConnectionConfig,
        bbr: bool,
    ) -> Result<Self, CliError> {
        let drivers = TaskTracker::new();
        let draining = CancellationToken::new();
        let config = Arc::new(config.clone());

        let dialer = ClientTunnelDialer {
            config: config.clone(),
            gateway: GatewayDialer::new(&config)?,
            token: config.token.clone(),
            drivers: drivers.clone(),
            draining: draining.clone(),
            bundles: Bundles::with_side(
                WebSocketSide::Client,
                TunnelRole::Gateway,
                Config {
                    bbr,
                    max_bulk_connections: MAX_BULK_CONNECTIONS,
                    ..Config::default()
                },
                Budget::new(MEMORY_BUDGET),
            ),
            // Use a random value, so that no other process can resume this process's sessions.
            hello: Hello {
                gateway_id: rand::random(),
                ..Hello::new(rand::random(), 0, 0)
            },
            timeouts: ConnectTimeouts::DEFAULT,
        };

        let first = dialer.dial(GatewaySelector::Any).await?;
        let (sender, tunnel) = watch::channel(ClientTunnelState::Up(first.clone()));
        let bundles = dialer.bundles.clone();
        let reconnect_task = tokio::spawn(dialer.reconnect_loop(first, sender)).abort_handle();

        Ok(Self {
            tunnel,
            config,
            sessions: TaskTracker::new(),
            drivers,
            reconnect_task,
            bundles,
            draining,
            timeouts: ConnectTimeouts::DEFAULT,
        })
    }

    /// Spawns a task that accepts local connections until [`Self::drain`] is called.
    pub(super) fn spawn_listener(&self, accept_loop: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.draining.clone().run_until_cancelled_owned(accept_loop));
    }

    /// Closes the local ports, and waits up to 30 seconds for open sessions to finish. The gateway
    /// closes database and HTTP connections when they are idle.
    pub(super) async fn drain(&self) {
        self.draining.cancel();
        self.sessions.close();
        if !self.sessions.is_empty() {
            print_stderr(format_args!(
                "Waiting up to {} for open connections to finish. Press Ctrl-C to exit now.",
                display_duration(self.timeouts.drain)
            ));
        }
        drop(timeout(self.timeouts.drain, self.sessions.wait()).await);
    }

    /// Spawns a task for one forwarded connection. [`Self::close`] waits for it.
    pub(super) fn spawn_session(&self, session: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(session);
    }

    /// Waits until all data is delivered, and up to `linger` for the targets to close the sessions.
    pub(super) async fn flush(&self, linger: Duration) {
        self.sessions.close();
        let mut delivered_at = Instant::now();
        loop {
            // Checked first, because a task may queue data as it ends.
            let is_done = self.sessions.is_empty();
            if self.bundles.is_delivering() {
                delivered_at = Instant::now();
            } else if is_done || delivered_at.elapsed() >= linger {
                return;
            }
            sleep(self.timeouts.flush_poll_interval).await;
        }
    }

    /// Waits up to `drain_timeout` for open sessions to finish, then closes the tunnel.
    pub(crate) async fn close(self, drain_timeout: Duration) {
        self.sessions.close();
        // The close frame would overtake data that is still on a bulk connection.
        let finished = async {
            self.sessions.wait().await;
            while self.is_delivering() {
                sleep(self.timeouts.flush_poll_interval).await;
            }
        };
        drop(timeout(drain_timeout, finished).await);

        self.reconnect_task.abort();
        if let ClientTunnelState::Up(tunnel) = &*self.tunnel.borrow() {
            tunnel.close(CloseReason::Shutdown, "client exited");
        }

        self.drivers.close();
        drop(timeout(self.timeouts.close, self.drivers.wait()).await);
    }

    /// Whether the current tunnel still has sessions.
    fn is_delivering(&self) -> bool {
        match &*self.tunnel.borrow() {
            ClientTunnelState::Up(tunnel) => tunnel.stats().sessions > 0,
            _ => false,
        }
    }

    /// Fetches the resources that the caller may use.
    pub(super) async fn allowed_resources(&self) -> anyhow::Result<AllowedResources> {
        self.control_request("").await
    }

    /// Sends the control request `name` to the gateway and parses the JSON response.
    pub(super) async fn control_request<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> anyhow::Result<T> {
        control_request(
            &self.wait_until_up().await?,
            name,
            b"",
            self.timeouts.control,
        )
        .await
    }

    /// Opens a session to a resource, or to a target by its private `HOST:PORT`. If the gateway has
    /// just begun to drain or is lost, tries again on the next tunnel.
    ///
    /// To save a round trip, the first bytes from `client` do not wait for the gateway's response.
    /// They stay in the socket, for another attempt or an error message. Also returns their number,
    /// and the caller must skip that many.
    pub(crate) async fn open(
        &self,
        name: &str,
        client: Option<&TcpStream>,
    ) -> Result<(SessionStream, usize), OpenFailure> {
        let mut attempt = 1;
        loop {
            let tunnel = self.wait_until_up().await.map_err(OpenFailure::NoTunnel)?;
            let mut early = Vec::new();
            let opened = open_with_early_data(&tunnel, name, client, &mut early).await;
            let opened = opened.map(|session| (session, early.len()));

            let may_retry = match &opened {
                Ok(_) => false,
                Err(OpenError::Rejected { result, .. }) => *result == OpenResult::Draining,
                Err(OpenError::TunnelLost(_) | OpenError::Reset(_)) => is_replayable(&early),
            };
            if !may_retry || attempt == MAX_OPEN_ATTEMPTS {
                return opened.map_err(OpenFailure::Session);
            }
            attempt += 1;
        }
    }

    async fn wait_until_up(&self) -> Result<TunnelHandle, CliError> {
        let mut tunnel = self.tunnel.clone();
        let settled = tunnel.wait_for(|state| match state {
            ClientTunnelState::Up(tunnel) => {
                !tunnel.stats().peer_draining && tunnel.status().borrow().closed.is_none()
            }
            ClientTunnelState::Down => false,
            // A token that has just been replaced is about to be tried.
            ClientTunnelState::Rejected { token, .. } => {
                block_in_place!(self.config.reread_token()).is_none_or(|current| current == *token)
            }
        });

        let settled = timeout(self.timeouts.reconnect_wait, settled).await;
        match settled.ok().and_then(Result::ok).as_deref() {
            Some(ClientTunnelState::Up(tunnel)) => Ok(tunnel.clone()),
            Some(ClientTunnelState::Rejected { message, .. }) => Err(CliError::refused(message)),
            _ => Err(CliError::unreachable(
                "the gateway is currently unreachable",
            )),
        }
    }
}

async fn open_with_early_data(
    tunnel: &TunnelHandle,
    name: &str,
    client: Option<&TcpStream>,
    early: &mut Vec<u8>,
) -> Result<SessionStream, OpenError> {
    let request = OpenRequest {
        deadline: RELAYED_OPEN_TIMEOUT,
        ..OpenRequest::resource(name)
    };
    let (session, mut response) = tunnel.open_early(request).await?;

    let peek = async {
        let client = client?;
        let mut data = vec![0; MAX_EARLY_BYTES];
        let length = client.peek(&mut data).await.ok()?;
        Some(data[..length].to_vec())
    };
    let data = tokio::select! {
        opened = &mut response => return opened.map(|()| session),
        data = peek => data.unwrap_or_default(),
    };

    early.clone_from(&data);
    // If this fails, so does the response or the next use of the session.
    drop(session.send_bytes(data.into()).await);
    response.await?;
    Ok(session)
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

impl ClientTunnelDialer {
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
    async fn dial_bulk_connections(&self, tunnel: &TunnelHandle) -> Infallible {
        // The gateway has already accepted the token.
        let Ok(authorization) = self.authorization() else {
            return std::future::pending().await;
        };
        let Ok(gateway) = tunnel.ready().await else {
            return std::future::pending().await;
        };
        let selector = GatewaySelector::sender_of(&gateway);
        self.bundles
            .dial_bulk_connections(tunnel, || self.dial_stream(selector, authorization.clone()))
            .await
    }

    async fn dial(&self, selector: GatewaySelector) -> Result<TunnelHandle, CliError> {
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

    async fn reconnect_loop(
        mut self,
        mut tunnel: TunnelHandle,
        state: watch::Sender<ClientTunnelState>,
    ) {
        let mut backoff = Backoff::STANDARD;
        let mut resume_tasks = JoinSet::new();
        loop {
            let connected_at = Instant::now();
            while resume_tasks.try_join_next().is_some() {}
            let reason = tokio::select! {
                reason = Self::wait_until_unusable(&tunnel) => reason,
                never = self.renew_token_on_change(&tunnel) => match never {},
            };

            backoff.record_uptime(connected_at.elapsed());
            state.send_replace(ClientTunnelState::Down);

            let mut delay = Duration::ZERO;
            if let Some(reason) = &reason {
                print_stderr(format_args!(
                    "Lost the connection to {} ({reason}). Reconnecting...",
                    self.config.api
                ));
                delay = backoff.next_delay(rand::random());
            }

            let previous = tunnel.status().borrow().peer;
            let replacement = self.reconnect(previous, delay, &mut backoff, &state).await;
            let old = std::mem::replace(&mut tunnel, replacement);
            resume_tasks.spawn(self.clone().finish_sessions(old, previous));

            if reason.is_some() {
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
        resume_sessions(&bundles, gateway, false, move || async move {
            dialer.lock().await.run_tunnel_until_idle(gateway).await
        })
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
        let mut reported = String::new();
        loop {
            sleep(delay).await;
            block_in_place!(self.reload_ca());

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
                report_once(
                    &mut reported,
                    format!("{:#}; retrying", anyhow::Error::new(failure)),
                );
                state.send_replace(ClientTunnelState::Down);
                continue;
            }

            let remedy = if block_in_place!(self.config.is_token_replaceable()) {
                "waiting for a new token in the token file or saved context"
            } else {
                "restart the command with a new token"
            };
            let message = format!("the gateway rejected the tunnel's token: {failure}; {remedy}");
            report_once(&mut reported, message.clone());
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
    async fn renew_token_on_change(&mut self, tunnel: &TunnelHandle) -> Infallible {
        let mut reported = String::new();
        loop {
            let token = tokio::select! {
                token = self.wait_for_token_other_than(&self.token) => token,
                never = self.dial_bulk_connections(tunnel) => match never {},
            };

            let response = control_request::<RenewalResponse>(
                tunnel,
                RENEW_TOKEN_SESSION,
                token.as_bytes(),
                self.timeouts.control,
            )
            .await;
            let error = match response {
                Ok(response) => response.error,
                Err(error) => Some(format!("{error:#}")),
            };

            match error {
                None => {
                    self.token = token;
                    reported.clear();
                    print_stderr("Switched to the new token");
                }
                Some(error) => {
                    let message = format!(
                        "warning: failed to switch to the new token ({error}); keeping the old one"
                    );
                    report_once(&mut reported, message);
                    drop(
                        timeout(
                            self.timeouts.renewal_retry_delay,
                            self.wait_for_token_other_than(&token),
                        )
                        .await,
                    );
                }
            }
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
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn reload_ca(&mut self) {
        if self.config.ca.as_ref().is_none_or(|path| path.is_file())
            && let Ok(gateway) = GatewayDialer::new(&self.config)
        {
            self.gateway = gateway;
        }
    }

    /// Waits until new sessions need another tunnel. Returns the reason, or `None` for a hot
    /// restart of the gateway. Open sessions continue until the gateway's process stops.
    async fn wait_until_unusable(tunnel: &TunnelHandle) -> Option<String> {
        let mut status = tunnel.status();
        let unusable = status.wait_for(|status| {
            status.closed.is_some() || status.peer_drain.is_some() || status.has_peer_handed_over
        });

        match unusable.await.as_deref() {
            Ok(TunnelStatus {
                closed: Some(closed),
                ..
            }) => Some(closed.detail.clone()),
            Ok(TunnelStatus {
                has_peer_handed_over: true,
                ..
            }) => None,
            _ => Some("the gateway is shutting down or restarting".to_owned()),
        }
    }
}

fn dial_error(failure: &CliError) -> Option<&DialError> {
    failure.source()?.downcast_ref()
}

/// Sends the control request `name` with `body`, and parses the JSON response.
async fn control_request<T: DeserializeOwned>(
    tunnel: &TunnelHandle,
    name: &str,
    body: &[u8],
    control_timeout: Duration,
) -> anyhow::Result<T> {
    let exchange = async {
        let request = OpenRequest {
            name: name.to_owned(),
            ..OpenRequest::control()
        };
        let mut session = tunnel.open(request).await?;
        if !body.is_empty() {
            session.write_all(body).await?;
            session.shutdown().await?;
        }

        let mut text = String::new();
        session
            .take(MAX_RESPONSE_BYTES)
            .read_to_string(&mut text)
            .await?;
        Ok::<_, anyhow::Error>(serde_json::from_str(&text)?)
    };

    timeout(control_timeout, exchange).await?
}

/// Prints `message` unless it is the `previous` one.
fn report_once(previous: &mut String, message: String) {
    if *previous != message {
        print_stderr(&message);
        *previous = message;
    }
}

/// Converts a failure to open a session into the error for a local client. The client's own
/// password is not at fault, so the kind is never [`RejectionKind::InvalidToken`].
pub(super) fn client_rejection(failure: &CliError) -> Rejection {
    let is_refused = failure.exit_code() == Exit::Refused;
    let kind = if is_refused {
        RejectionKind::Forbidden
    } else {
        RejectionKind::Unavailable
    };
    Rejection::new(kind, format!("warren connect: {failure}"))
}

/// Why [`ClientTunnel::open`] failed.
#[derive(Debug)]
pub(crate) enum OpenFailure {
    NoTunnel(CliError),
    Session(OpenError),
}

impl From<OpenFailure> for CliError {
    fn from(failure: OpenFailure) -> Self {
        match failure {
            OpenFailure::NoTunnel(error) => error,
            OpenFailure::Session(error) if error.result() == Some(OpenResult::Denied) => {
                Self::refused(describe_open_error(&error))
            }
            OpenFailure::Session(error) => Self::unreachable(describe_open_error(&error)),
        }
    }
}

/// Prints why an open session was reset, because its client sees only a closed connection.
pub(super) fn report_lost_session(resource: &str, end: &SpliceOutcome) {
    if let SpliceOutcome::Session(reset) = end
        && reset.reason != ResetReason::CallerDisconnected
    {
        print_stderr(format_args!("{resource}: {reset}"));
    }
}

/// Describes why a session could not be opened, preferring the gateway's own message.
pub(super) fn describe_open_error(error: &OpenError) -> String {
    match error {
        OpenError::Rejected { detail, .. } if !detail.is_empty() => detail.clone(),
        error => error.to_string(),
    }
}
