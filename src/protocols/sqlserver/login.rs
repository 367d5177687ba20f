//! The `LOGIN7` message (MS-TDS, section 2.2.6.4): header, offset table, strings and feature extensions.

use std::fmt;

use bytes::Bytes;

use super::packet::{self, narrow, wide};
use crate::{account::Account, parts::Parts};

/// Size of the fixed header that precedes the offset table, in bytes.
const FIXED: usize = 36;
/// Offset of the variable-length data in TDS 7.1, and in 7.2 or later.
const TEXTS_AT: [usize; 2] = [86, 94];
/// Maximum length of a string that servers accept, in UTF-16 code units.
const TEXT_MAX: usize = 128;

/// Maximum size of any field, in bytes: a file name of 260 UTF-16 code units.
const FIELD_BYTES_MAX: usize = 520;

/// Indexes into the offset table. The six-byte `ClientID` precedes the `SSPI` entry.
const HOST: usize = 0;
const USER: usize = 1;
const PASSWORD: usize = 2;
const PROGRAM: usize = 3;
const SERVER: usize = 4;
const EXTENSION: usize = 5;
const DATABASE: usize = 8;
const TICKET: usize = 9;
const NEW_PASSWORD: usize = 11;
const TEXTS: usize = 12;
const HARDWARE_BEFORE: usize = TICKET;

/// Bits of `OptionFlags2` and `OptionFlags3`, and the offsets of those bytes.
const BY_TICKET: u8 = 0x80;
const CHANGES_PASSWORD: u8 = 0x01;
const HAS_EXTENSION: u8 = 0x10;
const FLAGS_2: usize = 25;
const FLAGS_3: usize = 27;

const BY_TOKEN_OF_OTHERS: u8 = 2;
const END: u8 = 0xff;

/// Values of the `TDSVersion` field.
pub(super) const VERSION_74: u32 = 0x7400_0004;
pub(super) const VERSION_80: u32 = 0x0800_0000;

/// A `LOGIN7` message.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    fixed: [u8; FIXED],
    /// In UTF-16LE. The password is not obfuscated here.
    texts: [Bytes; TEXTS],
    hardware: [u8; 6],
    /// Whether the message has the layout of TDS 7.2 or later.
    is_long: bool,
    features: Bytes,
}

/// The authentication method that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    Password,
    /// Kerberos or NTLM.
    Ticket,
    /// Microsoft Entra ID.
    Federated,
    /// A password, together with a new one.
    OldPassword,
}

impl Login {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let mut parts = Parts(body);
        let mut fixed: [u8; FIXED] = parts.array()?;
        let body = body.get(..Parts(&fixed).long()?)?;
        // The length is recomputed when the message is encoded.
        fixed[..4].fill(0);
        // The first field's offset reveals the size of the offset table.
        let is_long = match Parts(parts.0).short()? {
            from if from >= TEXTS_AT[1] => true,
            from if from >= TEXTS_AT[0] => false,
            _ => return None,
        };
        let (mut texts, mut hardware, mut sum) = ([const { Bytes::new() }; TEXTS], [0; 6], 0);
        let last = if is_long { TEXTS } else { NEW_PASSWORD };
        let has_extension = is_long && fixed[FLAGS_3] & HAS_EXTENSION != 0;
        for (number, text) in texts.iter_mut().enumerate().take(last) {
            if number == HARDWARE_BEFORE {
                hardware = parts.array()?;
            }
            let (from, length) = (parts.short()?, parts.short()?);
            let length = if number == EXTENSION { length } else { length * 2 };
            // SSPI data is not forwarded, and can be longer than its length field allows.
            if length > 0 && number != TICKET && (number != EXTENSION || has_extension) {
                *text = Bytes::copy_from_slice(body.get(from..from + length)?);
                sum += length;
            }
        }
        if sum > body.len() {
            return None;
        }
        texts[PASSWORD] = texts[PASSWORD].iter().map(|byte| (byte ^ 0xa5).rotate_left(4)).collect();
        let mut features = Bytes::new();
        if has_extension {
            let from = Parts(&texts[EXTENSION]).long()?;
            features = Bytes::copy_from_slice(features_in(body.get(from..)?)?);
        }
        texts[EXTENSION] = Bytes::new();
        Some(Self { fixed, texts, hardware, is_long, features })
    }

    /// Creates a TDS 7.4 login with this application name and no credentials.
    pub(super) fn new(program: &str) -> Self {
        let mut fixed = [0; FIXED];
        fixed[4..8].copy_from_slice(&VERSION_74.to_le_bytes());
        fixed[8..12].copy_from_slice(&4_096_u32.to_le_bytes());
        let mut texts = [const { Bytes::new() }; TEXTS];
        texts[PROGRAM] = wide(program).into();
        Self { fixed, texts, hardware: [0; 6], is_long: true, features: Bytes::new() }
    }

    pub(super) fn to_body(&self) -> Vec<u8> {
        let mut at = TEXTS_AT[usize::from(self.is_long)];
        let (mut head, mut data) = (self.fixed.to_vec(), Vec::new());
        let short = |number: usize| u16::try_from(number).unwrap_or(u16::MAX).to_le_bytes();
        let mut extension = None;
        for (number, text) in self.texts.iter().enumerate() {
            if number == HARDWARE_BEFORE {
                head.extend(self.hardware);
            }
            if number == NEW_PASSWORD && !self.is_long {
                break;
            }
            head.extend(short(at));
            if number == EXTENSION && !self.features.is_empty() {
                head.extend(short(4));
                // The offset of the feature extensions, which is filled in below.
                extension = Some(data.len());
                data.extend([0; 4]);
                at += 4;
                continue;
            }
            head.extend(short(text.len() / 2));
            if number == PASSWORD {
                data.extend(text.iter().map(|byte| byte.rotate_left(4) ^ 0xa5));
            } else {
                data.extend_from_slice(text);
            }
            at += text.len();
        }
        if self.is_long {
            head.extend([0; 4]);
        }
        let long = |number: usize| u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes();
        if let Some(place) = extension {
            data[place..place + 4].copy_from_slice(&long(at));
        }
        data.extend_from_slice(&self.features);
        let length = long(head.len() + data.len());
        head[..4].copy_from_slice(&length);
        [head, data].concat()
    }

    pub(super) fn to_packet(&self) -> Bytes {
        packet::write(packet::LOGIN, &self.to_body())
    }

    pub(super) fn proof(&self) -> Proof {
        let mut features = Parts(&self.features);
        let mut is_federated = false;
        while let Some(number) = features.byte().filter(|number| *number != END) {
            is_federated |= number == BY_TOKEN_OF_OTHERS;
            let length = features.long().unwrap_or_default();
            features.take(length);
        }
        if is_federated {
            Proof::Federated
        } else if self.fixed[FLAGS_2] & BY_TICKET != 0 {
            Proof::Ticket
        } else if self.is_long && self.fixed[FLAGS_3] & CHANGES_PASSWORD != 0 {
            Proof::OldPassword
        } else {
            Proof::Password
        }
    }

    /// Whether the site's password may be put into this login, which comes from the gateway.
    ///
    /// The login must not change the password, and the server must read it with the layout in which it is written.
    /// Otherwise, or if a long field overflowed the 16-bit offsets, a field that the server quotes in an error could
    /// overlap the password.
    pub(super) fn is_safe_to_adopt(&self) -> bool {
        let is_old_version = matches!(self.version() >> 24, 0x07 | 0x70 | 0x71);
        let has_newer_flags = self.fixed[FLAGS_3] & (CHANGES_PASSWORD | HAS_EXTENSION) != 0;
        self.proof() == Proof::Password
            && (self.is_long || (is_old_version && !has_newer_flags))
            && self.texts.iter().all(|text| text.len() <= FIELD_BYTES_MAX)
    }

    /// Returns whether the message has the layout of TDS 7.2 (SQL Server 2005) or later.
    pub fn is_long(&self) -> bool {
        self.is_long
    }

    /// Removes the password and returns it.
    pub fn take_password(&mut self) -> String {
        narrow(&std::mem::take(&mut self.texts[PASSWORD]))
    }

    /// Returns the requested database, or an empty string.
    pub fn database(&self) -> String {
        narrow(&self.texts[DATABASE])
    }

    pub fn forget_database(&mut self) {
        self.texts[DATABASE] = Bytes::new();
    }

    /// Returns the server name that the client was configured with.
    pub fn server(&self) -> String {
        narrow(&self.texts[SERVER])
    }

    pub(super) fn version(&self) -> u32 {
        u32::from_le_bytes([self.fixed[4], self.fixed[5], self.fixed[6], self.fixed[7]])
    }

    pub(super) fn set_version(&mut self, version: u32) {
        self.fixed[4..8].copy_from_slice(&version.to_le_bytes());
    }

    /// Sets the site's credentials, the server name and the default database, and appends the caller to the
    /// application name.
    pub(super) fn adopt(&mut self, account: Account<'_>, password: &[u8], server: &str) {
        self.texts[USER] = wide(account.user).into();
        self.texts[PASSWORD] = wide(&String::from_utf8_lossy(password)).into();
        self.texts[SERVER] = wide(server).into();
        if let (true, Some(database)) = (self.texts[DATABASE].is_empty(), account.database) {
            self.texts[DATABASE] = wide(database).into();
        }
        if !account.caller.is_empty() {
            let program = narrow(&self.texts[PROGRAM]);
            self.texts[PROGRAM] = wide(&shown(&program, account.caller)).into();
        }
    }

    pub(super) fn set_database(&mut self, database: &str) {
        self.texts[DATABASE] = wide(database).into();
    }
}

/// Returns `APPLICATION (CALLER)`, with the application name truncated to fit the server's limit.
fn shown(program: &str, caller: &str) -> String {
    if program.is_empty() {
        return caller.to_owned();
    }
    let caller = format!(" ({caller})");
    let mut room = TEXT_MAX.saturating_sub(caller.encode_utf16().count());
    let fits = |letter: &char| {
        let left = room.checked_sub(letter.len_utf16());
        room = left.unwrap_or_default();
        left.is_some()
    };
    program.chars().take_while(fits).collect::<String>() + &caller
}

/// Returns the feature extensions at the start of the input, including their terminator.
fn features_in(from: &[u8]) -> Option<&[u8]> {
    let mut parts = Parts(from);
    while parts.byte()? != END {
        let length = parts.long()?;
        parts.take(length)?;
    }
    from.get(..from.len() - parts.0.len())
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = narrow(&self.texts[HOST]);
        f.debug_struct("Login").field("host", &host).field("server", &self.server()).finish_non_exhaustive()
    }
}
