//! Verifies release binaries, which are signed with [minisign](https://jedisct1.github.io/minisign/).
//!
//! A signature covers the binary and a *trusted comment*, in which minisign records the file's
//! name. That name has the version and the platform, so a gateway cannot pass off an old release as
//! a new one.

use std::io::{self, BufRead};

use minisign_verify::{PublicKey, Signature};
use thiserror::Error;
use warren_agent_config::release_key::ReleaseKey;
use warren_core::release::{BinaryName, Version};

/// Several times the length of a signature file, in bytes.
const MAX_SIGNATURE_BYTES: usize = 4 << 10;

/// Why a binary cannot be trusted.
#[derive(Debug, Error)]
pub enum SignatureError {
    #[error("the release has no valid signature file")]
    Unsigned,
    #[error("the release is not signed with a key that the site has pinned")]
    UnknownKey,
    #[error("the signature is for another file than {0}")]
    OtherFile(BinaryName),
    #[error("the binary does not match its signature")]
    Mismatch,
    #[error("failed to access the release in the data directory")]
    Io(#[from] io::Error),
}

/// Checks what a signature says about its key and its file, which needs no binary. Nothing is
/// verified yet.
pub(super) fn check_claims<'a>(
    keys: &'a [ReleaseKey],
    version: &Version,
    signature: &str,
) -> Result<(&'a PublicKey, Signature), SignatureError> {
    if signature.len() > MAX_SIGNATURE_BYTES {
        return Err(SignatureError::Unsigned);
    }
    let signature = Signature::decode(signature).map_err(|_| SignatureError::Unsigned)?;

    let mut keys = keys.iter().map(|pinned| &pinned.key);
    let key = keys.find(|key| key.verify_stream(&signature).is_ok());
    let key = key.ok_or(SignatureError::UnknownKey)?;

    let name = BinaryName::for_own_platform(version.clone());
    let expected = format!("file:{name}");
    let mut fields = signature.trusted_comment().split('\t');
    if !fields.any(|field| field == expected) {
        return Err(SignatureError::OtherFile(name));
    }
    Ok((key, signature))
}

/// Verifies that one of `keys` has signed `binary` as `version` for this platform.
pub(super) fn verify(
    keys: &[ReleaseKey],
    version: &Version,
    signature: &str,
    mut binary: impl BufRead,
) -> Result<(), SignatureError> {
    let (key, signature) = check_claims(keys, version, signature)?;
    let verifier = key.verify_stream(&signature);
    let mut verifier = verifier.map_err(|_| SignatureError::UnknownKey)?;
    while let data @ [_, ..] = binary.fill_buf()? {
        verifier.update(data);
        let length = data.len();
        binary.consume(length);
    }
    verifier.finalize().map_err(|_| SignatureError::Mismatch)
}
