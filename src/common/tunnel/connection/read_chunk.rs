//! Reads from a stream without allocating a buffer for data that has not arrived.

use std::{
    cell::Cell,
    io,
    pin::pin,
    task::{Context, Poll},
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt};

/// A read of up to this many bytes is copied, which is cheaper than replacing the buffer.
const MAX_COPIED_LEN: usize = 4 * 1024;
/// The size of the buffer that each thread keeps, in bytes.
pub(crate) const SCRATCH_SIZE: usize = 16 * 1024;

thread_local! {
    static SCRATCH: Cell<BytesMut> = Cell::default();
}

/// Reads up to `size` bytes. The chunk is empty at EOF.
pub(crate) fn poll_read_chunk(
    stream: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    size: usize,
) -> Poll<io::Result<BytesMut>> {
    let is_scratch = size == SCRATCH_SIZE;
    let mut buffer = if is_scratch {
        SCRATCH.take()
    } else {
        BytesMut::new()
    };
    buffer.reserve(size);
    let read = pin!(stream.read_buf(&mut buffer)).poll(cx);
    if !is_scratch || buffer.len() > MAX_COPIED_LEN {
        return read.map_ok(|_| buffer);
    }
    let chunk = read.map_ok(|_| BytesMut::from(&buffer[..]));
    buffer.clear();
    SCRATCH.set(buffer);
    chunk
}
