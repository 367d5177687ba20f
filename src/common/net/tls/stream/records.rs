//! Converts between plaintext and records: by rustls, or directly with the keys that it has agreed on.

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

/// Plaintext of one record.
pub(super) const RECORD: usize = 16 * 1024;
/// Smaller slices are joined, so that headers do not cost a record each.
const SMALL: usize = 4 * 1024;
/// Plaintext taken by one write.
const WRITE_MAX: usize = 256 * 1024;

/// The TLS session of a client or a server. Each takes about a kilobyte, which is not to be copied with the stream.
pub(super) enum Records {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
    Direct(Box<Direct>),
    /// rustls did not give its keys.
    Lost,
}

/// State of a connection after all received records are handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The handshake waits for the peer.
    NeedsMore,
    Open,
    /// The peer sends nothing more.
    Ended,
}

impl Records {
    /// The result of the handshake, as long as rustls handles the records.
    pub(super) fn state(&self) -> Option<&CommonState> {
        match self {
            Self::Client(session) => Some(session),
            Self::Server(session) => Some(session),
            Self::Direct(_) | Self::Lost => None,
        }
    }

    /// Takes the keys from rustls, which must hold neither a part of a message nor an unsent one.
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

    /// Handles all complete records in `incoming`. Plaintext goes to `out` as long as it has room, then to
    /// `spare`. Answers of the protocol go to `outgoing`, also when this fails.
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

    /// Makes records of the first bytes of `slices`, at most [`WRITE_MAX`]. Returns their count. No record holds bytes of two slices
    /// if they are to stay `apart`.
    pub(super) fn encipher(
        &mut self,
        (slices, apart): (&[IoSlice<'_>], bool),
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

/// Gives `put` small slices joined, and large ones without a copy. Returns the count of bytes.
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
