//! Encrypts arbitrary TLS 1.3 records (RFC 8446, sections 5.2 and 7), independently of both implementations under test.

use std::sync::OnceLock;

use aws_lc_rs::{
    aead::{self, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac,
};
use rustls::{CipherSuite, KeyLog};

use super::script::{APPLICATION_DATA, Step};

pub(super) const SUITES: [(CipherSuite, &aead::Algorithm, &hmac::Algorithm); 3] = [
    (CipherSuite::TLS13_AES_128_GCM_SHA256, &aead::AES_128_GCM, &hmac::HMAC_SHA256),
    (CipherSuite::TLS13_AES_256_GCM_SHA384, &aead::AES_256_GCM, &hmac::HMAC_SHA384),
    (CipherSuite::TLS13_CHACHA20_POLY1305_SHA256, &aead::CHACHA20_POLY1305, &hmac::HMAC_SHA256),
];

/// Captures the first application traffic secret of one direction.
#[derive(Debug)]
pub(super) struct SecretLog {
    label: &'static str,
    secret: OnceLock<Vec<u8>>,
}

pub(super) struct Sealer {
    suite: usize,
    secret: Vec<u8>,
    sequence: u64,
    last_record: Vec<u8>,
    /// The offset and mask for the next record.
    corruption: Option<(usize, u8)>,
}

impl SecretLog {
    pub(super) const fn new(is_client: bool) -> Self {
        let label = if is_client { "CLIENT_TRAFFIC_SECRET_0" } else { "SERVER_TRAFFIC_SECRET_0" };
        Self { label, secret: OnceLock::new() }
    }
}

impl KeyLog for SecretLog {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        if label == self.label {
            self.secret.get_or_init(|| secret.to_vec());
        }
    }
}

impl Sealer {
    /// `suite` is an index into [`SUITES`].
    pub(super) fn new(suite: usize, log: &SecretLog) -> Self {
        let secret = log.secret.get().expect("a completed handshake").clone();
        Self { suite, secret, sequence: 0, last_record: Vec::new(), corruption: None }
    }

    /// Performs one of the peer's steps and appends the resulting bytes to `wire`.
    pub(super) fn append(&mut self, step: &Step<'_>, wire: &mut Vec<u8>) {
        match *step {
            Step::Record { content_type, content, padding } => {
                self.last_record = self.seal([content, &[content_type], &vec![0; padding]].concat());
                let start = wire.len();
                wire.extend_from_slice(&self.last_record);
                if let Some((offset, mask)) = self.corruption.take() {
                    wire[start + offset.min(self.last_record.len() - 1)] ^= mask;
                }
            }
            Step::RotateKey => {
                (self.secret, self.sequence) = (self.expand("traffic upd", self.secret.len()), 0)
            }
            Step::Corrupt { offset, mask } => self.corruption = Some((offset, mask)),
            Step::Replay => wire.append(&mut self.last_record),
            Step::Skip => self.sequence += 1,
            Step::Inject(bytes) => wire.extend_from_slice(bytes),
            Step::Write(_) => {}
        }
    }

    fn seal(&mut self, mut inner: Vec<u8>) -> Vec<u8> {
        let (_, cipher, _) = SUITES[self.suite];
        let key = UnboundKey::new(cipher, &self.expand("key", cipher.key_len())).expect("a valid key length");
        let mut nonce = self.expand("iv", aead::NONCE_LEN);
        nonce[4..].iter_mut().zip(self.sequence.to_be_bytes()).for_each(|(byte, count)| *byte ^= count);
        self.sequence += 1;
        let [high, low] = ((inner.len() + cipher.tag_len()) as u16).to_be_bytes();
        let header = [APPLICATION_DATA, 3, 3, high, low];
        let nonce = Nonce::try_assume_unique_for_key(&nonce).expect("a valid nonce length");
        LessSafeKey::new(key)
            .seal_in_place_append_tag(nonce, Aad::from(header), &mut inner)
            .expect("encrypt");
        [&header[..], &inner].concat()
    }

    /// `HKDF-Expand-Label` with an empty context, for at most one block of output.
    fn expand(&self, label: &str, length: usize) -> Vec<u8> {
        let info =
            [&[0, length as u8, label.len() as u8 + 6][..], b"tls13 ", label.as_bytes(), &[0, 1]].concat();
        hmac::sign(&hmac::Key::new(*SUITES[self.suite].2, &self.secret), &info).as_ref()[..length].to_vec()
    }
}
