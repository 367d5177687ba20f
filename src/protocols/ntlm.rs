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

const SIGNATURE: &[u8; 8] = b"NTLMSSP\0";
/// `NEGOTIATE_UNICODE`, `REQUEST_TARGET`, `NTLM`, `ALWAYS_SIGN`, `EXTENDED_SESSIONSECURITY` and `128`
/// (MS-NLMP, section 2.2.2.5).
const FLAGS: u32 = 0x1 | 0x4 | 0x200 | 0x8000 | 0x8_0000 | 0x2000_0000;
/// Offset of the payload in an `AUTHENTICATE_MESSAGE`, after its fields, version and MIC.
const PROOF_HEAD: usize = 88;
const MIC_AT: usize = 72;

/// The `AvId` values of target information pairs (MS-NLMP, section 2.2.2.1).
mod pair {
    pub(super) const END: u16 = 0;
    pub(super) const FLAGS: u16 = 6;
    pub(super) const TIME: u16 = 7;
    pub(super) const TARGET: u16 = 9;
    pub(super) const BINDING: u16 = 10;
}
/// The `MsvAvFlags` bit that announces a message integrity code (MIC).
const IS_SIGNED: u32 = 2;

/// Why a challenge cannot be answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NtlmError {
    #[error("the server sent a malformed NTLM challenge")]
    Malformed,
}

/// The credentials and the server for an NTLM login.
#[derive(Clone, Copy)]
pub struct Login<'a> {
    /// `DOMAIN\user`, `user@domain` or `user`.
    pub user: &'a str,
    /// In UTF-8.
    pub password: &'a [u8],
    /// The application's host name.
    pub host: &'a str,
    /// The TLS connection's `tls-server-end-point` channel binding (RFC 5929, section 4).
    pub end_point: Option<&'a [u8]>,
}

impl fmt::Debug for Login<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).field("host", &self.host).finish_non_exhaustive()
    }
}

/// Returns the `NEGOTIATE_MESSAGE` (MS-NLMP, section 2.2.1.1).
pub fn negotiate() -> Vec<u8> {
    let mut message = SIGNATURE.to_vec();
    for part in [1, FLAGS, 0, 0, 0, 0] {
        message.extend(part.to_le_bytes());
    }
    message
}

/// Returns the `AUTHENTICATE_MESSAGE` for a challenge (MS-NLMP, sections 2.2.1.3 and 3.3.2). `time` is in
/// units of 100 ns since 1601, and is used if the server sends no timestamp.
///
/// # Errors
///
/// Fails if the challenge is malformed.
pub fn prove(login: Login<'_>, challenge: &[u8], random: [u8; 8], time: u64) -> Result<Vec<u8>, NtlmError> {
    let asked = Challenge::read(challenge).ok_or(NtlmError::Malformed)?;
    let (domain, user) = login.user.split_once('\\').unwrap_or(("", login.user));
    let key = {
        let password = Zeroizing::new(utf16(&String::from_utf8_lossy(login.password)));
        let secret = Zeroizing::new(<[u8; 16]>::from(Md4::digest(&*password)));
        Zeroizing::new(signed(&*secret, &[&utf16(&(user.to_uppercase() + domain))]))
    };
    let about = asked.answered(login);
    let time = asked.time.unwrap_or_else(|| time.to_le_bytes());
    let said = [&[1, 1, 0, 0, 0, 0, 0, 0], &time[..], &random, &[0; 4], &about, &[0; 4]].concat();
    let proof = signed(&*key, &[&asked.random, &said]);
    let session_key = Zeroizing::new(signed(&*key, &[&proof]));
    // The LM response is all zeros. The workstation and the encrypted session key are empty.
    let parts =
        [vec![0; 24], [&proof[..], &said].concat(), utf16(domain), utf16(user), Vec::new(), Vec::new()];
    let mut message = [&SIGNATURE[..], &3_u32.to_le_bytes()].concat();
    let mut at = PROOF_HEAD;
    for part in &parts {
        let length = u16::try_from(part.len()).map_err(|_| NtlmError::Malformed)?;
        message.extend([length.to_le_bytes(), length.to_le_bytes()].concat());
        message.extend(u32::try_from(at).map_err(|_| NtlmError::Malformed)?.to_le_bytes());
        at += part.len();
    }
    message.extend((FLAGS & asked.flags).to_le_bytes());
    message.resize(PROOF_HEAD, 0);
    message.extend(parts.concat());
    let mic = signed(&*session_key, &[&negotiate(), challenge, &message]);
    message[MIC_AT..PROOF_HEAD].copy_from_slice(&mic);
    Ok(message)
}

struct Challenge<'a> {
    flags: u32,
    random: [u8; 8],
    time: Option<[u8; 8]>,
    /// The target information, as IDs and values.
    about: Vec<(u16, &'a [u8])>,
}

impl<'a> Challenge<'a> {
    fn read(message: &'a [u8]) -> Option<Self> {
        if !message.starts_with(&[SIGNATURE, &2_u32.to_le_bytes()[..]].concat()) {
            return None;
        }
        let flags = u32::from_le_bytes(message.get(20..24)?.try_into().ok()?);
        let random = message.get(24..32)?.try_into().ok()?;
        let (length, from) = (number(message.get(40..42)?), message.get(44..48)?.try_into().ok()?);
        let from = usize::try_from(u32::from_le_bytes(from)).ok()?;
        let mut rest = message.get(from..from.checked_add(length)?)?;
        let mut about = Vec::new();
        while let Some((head, more)) = rest.split_at_checked(4) {
            let kind = u16::from_le_bytes([head[0], head[1]]);
            if kind == pair::END {
                break;
            }
            let (value, after) = more.split_at_checked(number(&head[2..]))?;
            about.push((kind, value));
            rest = after;
        }
        let time = about.iter().find(|(kind, _)| *kind == pair::TIME);
        let time = time.and_then(|(_, value)| (*value).try_into().ok());
        Some(Self { flags, random, time, about })
    }

    /// Returns the server's target information with the client's flags, channel binding and target name.
    fn answered(&self, login: Login<'_>) -> Vec<u8> {
        let flags = self.about.iter().find(|(kind, _)| *kind == pair::FLAGS);
        let flags = flags.and_then(|(_, value)| (*value).try_into().ok()).map_or(0, u32::from_le_bytes);
        let binding = login.end_point.map_or([0; 16], |end_point| {
            let told = [b"tls-server-end-point:", end_point].concat();
            // The initiator and acceptor addresses are empty (RFC 2744, section 3.11).
            let length = u32::try_from(told.len()).unwrap_or_default().to_le_bytes();
            Md5::digest([&[0; 16], &length[..], &told].concat()).into()
        });
        let mut answered = Vec::new();
        let mut add = |kind: u16, value: &[u8]| {
            answered.extend(kind.to_le_bytes());
            answered.extend(u16::try_from(value.len()).unwrap_or_default().to_le_bytes());
            answered.extend(value);
        };
        let ours = [pair::FLAGS, pair::TARGET, pair::BINDING];
        for (kind, value) in self.about.iter().filter(|(kind, _)| !ours.contains(kind)) {
            add(*kind, value);
        }
        add(pair::FLAGS, &(flags | IS_SIGNED).to_le_bytes());
        add(pair::BINDING, &binding);
        add(pair::TARGET, &utf16(&format!("HTTP/{}", login.host)));
        add(pair::END, &[]);
        answered
    }
}

fn number(bytes: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([bytes[0], bytes[1]]))
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn signed(key: &[u8], parts: &[&[u8]]) -> [u8; 16] {
    let Ok(mut mac) = Hmac::<Md5>::new_from_slice(key) else {
        unreachable!("HMAC accepts keys of any length")
    };
    parts.iter().for_each(|part| mac.update(part));
    mac.finalize().into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOGIN: Login<'_> =
        Login { user: "Domain\\User", password: b"Password", host: "server", end_point: None };

    /// The challenge of MS-NLMP, 4.2.4.3: from `Server` in `Domain`.
    fn challenge() -> Vec<u8> {
        let about: Vec<u8> = [(2_u16, "Domain"), (1, "Server")]
            .into_iter()
            .flat_map(|(kind, name)| [&kind.to_le_bytes()[..], &12_u16.to_le_bytes(), &utf16(name)].concat())
            .chain([0; 4])
            .collect();
        let length = u16::try_from(about.len()).unwrap().to_le_bytes();
        let fields =
            [&[0; 8], &FLAGS.to_le_bytes()[..], b"\x01\x23\x45\x67\x89\xab\xcd\xef", &[0; 8]].concat();
        [&SIGNATURE[..], &[2, 0, 0, 0], &fields, &length, &length, &[56, 0, 0, 0], &[0; 8], &about].concat()
    }

    #[test]
    fn keys_and_proofs_are_those_of_the_document() {
        let secret = Md4::digest(utf16("Password"));
        let key = signed(&secret, &[&utf16("USERDomain")]);
        assert_eq!(key, *b"\x0c\x86\x8a\x40\x3b\xfd\x7a\x93\xa3\x00\x1e\xf2\x2e\xf0\x2e\x3f");
        let challenge = challenge();
        let asked = Challenge::read(&challenge).unwrap();
        // The specification's example adds nothing to the target information.
        let about = &challenge[56..];
        let said = [&[1, 1, 0, 0, 0, 0, 0, 0], &[0; 8][..], &[0xaa; 8], &[0; 4], about, &[0; 4]].concat();
        let proof = signed(&key, &[&asked.random, &said]);
        assert_eq!(proof, *b"\x68\xcd\x0a\xb8\x51\xe5\x1c\x96\xaa\xbc\x92\x7b\xeb\xef\x6a\x1c");
    }

    #[test]
    fn no_challenge_makes_it_fail_in_another_way() {
        let whole = challenge();
        assert!(prove(LOGIN, &whole, [0; 8], 0).is_ok());
        for length in 0..whole.len() {
            assert_eq!(prove(LOGIN, &whole[..length], [0; 8], 0), Err(NtlmError::Malformed), "{length}");
        }
        for at in 0..whole.len() {
            let mut other = whole.clone();
            other[at] = 0xff;
            drop(prove(LOGIN, &other, [0; 8], 0));
        }
    }
}
