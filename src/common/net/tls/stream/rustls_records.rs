//! Drives rustls's unbuffered API: during every handshake, and afterward unless the keys are extracted.

use std::io;

use bytes::{Buf, BytesMut};
use rustls::{
    client::{ClientConnectionData, UnbufferedClientConnection},
    server::{ServerConnectionData, UnbufferedServerConnection},
    unbuffered::{ConnectionState, EncodeError, UnbufferedStatus, WriteTraffic},
};

use super::{
    CiphertextBuffer,
    plaintext::PlaintextSink,
    record_codec::{MAX_PLAINTEXT_LEN, TlsProgress},
    to_io_error,
};

/// Maximum number of bytes that a record adds to its plaintext.
const MAX_RECORD_OVERHEAD: usize = 64;

/// The operations that rustls's client and server connections have in common.
pub(super) trait UnbufferedConnection {
    type Data;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data>;

    /// Whether the next call to [`Self::process`] produces ciphertext before it handles any input.
    fn has_pending_output(&self) -> bool;
}

impl UnbufferedConnection for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_pending_output(&self) -> bool {
        self.wants_write()
    }
}

impl UnbufferedConnection for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_pending_output(&self) -> bool {
        self.wants_write()
    }
}

/// Advances rustls until it waits for the peer or the application. Calls `write` once application data may be
/// sent.
pub(super) fn drive<S: UnbufferedConnection>(
    session: &mut S,
    incoming: &mut BytesMut,
    mut sink: PlaintextSink<'_, '_>,
    outgoing: &mut CiphertextBuffer,
    mut write: impl FnMut(WriteTraffic<'_, S::Data>, &mut CiphertextBuffer) -> io::Result<()>,
) -> io::Result<TlsProgress> {
    let mut ended = false;
    let mut failed = None;
    loop {
        // The alert is now queued. Processing the same input again would make rustls report a second error.
        if let Some(error) = failed.take_if(|_| !session.has_pending_output()) {
            return Err(to_io_error(error));
        }
        let UnbufferedStatus { mut discard, state } = session.process(incoming);
        let step = match state {
            Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                while let Some(record) = traffic.next_record() {
                    let record = record.map_err(to_io_error)?;
                    discard += record.discard;
                    sink.push_slice(record.payload);
                }
                None
            }
            Ok(ConnectionState::EncodeTlsData(mut data)) => {
                encode(outgoing, |buffer| data.encode(buffer))?;
                None
            }
            // Already queued, in order with all other ciphertext.
            Ok(ConnectionState::TransmitTlsData(data)) => {
                data.done();
                None
            }
            Ok(ConnectionState::PeerClosed) => {
                ended = true;
                None
            }
            Ok(ConnectionState::WriteTraffic(traffic)) => {
                write(traffic, outgoing)?;
                Some(if ended { TlsProgress::Closed } else { TlsProgress::Open })
            }
            Ok(ConnectionState::BlockedHandshake) => Some(TlsProgress::Handshaking),
            Ok(ConnectionState::Closed) => Some(TlsProgress::Closed),
            Ok(_) => return Err(io::Error::other("unexpected TLS early data")),
            // rustls produces the alert on the next call.
            Err(error) => {
                failed = Some(error);
                None
            }
        };
        incoming.advance(discard);
        if let (Some(step), None) = (step, &failed) {
            return Ok(step);
        }
    }
}

fn encode(
    outgoing: &mut CiphertextBuffer,
    mut encode: impl FnMut(&mut [u8]) -> Result<usize, EncodeError>,
) -> io::Result<()> {
    match outgoing.append_with(MAX_RECORD_OVERHEAD, &mut encode) {
        Err(EncodeError::InsufficientSize(needed)) => outgoing.append_with(needed.required_size, encode),
        other => other,
    }
    .map_err(io::Error::other)
}

pub(super) fn encrypt<Data>(
    traffic: &mut WriteTraffic<'_, Data>,
    plaintext: &[u8],
    outgoing: &mut CiphertextBuffer,
) -> io::Result<()> {
    let max_len = plaintext.len()
        + plaintext.len().div_ceil(MAX_PLAINTEXT_LEN) * MAX_RECORD_OVERHEAD
        + MAX_RECORD_OVERHEAD;
    outgoing.append_with(max_len, |buffer| traffic.encrypt(plaintext, buffer)).map_err(io::Error::other)
}

pub(super) fn close<Data>(
    mut traffic: WriteTraffic<'_, Data>,
    outgoing: &mut CiphertextBuffer,
) -> io::Result<()> {
    outgoing
        .append_with(MAX_RECORD_OVERHEAD, |buffer| traffic.queue_close_notify(buffer))
        .map_err(io::Error::other)
}
