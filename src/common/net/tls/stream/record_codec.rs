//! Converts between plaintext and TLS records, with either rustls or Warren's record layer.

use std::io::{self, IoSlice};

use bytes::BytesMut;
use rustls::{CommonState, client::UnbufferedClientConnection, server::UnbufferedServerConnection};
use tokio::io::ReadBuf;

use super::{
    CiphertextBuffer,
    plaintext::{PlaintextQueue, PlaintextSink},
    record_layer::{KeySchedule, RecordLayer},
    rustls_records::{self, drive},
    to_io_error,
};

/// Maximum plaintext in one record, in bytes (RFC 8446, section 5.1).
pub(super) const MAX_PLAINTEXT_LEN: usize = 16 * 1024;
/// Slices smaller than this are coalesced, so that each frame header does not need its own record.
const COALESCE_THRESHOLD: usize = 4 * 1024;
/// Maximum plaintext that one write accepts, in bytes.
const MAX_WRITE_SIZE: usize = 256 * 1024;

/// The implementation that handles a connection's records. Each is boxed because it takes about a kilobyte.
pub(super) enum RecordCodec {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
    Own(Box<RecordLayer>),
    /// Extracting the keys from rustls failed.
    Failed,
}

/// The state of a connection after all received records are processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TlsProgress {
    /// The handshake needs more data from the peer.
    Handshaking,
    Open,
    /// The peer has sent `close_notify`.
    Closed,
}

impl RecordCodec {
    /// The negotiated parameters. Only available while rustls handles the records.
    pub(super) fn rustls_state(&self) -> Option<&CommonState> {
        match self {
            Self::Client(session) => Some(session),
            Self::Server(session) => Some(session),
            Self::Own(_) | Self::Failed => None,
        }
    }

    /// Switches to Warren's record layer. rustls must not hold a partial or unsent message.
    pub(super) fn switch_to_own_record_layer(&mut self) -> io::Result<()> {
        let (secrets, schedule) = match std::mem::replace(self, Self::Failed) {
            Self::Client(session) => session
                .dangerous_into_kernel_connection()
                .map(|(keys, next)| (keys, KeySchedule::Client(next))),
            Self::Server(session) => session
                .dangerous_into_kernel_connection()
                .map(|(keys, next)| (keys, KeySchedule::Server(next))),
            Self::Own(_) | Self::Failed => return Err(keys_lost_error()),
        }
        .map_err(to_io_error)?;
        *self = Self::Own(Box::new(RecordLayer::new(secrets, schedule).map_err(to_io_error)?));
        Ok(())
    }

    /// Processes all complete records in `incoming`. Plaintext goes to `out` until it is full, then to
    /// `overflow`. Protocol replies and alerts go to `outgoing`, even on failure.
    pub(super) fn decrypt(
        &mut self,
        incoming: &mut BytesMut,
        out: Option<&mut ReadBuf<'_>>,
        overflow: &mut PlaintextQueue,
        outgoing: &mut CiphertextBuffer,
    ) -> io::Result<TlsProgress> {
        let sink = PlaintextSink { out, overflow };
        match self {
            Self::Client(session) => drive(&mut **session, incoming, sink, outgoing, |_, _| Ok(())),
            Self::Server(session) => drive(&mut **session, incoming, sink, outgoing, |_, _| Ok(())),
            Self::Own(record_layer) => record_layer.decrypt(incoming, sink, outgoing).map_err(to_io_error),
            Self::Failed => Err(keys_lost_error()),
        }
    }

    /// Encrypts up to [`MAX_WRITE_SIZE`] bytes of `slices` and returns their number. With `separate_records`,
    /// no record contains bytes of two slices.
    pub(super) fn encrypt(
        &mut self,
        slices: &[IoSlice<'_>],
        separate_records: bool,
        incoming: &mut BytesMut,
        overflow: &mut PlaintextQueue,
        outgoing: &mut CiphertextBuffer,
    ) -> io::Result<usize> {
        let sink = PlaintextSink { out: None, overflow };
        let mut taken = 0;
        match self {
            Self::Client(session) => {
                drive(&mut **session, incoming, sink, outgoing, |mut traffic, outgoing| {
                    taken = coalesce_small_slices(slices, separate_records, |plaintext| {
                        rustls_records::encrypt(&mut traffic, plaintext, outgoing)
                    })?;
                    Ok(())
                })
            }
            Self::Server(session) => {
                drive(&mut **session, incoming, sink, outgoing, |mut traffic, outgoing| {
                    taken = coalesce_small_slices(slices, separate_records, |plaintext| {
                        rustls_records::encrypt(&mut traffic, plaintext, outgoing)
                    })?;
                    Ok(())
                })
            }
            Self::Own(record_layer) => {
                return coalesce_small_slices(slices, separate_records, |plaintext| {
                    record_layer.encrypt(plaintext, outgoing).map_err(to_io_error)
                });
            }
            Self::Failed => Err(keys_lost_error()),
        }?;
        Ok(taken)
    }

    /// Queues the TLS close_notify.
    pub(super) fn close(
        &mut self,
        incoming: &mut BytesMut,
        overflow: &mut PlaintextQueue,
        outgoing: &mut CiphertextBuffer,
    ) -> io::Result<()> {
        let sink = PlaintextSink { out: None, overflow };
        match self {
            Self::Client(session) => {
                drive(&mut **session, incoming, sink, outgoing, rustls_records::close).map(drop)
            }
            Self::Server(session) => {
                drive(&mut **session, incoming, sink, outgoing, rustls_records::close).map(drop)
            }
            Self::Own(record_layer) => record_layer.close(outgoing).map_err(to_io_error),
            Self::Failed => Err(keys_lost_error()),
        }
    }
}

impl std::fmt::Debug for RecordCodec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Client(_) => "Client",
            Self::Server(_) => "Server",
            Self::Own(_) => "Own",
            Self::Failed => "Failed",
        })
    }
}

/// Passes `slices` to `emit`, joining consecutive small ones unless `separate_records` is set. Returns the
/// number of bytes consumed.
fn coalesce_small_slices(
    slices: &[IoSlice<'_>],
    separate_records: bool,
    mut emit: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<usize> {
    let (mut taken, mut gathered) = (0, Vec::new());
    for slice in slices {
        let chunk = &slice[..slice.len().min(MAX_WRITE_SIZE - taken)];
        taken += chunk.len();
        if chunk.len() < COALESCE_THRESHOLD && !separate_records {
            gathered.extend_from_slice(chunk);
            if gathered.len() > MAX_PLAINTEXT_LEN - COALESCE_THRESHOLD {
                emit(&gathered)?;
                gathered.clear();
            }
        } else {
            if !gathered.is_empty() {
                emit(&gathered)?;
                gathered.clear();
            }
            emit(chunk)?;
        }
        if taken == MAX_WRITE_SIZE {
            break;
        }
    }
    if !gathered.is_empty() {
        emit(&gathered)?;
    }
    Ok(taken)
}

fn keys_lost_error() -> io::Error {
    io::Error::other("the TLS traffic keys are no longer available")
}
