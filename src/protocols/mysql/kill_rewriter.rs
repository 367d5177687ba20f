//! A stream wrapper that replaces aliases in a client's `KILL` commands with the server's
//! connection IDs.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::{SocketStream, TlsStream};

use super::{KillCommand, KillScanner};
use crate::frontend::AliasResolver;

/// Wraps a client's stream, and replaces the connection ID alias in each `KILL` command with the
/// server's real ID. Unknown aliases and all writes pass through unchanged.
pub(super) struct KillRewriter<S> {
    stream: S,
    scanner: KillScanner,
    resolve: AliasResolver,
    /// Bytes that were read but not returned yet. At most one read and one short packet.
    buffer: BytesMut,
    /// How many leading bytes of `buffer` have been scanned.
    scanned: usize,
    /// The `KILL` command that is being held back, and the lookup of the real connection ID for its
    /// alias.
    pending: Option<(KillCommand, BoxFuture<'static, Option<u32>>)>,
}

impl<S> KillRewriter<S> {
    /// Wraps a client's stream. The next byte of `stream` must be the start of a command.
    pub(super) fn new(stream: S, resolve: AliasResolver) -> Self {
        Self {
            stream,
            scanner: KillScanner::default(),
            resolve,
            buffer: BytesMut::new(),
            scanned: 0,
            pending: None,
        }
    }

    /// Moves as many scanned bytes as fit to `out`.
    fn drain_scanned(&mut self, out: &mut ReadBuf<'_>) {
        let length = self.scanned.min(out.remaining());
        out.put_slice(&self.buffer[..length]);
        self.buffer.advance(length);
        self.scanned -= length;

        if self.buffer.is_empty() {
            // An idle session keeps no buffer.
            self.buffer = BytesMut::new();
        }
    }

    fn start_lookup(&mut self, kill: KillCommand) {
        let lookup = (self.resolve)(kill.alias);
        self.pending = Some((kill, lookup));
    }

    /// Rewrites the command that is being held back, if any, once its alias is resolved.
    fn poll_lookup(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((kill, lookup)) = &mut self.pending {
            if let Some(connection_id) = ready!(lookup.as_mut().poll(cx)) {
                kill.rewrite(&mut self.buffer, connection_id);
            }
            self.pending = None;
        }
        Poll::Ready(())
    }

    /// Returns how many of the bytes that were just read can be forwarded at once, and buffers the
    /// rest.
    fn accept_read(&mut self, read: &[u8]) -> usize {
        if !self.buffer.is_empty() {
            self.buffer.extend_from_slice(read);
            return 0;
        }

        // Usually everything is forwarded, and nothing is copied.
        let (forwarded, kill) = self.scanner.scan(read);
        self.buffer.extend_from_slice(&read[forwarded..]);
        if let Some(kill) = kill {
            self.start_lookup(kill);
        }
        forwarded
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for KillRewriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = out.filled().len();

        while out.remaining() > 0 && out.filled().len() == start {
            if this.scanned > 0 {
                this.drain_scanned(out);
                break;
            }
            ready!(this.poll_lookup(cx));

            let (scanned, kill) = this.scanner.scan(&this.buffer);
            this.scanned = scanned;
            if let Some(kill) = kill {
                this.start_lookup(kill);
                continue;
            }
            if scanned > 0 {
                continue;
            }

            ready!(Pin::new(&mut this.stream).poll_read(cx, out))?;
            let read = &out.filled()[start..];
            if !read.is_empty() {
                let forwarded = this.accept_read(read);
                out.set_filled(start + forwarded);
            } else if this.buffer.is_empty() {
                break;
            } else {
                // The stream ended inside a packet.
                this.scanned = this.buffer.len();
            }
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for KillRewriter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

impl SocketStream for KillRewriter<Box<TlsStream>> {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::mysql::encode;

    #[tokio::test]
    async fn only_known_aliases_change_and_no_byte_is_lost() {
        let stream = |first: &[u8]| {
            let unknown = encode(0, b"\x03KILL 1999999999");
            let truncated = encode(0, b"\x03SELECT").slice(..6);
            [
                encode(0, first),
                encode(0, &[3; 500]),
                unknown,
                encode(0, first),
                truncated,
            ]
            .concat()
        };
        for (write_len, read_len) in [(1, 1), (3, 4_096), (4_096, 5), (4_096, 4_096)] {
            let (mut client, gateway) = duplex(write_len);
            let resolve: AliasResolver = Box::new(|alias| {
                async move {
                    tokio::task::yield_now().await;
                    (alias == 1_234_567_890).then_some(42)
                }
                .boxed()
            });
            let mut rewriter = KillRewriter::new(gateway, resolve);
            let send = async move {
                client
                    .write_all(&stream(b"\x03KILL QUERY 1234567890"))
                    .await
                    .unwrap()
            };
            let receive = async {
                let mut received = Vec::new();
                let mut buffer = vec![0; read_len];
                while let length @ 1.. = rewriter.read(&mut buffer).await.unwrap() {
                    received.extend_from_slice(&buffer[..length]);
                }
                received
            };
            let (_, received) = tokio::join!(tokio::spawn(send), receive);
            assert_eq!(received, stream(b"\x03KILL QUERY         42"));
        }
    }
}
