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
    Budget, Bundles, CloseReason, Config, Handle, Hello, OpenAnswer, OpenError, OpenRequest, Role,
    SessionStream, Status, dial::dial_with_token, websocket::Side,
};

use crate::{
    client::{Access, secret, tls_of, untrusted_advice},
    exit::{Exit, Failure},
    output::talk,
};

/// Buffer memory for all sessions together, in bytes.
const BUDGET: usize = 256 << 20;
/// How long a new session waits for the tunnel to reconnect.
const TUNNEL_WITHIN: Duration = Duration::from_secs(10);
/// Timeout for opening a session. Covers the gateway's wait for an agent and up to three attempts.
const OPEN_WITHIN: Duration = Duration::from_secs(20);
/// How long to keep retrying a rejected token that comes from a file, in case it is being rotated.
const ROTATED_WITHIN: Duration = Duration::from_secs(10);
/// How long to wait for the final frames to reach the gateway.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// Maximum size of the response to a control request.
const OFFER_BYTES_MAX: u64 = 4 << 20;

/// A handle for opening sessions through the gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    tunnel: watch::Receiver<State>,
    /// One task for each forwarded connection.
    sessions: TaskTracker,
    /// The tasks that drive each tunnel's I/O.
    drivers: TaskTracker,
    keeper: AbortHandle,
}

#[derive(Debug, Clone)]
enum State {
    Up(Handle),
    Down,
    /// The gateway rejected a reconnection attempt. This state is final.
    Over(Arc<Failure>),
}

/// The caller's name and the resources that its token allows.
#[derive(Debug, Deserialize)]
pub(super) struct Offer {
    pub(super) caller: String,
    pub(super) endpoints: Vec<Offered>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Offered {
    pub(super) resource: String,
    pub(super) port: u16,
    pub(super) target_is_loopback: bool,
}

struct Dialer {
    api: String,
    tls: Arc<ClientConfig>,
    has_ca: bool,
    /// The token, or @FILE.
    token: String,
    drivers: TaskTracker,
    bundles: Bundles,
    hello: Hello,
}

impl Link {
    /// Connects to the gateway. The first attempt is not retried, so configuration errors are reported
    /// immediately.
    pub(crate) async fn begin(access: &Access) -> Result<Self, Failure> {
        let drivers = TaskTracker::new();
        let dialer = Dialer {
            api: access.api.clone(),
            tls: tls_of(access)?,
            has_ca: access.ca.is_some(),
            token: access.token_source.clone(),
            drivers: drivers.clone(),
            bundles: Bundles::on(Side::Client, Role::Gateway, Config::default(), Budget::new(BUDGET)),
            // Use a random value, so that no other process can resume this process's sessions.
            hello: Hello { place: rand::random(), ..Hello::new(rand::random(), 0, 0) },
        };
        let first = dialer.dial().await?;
        let (sender, tunnel) = watch::channel(State::Up(first.clone()));
        let keeper = tokio::spawn(dialer.keep(first, sender)).abort_handle();
        Ok(Self { tunnel, sessions: TaskTracker::new(), drivers, keeper })
    }

    /// Spawns a task for one forwarded connection. [`Self::close`] waits for it.
    pub(super) fn carry(&self, session: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(session);
    }

    /// Waits up to `drain_timeout` for open sessions to finish, then closes the tunnel.
    pub(crate) async fn finish(self, within: Duration) {
        self.sessions.close();
        drop(timeout(within, self.sessions.wait()).await);
        self.keeper.abort();
        if let State::Up(tunnel) = &*self.tunnel.borrow() {
            tunnel.close(CloseReason::Shutdown, "client exited");
        }
        self.drivers.close();
        drop(timeout(CLOSE_WITHIN, self.drivers.wait()).await);
    }

    /// Fetches the resources that the caller may use.
    pub(super) async fn offer(&self) -> anyhow::Result<Offer> {
        self.ask("").await
    }

    /// Sends the control request `name` to the gateway and parses the JSON response.
    pub(super) async fn ask<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<T> {
        let asked = async {
            let request = OpenRequest { name: name.to_owned(), ..OpenRequest::control() };
            let session = self.up().await?.open(request).await?;
            let mut text = String::new();
            session.take(OFFER_BYTES_MAX).read_to_string(&mut text).await?;
            Ok::<_, anyhow::Error>(serde_json::from_str(&text)?)
        };
        timeout(OPEN_WITHIN, asked).await?
    }

    /// Opens a session to a resource, or to a target by its private `HOST:PORT`. Data may be written before
    /// the returned response future resolves.
    pub(crate) async fn open(&self, name: &str) -> Result<(SessionStream, OpenAnswer), Failure> {
        let request = OpenRequest { deadline: OPEN_WITHIN, ..OpenRequest::resource(name) };
        self.up().await?.open_early(request).await.map_err(|error| Failure::unreachable(words(&error)))
    }

    /// Waits until the tunnel has failed permanently.
    pub(super) async fn failed(&mut self) -> Failure {
        let ended = |state: &State| matches!(state, State::Over(_));
        match self.tunnel.wait_for(ended).await.as_deref() {
            Ok(State::Over(failure)) => Failure::new(Exit::Refused, failure),
            _ => Failure::unreachable("the connection to the gateway was closed"),
        }
    }

    async fn up(&self) -> Result<Handle, Failure> {
        let mut tunnel = self.tunnel.clone();
        let up = timeout(TUNNEL_WITHIN, tunnel.wait_for(|state| !matches!(state, State::Down))).await;
        match up.ok().and_then(Result::ok).as_deref() {
            Some(State::Up(tunnel)) => Ok(tunnel.clone()),
            Some(State::Over(failure)) => Err(Failure::new(Exit::Refused, failure)),
            _ => Err(Failure::unreachable("the gateway is currently unreachable")),
        }
    }
}

impl Dialer {
    async fn dial(&self) -> Result<Handle, Failure> {
        // Read the token file on every attempt, because the token may have been rotated.
        let mut authorization = HeaderValue::from_str(&format!("Bearer {}", secret(&self.token)?))
            .map_err(|_| Failure::usage("the token contains invalid characters"))?;
        authorization.set_sensitive(true);
        let dialed = dial_with_token(&self.api, self.tls.clone(), &Direct, authorization).await;
        let dialed = dialed.map_err(|error| self.told(error))?;
        let greeted = self.bundles.greet(dialed.stream, dialed.read_buf, self.hello).await;
        let greeted = greeted.map_err(|error| self.unreachable("").because(error))?;
        // The URL may lead to several gateways that do not share sessions. Their boot IDs distinguish them.
        let (handle, driver) = self.bundles.join(1, greeted.over_tls());
        self.drivers.spawn(driver.into_task());
        Ok(handle)
    }

    async fn keep(self, mut tunnel: Handle, state: watch::Sender<State>) {
        let mut backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(5), Duration::from_secs(15));
        loop {
            let begun = Instant::now();
            let why = self.over(&tunnel).await;
            backoff.connected_for(begun.elapsed());
            state.send_replace(State::Down);
            talk(format_args!("Lost the connection to {} ({why}). Reconnecting...", self.api));
            // A token may be revoked shortly before its replacement is written to the file.
            let rotated_until = Instant::now() + ROTATED_WITHIN;
            tunnel = loop {
                sleep(backoff.next_wait(rand::random())).await;
                match self.dial().await {
                    Ok(tunnel) => break tunnel,
                    Err(failure) if failure.exit() == Exit::Unreachable => {}
                    Err(_) if self.token.starts_with('@') && Instant::now() < rotated_until => {}
                    Err(failure) => {
                        state.send_replace(State::Over(Arc::new(failure)));
                        return;
                    }
                }
            };
            talk(format_args!("Reconnected to {}", self.api));
            state.send_replace(State::Up(tunnel.clone()));
        }
    }

    /// Waits until the tunnel has closed or its gateway is draining, and returns the reason. Open sessions
    /// continue until the gateway stops.
    async fn over(&self, tunnel: &Handle) -> String {
        let mut status = tunnel.status();
        let over = status.wait_for(|status| status.closed.is_some() || status.peer_drain.is_some()).await;
        match over.as_deref() {
            Ok(Status { closed: Some(closed), .. }) => closed.detail.clone(),
            _ => "the gateway is shutting down or restarting".to_owned(),
        }
    }

    fn told(&self, error: DialError) -> Failure {
        match error {
            DialError::Rejected { status: 401 | 403, body } => Failure::new(Exit::Refused, body),
            DialError::Tls { failure: TlsFailure::UnknownIssuer, .. } => {
                self.unreachable(&format!(" ({})", untrusted_advice(self.has_ca)))
            }
            // Drop the source errors, which only repeat the message.
            error @ (DialError::Refused { .. } | DialError::Tls { .. }) => {
                self.unreachable("").because(error.to_string())
            }
            error => self.unreachable("").because(error),
        }
    }

    fn unreachable(&self, check: &str) -> Failure {
        Failure::unreachable(format!("failed to connect to the gateway at {}{check}", self.api))
    }
}

/// Describes why a session could not be opened, preferring the gateway's own message.
pub(crate) fn words(error: &OpenError) -> String {
    match error {
        OpenError::Answered { detail, .. } if !detail.is_empty() => detail.clone(),
        error => error.to_string(),
    }
}
