//! The CLI's tunnel to the gateway, which reconnects automatically and follows changes to its
//! token.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use serde::{Deserialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_client::ConnectionConfig;
use warren_core::{
    config::{LoginProtocol, Protocol},
    message_formatting::display_duration,
    net::early_data::is_replayable,
};
use warren_net::block_in_place;
use warren_protocols::rejection::{Rejection, RejectionKind};
use warren_terminal::{
    exit::{CliError, Exit},
    output::print_stderr,
};
use warren_tunnel::{
    Bundles, CloseReason, OpenError, OpenRequest, OpenResult, RELAYED_OPEN_TIMEOUT, ResetReason,
    SessionStream, TunnelHandle, replica::GatewaySelector, splice::SpliceOutcome,
};

use crate::timeouts::ConnectTimeouts;

mod dialer;

use dialer::ClientTunnelDialer;

/// The name of the control request that lists the caller's resources.
const LIST_RESOURCES_REQUEST: &str = "";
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

#[derive(Debug)]
pub(crate) struct OpenedSession {
    pub(crate) session: SessionStream,
    /// How many of the client's bytes have been sent already. They are still in its socket, and
    /// must be skipped.
    pub(crate) early_bytes: usize,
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

        let dialer =
            ClientTunnelDialer::new(config.clone(), bbr, drivers.clone(), draining.clone())?;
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
        self.control_request(LIST_RESOURCES_REQUEST).await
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
    /// They stay in the socket, for another attempt or an error message.
    pub(crate) async fn open(
        &self,
        name: &str,
        client: Option<&TcpStream>,
    ) -> Result<OpenedSession, OpenFailure> {
        let mut attempt = 1;
        loop {
            let tunnel = self.wait_until_up().await.map_err(OpenFailure::NoTunnel)?;
            let mut early = Vec::new();
            let error = match open_with_early_data(&tunnel, name, client, &mut early).await {
                Ok(session) => {
                    return Ok(OpenedSession {
                        session,
                        early_bytes: early.len(),
                    });
                }
                Err(error) => error,
            };

            let may_retry = match &error {
                OpenError::Rejected { result, .. } => {
                    matches!(result, OpenResult::Draining | OpenResult::TunnelLost)
                }
                OpenError::TunnelLost(_) | OpenError::Reset(_) => is_replayable(&early),
            };
            if !may_retry || attempt == MAX_OPEN_ATTEMPTS {
                return Err(OpenFailure::Session(error));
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
