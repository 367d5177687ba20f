//! Serves `/metrics`, `/livez` and `/readyz` on a separate address.

use std::{fmt, net::SocketAddr, time::Duration};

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
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};
use warren_net::{admission::Pool, sampled};

use crate::{
    exit::{Exit, Failure},
    status_page::{self, Peer, Site},
    telemetry::Telemetry,
};

/// Maximum number of connections. At the limit, the oldest connection of the heaviest source is evicted.
const CONNECTIONS_MAX: usize = 128;
const HEADER: Duration = Duration::from_secs(5);
/// Connections are closed after this long, and scrapers reconnect.
const CONNECTION: Duration = Duration::from_secs(300);
/// How often histogram samples are aggregated, so that they do not accumulate without a scraper.
const UPKEEP: Duration = Duration::from_secs(5);
/// Delay after a failed accept, such as when the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Whether this process can accept new work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Readiness {
    /// Human-readable reasons why the process is not ready. Empty if it is ready.
    pub(crate) against: Vec<String>,
}

/// The metrics server, bound but not yet serving.
#[derive(Debug)]
pub(crate) struct Observer {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
}

impl Observer {
    pub(crate) async fn bind(address: SocketAddr) -> Result<Self, Failure> {
        let failed = || Failure::new(Exit::Failed, format!("failed to listen on metrics address {address}"));
        let listener = TcpListener::bind(address).await.map_err(|error| failed().because(error))?;
        let address = listener.local_addr().map_err(|error| failed().because(error))?;
        Ok(Self { listener, address })
    }

    /// Serves requests until the returned guard is dropped. With `site`, also serves the agent's status page.
    pub(crate) fn serve(
        self,
        telemetry: Telemetry,
        readiness: watch::Receiver<Readiness>,
        site: Option<Site>,
    ) -> Serving {
        let pages = site.map(status_page::router).unwrap_or_default();
        let router = router(telemetry.clone(), readiness).merge(pages);
        let accepting = tokio::spawn(accept(self.listener, router));
        let folding = tokio::spawn(async move {
            loop {
                sleep(UPKEEP).await;
                telemetry.upkeep();
            }
        });
        Serving([accepting, folding])
    }
}

/// Stops the metrics server when dropped.
#[derive(Debug)]
pub(crate) struct Serving([JoinHandle<()>; 2]);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

fn router(telemetry: Telemetry, readiness: watch::Receiver<Readiness>) -> Router {
    Router::new()
        .route("/livez", get(async || "alive\n"))
        .route("/readyz", get(readyz).with_state(readiness))
        .route("/metrics", get(metrics).with_state(telemetry))
}

async fn readyz(State(readiness): State<watch::Receiver<Readiness>>) -> impl IntoResponse {
    let readiness = readiness.borrow().clone();
    let status = if readiness.against.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, readiness.to_string())
}

async fn metrics(State(telemetry): State<Telemetry>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], telemetry.render())
}

async fn accept(listener: TcpListener, router: Router) {
    let connections = Pool::for_sockets(CONNECTIONS_MAX);
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                sampled!(warn, %error, "failed to accept metrics connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let router = router.clone().layer(Extension(Peer(peer)));
        connections.ready().await;
        let mut ticket = connections.admit(peer.ip());
        tokio::spawn(async move {
            tokio::select! {
                () = serve_one(stream, router) => {}
                () = ticket.evicted() => tracing::debug!(remote_addr = %peer, "metrics connection evicted"),
            }
        });
    }
}

async fn serve_one(stream: TcpStream, router: Router) {
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().timer(TokioTimer::new()).header_read_timeout(HEADER);
    let connection = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    if let Ok(Err(error)) = timeout(CONNECTION, connection).await {
        tracing::debug!(%error, "metrics connection closed with an error");
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.against.is_empty() {
            return f.write_str("ready\n");
        }
        self.against.iter().try_for_each(|reason| writeln!(f, "not ready: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn ask(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_a_probe() {
        let observer = Observer::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = observer.address;
        let (_sender, readiness) = watch::channel(Readiness::default());
        let _serving = observer.serve(Telemetry::detached(), readiness, None);
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX + 10 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let answer = timeout(CONNECTION / 5, ask(address, "/livez")).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    #[tokio::test]
    async fn readiness_follows_what_stands_against_it() {
        let observer = Observer::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = observer.address;
        let (sender, readiness) = watch::channel(Readiness { against: vec!["no tunnel is verified".into()] });
        let serving = observer.serve(Telemetry::detached(), readiness, None);
        let answer = ask(address, "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("not ready: no tunnel"), "{answer}");
        assert!(ask(address, "/livez").await.starts_with("HTTP/1.1 200"));
        sender.send_replace(Readiness::default());
        assert!(ask(address, "/readyz").await.starts_with("HTTP/1.1 200"));
        let answer = ask(address, "/metrics").await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("version=0.0.4"), "{answer}");
        assert!(ask(address, "/other").await.starts_with("HTTP/1.1 404"));
        drop(serving);
    }
}
