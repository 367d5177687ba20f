//! AES-GCM by ring, for processors that have VAES and no AVX-512, such as AMD's Zen 3.
//!
//! aws-lc uses VAES only together with AVX-512, and takes twice ring's time without it. This module can go once aws-lc has such code.

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Algorithm};
use ring::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::Error;

use super::{Cipher, Context};

/// Bytes of one copy. For more, glibc uses an instruction that Zen 3 runs very slowly at some distances of source and target.
const COPY: usize = 2048;

pub(super) fn is_faster() -> bool {
    is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && !is_x86_feature_detected!("avx512f")
}

/// `None` for other algorithms than AES-GCM. Works on every processor.
pub(super) fn cipher(algorithm: &Algorithm, key: &[u8]) -> Option<Box<dyn Cipher>> {
    let both = [(&AES_128_GCM, &aead::AES_128_GCM), (&AES_256_GCM, &aead::AES_256_GCM)];
    let (_, algorithm) = both.into_iter().find(|(known, _)| *known == algorithm)?;
    Some(Box::new(LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?)))
}

impl Cipher for LessSafeKey {
    /// ring enciphers in place only. The session keeps `plain` until the peer has it, so it is copied.
    fn seal(&self, context: Context, plain: &[u8], kind: u8, sealed: &mut [u8]) -> Result<(), Error> {
        let (inner, end) = sealed.split_at_mut(plain.len() + 1);
        for (to, from) in inner[..plain.len()].chunks_mut(COPY).zip(plain.chunks(COPY)) {
            to.copy_from_slice(from);
        }
        inner[plain.len()] = kind;
        let nonce = Nonce::assume_unique_for_key(context.nonce);
        let tag = self.seal_in_place_separate_tag(nonce, Aad::from(context.header), inner);
        end.copy_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        Ok(())
    }

    fn open<'a>(&self, context: Context, sealed: &'a mut [u8]) -> Result<&'a mut [u8], Error> {
        self.open_in_place(Nonce::assume_unique_for_key(context.nonce), Aad::from(context.header), sealed)
            .map_err(|_| Error::DecryptError)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::{super::usual, *};
    use crate::tls::{records::RECORD, tests::pattern};

    proptest! {
        /// Other tests meet only the library that their machine prefers.
        #[test]
        fn both_libraries_make_the_same_records_and_refuse_damaged_ones(
            (key, nonce, header, kind) in any::<([u8; 32], [u8; 12], [u8; 5], u8)>(),
            length in prop_oneof![0..40usize, COPY - 1..=COPY + 1, 0..RECORD, Just(RECORD)],
            at in any::<Index>(),
        ) {
            let (context, plain) = (Context { nonce, header }, pattern(length));
            for algorithm in [&AES_128_GCM, &AES_256_GCM] {
                let key = &key[..algorithm.key_len()];
                let records = [usual(algorithm, key), cipher(algorithm, key)].map(|cipher| {
                    let (cipher, mut sealed) = (cipher.unwrap(), vec![0; length + 17]);
                    cipher.seal(context, &plain, kind, &mut sealed).unwrap();
                    assert_eq!(cipher.open(context, &mut sealed.clone()).unwrap(), [&plain[..], &[kind]].concat());
                    let mut changed = sealed.clone();
                    *at.get_mut(&mut changed) ^= 1;
                    for mut damaged in [changed, sealed[..at.index(sealed.len())].to_vec()] {
                        assert_eq!(cipher.open(context, &mut damaged), Err(Error::DecryptError));
                    }
                    sealed
                });
                assert_eq!(records[0], records[1]);
            }
        }
    }

    #[test]
    fn a_key_of_chacha_is_not_taken_for_one_of_aes() {
        assert!(cipher(&aws_lc_rs::aead::CHACHA20_POLY1305, &[1; 32]).is_none());
    }
}
