//! Receives the chunks of a Raft snapshot from the leader.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::timeout;
use tonic::{Status, Streaming};
use warren_api::v1;

use crate::{network::SNAPSHOT_CHUNK_BYTES, store::sha256};

/// Maximum snapshot size, in bytes. A group's state takes a few MiB.
const MAX_SNAPSHOT_BYTES: u64 = 512 << 20;

pub(super) async fn next_chunk(
    chunks: &mut Streaming<v1::SnapshotChunk>,
    chunk_timeout: Duration,
) -> Result<Option<v1::SnapshotChunk>, Status> {
    let chunk = timeout(chunk_timeout, chunks.message()).await;
    chunk.map_err(|_| Status::deadline_exceeded("timed out waiting for the next snapshot chunk"))?
}

/// Reads a snapshot's chunks, and verifies its declared size and checksum.
pub(super) async fn receive_snapshot(
    first: v1::SnapshotChunk,
    chunks: &mut Streaming<v1::SnapshotChunk>,
    chunk_timeout: Duration,
) -> Result<Bytes, Status> {
    let size = match usize::try_from(first.size) {
        Ok(size) if first.size <= MAX_SNAPSHOT_BYTES => size,
        _ => return Err(Status::resource_exhausted("snapshot is too large")),
    };

    // Grow the buffer as data arrives, instead of trusting the declared size.
    let mut data = BytesMut::with_capacity(size.min(SNAPSHOT_CHUNK_BYTES));
    data.extend_from_slice(&first.data);
    while let Some(chunk) = next_chunk(chunks, chunk_timeout).await? {
        if data.len() + chunk.data.len() > size {
            return Err(invalid_snapshot("larger than its declared size"));
        }
        data.extend_from_slice(&chunk.data);
    }

    if data.len() != size {
        return Err(invalid_snapshot("smaller than its declared size"));
    }
    if sha256(&data) != first.sha256 {
        return Err(invalid_snapshot("checksum mismatch"));
    }

    Ok(data.freeze())
}

fn invalid_snapshot(problem: &str) -> Status {
    Status::invalid_argument(format!("invalid snapshot: {problem}"))
}
