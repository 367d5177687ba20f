//! An HTTP client for the running agent's diagnostics endpoints.

use std::{io, net::SocketAddr, path::Path, time::Duration};

use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, StatusCode, body::Bytes, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use warren_agent::AgentStatus;
use warren_core::message_formatting;

/// Maximum response size in bytes, enough for more than 1,000 resources.
const MAX_RESPONSE_SIZE: usize = 4 << 20;
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The agent's response to one request.
#[derive(Debug)]
pub struct AgentResponse {
    pub status: StatusCode,
    pub body: String,
}

/// Returns the status of the agent that uses `data_dir`. See [`query_agent`].
///
/// # Errors
///
/// Fails with [`io::ErrorKind::TimedOut`] if the agent does not respond within 5 seconds.
pub async fn query_status(data_dir: &Path, metrics: Option<SocketAddr>) -> io::Result<AgentStatus> {
    let response = timeout(STATUS_TIMEOUT, query_agent(data_dir, metrics, "/status")).await??;
    if response.status != StatusCode::OK {
        let code = response.status.as_u16();
        let reason = message_formatting::truncate(response.body.trim(), 200);
        return Err(io::Error::other(format!(
            "it responded with status {code}: {reason}"
        )));
    }

    Ok(serde_json::from_str(&response.body)?)
}

/// Sends a GET request to the agent that uses `data_dir`, and returns the status and up to 4 MiB of
/// body. Tries its diagnostics socket, and then its `metrics` address.
pub async fn query_agent(
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))] data_dir: &Path,
    metrics: Option<SocketAddr>,
    path: &str,
) -> io::Result<AgentResponse> {
    #[cfg(target_os = "linux")]
    let error = match crate::DiagnosticsSocket::of(data_dir)?.connect().await {
        Ok(socket) => return http_get(socket, path).await,
        Err(error) => error,
    };
    #[cfg(not(target_os = "linux"))]
    let error =
        io::Error::other("it has no metrics address (set one with --metrics 127.0.0.1:9101)");

    let address = metrics.filter(|address| address.port() > 0).ok_or(error)?;
    let socket = TcpStream::connect(warren_net::listen::local_client_address(address)).await?;
    http_get(socket, path).await
}

async fn http_get(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
) -> io::Result<AgentResponse> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket))
        .await
        .map_err(io::Error::other)?;

    let request = Request::get(path)
        .header(header::HOST, "localhost")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;

    let fetch = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(io::Error::other)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_SIZE)
            .collect()
            .await
            .map_err(io::Error::other)?;
        Ok(AgentResponse {
            status,
            body: String::from_utf8_lossy(&body.to_bytes()).into_owned(),
        })
    };

    let mut fetch = std::pin::pin!(fetch);
    tokio::select! {
        result = &mut fetch => result,
        // The connection has finished, so the request already has its data or its error.
        _ = connection => fetch.await,
    }
}
