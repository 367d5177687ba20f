//! The demo's sample services: an echo server and a web server, which act as private targets.

use std::net::SocketAddr;

use anyhow::Context;
use axum::{Router, routing::get};
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// The body that the web server returns.
pub(super) const PAGE: &str = "Hello from behind the firewall!\n";

/// The running sample servers. Dropping this stops them.
#[derive(Debug)]
pub(super) struct SampleServices {
    pub(super) echo: SocketAddr,
    pub(super) web: SocketAddr,
    _tasks: JoinSet<()>,
}

impl SampleServices {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let echo_listener = bind().await?;
        let web_listener = bind().await?;
        let echo = echo_listener.local_addr()?;
        let web = web_listener.local_addr()?;
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_echo(echo_listener));
        tasks.spawn(serve_web(web_listener));
        Ok(Self {
            echo,
            web,
            _tasks: tasks,
        })
    }
}

async fn bind() -> anyhow::Result<TcpListener> {
    TcpListener::bind("127.0.0.1:0")
        .await
        .context("failed to listen on 127.0.0.1")
}

async fn serve_echo(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(echo(stream));
    }
}

async fn echo(mut stream: TcpStream) {
    // Clients wait for each response, so disable Nagle's algorithm.
    let _ = stream.set_nodelay(true);
    let (mut reader, mut writer) = stream.split();
    // Errors are expected, because the demo interrupts some sessions on purpose.
    let _ = io::copy(&mut reader, &mut writer).await;
}

pub(super) async fn serve_web(listener: TcpListener) {
    let page = Router::new().route("/", get(async || PAGE));
    if let Err(error) = axum::serve(listener, page).await {
        tracing::error!(%error, "sample web server failed");
    }
}
