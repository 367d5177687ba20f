//! The tunnel to the gateway. It is made again whenever it breaks.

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

/// Memory for all sessions, bytes.
const BUDGET: usize = 256 << 20;
/// How long a program waits for a tunnel while the connection is down.
const TUNNEL_WITHIN: Duration = Duration::from_secs(10);
/// Covers the gateway's wait for a member and its tries of up to three members.
const OPEN_WITHIN: Duration = Duration::from_secs(20);
/// How long a rejected token from a file is retried.
const ROTATED_WITHIN: Duration = Duration::from_secs(10);
/// How long the last frames may take to reach the gateway.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// The offer is a list of names, so this is ample.
const OFFER_BYTES_MAX: u64 = 4 << 20;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    tunnel: watch::Receiver<State>,
    /// Tasks that carry programs' connections.
    sessions: TaskTracker,
    /// The tasks that send the tunnels' frames to the gateway.
    drivers: TaskTracker,
    /// Connects again when the tunnel breaks.
    keeper: AbortHandle,
}

#[derive(Debug, Clone)]
enum State {
    Up(Handle),
    Down,
    /// The gateway has refused to let this caller connect again.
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
    /// Connects once, so that errors show before any program runs.
    pub(crate) async fn begin(access: &Access) -> Result<Self, Failure> {
        let drivers = TaskTracker::new();
        let dialer = Dialer {
            api: access.api.clone(),
            tls: tls_of(access)?,
            has_ca: access.ca.is_some(),
            token: access.token_source.clone(),
            drivers: drivers.clone(),
            bundles: Bundles::on(Side::Client, Role::Gateway, Config::default(), Budget::new(BUDGET)),
            // A random place, so that no other process can take over this process's sessions.
            hello: Hello { place: rand::random(), ..Hello::new(rand::random(), 0, 0) },
        };
        let first = dialer.dial().await?;
        let (sender, tunnel) = watch::channel(State::Up(first.clone()));
        let keeper = tokio::spawn(dialer.keep(first, sender)).abort_handle();
        Ok(Self { tunnel, sessions: TaskTracker::new(), drivers, keeper })
    }

    /// Carries one connection of a program.
    pub(super) fn carry(&self, session: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(session);
    }

    /// Waits until open sessions have ended, for `within` at most, and then closes the tunnel.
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

    /// The resources that the caller may use.
    pub(super) async fn offer(&self) -> anyhow::Result<Offer> {
        self.ask("").await
    }

    /// What the gateway tells the caller of itself.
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

    /// Opens a session to a resource, or to a server by its private `HOST:PORT`. Bytes written before the
    /// answer travel with the open.
    pub(crate) async fn open(&self, name: &str) -> Result<(SessionStream, OpenAnswer), Failure> {
        let request = OpenRequest { deadline: OPEN_WITHIN, ..OpenRequest::resource(name) };
        self.up().await?.open_early(request).await.map_err(|error| Failure::unreachable(words(&error)))
    }

    /// Waits until the tunnel is down for good.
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
        // The token's file is read for each connection, since it may contain a new token.
        let mut authorization = HeaderValue::from_str(&format!("Bearer {}", secret(&self.token)?))
            .map_err(|_| Failure::usage("the token contains invalid characters"))?;
        authorization.set_sensitive(true);
        let dialed = dial_with_token(&self.api, self.tls.clone(), &Direct, authorization).await;
        let dialed = dialed.map_err(|error| self.told(error))?;
        let greeted = self.bundles.greet(dialed.stream, dialed.read_buf, self.hello).await;
        let greeted = greeted.map_err(|error| self.unreachable("").because(error))?;
        // The URL leads to one gateway, or to several that do not know each other's sessions. Their boot
        // numbers tell them apart.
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
            // A rotated token expires shortly before the next one is in the file.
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

    /// Waits until the tunnel takes no new sessions, because it has closed or its gateway is about to stop.
    /// Open sessions continue until the gateway stops.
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
            // Their sources would only repeat the message.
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

/// Explains to people why a session was not opened.
pub(crate) fn words(error: &OpenError) -> String {
    match error {
        OpenError::Answered { detail, .. } if !detail.is_empty() => detail.clone(),
        error => error.to_string(),
    }
}
