//! A TLS stream over TCP that batches reads and writes.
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

mod direct;
mod handshake;
mod lent;
mod library;
mod outgoing;
mod plain;
mod records;
#[cfg(test)]
mod tests;

pub use handshake::Handshake;
use lent::Lent;
use outgoing::Outgoing;
use plain::Plain;
use records::{Records, Step};

/// Maximum size of one socket read, in bytes.
const READ_MAX: usize = 256 * 1024;
/// Minimum size of one socket read, in bytes. It fits a whole record.
const READ_MIN: usize = 17 * 1024;

/// A client or server TLS connection.
#[derive(Debug)]
pub struct TlsStream {
    socket: TcpStream,
    records: Records,
    keys: Keys,
    /// Ciphertext that is not decrypted yet. Between reads, this is less than one record.
    incoming: BytesMut,
    lent: Lent,
    /// Plaintext that did not fit into the reader's buffer.
    plain: Plain,
    outgoing: Outgoing,
    /// Size of the next socket read, which adapts to the traffic.
    room: usize,
    ended: bool,
    said_close: bool,
    shown: Option<Arc<CertifiedKey>>,
}

/// Whether the traffic keys are to be extracted from rustls for Warren's record layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keys {
    /// Not allowed, or already done.
    Fixed,
    Allowed,
    Wanted,
}

impl Keys {
    const fn allowed_if(extraction: bool) -> Self {
        if extraction { Self::Allowed } else { Self::Fixed }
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
        socket: TcpStream,
    ) -> io::Result<Self> {
        let keys = Keys::allowed_if(config.enable_secret_extraction);
        let session = UnbufferedClientConnection::new(config, name).map_err(broken)?;
        Self::go_on(Records::Client(session.into()), keys, socket, BytesMut::new()).await
    }

    /// Performs a server handshake. Has no timeout.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or with `InvalidData` wrapping a `rustls::Error`.
    pub async fn accept(config: Arc<ServerConfig>, socket: TcpStream) -> io::Result<Self> {
        Self::serve(config, socket, BytesMut::new()).await
    }

    /// Like [`Self::accept`], but selects the configuration from the ClientHello.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::accept`], and if the ClientHello is incomplete after 17 KiB.
    pub async fn accept_by(
        choose: impl FnOnce(&ClientHello<'_>) -> Arc<ServerConfig>,
        mut socket: TcpStream,
    ) -> io::Result<Self> {
        let (mut acceptor, mut read) = (Acceptor::default(), BytesMut::with_capacity(READ_MIN));
        let (config, shown) = loop {
            let from = read.len();
            if from >= READ_MIN {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the TLS ClientHello is too large"));
            }
            if socket.read_buf(&mut read).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut fresh = &read[from..];
            while acceptor.read_tls(&mut fresh)? > 0 {}
            match acceptor.accept() {
                Ok(Some(accepted)) => {
                    let config = choose(&accepted.client_hello());
                    let shown = config.cert_resolver.resolve(accepted.client_hello());
                    break (config, shown);
                }
                Ok(None) => {}
                Err((error, mut alert)) => {
                    let mut told = Vec::new();
                    alert.write_all(&mut told)?;
                    socket.write_all(&told).await?;
                    return Err(broken(error));
                }
            }
        };
        let mut stream = Self::serve(config, socket, read).await?;
        stream.shown = shown;
        Ok(stream)
    }

    /// The peer's certificate chain, leaf first. Unavailable after [`Self::use_own_record_layer`].
    pub fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.records.state()?.peer_certificates()
    }

    /// The negotiated ALPN protocol. Unavailable after [`Self::use_own_record_layer`].
    pub fn alpn_protocol(&self) -> Option<&[u8]> {
        self.records.state()?.alpn_protocol()
    }

    /// Switches from rustls to Warren's record layer after one of the next writes.
    ///
    /// Does nothing unless the connection uses TLS 1.3, the peer presented a certificate, and the TLS
    /// configuration sets `enable_secret_extraction`. Client configurations set it only if they have a
    /// certificate, so both ends are authenticated.
    pub fn use_own_record_layer(&mut self) {
        let version = self.records.state().and_then(|state| state.protocol_version());
        if self.keys == Keys::Allowed
            && version == Some(ProtocolVersion::TLSv1_3)
            && self.peer_certificates().is_some()
        {
            self.keys = Keys::Wanted;
        }
    }

    /// Whether Warren's record layer protects this connection, or is about to.
    pub fn has_own_record_layer(&self) -> bool {
        self.keys == Keys::Wanted || matches!(self.records, Records::Direct(_))
    }

    /// Reads from the socket and appends one plaintext chunk per record to `chunks`. Appends nothing at EOF.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error, or if the peer closes without `close_notify`.
    pub fn poll_pieces(&mut self, cx: &mut Context<'_>, pieces: &mut Vec<BytesMut>) -> Poll<io::Result<()>> {
        while self.plain.is_empty() && !self.ended {
            ready!(self.poll_more(cx, None))?;
        }
        let first = pieces.len();
        self.plain.move_to(pieces);
        self.lent.limit(&mut pieces[first..]);
        Poll::Ready(Ok(()))
    }

    /// The DER certificate that this server presented. Only available after [`Self::accept_with_selector`].
    pub fn shown(&self) -> Option<&CertificateDer<'static>> {
        self.shown.as_ref()?.cert.first()
    }

    /// The underlying TCP socket.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Whether the peer has closed its side or the connection has failed. See [`is_peer_closed`].
    pub fn has_ended(&self) -> bool {
        has_ended(&self.socket)
    }

    async fn serve(config: Arc<ServerConfig>, socket: TcpStream, incoming: BytesMut) -> io::Result<Self> {
        let keys = Keys::allowed_if(config.enable_secret_extraction);
        let session = UnbufferedServerConnection::new(config).map_err(broken)?;
        Self::go_on(Records::Server(session.into()), keys, socket, incoming).await
    }

    /// `incoming` holds handshake bytes that were already read from the socket.
    async fn go_on(records: Records, keys: Keys, socket: TcpStream, incoming: BytesMut) -> io::Result<Self> {
        let mut stream = Self {
            socket,
            records,
            keys,
            incoming,
            lent: Lent::default(),
            plain: Plain::default(),
            outgoing: Outgoing::default(),
            room: READ_MIN,
            ended: false,
            said_close: false,
            shown: None,
        };
        std::future::poll_fn(|cx| stream.poll_handshake(cx)).await?;
        // Release the handshake's buffer, which is much larger than an idle connection needs.
        stream.outgoing = Outgoing::default();
        Ok(stream)
    }

    fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let step = self.decipher(None);
            // Send even after an error, so that the peer receives the alert.
            let sent = ready!(self.poll_send(cx));
            match step? {
                Step::NeedsMore => sent?,
                Step::Open => return Poll::Ready(sent),
                Step::Ended => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            }
            if ready!(self.poll_receive(cx, READ_MIN))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Reads ciphertext from the socket. Returns the number of bytes read, or 0 at EOF.
    fn poll_receive(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<io::Result<usize>> {
        self.lent.collect();
        if self.incoming.is_empty() && self.socket.poll_read_ready(cx)?.is_pending() {
            // An idle connection holds no buffer.
            self.lent.renew(&mut self.incoming, 0);
            return Poll::Pending;
        }
        let room = self.room.min(wanted.max(READ_MIN));
        // Readers may still reference the front of the buffer. Use its tail while that is worth a system
        // call.
        let left = self.incoming.capacity() - self.incoming.len();
        if !self.incoming.try_reclaim(room) && left < room / 2 {
            self.lent.renew(&mut self.incoming, room);
        }
        let room = room.min(self.incoming.capacity() - self.incoming.len());
        let mut bytes = (&mut self.incoming).limit(room);
        // After a short `read_buf`, tokio knows that the socket is empty, which saves a system call.
        let count = ready!(pin!(self.socket.read_buf(&mut bytes)).poll(cx))?;
        if count == room {
            self.room = (self.room * 2).min(READ_MAX);
        } else if count < self.room / 4 {
            self.room = (self.room / 2).max(READ_MIN);
        }
        Poll::Ready(Ok(count))
    }

    /// Reads once from the socket, and decrypts into `out` until it is full.
    fn poll_more(&mut self, cx: &mut Context<'_>, out: Option<&mut ReadBuf<'_>>) -> Poll<io::Result<()>> {
        if ready!(self.poll_receive(cx, out.as_ref().map_or(READ_MAX, |out| out.remaining())))? == 0 {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the peer closed the connection without sending TLS close_notify",
            )));
        }
        let deciphered = self.decipher(out);
        // Try to send alerts and key updates now. Otherwise, the next write sends them.
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(deciphered.map(drop))
    }

    /// Decrypts all complete records. Plaintext that does not fit into `out` is queued.
    fn decipher(&mut self, out: Option<&mut ReadBuf<'_>>) -> io::Result<Step> {
        let step = self.records.decipher(&mut self.incoming, out, &mut self.plain, &mut self.outgoing)?;
        if self.incoming.is_empty() && self.incoming.capacity() > 2 * self.room {
            // Release a buffer that grew during a burst.
            self.lent.renew(&mut self.incoming, 0);
        }
        self.ended |= step == Step::Ended;
        Ok(step)
    }

    /// Writes all pending ciphertext to the socket.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            let Poll::Ready(count) = Pin::new(&mut self.socket).poll_write(cx, self.outgoing.bytes())? else {
                self.outgoing.wait();
                return Poll::Pending;
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.outgoing.sent(count);
        }
        Poll::Ready(Ok(()))
    }

    /// Like a vectored write, but never combines two slices in one record. Some peers require one packet per
    /// record. Accepts at most 256 KiB per call.
    ///
    /// # Errors
    ///
    /// Fails on an I/O or TLS error.
    pub fn poll_write_apart(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_encipher(cx, slices, true)
    }

    /// Flushes pending ciphertext, then encrypts `slices`. Returns the number of plaintext bytes accepted.
    fn poll_encipher(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
        separate_records: bool,
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let taken = self.records.encipher(
            slices,
            separate_records,
            &mut self.incoming,
            &mut self.plain,
            &mut self.outgoing,
        )?;
        // Only now is rustls certain to have nothing buffered: it defers its reply to a KeyUpdate until data
        // is written.
        if self.keys == Keys::Wanted && taken > 0 && self.incoming.is_empty() {
            self.keys = Keys::Fixed;
            self.records.take_keys()?;
        }
        // The next write or flush sends whatever the socket does not accept now.
        if let Poll::Ready(Err(error)) = self.poll_send(cx) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(taken))
    }
}

impl Drop for TlsStream {
    /// Accounts for the last read buffer, which readers may still reference.
    fn drop(&mut self) {
        self.plain = Plain::default();
        self.lent.renew(&mut self.incoming, 0);
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if out.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let filled = out.filled().len();
        this.plain.copy_to(out);
        while out.filled().len() == filled && !this.ended {
            ready!(this.poll_more(cx, Some(out)))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll_encipher(cx, &[IoSlice::new(bytes)], false)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_encipher(cx, slices, false)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_send(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !std::mem::replace(&mut this.said_close, true) {
            this.records.close(&mut this.incoming, &mut this.plain, &mut this.outgoing)?;
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.socket).poll_shutdown(cx)
    }
}

/// A byte stream that is layered on a TCP socket.
pub trait OverSocket: AsyncRead + AsyncWrite + Unpin {
    /// The underlying TCP socket.
    fn socket(&self) -> &TcpStream;
}

impl OverSocket for TlsStream {
    fn socket(&self) -> &TcpStream {
        Self::socket(self)
    }
}

/// Whether the peer has closed its side or the connection has failed. Makes one system call and reads
/// nothing.
#[cfg(target_os = "linux")]
pub fn has_ended(socket: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let ends = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut asked = [PollFd::new(socket, PollFlags::RDHUP)];
    matches!(poll(&mut asked, Some(&Timespec::default())), Ok(1..)) && asked[0].revents().intersects(ends)
}

/// Whether the peer has closed its side or the connection has failed. Peeks at the next byte, so unlike on
/// Linux, a close is not detected while unread data precedes it.
#[cfg(not(target_os = "linux"))]
pub fn has_ended(socket: &TcpStream) -> bool {
    let mut byte = [std::mem::MaybeUninit::uninit()];
    match socket2::SockRef::from(socket).peek(&mut byte) {
        Ok(count) => count == 0,
        Err(error) => !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted),
    }
}

fn broken(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
