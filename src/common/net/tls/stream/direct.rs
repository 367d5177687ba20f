//! The records of TLS 1.3 after the handshake, without the copies of rustls.
//!
//! rustls 0.23 copies each byte twice on its way out, and twice on its way in. Its interface for TLS in the kernel gives out the keys
//! instead, and derives each next one. This module takes the kernel's part: it has a library encipher from a session's buffer into that
//! of the socket, and decipher in place. It does no input or output. Source: RFC 8446, sections 4.6, 5 and 6.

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

/// Records with one key: half of what rustls allows for AES-GCM.
const RECORDS_MAX: u64 = 1 << 23;
/// Records in a row that carry no data. Honest peers send a few tickets, and a new key now and then.
const EMPTY_MAX: u32 = 64;
/// The longest handshake message, bytes.
const MESSAGE_MAX: usize = 0xffff;
/// Announces this side's next key, and asks for none.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// The part of rustls that derives the next keys.
pub(super) enum Schedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

pub(super) struct Direct {
    schedule: Schedule,
    sending: Key,
    receiving: Key,
    /// The sending key is replaced when it has protected this many records.
    renew_at: u64,
    /// The beginning of a handshake message.
    message: Vec<u8>,
    /// Records without data since either side last sent some.
    empty: u32,
    ended: bool,
    /// After an error nothing is read or written.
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

    /// Handles all whole records in `incoming`. With an error, `outgoing` gets the alert for the peer.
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

    /// A record may hold several messages, or a part of one.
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
                        // The answer leaves with the next data, so that answers cannot pile up.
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
