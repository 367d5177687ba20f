//! The demo's sample services: an echo server and a web server, which stand in for private targets.

use std::net::SocketAddr;

use anyhow::Context;
use axum::{Router, routing::get};
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

/// The body that the web server returns.
pub(super) const PAGE: &str = "Hello from behind the firewall!\n";

/// The running sample servers. Dropping this stops them.
#[derive(Debug)]
pub(super) struct SampleServices {
    pub(super) echo: SocketAddr,
    pub(super) web: SocketAddr,
    tasks: [JoinHandle<()>; 2],
}

impl SampleServices {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let echo = bind().await?;
        let web = bind().await?;
        let addresses = (echo.local_addr()?, web.local_addr()?);
        let tasks = [tokio::spawn(serve_echo(echo)), tokio::spawn(serve_web(web))];
        Ok(Self {
            echo: addresses.0,
            web: addresses.1,
            tasks,
        })
    }
}

impl Drop for SampleServices {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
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
