//! Keeps a client from changing the user of a session, which could take it to any account that
//! trusts the agent's address.
//!
//! The agent replaces `COM_CHANGE_USER` with a statement that fails. The server's own error then
//! reaches the client at the right place in the stream, and the session goes on with the site's
//! account. Only uncompressed packets can be inspected, so compression is never negotiated.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::SocketStream;

use super::packet::{self, HEADER_LEN, payload_len};
use crate::stream::poll_write_all;

const COM_QUERY: u8 = 0x03;
const COM_CHANGE_USER: u8 = 0x11;
/// A batch of other commands, in MariaDB 10.2 to 10.5.
const COM_MULTI: u8 = 0xfe;
/// `CLIENT_QUERY_ATTRIBUTES`, with which each query starts with a number of attributes and of
/// attribute sets.
const QUERY_ATTRIBUTES: u32 = 1 << 27;
const REFUSAL: &[u8] =
    b"SIGNAL SQLSTATE '28000' SET MYSQL_ERRNO = 1045, MESSAGE_TEXT = 'Warren does not allow changing the user of a session'";

/// Wraps the agent's connection to the server.
#[derive(Debug)]
pub(super) struct ChangeUserFilter<S> {
    stream: S,
    refusal: Bytes,
    /// The number of upcoming bytes that belong to packets which may pass.
    cleared: usize,
    /// The number of upcoming bytes that belong to a refused packet.
    discarded: usize,
    /// The start of a packet that is too short to judge yet.
    start: Vec<u8>,
    /// Bytes that have been accepted, but not written to `stream`.
    pending: Bytes,
    /// Whether the sequence number has just wrapped around during an upload, so that 0 does not
    /// start a command.
    wraps: bool,
}

impl<S> ChangeUserFilter<S> {
    /// `flags` are the capabilities that the client and the server have agreed on.
    pub(super) fn new(stream: S, flags: u32) -> Self {
        let attributes: &[u8] = if flags & QUERY_ATTRIBUTES == 0 {
            &[]
        } else {
            &[0, 1]
        };
        let refusal = packet::encode(0, &[&[COM_QUERY], attributes, REFUSAL].concat());
        Self {
            stream,
            refusal,
            cleared: 0,
            discarded: 0,
            start: Vec::new(),
            pending: Bytes::new(),
            wraps: false,
        }
    }

    /// Returns the whole length of the packet at the start of `bytes`, and whether it may pass.
    /// Returns `None` if that takes more bytes.
    fn judge(&mut self, bytes: &[u8]) -> Option<(usize, bool)> {
        let header @ &[.., sequence] = bytes.first_chunk::<HEADER_LEN>()?;
        let len = payload_len(header);
        let is_command = sequence == 0 && len > 0 && !self.wraps;
        let is_allowed =
            !is_command || !matches!(*bytes.get(HEADER_LEN)?, COM_CHANGE_USER | COM_MULTI);
        // An empty packet ends an upload.
        self.wraps = sequence == u8::MAX && len > 0;
        Some((HEADER_LEN + len, is_allowed))
    }

    /// Takes bytes one at a time until the packet can be judged. Returns how many it took.
    fn judge_slowly(&mut self, input: &[u8]) -> usize {
        let mut start = std::mem::take(&mut self.start);
        for (index, byte) in input.iter().enumerate() {
            start.push(*byte);
            match self.judge(&start) {
                Some((len, true)) => {
                    self.cleared = len - start.len();
                    self.pending = start.into();
                }
                Some((len, false)) => {
                    self.discarded = len - start.len();
                    self.pending = self.refusal.clone();
                }
                None => continue,
            }
            return index + 1;
        }

        self.start = start;
        input.len()
    }
}

impl<S: AsyncWrite + Unpin> ChangeUserFilter<S> {
    fn poll_send_pending(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_write_all(&mut self.stream, cx, &mut self.pending)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ChangeUserFilter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        input: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send_pending(cx))?;

        if this.discarded > 0 {
            let len = this.discarded.min(input.len());
            this.discarded -= len;
            return Poll::Ready(Ok(len));
        }

        while this.start.is_empty()
            && let Some((len, true)) = input.get(this.cleared..).and_then(|rest| this.judge(rest))
        {
            this.cleared += len;
        }
        if this.cleared == 0 {
            return Poll::Ready(Ok(this.judge_slowly(input)));
        }

        let written = ready!(
            Pin::new(&mut this.stream).poll_write(cx, &input[..this.cleared.min(input.len())])
        )?;
        this.cleared -= written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_pending(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_pending(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ChangeUserFilter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, out)
    }
}

impl<S: SocketStream> SocketStream for ChangeUserFilter<S> {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    async fn filter(packets: &[Bytes], chunk_len: usize) -> Vec<u8> {
        let mut filter = ChangeUserFilter::new(Vec::new(), 0);
        for chunk in packets.concat().chunks(chunk_len) {
            filter.write_all(chunk).await.unwrap();
        }
        filter.flush().await.unwrap();
        filter.stream
    }

    #[tokio::test]
    async fn change_user_is_replaced_however_the_stream_is_split() {
        let query = packet::encode(0, b"\x03select 1");
        let change = packet::encode(0, b"\x11other\0\0");
        let refusal = ChangeUserFilter::new((), 0).refusal;
        for chunk_len in 1..60 {
            let sent = filter(
                &[query.clone(), change.clone(), query.clone(), change.clone()],
                chunk_len,
            )
            .await;
            assert_eq!(
                sent,
                [&query[..], &refusal, &query, &refusal].concat(),
                "{chunk_len}"
            );
        }
    }

    #[tokio::test]
    async fn upload_passes_whatever_its_packets_start_with() {
        let upload: Vec<_> = (2..=255)
            .chain(0..9)
            .map(|sequence| packet::encode(sequence, b"\x11row"))
            .collect();
        let upload = [upload, vec![packet::encode(9, b"")]].concat();
        for chunk_len in [1, 3, 7, 4_096] {
            assert_eq!(filter(&upload, chunk_len).await, upload.concat());
        }
    }
}
