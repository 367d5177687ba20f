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
    Outgoing,
    plain::Sink,
    records::{RECORD, Step},
};

mod key;
#[cfg(test)]
mod tests;

use key::Key;

/// Records sent with one key before a key update. This is half of rustls's limit for AES-GCM.
const RECORDS_MAX: u64 = 1 << 23;
/// Maximum number of consecutive records without application data. Normal peers send only a few session
/// tickets and an occasional KeyUpdate.
const EMPTY_MAX: u32 = 64;
/// Maximum size of a post-handshake message, in bytes.
const MESSAGE_MAX: usize = 0xffff;
/// An encoded KeyUpdate message with `update_not_requested`.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// The part of rustls that derives the next traffic keys.
pub(super) enum Schedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

pub(super) struct Direct {
    schedule: Schedule,
    sending: Key,
    receiving: Key,
    /// The send key is updated once it has encrypted this many records.
    renew_at: u64,
    /// The start of a handshake message that spans several records.
    message: Vec<u8>,
    /// Records received without application data since either side last sent some.
    empty: u32,
    ended: bool,
    /// The first error. All later reads and writes fail with it.
    failed: Option<Error>,
}

impl Direct {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: Schedule) -> Result<Self, Error> {
        Ok(Self {
            schedule,
            sending: Key::new(secrets.tx)?,
            receiving: Key::new(secrets.rx)?,
            renew_at: RECORDS_MAX,
            message: Vec::new(),
            empty: 0,
            ended: false,
            failed: None,
        })
    }

    /// Processes all complete records in `incoming`. On an error, queues the alert for the peer in
    /// `outgoing`.
    pub(super) fn decipher(
        &mut self,
        incoming: &mut BytesMut,
        sink: Sink<'_, '_>,
        outgoing: &mut Outgoing,
    ) -> Result<Step, Error> {
        self.check()?;
        self.read(incoming, sink).or_else(|error| {
            self.failed = Some(error.clone());
            if let Some(alert) = alert_for(&error) {
                self.sending.seal(ContentType::Alert, &[FATAL, alert.into()], outgoing)?;
            }
            Err(error)
        })
    }

    pub(super) fn encipher(&mut self, plain: &[u8], outgoing: &mut Outgoing) -> Result<(), Error> {
        self.check()?;
        self.empty = 0;
        self.write(plain, outgoing).inspect_err(|error| self.failed = Some(error.clone()))
    }

    pub(super) fn close(&mut self, outgoing: &mut Outgoing) -> Result<(), Error> {
        self.check()?;
        self.sending.seal(ContentType::Alert, &[WARNING, AlertDescription::CloseNotify.into()], outgoing)
    }

    fn check(&self) -> Result<(), Error> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn write(&mut self, plain: &[u8], outgoing: &mut Outgoing) -> Result<(), Error> {
        for record in plain.chunks(RECORD) {
            if self.sending.used() >= self.renew_at {
                self.sending.seal(ContentType::Handshake, &KEY_UPDATE, outgoing)?;
                self.sending = Key::new(match &mut self.schedule {
                    Schedule::Client(keys) => keys.update_tx_secret()?,
                    Schedule::Server(keys) => keys.update_tx_secret()?,
                })?;
                self.renew_at = RECORDS_MAX;
            }
            self.sending.seal(ContentType::ApplicationData, record, outgoing)?;
        }
        Ok(())
    }

    fn read(&mut self, incoming: &mut BytesMut, mut sink: Sink<'_, '_>) -> Result<Step, Error> {
        while !self.ended {
            let Some((kind, plain)) = self.receiving.open(incoming)? else { return Ok(Step::Open) };
            let has_data = kind == ContentType::ApplicationData && !plain.is_empty();
            self.empty = if has_data { 0 } else { self.empty + 1 };
            match kind {
                _ if self.empty > EMPTY_MAX => return Err(PeerMisbehaved::TooManyEmptyFragments.into()),
                ContentType::Handshake if !plain.is_empty() => self.read_handshake(&plain)?,
                _ if !self.message.is_empty() => {
                    return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
                }
                ContentType::ApplicationData => sink.keep(plain),
                ContentType::Alert => self.read_alert(&plain)?,
                other => return Err(unexpected(other)),
            }
        }
        Ok(Step::Ended)
    }

    fn read_alert(&mut self, alert: &[u8]) -> Result<(), Error> {
        let &[level, description] = alert else { return Err(InvalidMessage::MissingData("Alert").into()) };
        match (level, description.into()) {
            (WARNING | FATAL, AlertDescription::CloseNotify) => self.ended = true,
            // Java sends this before it closes.
            (WARNING, AlertDescription::UserCanceled) => {}
            (_, other) => return Err(Error::AlertReceived(other)),
        }
        Ok(())
    }

    /// Processes a handshake record, which may hold several messages or part of one.
    fn read_handshake(&mut self, fragment: &[u8]) -> Result<(), Error> {
        self.message.extend_from_slice(fragment);
        let mut rest = &self.message[..];
        while let Some((&[kind, high, middle, low], after)) = rest.split_first_chunk() {
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if length > MESSAGE_MAX {
                return Err(InvalidMessage::HandshakePayloadTooLarge.into());
            }
            let Some((body, after)) = after.split_at_checked(length) else { break };
            match (kind.into(), &mut self.schedule, body) {
                (HandshakeType::NewSessionTicket, Schedule::Client(keys), _) => {
                    keys.handle_new_session_ticket(body)?;
                }
                (HandshakeType::KeyUpdate, ..) if !after.is_empty() => {
                    return Err(PeerMisbehaved::KeyEpochWithPendingFragment.into());
                }
                (HandshakeType::KeyUpdate, schedule, &[asks @ (0 | 1)]) => {
                    self.receiving = Key::new(match schedule {
                        Schedule::Client(keys) => keys.update_rx_secret()?,
                        Schedule::Server(keys) => keys.update_rx_secret()?,
                    })?;
                    if asks == 1 {
                        // Reply with the next data record, so that replies cannot accumulate.
                        self.renew_at = 0;
                    }
                }
                (HandshakeType::KeyUpdate, ..) => return Err(InvalidMessage::InvalidKeyUpdate.into()),
                _ => return Err(unexpected(ContentType::Handshake)),
            }
            rest = after;
        }
        self.message = rest.to_vec();
        Ok(())
    }
}

fn unexpected(got_type: ContentType) -> Error {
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
