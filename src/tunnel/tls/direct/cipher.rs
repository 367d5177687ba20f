//! The cipher of one key, from the library that is faster on this processor.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::Error;

#[cfg(all(feature = "vaes", target_arch = "x86_64"))]
mod vaes;

/// What makes one record's protection differ from all others.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context {
    pub(super) nonce: [u8; 12],
    /// Authenticated, not enciphered.
    pub(super) header: [u8; 5],
}

pub(super) trait Cipher: Send + Sync {
    /// Enciphers `plain` and then `kind` into `sealed`, which has exactly the room for these and a tag of 16 bytes.
    fn seal(&self, context: Context, plain: &[u8], kind: u8, sealed: &mut [u8]) -> Result<(), Error>;

    /// Checks the tag at the end of `sealed`, and returns the bytes before it, deciphered in place.
    fn open<'a>(&self, context: Context, sealed: &'a mut [u8]) -> Result<&'a mut [u8], Error>;
}

/// `None` when the key does not fit the algorithm.
pub(super) fn fastest(algorithm: &'static aead::Algorithm, key: &[u8]) -> Option<Box<dyn Cipher>> {
    #[cfg(all(feature = "vaes", target_arch = "x86_64"))]
    if vaes::is_faster()
        && let Some(cipher) = vaes::cipher(algorithm, key)
    {
        return Some(cipher);
    }
    usual(algorithm, key)
}

fn usual(algorithm: &'static aead::Algorithm, key: &[u8]) -> Option<Box<dyn Cipher>> {
    Some(Box::new(LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?)))
}

impl Cipher for LessSafeKey {
    fn seal(&self, context: Context, plain: &[u8], kind: u8, sealed: &mut [u8]) -> Result<(), Error> {
        let (nonce, (body, end)) =
            (Nonce::assume_unique_for_key(context.nonce), sealed.split_at_mut(plain.len()));
        self.seal_out_of_place_scatter(nonce, Aad::from(context.header), plain, body, &[kind], end)
            .map_err(|_| Error::EncryptError)
    }

    fn open<'a>(&self, context: Context, sealed: &'a mut [u8]) -> Result<&'a mut [u8], Error> {
        self.open_in_place(Nonce::assume_unique_for_key(context.nonce), Aad::from(context.header), sealed)
            .map_err(|_| Error::DecryptError)
    }
}
