//! Warren's sans-I/O TLS 1.3 record layer (RFC 8446, sections 4.6, 5 and 6), for use after the handshake.
//!
//! rustls 0.23 copies each byte twice in each direction. Its kernel TLS API instead exports the traffic keys
//! and derives their successors. This module takes the kernel's role: it encrypts straight from a session's
//! buffer into the socket's, and decrypts in place.

use bytes::BytesMut;
use rustls::{
    AlertDescription, ContentType, Error, ExtractedSecrets, HandshakeType, InvalidMessage, PeerMisbehaved,
    client::ClientConnectionData, kernel::KernelConnection, server::ServerConnectionData,
};

use super::{
    CiphertextBuffer,
    plaintext::PlaintextSink,
    record_codec::{MAX_PLAINTEXT_LEN, TlsProgress},
};

mod key;
#[cfg(test)]
mod tests;

use key::TrafficKey;

/// Records sent with one key before a key update. This is half of rustls's limit for AES-GCM.
const MAX_RECORDS_PER_KEY: u64 = 1 << 23;
/// Maximum number of consecutive records without application data. Normal peers send only a few session
/// tickets and an occasional KeyUpdate.
const MAX_EMPTY_RECORDS: u32 = 64;
/// Maximum size of a post-handshake message, in bytes.
const MAX_HANDSHAKE_MESSAGE_SIZE: usize = 0xffff;
/// An encoded KeyUpdate message with `update_not_requested`.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// The part of rustls that derives the next traffic keys.
pub(super) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

pub(super) struct RecordLayer {
    schedule: KeySchedule,
    send_key: TrafficKey,
    receive_key: TrafficKey,
    /// The send key is updated once it has encrypted this many records.
    key_update_at: u64,
    /// The start of a handshake message that spans several records.
    partial_handshake: Vec<u8>,
    /// The number of records received without application data. It resets when either side sends application
    /// data.
    empty_records: u32,
    received_close_notify: bool,
    /// The first error. All later reads and writes fail with it.
    failed: Option<Error>,
}

impl RecordLayer {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        Ok(Self {
            schedule,
            send_key: TrafficKey::new(secrets.tx)?,
            receive_key: TrafficKey::new(secrets.rx)?,
            key_update_at: MAX_RECORDS_PER_KEY,
            partial_handshake: Vec::new(),
            empty_records: 0,
            received_close_notify: false,
            failed: None,
        })
    }

    /// Processes all complete records in `incoming`. On an error, queues the alert for the peer in
    /// `outgoing`.
    pub(super) fn decrypt(
        &mut self,
        incoming: &mut BytesMut,
        sink: PlaintextSink<'_, '_>,
        outgoing: &mut CiphertextBuffer,
    ) -> Result<TlsProgress, Error> {
        self.check_not_failed()?;
        self.read_records(incoming, sink).or_else(|error| {
            self.failed = Some(error.clone());
            if let Some(alert) = alert_for(&error) {
                self.send_key.seal(ContentType::Alert, &[FATAL, alert.into()], outgoing)?;
            }
            Err(error)
        })
    }

    pub(super) fn encrypt(&mut self, plaintext: &[u8], outgoing: &mut CiphertextBuffer) -> Result<(), Error> {
        self.check_not_failed()?;
        self.empty_records = 0;
        self.write_records(plaintext, outgoing).inspect_err(|error| self.failed = Some(error.clone()))
    }

    pub(super) fn close(&mut self, outgoing: &mut CiphertextBuffer) -> Result<(), Error> {
        self.check_not_failed()?;
        self.send_key.seal(ContentType::Alert, &[WARNING, AlertDescription::CloseNotify.into()], outgoing)
    }

    fn check_not_failed(&self) -> Result<(), Error> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn write_records(&mut self, plaintext: &[u8], outgoing: &mut CiphertextBuffer) -> Result<(), Error> {
        for record in plaintext.chunks(MAX_PLAINTEXT_LEN) {
            if self.send_key.record_count() >= self.key_update_at {
                self.send_key.seal(ContentType::Handshake, &KEY_UPDATE, outgoing)?;
                self.send_key = TrafficKey::new(match &mut self.schedule {
                    KeySchedule::Client(keys) => keys.update_tx_secret()?,
                    KeySchedule::Server(keys) => keys.update_tx_secret()?,
                })?;
                self.key_update_at = MAX_RECORDS_PER_KEY;
            }
            self.send_key.seal(ContentType::ApplicationData, record, outgoing)?;
        }
        Ok(())
    }

    fn read_records(
        &mut self,
        incoming: &mut BytesMut,
        mut sink: PlaintextSink<'_, '_>,
    ) -> Result<TlsProgress, Error> {
        while !self.received_close_notify {
            let Some((kind, plaintext)) = self.receive_key.open(incoming)? else {
                return Ok(TlsProgress::Open);
            };
            let has_data = kind == ContentType::ApplicationData && !plaintext.is_empty();
            self.empty_records = if has_data { 0 } else { self.empty_records + 1 };
            match kind {
                _ if self.empty_records > MAX_EMPTY_RECORDS => {
                    return Err(PeerMisbehaved::TooManyEmptyFragments.into());
                }
                ContentType::Handshake if !plaintext.is_empty() => self.read_handshake(&plaintext)?,
                _ if !self.partial_handshake.is_empty() => {
                    return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
                }
                ContentType::ApplicationData => sink.push_owned(plaintext),
                ContentType::Alert => self.read_alert(&plaintext)?,
                other => return Err(unexpected_record(other)),
            }
        }
        Ok(TlsProgress::Closed)
    }

    fn read_alert(&mut self, alert: &[u8]) -> Result<(), Error> {
        let &[level, description] = alert else { return Err(InvalidMessage::MissingData("Alert").into()) };
        match (level, description.into()) {
            (WARNING | FATAL, AlertDescription::CloseNotify) => self.received_close_notify = true,
            // Java sends this before it closes.
            (WARNING, AlertDescription::UserCanceled) => {}
            (_, other) => return Err(Error::AlertReceived(other)),
        }
        Ok(())
    }

    /// Processes a handshake record, which may hold several messages or part of one.
    fn read_handshake(&mut self, fragment: &[u8]) -> Result<(), Error> {
        self.partial_handshake.extend_from_slice(fragment);
        let mut rest = &self.partial_handshake[..];
        while let Some((&[kind, high, middle, low], after)) = rest.split_first_chunk() {
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if length > MAX_HANDSHAKE_MESSAGE_SIZE {
                return Err(InvalidMessage::HandshakePayloadTooLarge.into());
            }
            let Some((body, after)) = after.split_at_checked(length) else { break };
            match (kind.into(), &mut self.schedule, body) {
                (HandshakeType::NewSessionTicket, KeySchedule::Client(keys), _) => {
                    keys.handle_new_session_ticket(body)?;
                }
                (HandshakeType::KeyUpdate, ..) if !after.is_empty() => {
                    return Err(PeerMisbehaved::KeyEpochWithPendingFragment.into());
                }
                (HandshakeType::KeyUpdate, schedule, &[update_requested @ (0 | 1)]) => {
                    self.receive_key = TrafficKey::new(match schedule {
                        KeySchedule::Client(keys) => keys.update_rx_secret()?,
                        KeySchedule::Server(keys) => keys.update_rx_secret()?,
                    })?;
                    if update_requested == 1 {
                        // Reply with the next data record, so that replies cannot accumulate.
                        self.key_update_at = 0;
                    }
                }
                (HandshakeType::KeyUpdate, ..) => return Err(InvalidMessage::InvalidKeyUpdate.into()),
                _ => return Err(unexpected_record(ContentType::Handshake)),
            }
            rest = after;
        }
        self.partial_handshake = rest.to_vec();
        Ok(())
    }
}

fn unexpected_record(got_type: ContentType) -> Error {
    Error::InappropriateMessage { expect_types: vec![ContentType::ApplicationData], got_type }
}

const fn alert_for(error: &Error) -> Option<AlertDescription> {
    match error {
        Error::AlertReceived(_) => None,
        Error::DecryptError => Some(AlertDescription::BadRecordMac),
        Error::PeerSentOversizedRecord => Some(AlertDescription::RecordOverflow),
        Error::InvalidMessage(InvalidMessage::InvalidKeyUpdate) => Some(AlertDescription::IllegalParameter),
        Error::InvalidMessage(_) => Some(AlertDescription::DecodeError),
        _ => Some(AlertDescription::UnexpectedMessage),
    }
}
