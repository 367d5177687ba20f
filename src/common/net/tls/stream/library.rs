//! Drives rustls's unbuffered API: during every handshake, and afterward unless the keys are extracted.

use std::io;

use bytes::{Buf, BytesMut};
use rustls::{
    client::{ClientConnectionData, UnbufferedClientConnection},
    server::{ServerConnectionData, UnbufferedServerConnection},
    unbuffered::{ConnectionState, EncodeError, UnbufferedStatus, WriteTraffic},
};

use super::{
    Outgoing, broken,
    plain::Sink,
    records::{RECORD, Step},
};

/// Maximum number of bytes that a record adds to its plaintext.
const OVERHEAD: usize = 64;

/// The operations that rustls's client and server connections have in common.
pub(super) trait Session {
    type Data;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data>;

    /// Whether the next call to [`Self::process`] produces ciphertext before it handles any input.
    fn has_to_send(&self) -> bool;
}

impl Session for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_to_send(&self) -> bool {
        self.wants_write()
    }
}

impl Session for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
        self.process_tls_records(incoming)
    }

    fn has_to_send(&self) -> bool {
        self.wants_write()
    }
}

/// Advances rustls until it waits for the peer or the application. Calls `write` once application data may be
/// sent.
pub(super) fn drive<S: Session>(
    session: &mut S,
    incoming: &mut BytesMut,
    mut sink: Sink<'_, '_>,
    outgoing: &mut Outgoing,
    mut write: impl FnMut(WriteTraffic<'_, S::Data>, &mut Outgoing) -> io::Result<()>,
) -> io::Result<Step> {
    let mut ended = false;
    let mut failed = None;
    loop {
        // The alert is now queued. Processing the same input again would make rustls report a second error.
        if let Some(error) = failed.take_if(|_| !session.has_to_send()) {
            return Err(broken(error));
        }
        let UnbufferedStatus { mut discard, state } = session.process(incoming);
        let step = match state {
            Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                while let Some(record) = traffic.next_record() {
                    let record = record.map_err(broken)?;
                    discard += record.discard;
                    sink.put(record.payload);
                }
                None
            }
            Ok(ConnectionState::EncodeTlsData(mut data)) => {
                encode(outgoing, |room| data.encode(room))?;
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
                Some(if ended { Step::Ended } else { Step::Open })
            }
            Ok(ConnectionState::BlockedHandshake) => Some(Step::NeedsMore),
            Ok(ConnectionState::Closed) => Some(Step::Ended),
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
    outgoing: &mut Outgoing,
    mut encode: impl FnMut(&mut [u8]) -> Result<usize, EncodeError>,
) -> io::Result<()> {
    match outgoing.put(OVERHEAD, &mut encode) {
        Err(EncodeError::InsufficientSize(needed)) => outgoing.put(needed.required_size, encode),
        other => other,
    }
    .map_err(io::Error::other)
}

pub(super) fn encipher<Data>(
    traffic: &mut WriteTraffic<'_, Data>,
    plain: &[u8],
    outgoing: &mut Outgoing,
) -> io::Result<()> {
    let most = plain.len() + plain.len().div_ceil(RECORD) * OVERHEAD + OVERHEAD;
    outgoing.put(most, |room| traffic.encrypt(plain, room)).map_err(io::Error::other)
}

pub(super) fn close<Data>(mut traffic: WriteTraffic<'_, Data>, outgoing: &mut Outgoing) -> io::Result<()> {
    outgoing.put(OVERHEAD, |room| traffic.queue_close_notify(room)).map_err(io::Error::other)
}
