//! A TLS stream that writes each TDS packet as a separate TLS record.
//!
//! SQL Server and Windows clients close the connection if a record ends inside a packet or holds more than
//! one. The tunnel does not preserve write boundaries, so they are restored here.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::{OverSocket, TlsPeer, TlsStream};

/// Number of bytes needed to determine a packet's length.
const HEADER: usize = 8;
/// Maximum number of packets in one write.
const AT_ONCE: usize = 16;
/// A write takes no further packet once it has this many bytes.
const ENOUGH: usize = 128 * 1024;
/// Maximum packet size, in bytes, including a MARS header. With TLS, servers negotiate at most 16 KiB, which
/// is one record.
const PACKET_MAX: usize = 66_000;
/// The first byte of an SMP header (MC-SMP), which wraps TDS packets when MARS is enabled.
const WRAPPED: u8 = 0x53;

#[derive(Debug)]
pub struct InRecords {
    stream: TlsStream,
    /// An incomplete packet, or a complete one that has not been written yet.
    held: BytesMut,
    /// Set once the data is not TDS. From then on, it is written unchanged.
    is_foreign: bool,
}

/// What a buffer starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Begins {
    Packet(usize),
    /// An incomplete packet that needs at least this many more bytes.
    Part(usize),
    Foreign,
}

pub(super) fn begins(bytes: &[u8]) -> Begins {
    let Some((header, _)) = bytes.split_first_chunk::<HEADER>() else {
        return Begins::Part(HEADER - bytes.len());
    };
    let [kind, _, high, low, rest @ ..] = *header;
    let length = match kind {
        WRAPPED => usize::try_from(u32::from_le_bytes(rest)).unwrap_or(usize::MAX),
        _ => usize::from(u16::from_be_bytes([high, low])),
    };
    match length {
        HEADER..=PACKET_MAX if length <= bytes.len() => Begins::Packet(length),
        HEADER..=PACKET_MAX => Begins::Part(length - bytes.len()),
        _ => Begins::Foreign,
    }
}

impl InRecords {
    pub(crate) fn peer(&self) -> TlsPeer {
        TlsPeer::of(&self.stream)
    }

    pub fn new(stream: TlsStream) -> Self {
        Self { stream, held: BytesMut::new(), is_foreign: false }
    }

    /// Writes the buffered packet if it is complete, or in any case if `force` is set.
    fn poll_held(&mut self, cx: &mut Context<'_>, must_go: bool) -> Poll<io::Result<()>> {
        let is_whole = matches!(begins(&self.held), Begins::Packet(_));
        if !self.held.is_empty() && (is_whole || must_go) {
            // A single packet is never written partially.
            ready!(self.stream.poll_write_apart(cx, &[IoSlice::new(&self.held)]))?;
            self.held = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl OverSocket for InRecords {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

impl AsyncRead for InRecords {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, out)
    }
}

impl AsyncWrite for InRecords {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_held(cx, this.is_foreign))?;
        if this.is_foreign {
            return Pin::new(&mut this.stream).poll_write(cx, bytes);
        }
        if this.held.is_empty() {
            let (mut slices, mut used, mut rest) = ([IoSlice::new(&[]); AT_ONCE], 0, bytes);
            while let (Some(slice), Begins::Packet(length)) = (slices.get_mut(used), begins(rest)) {
                let (packet, behind) = rest.split_at(length);
                *slice = IoSlice::new(packet);
                (used, rest) = (used + 1, behind);
                if bytes.len() - rest.len() >= ENOUGH {
                    break;
                }
            }
            if used > 0 {
                return this.stream.poll_write_apart(cx, &slices[..used]);
            }
        }
        // Buffer up to the end of the header, and then up to the end of the packet.
        let mut taken = 0;
        while let (Begins::Part(missing), true) = (begins(&this.held), taken < bytes.len()) {
            let more = missing.min(bytes.len() - taken);
            this.held.extend_from_slice(&bytes[taken..taken + more]);
            taken += more;
        }
        this.is_foreign = begins(&this.held) == Begins::Foreign;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_held(cx, this.is_foreign))?;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_held(cx, true))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}
