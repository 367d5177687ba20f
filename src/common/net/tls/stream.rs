//! A TLS stream that batches reads and writes.
//!
//! rustls implements the protocol and the cryptography, and this module does the I/O through its unbuffered
//! API. The buffered API needs two system calls per record and returns plaintext in 16 KiB chunks. Those
//! calls, and the wakeups that they cause at the peer, limit a busy tunnel. Here, one read takes up to
//! [`MAX_READ_SIZE`] bytes and one write sends a batch of records.
//!
//! Tunnels between mutually authenticated peers can also avoid rustls's copies with
//! [`TlsStream::use_own_record_layer`].

use std::{
    future::Future,
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{BufMut, BytesMut};
use rustls::{
    ClientConfig, ProtocolVersion, ServerConfig,
    client::UnbufferedClientConnection,
    server::{Acceptor, ClientHello, UnbufferedServerConnection},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
};

mod ciphertext_buffer;
mod embedded_handshake;
mod plaintext;
mod record_codec;
mod record_layer;
mod retained_buffer_limit;
mod rustls_records;
#[cfg(test)]
mod tests;

use ciphertext_buffer::CiphertextBuffer;
pub use embedded_handshake::EmbeddedHandshake;
use plaintext::PlaintextQueue;
use record_codec::{RecordCodec, TlsProgress};
use retained_buffer_limit::SharedBuffers;

use crate::transport::{SocketStream, Transport, TransportLayer};

/// Maximum size of one socket read, in bytes.
const MAX_READ_SIZE: usize = 256 * 1024;
/// Minimum size of one socket read, in bytes. It fits a whole record.
const MIN_READ_SIZE: usize = 17 * 1024;

/// A client or server TLS connection.
#[derive(Debug)]
pub struct TlsStream {
    socket: Transport,
    records: RecordCodec,
    key_extraction: KeyExtraction,
    /// Ciphertext that is not decrypted yet. Between reads, this is less than one record.
    incoming: BytesMut,
    shared_buffers: SharedBuffers,
    /// Plaintext that did not fit into the reader's buffer.
    plaintext: PlaintextQueue,
    outgoing: CiphertextBuffer,
    /// Size of the next socket read, which adapts to the traffic.
    read_size: usize,
    received_close_notify: bool,
    sent_close_notify: bool,
    local_certificate: Option<Arc<CertifiedKey>>,
}

/// Whether the traffic keys may be extracted from rustls, so that Warren's own TLS record layer can take
/// over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyExtraction {
    /// The keys may not be extracted, or have been extracted already.
    Disabled,
    Allowed,
    Requested,
}

impl KeyExtraction {
    const fn allowed_if(extraction: bool) -> Self {
        if extraction { Self::Allowed } else { Self::Disabled }
    }
}

impl TlsStream {
    /// Performs a client handshake. Has no timeout.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or with `InvalidData` wrapping a `rustls::Error`.
    pub async fn connect(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: impl Into<Transport>,
    ) -> io::Result<Self> {
        let socket = socket.into();
        let key_extraction = KeyExtraction::allowed_if(config.enable_secret_extraction);
        let session = UnbufferedClientConnection::new(config, name).map_err(to_io_error)?;
        Self::finish_handshake(RecordCodec::Client(session.into()), key_extraction, socket, BytesMut::new())
            .await
    }

    /// Performs a server handshake. Has no timeout.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or with `InvalidData` wrapping a `rustls::Error`.
    pub async fn accept(config: Arc<ServerConfig>, socket: impl Into<Transport>) -> io::Result<Self> {
        Self::accept_buffered(config, socket.into(), BytesMut::new()).await
    }

    /// Like [`Self::accept`], but selects the configuration from the ClientHello.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::accept`], and if the ClientHello is incomplete after 17 KiB.
    pub async fn accept_with_selector(
        select_config: impl FnOnce(&ClientHello<'_>) -> Arc<ServerConfig>,
        mut socket: TcpStream,
    ) -> io::Result<Self> {
        let (mut acceptor, mut read) = (Acceptor::default(), BytesMut::with_capacity(MIN_READ_SIZE));
        let (config, certificate) = loop {
            let from = read.len();
            if from >= MIN_READ_SIZE {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the TLS ClientHello is too large"));
            }
            if socket.read_buf(&mut read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut unread = &read[from..];
            while acceptor.read_tls(&mut unread)? > 0 {}
            match acceptor.accept() {
                Ok(Some(accepted)) => {
                    let config = select_config(&accepted.client_hello());
                    let certificate = config.cert_resolver.resolve(accepted.client_hello());
                    break (config, certificate);
                }
                Ok(None) => {}
                Err((error, mut alert)) => {
                    let mut alert_bytes = Vec::new();
                    alert.write_all(&mut alert_bytes)?;
                    socket.write_all(&alert_bytes).await?;
                    return Err(to_io_error(error));
                }
            }
        };
        let mut stream = Self::accept_buffered(config, socket.into(), read).await?;
        stream.local_certificate = certificate;
        Ok(stream)
    }

    /// The peer's certificate chain, leaf first. Unavailable after [`Self::use_own_record_layer`].
    pub fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.records.rustls_state()?.peer_certificates()
    }

    /// The negotiated ALPN protocol. Unavailable after [`Self::use_own_record_layer`].
    pub fn alpn_protocol(&self) -> Option<&[u8]> {
        self.records.rustls_state()?.alpn_protocol()
    }

    /// Switches from rustls to Warren's record layer after one of the next writes.
    ///
    /// Does nothing unless the connection uses TLS 1.3, the peer presented a certificate, and the TLS
    /// configuration sets `enable_secret_extraction`. Client configurations set it only if they have a
    /// certificate, so both ends are authenticated.
    pub fn use_own_record_layer(&mut self) {
        let version = self.records.rustls_state().and_then(|state| state.protocol_version());
        if self.key_extraction == KeyExtraction::Allowed
            && version == Some(ProtocolVersion::TLSv1_3)
            && self.peer_certificates().is_some()
        {
            self.key_extraction = KeyExtraction::Requested;
        }
    }

    /// Whether this connection uses, or is about to use, Warren's own TLS record layer instead of the one in
    /// rustls.
    pub fn has_own_record_layer(&self) -> bool {
        self.key_extraction == KeyExtraction::Requested || matches!(self.records, RecordCodec::Own(_))
    }

    /// Reads from the socket and appends one plaintext chunk per record to `chunks`. Appends nothing at EOF.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error, or if the peer closes without `close_notify`.
    pub fn poll_read_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut Vec<BytesMut>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_read_ready(cx))?;
        let first = chunks.len();
        self.plaintext.move_to(chunks);
        self.shared_buffers.copy_if_over_limit(&mut chunks[first..]);
        Poll::Ready(Ok(()))
    }

    /// The DER certificate that this server presented. Only available after [`Self::accept_with_selector`].
    pub fn local_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.local_certificate.as_ref()?.cert.first()
    }

    /// The underlying TCP socket, below any proxy or WebSocket.
    pub fn socket(&self) -> &TcpStream {
        self.socket.socket()
    }

    /// Whether the peer has closed its side or the connection has failed. See [`is_peer_closed`].
    pub fn is_peer_closed(&self) -> bool {
        is_peer_closed(self.socket())
    }

    async fn accept_buffered(
        config: Arc<ServerConfig>,
        socket: Transport,
        incoming: BytesMut,
    ) -> io::Result<Self> {
        let key_extraction = KeyExtraction::allowed_if(config.enable_secret_extraction);
        let session = UnbufferedServerConnection::new(config).map_err(to_io_error)?;
        Self::finish_handshake(RecordCodec::Server(session.into()), key_extraction, socket, incoming).await
    }

    /// Runs the handshake to completion. `incoming` holds bytes that were already read from the socket.
    async fn finish_handshake(
        records: RecordCodec,
        key_extraction: KeyExtraction,
        socket: Transport,
        incoming: BytesMut,
    ) -> io::Result<Self> {
        let mut stream = Self {
            socket,
            records,
            key_extraction,
            incoming,
            shared_buffers: SharedBuffers::default(),
            plaintext: PlaintextQueue::default(),
            outgoing: CiphertextBuffer::default(),
            read_size: MIN_READ_SIZE,
            received_close_notify: false,
            sent_close_notify: false,
            local_certificate: None,
        };
        std::future::poll_fn(|cx| stream.poll_handshake(cx)).await?;
        // Release the handshake's buffer, which is much larger than an idle connection needs.
        stream.outgoing = CiphertextBuffer::default();
        Ok(stream)
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let step = self.decrypt(None);
            // Send even after an error, so that the peer receives the alert.
            let sent = ready!(self.poll_send(cx));
            match step? {
                TlsProgress::Handshaking => sent?,
                TlsProgress::Open => return Poll::Ready(sent),
                TlsProgress::Closed => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            }
            if ready!(self.poll_receive(cx, MIN_READ_SIZE))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Reads ciphertext from the socket. Returns the number of bytes read, or 0 at EOF.
    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<io::Result<usize>> {
        self.shared_buffers.release_unreferenced();
        if self.incoming.is_empty() && self.socket.poll_read_ready(cx)?.is_pending() {
            // An idle connection holds no buffer.
            self.shared_buffers.replace_buffer(&mut self.incoming, 0);
            return Poll::Pending;
        }
        let read_size = self.read_size.min(wanted.max(MIN_READ_SIZE));
        // Readers may still reference the front of the buffer. Use its tail while that is worth a system
        // call.
        let spare = self.incoming.capacity() - self.incoming.len();
        if !self.incoming.try_reclaim(read_size) && spare < read_size / 2 {
            self.shared_buffers.replace_buffer(&mut self.incoming, read_size);
        }
        let read_size = read_size.min(self.incoming.capacity() - self.incoming.len());
        let mut bytes = (&mut self.incoming).limit(read_size);
        // After a short `read_buf`, tokio knows that the socket is empty, which saves a system call.
        let count = ready!(pin!(self.socket.read_buf(&mut bytes)).poll(cx))?;
        if count == read_size {
            self.read_size = (self.read_size * 2).min(MAX_READ_SIZE);
        } else if count < self.read_size / 4 {
            self.read_size = (self.read_size / 2).max(MIN_READ_SIZE);
        }
        Poll::Ready(Ok(count))
    }

    /// Reads once from the socket, and decrypts into `out` until it is full.
    fn poll_read_and_decrypt(
        &mut self,
        cx: &mut Context<'_>,
        out: Option<&mut ReadBuf<'_>>,
    ) -> Poll<io::Result<()>> {
        if ready!(self.poll_receive(cx, out.as_ref().map_or(MAX_READ_SIZE, |out| out.remaining())))? == 0 {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the peer closed the connection without sending TLS close_notify",
            )));
        }
        let decrypted = self.decrypt(out);
        // Try to send alerts and key updates now. Otherwise, the next write sends them.
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(decrypted.map(drop))
    }

    /// Decrypts all complete records. Plaintext that does not fit into `out` is queued.
    fn decrypt(&mut self, out: Option<&mut ReadBuf<'_>>) -> io::Result<TlsProgress> {
        let step = self.records.decrypt(&mut self.incoming, out, &mut self.plaintext, &mut self.outgoing)?;
        if self.incoming.is_empty() && self.incoming.capacity() > 2 * self.read_size {
            // Release a buffer that grew during a burst.
            self.shared_buffers.replace_buffer(&mut self.incoming, 0);
        }
        self.received_close_notify |= step == TlsProgress::Closed;
        Ok(step)
    }

    /// Writes all pending ciphertext to the socket.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            let Poll::Ready(count) = Pin::new(&mut self.socket).poll_write(cx, self.outgoing.bytes())? else {
                self.outgoing.shrink_while_blocked();
                return Poll::Pending;
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.outgoing.mark_sent(count);
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    /// Like a vectored write, but never combines two slices in one record. Some peers require one packet per
    /// record. Accepts at most 256 KiB per call.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error.
    pub fn poll_write_separate_records(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_encrypt(cx, slices, true)
    }

    /// Flushes pending ciphertext, then encrypts `slices`. Returns the number of plaintext bytes accepted.
    fn poll_encrypt(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
        separate_records: bool,
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let taken = self.records.encrypt(
            slices,
            separate_records,
            &mut self.incoming,
            &mut self.plaintext,
            &mut self.outgoing,
        )?;
        // Only now is rustls certain to have nothing buffered: it defers its reply to a KeyUpdate until data
        // is written.
        if self.key_extraction == KeyExtraction::Requested && taken > 0 && self.incoming.is_empty() {
            self.key_extraction = KeyExtraction::Disabled;
            self.records.switch_to_own_record_layer()?;
        }
        // The next write or flush sends whatever the socket does not accept now.
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(taken))
    }
}

impl Drop for TlsStream {
    /// Counts the current read buffer toward the shared buffer limit if readers still reference it.
    fn drop(&mut self) {
        self.plaintext = PlaintextQueue::default();
        self.shared_buffers.replace_buffer(&mut self.incoming, 0);
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if out.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let filled = out.filled().len();
        this.plaintext.copy_to(out);
        while out.filled().len() == filled && !this.received_close_notify {
            ready!(this.poll_read_and_decrypt(cx, Some(out)))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_encrypt(cx, &[IoSlice::new(bytes)], false)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_encrypt(cx, slices, false)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !std::mem::replace(&mut this.sent_close_notify, true) {
            this.records.close(&mut this.incoming, &mut this.plaintext, &mut this.outgoing)?;
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.socket).poll_shutdown(cx)
    }
}

impl TransportLayer for TlsStream {
    #[inline]
    fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.plaintext.is_empty() && !self.received_close_notify {
            ready!(self.poll_read_and_decrypt(cx, None))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl SocketStream for TlsStream {
    fn socket(&self) -> &TcpStream {
        Self::socket(self)
    }
}

/// Whether the peer has closed its side or the connection has failed. Makes one system call and reads
/// nothing.
#[cfg(target_os = "linux")]
pub fn is_peer_closed(socket: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let closed_flags = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut poll_fds = [PollFd::new(socket, PollFlags::RDHUP)];
    matches!(poll(&mut poll_fds, Some(&Timespec::default())), Ok(1..))
        && poll_fds[0].revents().intersects(closed_flags)
}

/// Whether the peer has closed its side or the connection has failed. Peeks at the next byte, so unlike on
/// Linux, a close is not detected while unread data precedes it.
#[cfg(not(target_os = "linux"))]
pub fn is_peer_closed(socket: &TcpStream) -> bool {
    let mut byte = [std::mem::MaybeUninit::uninit()];
    match socket2::SockRef::from(socket).peek(&mut byte) {
        Ok(count) => count == 0,
        Err(error) => !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted),
    }
}

fn to_io_error(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
