//! Stream wrappers for a bound session. They follow message boundaries and copy all but a few types
//! of message.
//!
//! **Binds** never reach the directory. It would log a token as a wrong password, and guessed
//! passwords could lock any account. The gateway removes the credentials from each bind
//! ([`RebindFilter`]), and the agent answers it ([`DirectoryFilter`]). A bind with the session's
//! token succeeds. Any other bind fails and ends the session, because the connection cannot return
//! to the anonymous state (RFC 4511, section 4.2.1).
//!
//! **Writes** are answered by the agent too, if the account's policy is read-only.
//!
//! **Search references** never reach the client. They name servers in the site's network, and
//! clients that try to follow them hang or fail.

use std::{
    fmt, io,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use aws_lc_rs::digest::{Digest, SHA256, digest};
use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::SocketStream;

use super::codec::{
    self, CodecError, LdapRequest, MAX_MESSAGE_LEN, MessagePrefix, operation, result_code,
};
use crate::stream::poll_write_all;

/// An empty `SEQUENCE`. The gateway sends it in place of a malformed request, so that the agent
/// reports the error.
const MALFORMED_MESSAGE: [u8; 2] = [0x30, 0];
/// Maximum size in bytes of the agent's own responses that the client has not read yet.
const MAX_QUEUED_RESPONSE_BYTES: usize = 64 * 1024;

/// Separates some types of message from a byte stream. Other messages pass through without being
/// buffered.
struct MessageSplitter {
    /// Takes the number of a message's operation.
    is_intercepted: fn(u8) -> bool,
    /// Bytes that have been received but not yet processed.
    input: BytesMut,
    /// The number of bytes left in the message that is passing through.
    remaining: usize,
}

impl MessageSplitter {
    fn new(is_intercepted: fn(u8) -> bool) -> Self {
        Self {
            is_intercepted,
            input: BytesMut::new(),
            remaining: 0,
        }
    }

    /// Moves input to `output` up to the next intercepted message, and returns that message.
    /// Returns `None` if it needs more input.
    fn next_intercepted(&mut self, output: &mut BytesMut) -> Result<Option<BytesMut>, CodecError> {
        loop {
            if !self.finish_message(output) {
                return Ok(None);
            }
            let Some(prefix) = MessagePrefix::parse(&self.input)? else {
                return Ok(None);
            };

            if !(self.is_intercepted)(prefix.operation) {
                self.remaining = prefix.len;
            } else if prefix.len > MAX_MESSAGE_LEN {
                return Err(CodecError::TooLong);
            } else if self.input.len() < prefix.len {
                return Ok(None);
            } else {
                return Ok(Some(self.input.split_to(prefix.len)));
            }
        }
    }

    /// Moves the rest of the current message to `output`. Returns whether `output` now ends between
    /// two messages.
    fn finish_message(&mut self, output: &mut BytesMut) -> bool {
        let len = self.remaining.min(self.input.len());
        output.extend_from_slice(&self.input[..len]);
        self.input.advance(len);
        self.remaining -= len;
        self.remaining == 0
    }

    /// Reads more input, using the free space of `scratch` as a buffer. Returns `false` at the end
    /// of the stream.
    fn poll_fill(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        scratch: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let start = scratch.filled().len();
        ready!(Pin::new(stream).poll_read(cx, scratch))?;
        self.input.extend_from_slice(&scratch.filled()[start..]);
        let has_read = scratch.filled().len() > start;
        scratch.set_filled(start);
        Poll::Ready(Ok(has_read))
    }
}

fn move_to_read_buf(source: &mut BytesMut, out: &mut ReadBuf<'_>) {
    let len = source.len().min(out.remaining());
    out.put_slice(&source[..len]);
    source.advance(len);
}

/// Wraps a client's connection at the gateway, and strips the credentials from any further bind
/// requests that the client sends.
pub struct RebindFilter<S> {
    stream: S,
    token_digest: Digest,
    requests: MessageSplitter,
    to_agent: BytesMut,
    /// Set after a malformed request. All further input is discarded.
    has_failed: bool,
}

impl<S> RebindFilter<S> {
    /// Wraps the connection of a client that has bound with `token`.
    pub fn new(stream: S, token: &str) -> Self {
        Self {
            stream,
            token_digest: digest(&SHA256, token.as_bytes()),
            requests: MessageSplitter::new(|number| number == operation::BIND_REQUEST),
            to_agent: BytesMut::new(),
            has_failed: false,
        }
    }

    fn filter_requests(&mut self) -> Result<(), CodecError> {
        while let Some(message) = self.requests.next_intercepted(&mut self.to_agent)? {
            let (id, LdapRequest::Bind(bind)) = codec::decode_request(&message)? else {
                return Err(CodecError::Malformed);
            };

            let has_token = bind.password.is_some_and(|password| {
                digest(&SHA256, password).as_ref() == self.token_digest.as_ref()
            });
            // The agent accepts only an anonymous bind.
            let name: &[u8] = if has_token { b"" } else { b"rejected" };

            self.to_agent
                .extend_from_slice(&codec::encode_bind(id, name, b""));
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RebindFilter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.to_agent.is_empty()
            && ready!(this.requests.poll_fill(&mut this.stream, cx, out))?
        {
            if this.has_failed {
                this.requests.input.clear();
            } else if this.filter_requests().is_err() {
                this.has_failed = true;
                this.to_agent.extend_from_slice(&MALFORMED_MESSAGE);
            }
        }
        move_to_read_buf(&mut this.to_agent, out);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RebindFilter<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: SocketStream> SocketStream for RebindFilter<S> {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

impl<S> fmt::Debug for RebindFilter<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RebindFilter").finish_non_exhaustive()
    }
}

/// Wraps an agent's authenticated connection to a directory server. It answers the client's further
/// bind requests itself, and drops search references from the server's responses. Writes are
/// buffered until the next flush.
pub struct DirectoryFilter<S> {
    stream: S,
    requests: MessageSplitter,
    responses: MessageSplitter,
    to_directory: BytesMut,
    to_client: BytesMut,
    /// The agent's own responses, which wait for a gap between two of the directory's messages.
    own_responses: BytesMut,
    /// Set after a failed bind or a malformed request. Further requests are discarded, and reading
    /// ends after `own_responses`.
    is_closing: bool,
    read_waker: Option<Waker>,
}

impl<S> DirectoryFilter<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            requests: MessageSplitter::new(|number| number == operation::BIND_REQUEST),
            responses: MessageSplitter::new(|number| number == operation::SEARCH_RESULT_REFERENCE),
            to_directory: BytesMut::new(),
            to_client: BytesMut::new(),
            own_responses: BytesMut::new(),
            is_closing: false,
            read_waker: None,
        }
    }

    /// Like [`Self::new`], but also refuses every operation that is not known to leave the
    /// directory unchanged.
    pub fn read_only(stream: S) -> Self {
        use operation::{ABANDON_REQUEST, COMPARE_REQUEST, SEARCH_REQUEST, UNBIND_REQUEST};

        Self {
            requests: MessageSplitter::new(|number| {
                !matches!(
                    number,
                    SEARCH_REQUEST | COMPARE_REQUEST | ABANDON_REQUEST | UNBIND_REQUEST
                )
            }),
            ..Self::new(stream)
        }
    }

    fn filter_requests(&mut self) -> Result<(), CodecError> {
        while !self.is_closing
            && let Some(message) = self.requests.next_intercepted(&mut self.to_directory)?
        {
            let (id, request) = codec::decode_request(&message)?;
            let response = match request {
                LdapRequest::Bind(bind) if bind.is_anonymous() => {
                    codec::encode_bind_result(id, result_code::SUCCESS, "")
                }
                LdapRequest::Bind(_) => {
                    self.is_closing = true;
                    let diagnostic = "cannot bind with other credentials on this connection";
                    codec::encode_bind_result(id, result_code::INVALID_CREDENTIALS, diagnostic)
                }
                LdapRequest::WhoAmI => {
                    self.to_directory
                        .extend_from_slice(&codec::encode_extended_request(
                            id,
                            codec::WHO_AM_I_OID,
                        ));
                    continue;
                }
                other => {
                    let response = match other {
                        LdapRequest::Other { response } => response,
                        _ => operation::EXTENDED_RESPONSE,
                    };
                    let diagnostic = "the site allows this account only to read";
                    codec::encode_result(
                        id,
                        response,
                        result_code::INSUFFICIENT_ACCESS_RIGHTS,
                        diagnostic,
                    )
                }
            };

            self.own_responses.extend_from_slice(&response);
        }
        Ok(())
    }

    fn filter_responses(&mut self) -> Result<(), CodecError> {
        if self.responses.finish_message(&mut self.to_client) {
            self.to_client.extend_from_slice(&self.own_responses);
            self.own_responses.clear();
        }

        // The intercepted messages are search references, which are dropped.
        while !self.is_closing {
            if self
                .responses
                .next_intercepted(&mut self.to_client)?
                .is_none()
            {
                break;
            }
        }
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> DirectoryFilter<S> {
    fn poll_send_requests(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_write_all(&mut self.stream, cx, &mut self.to_directory)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DirectoryFilter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.to_client.is_empty() {
            this.filter_responses()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            if !this.to_client.is_empty() || (this.is_closing && this.responses.remaining == 0) {
                break;
            }
            this.read_waker = Some(cx.waker().clone());
            if !ready!(this.responses.poll_fill(&mut this.stream, cx, out))? {
                break;
            }
        }
        move_to_read_buf(&mut this.to_client, out);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for DirectoryFilter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send_requests(cx))?;
        if this.is_closing {
            return Poll::Ready(Ok(bytes.len()));
        }
        if this.own_responses.len() > MAX_QUEUED_RESPONSE_BYTES {
            return Poll::Ready(Err(io::Error::other(
                "the client does not read the responses to its binds",
            )));
        }

        this.requests.input.extend_from_slice(bytes);
        if let Err(error) = this.filter_requests() {
            this.own_responses
                .extend_from_slice(&codec::encode_disconnection_notice(&error));
            this.is_closing = true;
        }

        if !this.own_responses.is_empty()
            && let Some(waker) = this.read_waker.take()
        {
            waker.wake();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_requests(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_requests(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: SocketStream> SocketStream for DirectoryFilter<S> {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

impl<S> fmt::Debug for DirectoryFilter<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirectoryFilter").finish_non_exhaustive()
    }
}
