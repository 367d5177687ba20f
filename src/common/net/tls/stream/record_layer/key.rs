//! Encrypts or decrypts the records of one direction (RFC 8446, sections 5.2 to 5.4).

use aws_lc_rs::aead::{self, Aad, LessSafeKey, UnboundKey};
use bytes::{Buf, BytesMut};
use rustls::{
    ConnectionTrafficSecrets, ContentType, Error, PeerMisbehaved,
    crypto::cipher::{Iv, Nonce, make_tls13_aad},
};

use crate::tls::stream::{CiphertextBuffer, record_codec::MAX_PLAINTEXT_LEN};

/// Size of a record header (type, version and length), in bytes.
const HEADER_LEN: usize = 5;
const TAG_LEN: usize = 16;
/// Maximum size of a record without its header, in bytes.
const MAX_CIPHERTEXT_LEN: usize = MAX_PLAINTEXT_LEN + 256;

pub(super) struct TrafficKey {
    cipher: LessSafeKey,
    iv: Iv,
    /// Sequence number of the next record. Each number yields one nonce.
    sequence: u64,
}

impl TrafficKey {
    /// Creates a key from the sequence number and key material that rustls exports.
    pub(super) fn new(extracted: (u64, ConnectionTrafficSecrets)) -> Result<Self, Error> {
        let (sequence, secrets) = extracted;
        let unsupported = || Error::General("unsupported cipher suite".to_owned());
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?;
        Ok(Self { cipher: LessSafeKey::new(key), iv, sequence })
    }

    /// The number of records processed with this key.
    pub(super) const fn record_count(&self) -> u64 {
        self.sequence
    }

    /// Appends one encrypted record. `plaintext` must not exceed [`MAX_PLAINTEXT_LEN`] bytes.
    pub(super) fn seal(
        &mut self,
        kind: ContentType,
        plaintext: &[u8],
        outgoing: &mut CiphertextBuffer,
    ) -> Result<(), Error> {
        let length = plaintext.len() + 1 + TAG_LEN;
        let (header, nonce) = (make_tls13_aad(length), self.next_nonce().ok_or(Error::EncryptError)?);
        outgoing.append_with(HEADER_LEN + length, |buffer| {
            buffer[..HEADER_LEN].copy_from_slice(&header);
            let (body, trailer) = buffer[HEADER_LEN..HEADER_LEN + length].split_at_mut(plaintext.len());
            self.cipher
                .seal_out_of_place_scatter(nonce, Aad::from(header), plaintext, body, &[kind.into()], trailer)
                .map_err(|_| Error::EncryptError)?;
            Ok(HEADER_LEN + length)
        })
    }

    /// Removes the first record from `incoming` and decrypts it in place. Returns `None` if it is incomplete.
    pub(super) fn open(&mut self, incoming: &mut BytesMut) -> Result<Option<(ContentType, BytesMut)>, Error> {
        let Some(&header) = incoming.first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let length = usize::from(u16::from_be_bytes([header[3], header[4]]));
        if ContentType::from(header[0]) != ContentType::ApplicationData {
            return Err(super::unexpected_record(header[0].into()));
        }
        if length > MAX_CIPHERTEXT_LEN {
            return Err(Error::PeerSentOversizedRecord);
        }
        if incoming.len() < HEADER_LEN + length {
            return Ok(None);
        }
        incoming.advance(HEADER_LEN);
        let (mut record, nonce) = (incoming.split_to(length), self.next_nonce().ok_or(Error::DecryptError)?);
        let inner = self
            .cipher
            .open_in_place(nonce, Aad::from(header), &mut record)
            .map_err(|_| Error::DecryptError)?;
        if inner.len() > MAX_PLAINTEXT_LEN + 1 {
            return Err(Error::PeerSentOversizedRecord);
        }
        // The content type follows the content, and may itself be followed by zero padding.
        let end =
            inner.iter().rposition(|byte| *byte != 0).ok_or(PeerMisbehaved::IllegalTlsInnerPlaintext)?;
        let kind = inner[end].into();
        record.truncate(end);
        Ok(Some((kind, record)))
    }

    /// Returns `None` when the sequence numbers are exhausted.
    fn next_nonce(&mut self) -> Option<aead::Nonce> {
        let nonce = Nonce::new(&self.iv, self.sequence);
        self.sequence = self.sequence.checked_add(1)?;
        Some(aead::Nonce::assume_unique_for_key(nonce.0))
    }
}
