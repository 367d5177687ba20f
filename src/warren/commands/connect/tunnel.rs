//! The CLI's tunnel to the gateway, which reconnects automatically.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::http::HeaderValue;
use rustls::ClientConfig;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    io::AsyncReadExt,
    sync::watch,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_util::task::TaskTracker;
use warren_core::backoff::Backoff;
use warren_net::{
    dial::{DialError, Direct},
    tls::TlsFailure,
};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, OpenError, OpenRequest, PendingOpen, SessionStream,
    TunnelHandle, TunnelRole, TunnelStatus, dial::dial_with_token, websocket::WebSocketSide,
};

use crate::{
    client::{ConnectionConfig, client_tls_config, resolve_token, untrusted_ca_hint},
    exit::{CliError, Exit},
    output::print_stderr,
};

/// Buffer memory for all sessions together, in bytes.
const MEMORY_BUDGET: usize = 256 << 20;
/// How long a new session waits for the tunnel to reconnect.
const RECONNECT_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for opening a session. Covers the gateway's wait for an agent and up to three attempts.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to keep retrying a rejected token that comes from a file, in case it is being rotated.
const TOKEN_ROTATION_GRACE: Duration = Duration::from_secs(10);
/// How long to wait for the final frames to reach the gateway.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the response to a control request.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;

/// A handle for opening sessions through the gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClientTunnel {
    tunnel: watch::Receiver<ClientTunnelState>,
    /// One task for each forwarded connection.
    sessions: TaskTracker,
    /// The tasks that drive each tunnel's I/O.
    drivers: TaskTracker,
    reconnect_task: AbortHandle,
}

#[derive(Debug, Clone)]
enum ClientTunnelState {
    Up(TunnelHandle),
    Down,
    /// The gateway rejected a reconnection attempt. This state is final.
    Rejected(Arc<CliError>),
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
}

struct ClientTunnelDialer {
    api: String,
    tls: Arc<ClientConfig>,
    has_ca: bool,
    /// The bearer token, or `@FILE` to read it from a file.
    token: String,
    drivers: TaskTracker,
    bundles: Bundles,
    hello: Hello,
}

impl ClientTunnel {
    /// Connects to the gateway. The first attempt is not retried, so configuration errors are reported
    /// immediately.
    pub(crate) async fn connect(config: &ConnectionConfig) -> Result<Self, CliError> {
        let drivers = TaskTracker::new();
        let dialer = ClientTunnelDialer {
            api: config.api.clone(),
            tls: client_tls_config(config)?,
            has_ca: config.ca.is_some(),
            token: config.token_source.clone(),
            drivers: drivers.clone(),
            bundles: Bundles::with_side(
                WebSocketSide::Client,
                TunnelRole::Gateway,
                Config::default(),
                Budget::new(MEMORY_BUDGET),
            ),
            // Use a random value, so that no other process can resume this process's sessions.
            hello: Hello { gateway_id: rand::random(), ..Hello::new(rand::random(), 0, 0) },
        };
        let first = dialer.dial().await?;
        let (sender, tunnel) = watch::channel(ClientTunnelState::Up(first.clone()));
        let reconnect_task = tokio::spawn(dialer.reconnect_loop(first, sender)).abort_handle();
        Ok(Self { tunnel, sessions: TaskTracker::new(), drivers, reconnect_task })
    }

    /// Spawns a task for one forwarded connection. [`Self::close`] waits for it.
    pub(super) fn spawn_session(&self, session: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(session);
    }

    /// Waits up to `drain_timeout` for open sessions to finish, then closes the tunnel.
    pub(crate) async fn close(self, drain_timeout: Duration) {
        self.sessions.close();
        drop(timeout(drain_timeout, self.sessions.wait()).await);
        self.reconnect_task.abort();
        if let ClientTunnelState::Up(tunnel) = &*self.tunnel.borrow() {
            tunnel.close(CloseReason::Shutdown, "client exited");
        }
        self.drivers.close();
        drop(timeout(CLOSE_TIMEOUT, self.drivers.wait()).await);
    }

    /// Fetches the resources that the caller may use.
    pub(super) async fn allowed_resources(&self) -> anyhow::Result<AllowedResources> {
        self.control_request("").await
    }

    /// Sends the control request `name` to the gateway and parses the JSON response.
    pub(super) async fn control_request<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<T> {
        let exchange = async {
            let request = OpenRequest { name: name.to_owned(), ..OpenRequest::control() };
            let session = self.wait_until_up().await?.open(request).await?;
            let mut text = String::new();
            session.take(MAX_RESPONSE_BYTES).read_to_string(&mut text).await?;
            Ok::<_, anyhow::Error>(serde_json::from_str(&text)?)
        };
        timeout(OPEN_TIMEOUT, exchange).await?
    }

    /// Opens a session to a resource, or to a target by its private `HOST:PORT`. Data may be written before
    /// the returned response future resolves.
    pub(crate) async fn open(&self, name: &str) -> Result<(SessionStream, PendingOpen), CliError> {
        let request = OpenRequest { deadline: OPEN_TIMEOUT, ..OpenRequest::resource(name) };
        let tunnel = self.wait_until_up().await?;
        tunnel.open_early(request).await.map_err(|error| CliError::unreachable(describe_open_error(&error)))
    }

    /// Waits until the tunnel has failed permanently.
    pub(super) async fn wait_for_failure(&mut self) -> CliError {
        let is_rejected = |state: &ClientTunnelState| matches!(state, ClientTunnelState::Rejected(_));
        match self.tunnel.wait_for(is_rejected).await.as_deref() {
            Ok(ClientTunnelState::Rejected(failure)) => CliError::new(Exit::Refused, failure),
            _ => CliError::unreachable("the connection to the gateway was closed"),
        }
    }

    async fn wait_until_up(&self) -> Result<TunnelHandle, CliError> {
        let mut tunnel = self.tunnel.clone();
        let up = tunnel.wait_for(|state| !matches!(state, ClientTunnelState::Down));
        let up = timeout(RECONNECT_WAIT_TIMEOUT, up).await;
        match up.ok().and_then(Result::ok).as_deref() {
            Some(ClientTunnelState::Up(tunnel)) => Ok(tunnel.clone()),
            Some(ClientTunnelState::Rejected(failure)) => Err(CliError::new(Exit::Refused, failure)),
            _ => Err(CliError::unreachable("the gateway is currently unreachable")),
        }
    }
}

impl ClientTunnelDialer {
    async fn dial(&self) -> Result<TunnelHandle, CliError> {
        // Read the token file on every attempt, because the token may have been rotated.
        let mut authorization = HeaderValue::from_str(&format!("Bearer {}", resolve_token(&self.token)?))
            .map_err(|_| CliError::usage("the token contains invalid characters"))?;
        authorization.set_sensitive(true);
        let dialed = dial_with_token(&self.api, self.tls.clone(), &Direct, authorization).await;
        let dialed = dialed.map_err(|error| self.dial_error(error))?;
        let handshake = self.bundles.handshake(dialed.stream, dialed.read_buf, self.hello).await;
        let handshake = handshake.map_err(|error| self.unreachable("").with_source(error))?;
        // The URL may lead to several gateways that do not share sessions. Their boot IDs distinguish them.
        let (handle, driver) = self.bundles.join(1, handshake.with_tls_optimizations());
        self.drivers.spawn(driver.into_task());
        Ok(handle)
    }

    async fn reconnect_loop(self, mut tunnel: TunnelHandle, state: watch::Sender<ClientTunnelState>) {
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(5), Duration::from_secs(15));
        loop {
            let connected_at = Instant::now();
            let reason = self.wait_until_unusable(&tunnel).await;
            backoff.record_uptime(connected_at.elapsed());
            state.send_replace(ClientTunnelState::Down);
            print_stderr(format_args!("Lost the connection to {} ({reason}). Reconnecting...", self.api));
            // A token may be revoked shortly before its replacement is written to the file.
            let rotated_until = Instant::now() + TOKEN_ROTATION_GRACE;
            tunnel = loop {
                sleep(backoff.next_delay(rand::random())).await;
                match self.dial().await {
                    Ok(tunnel) => break tunnel,
                    Err(failure) if failure.exit_code() == Exit::Unreachable => {}
                    Err(_) if self.token.starts_with('@') && Instant::now() < rotated_until => {}
                    Err(failure) => {
                        state.send_replace(ClientTunnelState::Rejected(Arc::new(failure)));
                        return;
                    }
                }
            };
            print_stderr(format_args!("Reconnected to {}", self.api));
            state.send_replace(ClientTunnelState::Up(tunnel.clone()));
        }
    }

    /// Waits until the tunnel has closed or its gateway is draining, and returns the reason. Open sessions
    /// continue until the gateway stops.
    async fn wait_until_unusable(&self, tunnel: &TunnelHandle) -> String {
        let mut status = tunnel.status();
        let changed = status.wait_for(|status| status.closed.is_some() || status.peer_drain.is_some()).await;
        match changed.as_deref() {
            Ok(TunnelStatus { closed: Some(closed), .. }) => closed.detail.clone(),
            _ => "the gateway is shutting down or restarting".to_owned(),
        }
    }

    fn dial_error(&self, error: DialError) -> CliError {
        match error {
            DialError::Rejected { status: 401 | 403, body } => CliError::new(Exit::Refused, body),
            DialError::Tls { failure: TlsFailure::UnknownIssuer, .. } => {
                self.unreachable(&format!(" ({})", untrusted_ca_hint(self.has_ca)))
            }
            // Drop the source errors, which only repeat the message.
            error @ (DialError::Refused { .. } | DialError::Tls { .. }) => {
                self.unreachable("").with_source(error.to_string())
            }
            error => self.unreachable("").with_source(error),
        }
    }

    fn unreachable(&self, hint: &str) -> CliError {
        CliError::unreachable(format!("failed to connect to the gateway at {}{hint}", self.api))
    }
}

/// Describes why a session could not be opened, preferring the gateway's own message.
pub(crate) fn describe_open_error(error: &OpenError) -> String {
    match error {
        OpenError::Rejected { detail, .. } if !detail.is_empty() => detail.clone(),
        error => error.to_string(),
    }
}
