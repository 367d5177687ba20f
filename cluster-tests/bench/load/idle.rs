//! Holds idle sessions open, so that the peers' memory can be measured.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpStream,
    sync::Semaphore,
    task::JoinSet,
};

use super::{MESSAGE_SIZE, open_and_echo, round_trip};
use crate::SESSIONS_OPEN_LINE;

/// Number of sessions that are opened or probed concurrently.
const CONCURRENCY: usize = 64;

/// Opens all sessions, prints a line to stdout, waits for a line on stdin, and checks that each
/// session still answers.
pub(super) async fn run(address: SocketAddr, sessions: usize) -> Result<Value> {
    let permits = Arc::new(Semaphore::new(CONCURRENCY));
    let opens = (0..sessions).map(|_| with_permit(permits.clone(), open_and_echo(address)));
    let sockets: Vec<TcpStream> = join_all(opens).await.context("opening idle sessions")?;
    #[expect(clippy::print_stdout, reason = "the bench waits for it")]
    {
        println!("{SESSIONS_OPEN_LINE}");
    }
    let mut line = String::new();
    BufReader::new(tokio::io::stdin())
        .read_line(&mut line)
        .await?;

    let probes = sockets.into_iter().map(|mut socket| {
        with_permit(permits.clone(), async move {
            round_trip(&mut socket, &[b'i'; MESSAGE_SIZE]).await
        })
    });
    let answered = join_all(probes)
        .await
        .context("probing idle sessions")?
        .len();
    Ok(json!({"sessions": sessions, "answered": answered}))
}

async fn with_permit<T>(
    permits: Arc<Semaphore>,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let _permit = permits.acquire_owned().await.map_err(io::Error::other)?;
    step.await
}

async fn join_all<T: Send + 'static>(
    steps: impl Iterator<Item: Future<Output = io::Result<T>> + Send + 'static>,
) -> io::Result<Vec<T>> {
    let mut tasks: JoinSet<_> = steps.collect();
    let mut results = Vec::with_capacity(tasks.len());
    while let Some(joined) = tasks.join_next().await {
        results.push(joined.map_err(io::Error::other)??);
    }
    Ok(results)
}
