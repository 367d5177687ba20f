//! Serves `/metrics`, `/livez` and `/readyz` on a separate address.

use std::{net::SocketAddr, sync::Arc, time::Duration};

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
    task::JoinHandle,
    time::timeout,
};
use warren_core::{net::trusted_proxies::TrustedProxies, status::ConditionSet};
use warren_gateway::skip_proxy_header;
use warren_net::{
    drain::ReadinessProbes, listen::accept_with_retry, listener::Listener, preauth_pool::Pool,
};

use crate::{
    exit::{CliError, Exit},
    serve::hot_restart::RestartStatus,
    telemetry::{
        Telemetry, metrics_catalog,
        status_page::{self, ClientAddr, StatusSource},
    },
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

/// The metrics server, bound but not yet serving.
#[derive(Debug)]
pub(crate) struct MetricsServer {
    listener: Listener,
    pub(crate) address: SocketAddr,
    /// The load balancers whose health checks may start with a PROXY header. `None` on an agent.
    pub(crate) trusted_proxies: Option<TrustedProxies>,
    pub(crate) restart: RestartStatus,
}

impl MetricsServer {
    pub(crate) fn bind(address: SocketAddr) -> Result<Self, CliError> {
        let bind_error = || {
            CliError::new(
                Exit::Failed,
                format!("failed to listen on metrics address {address}"),
            )
        };
        let listener = Listener::bind("metrics", address, |_| Ok(()))
            .map_err(|error| bind_error().with_source(error))?;
        let address = listener
            .local_addr()
            .map_err(|error| bind_error().with_source(error))?;
        Ok(Self {
            listener,
            address,
            trusted_proxies: None,
            restart: RestartStatus::default(),
        })
    }

    /// Serves requests until the returned guard is dropped. With `site`, also serves the agent's
    /// status page.
    pub(crate) fn serve(
        self,
        telemetry: Telemetry,
        conditions: watch::Receiver<ConditionSet>,
        site: Option<StatusSource>,
    ) -> MetricsServerGuard {
        let pages = site.map(status_page::router).unwrap_or_default();
        let readiness_probes = ReadinessProbes::default();
        let Self {
            listener,
            trusted_proxies,
            restart,
            ..
        } = self;
        let router = router(
            telemetry,
            conditions,
            readiness_probes.clone(),
            restart.clone(),
        )
        .merge(pages);
        let accept_task = tokio::spawn(async move {
            restart.wait_until_in_charge().await;
            tokio::select! {
                () = accept_loop(listener, router, trusted_proxies.map(Arc::new), &restart) => {}
                () = restart.wait_until_replaced() => {}
            }
        });
        MetricsServerGuard {
            accept_task,
            readiness_probes,
        }
    }
}

/// Stops the metrics server when dropped.
#[derive(Debug)]
pub(crate) struct MetricsServerGuard {
    accept_task: JoinHandle<()>,
    /// The successful requests for `/readyz`.
    pub(crate) readiness_probes: ReadinessProbes,
}

impl Drop for MetricsServerGuard {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

fn router(
    telemetry: Telemetry,
    conditions: watch::Receiver<ConditionSet>,
    probes: ReadinessProbes,
    restart: RestartStatus,
) -> Router {
    Router::new()
        .route("/livez", get(async || "alive\n"))
        .route(
            "/readyz",
            get(readyz).with_state((conditions.clone(), probes)),
        )
        .route(
            "/metrics",
            get(metrics).with_state((telemetry, conditions, restart)),
        )
}

async fn readyz(
    State((conditions, probes)): State<(watch::Receiver<ConditionSet>, ReadinessProbes)>,
) -> impl IntoResponse {
    let conditions = conditions.borrow().without_symptoms();
    if !conditions.is_ready() {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            conditions.to_readiness_text(),
        );
    }
    probes.record_success();
    (StatusCode::OK, conditions.to_readiness_text())
}

async fn metrics(
    State((telemetry, conditions, restart)): State<(
        Telemetry,
        watch::Receiver<ConditionSet>,
        RestartStatus,
    )>,
) -> impl IntoResponse {
    metrics_catalog::record_conditions(&conditions.borrow().without_symptoms());
    let predecessors = restart.fetch_predecessor_metrics().await;
    metrics_catalog::record_lingering_processes(predecessors.len());
    let text = telemetry
        .scrape(move |own| lingering::add_session_metrics(own, &predecessors))
        .await;
    text.map(|text| ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text))
        .ok_or(StatusCode::INTERNAL_SERVER_ERROR)
}

async fn accept_loop(
    listener: Listener,
    router: Router,
    trusted_proxies: Option<Arc<TrustedProxies>>,
    restart: &RestartStatus,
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
    use warren_core::status::{Condition, ConditionKind};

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
        let server = MetricsServer::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = server.address;
        let (_sender, readiness) = watch::channel(ConditionSet::default());
        let _guard = server.serve(Telemetry::detached(), readiness, None);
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
        let server = MetricsServer::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = server.address;
        let (sender, readiness) = watch::channel(ConditionSet::from_iter([Condition::new(
            ConditionKind::NoTunnel,
            "",
        )]));
        let guard = server.serve(Telemetry::detached(), readiness, None);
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
        drop(guard);
    }
}
