//! Converts between plaintext and TLS records, with either rustls or Warren's record layer.

use std::io::{self, IoSlice};

use bytes::BytesMut;
use rustls::{CommonState, client::UnbufferedClientConnection, server::UnbufferedServerConnection};
use tokio::io::ReadBuf;

use super::{
    Outgoing, broken,
    direct::{Direct, Schedule},
    library::{self, drive},
    plain::{Plain, Sink},
};

/// Maximum plaintext in one record, in bytes (RFC 8446, section 5.1).
pub(super) const RECORD: usize = 16 * 1024;
/// Slices smaller than this are coalesced, so that each frame header does not need its own record.
const SMALL: usize = 4 * 1024;
/// Maximum plaintext that one write accepts, in bytes.
const WRITE_MAX: usize = 256 * 1024;

/// The implementation that handles a connection's records. Each is boxed because it takes about a kilobyte.
pub(super) enum Records {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
    Direct(Box<Direct>),
    /// Extracting the keys from rustls failed.
    Lost,
}

/// The state of a connection after all received records are processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The handshake needs more data from the peer.
    NeedsMore,
    Open,
    /// The peer has sent `close_notify`.
    Ended,
}

impl Records {
    /// The negotiated parameters. Only available while rustls handles the records.
    pub(super) fn state(&self) -> Option<&CommonState> {
        match self {
            Self::Client(session) => Some(session),
            Self::Server(session) => Some(session),
            Self::Direct(_) | Self::Lost => None,
        }
    }

    /// Switches to Warren's record layer. rustls must not hold a partial or unsent message.
    pub(super) fn take_keys(&mut self) -> io::Result<()> {
        let (secrets, schedule) = match std::mem::replace(self, Self::Lost) {
            Self::Client(session) => {
                session.dangerous_into_kernel_connection().map(|(keys, next)| (keys, Schedule::Client(next)))
            }
            Self::Server(session) => {
                session.dangerous_into_kernel_connection().map(|(keys, next)| (keys, Schedule::Server(next)))
            }
            Self::Direct(_) | Self::Lost => return Err(lost()),
        }
        .map_err(broken)?;
        *self = Self::Direct(Box::new(Direct::new(secrets, schedule).map_err(broken)?));
        Ok(())
    }

    /// Processes all complete records in `incoming`. Plaintext goes to `out` until it is full, then to
    /// `overflow`. Protocol replies and alerts go to `outgoing`, even on failure.
    pub(super) fn decipher(
        &mut self,
        incoming: &mut BytesMut,
        out: Option<&mut ReadBuf<'_>>,
        spare: &mut Plain,
        outgoing: &mut Outgoing,
    ) -> io::Result<Step> {
        let sink = Sink { out, spare };
        match self {
            Self::Client(session) => drive(&mut **session, incoming, sink, outgoing, |_, _| Ok(())),
            Self::Server(session) => drive(&mut **session, incoming, sink, outgoing, |_, _| Ok(())),
            Self::Direct(direct) => direct.decipher(incoming, sink, outgoing).map_err(broken),
            Self::Lost => Err(lost()),
        }
    }

    /// Encrypts up to [`MAX_WRITE_SIZE`] bytes of `slices` and returns their number. With `separate_records`,
    /// no record contains bytes of two slices.
    pub(super) fn encipher(
        &mut self,
        slices: &[IoSlice<'_>],
        apart: bool,
        incoming: &mut BytesMut,
        spare: &mut Plain,
        outgoing: &mut Outgoing,
    ) -> io::Result<usize> {
        let sink = Sink { out: None, spare };
        let mut taken = 0;
        match self {
            Self::Client(session) => {
                drive(&mut **session, incoming, sink, outgoing, |mut traffic, outgoing| {
                    taken =
                        join_small(slices, apart, |plain| library::encipher(&mut traffic, plain, outgoing))?;
                    Ok(())
                })
            }
            Self::Server(session) => {
                drive(&mut **session, incoming, sink, outgoing, |mut traffic, outgoing| {
                    taken =
                        join_small(slices, apart, |plain| library::encipher(&mut traffic, plain, outgoing))?;
                    Ok(())
                })
            }
            Self::Direct(direct) => {
                return join_small(slices, apart, |plain| direct.encipher(plain, outgoing).map_err(broken));
            }
            Self::Lost => Err(lost()),
        }?;
        Ok(taken)
    }

    /// Queues the TLS close_notify.
    pub(super) fn close(
        &mut self,
        incoming: &mut BytesMut,
        spare: &mut Plain,
        outgoing: &mut Outgoing,
    ) -> io::Result<()> {
        let sink = Sink { out: None, spare };
        match self {
            Self::Client(session) => {
                drive(&mut **session, incoming, sink, outgoing, library::close).map(drop)
            }
            Self::Server(session) => {
                drive(&mut **session, incoming, sink, outgoing, library::close).map(drop)
            }
            Self::Direct(direct) => direct.close(outgoing).map_err(broken),
            Self::Lost => Err(lost()),
        }
    }
}

impl std::fmt::Debug for Records {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Client(_) => "Client",
            Self::Server(_) => "Server",
            Self::Direct(_) => "Direct",
            Self::Lost => "Lost",
        })
    }
}

/// Passes small slices to `emit` joined together, and large ones without a copy. Returns the number of bytes.
fn join_small(
    slices: &[IoSlice<'_>],
    apart: bool,
    mut put: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<usize> {
    let (mut taken, mut gathered) = (0, Vec::new());
    for slice in slices {
        let piece = &slice[..slice.len().min(WRITE_MAX - taken)];
        taken += piece.len();
        if piece.len() < SMALL && !apart {
            gathered.extend_from_slice(piece);
            if gathered.len() > RECORD - SMALL {
                put(&gathered)?;
                gathered.clear();
            }
        } else {
            if !gathered.is_empty() {
                put(&gathered)?;
                gathered.clear();
            }
            put(piece)?;
        }
        if taken == WRITE_MAX {
            break;
        }
    }
    if !gathered.is_empty() {
        put(&gathered)?;
    }
    Ok(taken)
}

fn lost() -> io::Error {
    io::Error::other("the TLS traffic keys are no longer available")
}
