//! Requests between gateways. Each has a control session of its own, which carries one message in
//! each direction.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::{io::AsyncReadExt, time::timeout};
use warren_tunnel::{IncomingSession, OpenRequest, OpenResult, SessionStream, TunnelHandle};

use super::PeerGateway;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the request that opens the control session `name`.
pub(super) fn open_request(name: &str) -> OpenRequest {
    OpenRequest {
        name: name.to_owned(),
        ..OpenRequest::control()
    }
}

/// Sends `message` in the control session `name`, and returns up to `max_bytes` of the response.
/// Has no timeout.
pub async fn request(
    tunnel: TunnelHandle,
    name: &str,
    message: Bytes,
    max_bytes: u64,
) -> Option<Vec<u8>> {
    let mut session = tunnel.open(open_request(name)).await.ok()?;
    session.send_bytes(message).await.ok()?;
    session.finish();
    read_message(&mut session, max_bytes).await
}

/// Reads until the peer has finished sending, or has sent `max_bytes`.
pub async fn read_message(session: &mut SessionStream, max_bytes: u64) -> Option<Vec<u8>> {
    let mut message = Vec::new();
    let mut limited = AsyncReadExt::take(session, max_bytes);
    limited.read_to_end(&mut message).await.ok()?;
    Some(message)
}

/// Returns the result of the first request that succeeds, or `None` once all have failed.
pub async fn first_response<T>(
    mut requests: FuturesUnordered<impl Future<Output = Option<T>>>,
) -> Option<T> {
    loop {
        if let Some(response) = requests.next().await? {
            return Some(response);
        }
    }
}

/// Asks a peer the yes-or-no question with this name. No answer within a second means no.
pub(super) async fn ask(tunnel: &TunnelHandle, question: &str) -> bool {
    let request = tunnel.open(open_request(question));
    matches!(timeout(ANSWER_TIMEOUT, request).await, Ok(Ok(_)))
}

/// Returns whether any of `peers` answers yes.
pub(super) async fn ask_any(peers: &[PeerGateway], question: &str) -> bool {
    let answers = join_all(peers.iter().map(|peer| ask(&peer.tunnel, question)));
    answers.await.contains(&true)
}

/// Answers [`ask`].
pub async fn answer(incoming: IncomingSession, is_yes: bool) {
    match is_yes {
        true => incoming.accept().close_gracefully().await,
        false => incoming.reject(OpenResult::Busy, "no"),
    }
}
