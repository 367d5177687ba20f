//! The client side of NTLMv2 authentication (MS-NLMP), which servers such as IIS use.
//!
//! ```text
//! agent ── NEGOTIATE ─────▶ server
//!       ◀─ CHALLENGE ──────
//!       ── AUTHENTICATE ──▶          the connection is now authenticated
//! ```

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use md4::Md4;
use md5::{Digest, Md5};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::reader::ByteReader;

const SIGNATURE: &[u8; 8] = b"NTLMSSP\0";
// Message types (MS-NLMP, section 2.2.1).
const NEGOTIATE_MESSAGE: u32 = 1;
const CHALLENGE_MESSAGE: u32 = 2;
const AUTHENTICATE_MESSAGE: u32 = 3;

/// The flags that the client negotiates.
const FLAGS: u32 = flag::UNICODE
    | flag::REQUEST_TARGET
    | flag::NTLM
    | flag::ALWAYS_SIGN
    | flag::EXTENDED_SESSION_SECURITY
    | flag::KEY_128;
/// Starts an `NTLMv2_CLIENT_CHALLENGE`: two version bytes and six reserved ones (MS-NLMP, section
/// 2.2.2.7).
const BLOB_HEADER: [u8; 8] = [1, 1, 0, 0, 0, 0, 0, 0];
const LM_RESPONSE_LEN: usize = 24;
/// Offset of the payload in an `AUTHENTICATE_MESSAGE`, after its fields, version and MIC.
const PAYLOAD_OFFSET: usize = 88;
const MIC_OFFSET: usize = 72;

/// Negotiation flags (MS-NLMP, section 2.2.2.5).
mod flag {
    pub(super) const UNICODE: u32 = 0x1;
    pub(super) const REQUEST_TARGET: u32 = 0x4;
    pub(super) const NTLM: u32 = 0x200;
    pub(super) const ALWAYS_SIGN: u32 = 0x8000;
    pub(super) const EXTENDED_SESSION_SECURITY: u32 = 0x8_0000;
    pub(super) const KEY_128: u32 = 0x2000_0000;
}

/// The `AvId` values of target information pairs (MS-NLMP, section 2.2.2.1).
mod av_id {
    pub(super) const EOL: u16 = 0;
    pub(super) const FLAGS: u16 = 6;
    pub(super) const TIMESTAMP: u16 = 7;
    pub(super) const TARGET_NAME: u16 = 9;
    pub(super) const CHANNEL_BINDINGS: u16 = 10;
}

/// The `MsvAvFlags` bit that announces a message integrity code (MIC).
const MIC_PRESENT: u32 = 2;

/// Why a challenge cannot be answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NtlmError {
    #[error("the server sent a malformed NTLM challenge")]
    Malformed,
    #[error("the password is not valid UTF-8, which NTLM requires")]
    PasswordEncoding,
}

/// The credentials and the server for an NTLM login.
#[derive(Clone, Copy)]
pub struct NtlmLogin<'a> {
    /// `DOMAIN\user`, `user@domain` or `user`.
    pub user: &'a str,
    /// The password, in UTF-8.
    pub password: &'a [u8],
    /// The application's host name.
    pub host: &'a str,
    /// The TLS connection's `tls-server-end-point` channel binding (RFC 5929, section 4).
    pub channel_binding: Option<&'a [u8]>,
}

impl fmt::Debug for NtlmLogin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NtlmLogin")
            .field("user", &self.user)
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}

/// Returns the `NEGOTIATE_MESSAGE` (MS-NLMP, section 2.2.1.1).
pub fn negotiate_message() -> Vec<u8> {
    let mut message = SIGNATURE.to_vec();
    for part in [NEGOTIATE_MESSAGE, FLAGS, 0, 0, 0, 0] {
        message.extend(part.to_le_bytes());
    }
    message
}

/// Returns the `AUTHENTICATE_MESSAGE` for a challenge (MS-NLMP, sections 2.2.1.3 and 3.3.2). `time`
/// is in units of 100 ns since 1601, and is used if the server sends no timestamp.
///
/// # Errors
///
/// Fails if the challenge is malformed, or the password is not valid UTF-8.
pub fn authenticate_message(
    login: NtlmLogin<'_>,
    challenge: &[u8],
    client_challenge: [u8; 8],
    time: u64,
) -> Result<Vec<u8>, NtlmError> {
    let parsed = Challenge::parse(challenge).ok_or(NtlmError::Malformed)?;
    let (domain, user) = login.user.split_once('\\').unwrap_or(("", login.user));
    let key = derive_response_key(login.password, user, domain)?;

    let target_info = parsed.client_target_info(login);
    let time = parsed.time.unwrap_or_else(|| time.to_le_bytes());
    let blob = [
        &BLOB_HEADER,
        &time[..],
        &client_challenge,
        &[0; 4],
        &target_info,
        &[0; 4],
    ]
    .concat();
    let proof = hmac_md5(&*key, &[&parsed.server_challenge, &blob]);
    let session_key = Zeroizing::new(hmac_md5(&*key, &[&proof]));

    // The LM response is all zeros. The workstation and the encrypted session key are empty.
    let parts = [
        vec![0; LM_RESPONSE_LEN],
        [&proof[..], &blob].concat(),
        encode_utf16(domain),
        encode_utf16(user),
        Vec::new(),
        Vec::new(),
    ];

    let mut message = [&SIGNATURE[..], &AUTHENTICATE_MESSAGE.to_le_bytes()].concat();
    push_field_descriptors(&mut message, &parts)?;
    message.extend((FLAGS & parsed.flags).to_le_bytes());
    message.resize(PAYLOAD_OFFSET, 0);
    message.extend(parts.concat());

    let mic = hmac_md5(&*session_key, &[&negotiate_message(), challenge, &message]);
    message[MIC_OFFSET..PAYLOAD_OFFSET].copy_from_slice(&mic);
    Ok(message)
}

/// Computes `NTOWFv2` (MS-NLMP, section 3.3.2).
fn derive_response_key(
    password: &[u8],
    user: &str,
    domain: &str,
) -> Result<Zeroizing<[u8; 16]>, NtlmError> {
    let password = str::from_utf8(password).map_err(|_| NtlmError::PasswordEncoding)?;
    let password = Zeroizing::new(encode_utf16(password));
    let secret = Zeroizing::new(<[u8; 16]>::from(Md4::digest(&*password)));

    let identity = encode_utf16(&(user.to_uppercase() + domain));
    Ok(Zeroizing::new(hmac_md5(&*secret, &[&identity])))
}

/// Appends the length, maximum length and offset of each part of the payload.
fn push_field_descriptors(message: &mut Vec<u8>, parts: &[Vec<u8>]) -> Result<(), NtlmError> {
    let mut offset = PAYLOAD_OFFSET;
    for part in parts {
        let length = u16::try_from(part.len()).map_err(|_| NtlmError::Malformed)?;
        let start = u32::try_from(offset).map_err(|_| NtlmError::Malformed)?;
        message.extend(length.to_le_bytes());
        message.extend(length.to_le_bytes());
        message.extend(start.to_le_bytes());
        offset += part.len();
    }
    Ok(())
}

/// Returns the value of the first pair with this ID, if it has `N` bytes.
fn find_pair<const N: usize>(pairs: &[(u16, &[u8])], wanted: u16) -> Option<[u8; N]> {
    let (_, value) = pairs.iter().find(|(id, _)| *id == wanted)?;
    (*value).try_into().ok()
}

struct Challenge<'a> {
    flags: u32,
    server_challenge: [u8; 8],
    time: Option<[u8; 8]>,
    /// The target information, as IDs and values.
    target_info: Vec<(u16, &'a [u8])>,
}

impl<'a> Challenge<'a> {
    fn parse(message: &'a [u8]) -> Option<Self> {
        let mut reader = ByteReader(message.strip_prefix(SIGNATURE)?);
        if u32::from_le_bytes(reader.read_array()?) != CHALLENGE_MESSAGE {
            return None;
        }

        let _target_name = reader.read_bytes(8)?;
        let flags = u32::from_le_bytes(reader.read_array()?);
        let server_challenge = reader.read_array()?;
        let _reserved = reader.read_bytes(8)?;
        let length = reader.read_u16_le()?;
        let _max_length = reader.read_u16_le()?;
        let offset = reader.read_u32_le()?;

        let mut pairs = ByteReader(message.get(offset..)?.get(..length)?);
        let mut target_info = Vec::new();
        while let Some([a, b, c, d]) = pairs.read_array() {
            let id = u16::from_le_bytes([a, b]);
            if id == av_id::EOL {
                break;
            }
            target_info.push((id, pairs.read_bytes(u16::from_le_bytes([c, d]).into())?));
        }

        let time = find_pair(&target_info, av_id::TIMESTAMP);
        Some(Self {
            flags,
            server_challenge,
            time,
            target_info,
        })
    }

    /// Returns the server's target information with the client's flags, channel binding and target
    /// name.
    fn client_target_info(&self, login: NtlmLogin<'_>) -> Vec<u8> {
        let flags = find_pair(&self.target_info, av_id::FLAGS).map_or(0, u32::from_le_bytes);
        let binding = login.channel_binding.map_or([0; 16], |channel_binding| {
            let application_data = [b"tls-server-end-point:", channel_binding].concat();
            // The initiator and acceptor addresses are empty (RFC 2744, section 3.11).
            let length = u32::try_from(application_data.len())
                .unwrap_or_default()
                .to_le_bytes();
            Md5::digest([&[0; 16], &length[..], &application_data].concat()).into()
        });

        let mut encoded = Vec::new();
        let client_ids = [av_id::FLAGS, av_id::TARGET_NAME, av_id::CHANNEL_BINDINGS];
        for (id, value) in &self.target_info {
            if !client_ids.contains(id) {
                Self::push_pair(&mut encoded, *id, value);
            }
        }

        let target_name = encode_utf16(&format!("HTTP/{}", login.host));
        Self::push_pair(
            &mut encoded,
            av_id::FLAGS,
            &(flags | MIC_PRESENT).to_le_bytes(),
        );
        Self::push_pair(&mut encoded, av_id::CHANNEL_BINDINGS, &binding);
        Self::push_pair(&mut encoded, av_id::TARGET_NAME, &target_name);
        Self::push_pair(&mut encoded, av_id::EOL, &[]);
        encoded
    }

    /// Appends an `AV_PAIR` (MS-NLMP, section 2.2.2.1).
    fn push_pair(encoded: &mut Vec<u8>, id: u16, value: &[u8]) {
        encoded.extend(id.to_le_bytes());
        encoded.extend(u16::try_from(value.len()).unwrap_or_default().to_le_bytes());
        encoded.extend(value);
    }
}

fn encode_utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn hmac_md5(key: &[u8], parts: &[&[u8]]) -> [u8; 16] {
    let Ok(mut mac) = Hmac::<Md5>::new_from_slice(key) else {
        unreachable!("HMAC accepts keys of any length")
    };
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOGIN: NtlmLogin<'_> = NtlmLogin {
        user: "Domain\\User",
        password: b"Password",
        host: "server",
        channel_binding: None,
    };

    /// The challenge of MS-NLMP, 4.2.4.3: from `Server` in `Domain`.
    fn challenge() -> Vec<u8> {
        let target_info: Vec<u8> = [(2_u16, "Domain"), (1, "Server")]
            .into_iter()
            .flat_map(|(id, name)| {
                [
                    &id.to_le_bytes()[..],
                    &12_u16.to_le_bytes(),
                    &encode_utf16(name),
                ]
                .concat()
            })
            .chain([0; 4])
            .collect();
        let length = u16::try_from(target_info.len()).unwrap().to_le_bytes();
        let fields = [
            &[0; 8],
            &FLAGS.to_le_bytes()[..],
            b"\x01\x23\x45\x67\x89\xab\xcd\xef",
            &[0; 8],
        ]
        .concat();
        [
            &SIGNATURE[..],
            &[2, 0, 0, 0],
            &fields,
            &length,
            &length,
            &[56, 0, 0, 0],
            &[0; 8],
            &target_info,
        ]
        .concat()
    }

    #[test]
    fn keys_and_proofs_match_the_specification() {
        let secret = Md4::digest(encode_utf16("Password"));
        let key = hmac_md5(&secret, &[&encode_utf16("USERDomain")]);
        assert_eq!(
            key,
            *b"\x0c\x86\x8a\x40\x3b\xfd\x7a\x93\xa3\x00\x1e\xf2\x2e\xf0\x2e\x3f"
        );
        let challenge = challenge();
        let parsed = Challenge::parse(&challenge).unwrap();
        // The specification's example adds nothing to the target information.
        let target_info = &challenge[56..];
        let blob = [
            &[1, 1, 0, 0, 0, 0, 0, 0],
            &[0; 8][..],
            &[0xaa; 8],
            &[0; 4],
            target_info,
            &[0; 4],
        ]
        .concat();
        let proof = hmac_md5(&key, &[&parsed.server_challenge, &blob]);
        assert_eq!(
            proof,
            *b"\x68\xcd\x0a\xb8\x51\xe5\x1c\x96\xaa\xbc\x92\x7b\xeb\xef\x6a\x1c"
        );
    }

    #[test]
    fn corrupted_challenges_never_panic() {
        let whole = challenge();
        assert!(authenticate_message(LOGIN, &whole, [0; 8], 0).is_ok());
        for length in 0..whole.len() {
            assert_eq!(
                authenticate_message(LOGIN, &whole[..length], [0; 8], 0),
                Err(NtlmError::Malformed),
                "{length}"
            );
        }
        for offset in 0..whole.len() {
            let mut other = whole.clone();
            other[offset] = 0xff;
            drop(authenticate_message(LOGIN, &other, [0; 8], 0));
        }
    }
}
