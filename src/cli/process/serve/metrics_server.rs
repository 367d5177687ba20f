//! Serves `/metrics`, `/livez` and `/readyz` on a separate address.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context;
use axum::{
    Extension, Router,
    extract::State,
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::watch,
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;
use warren_core::{condition::ConditionSet, net::trusted_proxies::TrustedProxies};
use warren_gateway::skip_proxy_header;
use warren_net::{
    drain::ReadinessProbes,
    listen::accept_with_retry,
    listener::{Listener, ListenerTable},
    preauth_pool::Pool,
};

use crate::{
    serve::{hot_restart::RestartStatus, status_page::ClientAddr},
    telemetry::{Telemetry, metrics_catalog},
};

#[cfg(target_os = "linux")]
pub(crate) mod diagnostics;
mod lingering;

/// Maximum number of connections. At the limit, the source with the most connections loses its
/// oldest one.
const MAX_CONNECTIONS: usize = 128;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections are closed after this long, and scrapers reconnect.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(300);

/// What `/metrics` and `/readyz` report on. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MetricsState {
    pub(crate) telemetry: Telemetry,
    pub(crate) conditions: watch::Receiver<ConditionSet>,
    /// The successful requests for `/readyz`.
    pub(crate) probes: ReadinessProbes,
    pub(crate) restart: RestartStatus,
}

/// The metrics server, which stops when this is dropped.
#[derive(Debug)]
pub struct MetricsServer {
    pub address: SocketAddr,
    _accept_task: AbortOnDropHandle<()>,
}

impl MetricsServer {
    /// Serves the endpoints, and `pages` beside them. `trusted_proxies` are the load balancers whose
    /// health checks may start with a PROXY header, and is `None` on an agent.
    pub(crate) fn start(
        listeners: &ListenerTable,
        address: SocketAddr,
        state: MetricsState,
        pages: Router,
        trusted_proxies: Option<TrustedProxies>,
    ) -> anyhow::Result<Self> {
        let (listener, address) = listeners
            .bind("metrics", address, |_| Ok(()))
            .and_then(|listener| listener.local_addr().map(|bound| (listener, bound)))
            .with_context(|| format!("failed to listen on metrics address {address}"))?;

        let restart = state.restart.clone();
        let router = router(state).merge(pages);
        let accepting = accept_loop(
            listener,
            router,
            trusted_proxies.map(Arc::new),
            restart.clone(),
        );

        Ok(Self {
            address,
            _accept_task: spawn_while_in_charge(restart, accepting),
        })
    }
}

#[cfg(any(test, feature = "testing"))]
impl MetricsServer {
    pub fn for_test(address: &str, conditions: watch::Receiver<ConditionSet>) -> Self {
        let state = MetricsState {
            telemetry: Telemetry::detached(),
            conditions,
            probes: ReadinessProbes::default(),
            restart: RestartStatus::default(),
        };
        let address = address.parse().expect("the address is valid");
        Self::start(
            &ListenerTable::default(),
            address,
            state,
            Router::new(),
            None,
        )
        .expect("the address is free")
    }
}

/// Runs `task` from when this process has taken over until a successor replaces it.
pub(super) fn spawn_while_in_charge(
    restart: RestartStatus,
    task: impl Future<Output = ()> + Send + 'static,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        restart.wait_until_in_charge().await;
        tokio::select! {
            () = task => {}
            () = restart.wait_until_replaced() => {}
        }
    }))
}

fn router(state: MetricsState) -> Router {
    Router::new()
        .route("/livez", get(async || "alive\n"))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(state)
}

async fn readyz(State(state): State<MetricsState>) -> impl IntoResponse {
    let conditions = state.conditions.borrow().without_symptoms();
    if !conditions.is_ready() {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            conditions.to_readiness_text(),
        );
    }
    state.probes.record_success();
    (StatusCode::OK, conditions.to_readiness_text())
}

async fn metrics(State(state): State<MetricsState>) -> impl IntoResponse {
    metrics_catalog::record_conditions(&state.conditions.borrow().without_symptoms());
    let predecessors = state.restart.fetch_predecessor_metrics().await;
    metrics_catalog::record_lingering_processes(predecessors.len());
    let text = state
        .telemetry
        .scrape(move |own| lingering::add_session_metrics(own, &predecessors))
        .await;
    text.map(|text| ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text))
        .ok_or(StatusCode::INTERNAL_SERVER_ERROR)
}

async fn accept_loop(
    listener: Listener,
    router: Router,
    trusted_proxies: Option<Arc<TrustedProxies>>,
    restart: RestartStatus,
) {
    let connections = Pool::for_sockets(MAX_CONNECTIONS);
    loop {
        let (mut stream, peer) = accept_with_retry(|| listener.accept()).await;
        let router = router.clone().layer(Extension(ClientAddr(peer)));
        connections.wait_for_evicted_to_close().await;
        let mut ticket = connections.admit(peer.ip());

        let trusted_proxies = trusted_proxies.clone();
        let restart = restart.clone();
        let serving = async move {
            if let Some(trusted) = trusted_proxies
                && !skip_proxy_header(&mut stream, peer, &trusted).await
            {
                return;
            }
            serve_connection(stream, router, &restart).await;
        };

        tokio::spawn(async move {
            tokio::select! {
                () = serving => {}
                () = ticket.evicted() => tracing::debug!(remote_addr = %peer, "metrics connection evicted"),
            }
        });
    }
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    restart: &RestartStatus,
) {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT);
    let connection =
        server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));

    let serving = async {
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => return ended,
            // A scraper keeps its connection, and must reach the new process next time.
            () = restart.wait_until_replaced() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    };

    if let Ok(Err(error)) = timeout(MAX_CONNECTION_AGE, serving).await {
        tracing::debug!(%error, "metrics connection closed with an error");
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };
    use warren_core::condition::{Condition, ConditionKind};

    use super::*;

    async fn http_get(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_a_probe() {
        let (_sender, readiness) = watch::channel(ConditionSet::default());
        let server = MetricsServer::for_test("127.0.0.1:0", readiness);
        let address = server.address;
        let mut idle = Vec::new();
        for _ in 0..MAX_CONNECTIONS + 10 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let response = timeout(MAX_CONNECTION_AGE / 5, http_get(address, "/livez"))
            .await
            .unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }

    #[tokio::test]
    async fn readyz_reports_not_ready_reasons() {
        let (sender, readiness) = watch::channel(ConditionSet::from_iter([Condition::new(
            ConditionKind::NoTunnel,
            "",
        )]));
        let server = MetricsServer::for_test("127.0.0.1:0", readiness);
        let address = server.address;
        let response = http_get(address, "/readyz").await;
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("not ready: no tunnel"),
            "{response}"
        );
        assert!(
            http_get(address, "/livez")
                .await
                .starts_with("HTTP/1.1 200")
        );
        sender.send_replace(ConditionSet::default());
        assert!(
            http_get(address, "/readyz")
                .await
                .starts_with("HTTP/1.1 200")
        );
        let response = http_get(address, "/metrics").await;
        assert!(
            response.starts_with("HTTP/1.1 200") && response.contains("version=0.0.4"),
            "{response}"
        );
        assert!(
            http_get(address, "/other")
                .await
                .starts_with("HTTP/1.1 404")
        );
    }
}
