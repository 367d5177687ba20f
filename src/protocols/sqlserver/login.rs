//! The `LOGIN7` message (MS-TDS, section 2.2.6.4): header, offset table, strings and feature
//! extensions.

use std::{fmt, ops::Range};

use bytes::Bytes;

use super::packet::{self, decode_utf16, encode_utf16};
use crate::{reader::ByteReader, site_account::Account};

/// Size of the fixed header that precedes the offset table, in bytes.
const HEADER_LEN: usize = 36;
// The positions of fields in that header.
const LENGTH_FIELD: Range<usize> = 0..4;
const VERSION_FIELD: Range<usize> = 4..8;
const PACKET_SIZE_FIELD: Range<usize> = 8..12;
/// Offset of the variable-length data in TDS 7.1.
const DATA_OFFSET_71: usize = 86;
/// The same in TDS 7.2 or later.
const DATA_OFFSET_72: usize = 94;
const DEFAULT_PACKET_SIZE: u32 = 4_096;
/// Each byte of a password has its halves swapped and is then XORed with this.
const PASSWORD_MASK: u8 = 0xa5;
/// The most significant byte of each `TDSVersion` before 7.2.
const OLD_VERSION_PREFIXES: [u32; 3] = [0x07, 0x70, 0x71];
/// Maximum length of a string that servers accept, in UTF-16 code units.
const MAX_STRING_LEN: usize = 128;

/// Maximum size of any field, in bytes: a file name of 260 UTF-16 code units.
const MAX_FIELD_LEN: usize = 520;

/// Index of the host name in the `LOGIN7` offset table. The following constants index the other
/// fields.
const HOST: usize = 0;
const USER: usize = 1;
const PASSWORD: usize = 2;
const APP_NAME: usize = 3;
const SERVER: usize = 4;
const EXTENSION: usize = 5;
const DATABASE: usize = 8;
const SSPI: usize = 9;
const NEW_PASSWORD: usize = 11;
const FIELD_COUNT: usize = 12;
/// TDS 7.1 lacks the new password.
const FIELD_COUNT_71: usize = NEW_PASSWORD;
const CLIENT_ID_INDEX: usize = SSPI;

/// The bit of `OptionFlags2` that requests integrated (Kerberos or NTLM) authentication.
const INTEGRATED_SECURITY: u8 = 0x80;
const CHANGES_PASSWORD: u8 = 0x01;
const HAS_EXTENSION: u8 = 0x10;
const OPTION_FLAGS_2: usize = 25;
const OPTION_FLAGS_3: usize = 27;

const FEATURE_FEDAUTH: u8 = 2;

/// The value of the `TDSVersion` field for TDS 7.4.
pub(super) const VERSION_74: u32 = 0x7400_0004;
pub(super) const VERSION_80: u32 = 0x0800_0000;

/// A `LOGIN7` message.
#[derive(Clone, PartialEq, Eq)]
pub struct Login7 {
    header: [u8; HEADER_LEN],
    /// The variable-length fields, with text in UTF-16LE. The password is stored without TDS
    /// obfuscation.
    fields: [Bytes; FIELD_COUNT],
    client_id: [u8; 6],
    /// Whether the message has the layout of TDS 7.2 or later.
    is_tds72: bool,
    features: Bytes,
}

/// The authentication method that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientAuthMethod {
    Password,
    /// Kerberos or NTLM.
    Integrated,
    /// Microsoft Entra ID.
    Federated,
    /// Password authentication that also sets a new password.
    PasswordChange,
}

impl Login7 {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(body);
        let mut header: [u8; HEADER_LEN] = reader.read_array()?;
        let body = body.get(..ByteReader(&header).read_u32_le()?)?;
        // The length is recomputed when the message is encoded.
        header[LENGTH_FIELD].fill(0);

        // The first field's offset reveals the size of the offset table.
        let is_tds72 = match ByteReader(reader.0).read_u16_le()? {
            offset if offset >= DATA_OFFSET_72 => true,
            offset if offset >= DATA_OFFSET_71 => false,
            _ => return None,
        };

        let mut fields = [const { Bytes::new() }; FIELD_COUNT];
        let mut client_id = [0; 6];
        let mut total_len = 0;
        let field_count = if is_tds72 {
            FIELD_COUNT
        } else {
            FIELD_COUNT_71
        };
        let has_extension = is_tds72 && header[OPTION_FLAGS_3] & HAS_EXTENSION != 0;
        for (index, field) in fields.iter_mut().enumerate().take(field_count) {
            if index == CLIENT_ID_INDEX {
                client_id = reader.read_array()?;
            }

            let offset = reader.read_u16_le()?;
            let length = reader.read_u16_le()?;
            let length = if index == EXTENSION {
                length
            } else {
                length * 2
            };
            // SSPI data is not forwarded, and can be longer than its length field allows.
            if length > 0 && index != SSPI && (index != EXTENSION || has_extension) {
                *field = Bytes::copy_from_slice(body.get(offset..offset + length)?);
                total_len += length;
            }
        }
        if total_len > body.len() {
            return None;
        }

        fields[PASSWORD] = fields[PASSWORD].iter().copied().map(deobfuscate).collect();

        let mut features = Bytes::new();
        if has_extension {
            let offset = ByteReader(&fields[EXTENSION]).read_u32_le()?;
            features = Bytes::copy_from_slice(slice_feature_extensions(body.get(offset..)?)?);
        }
        fields[EXTENSION] = Bytes::new();

        Some(Self {
            header,
            fields,
            client_id,
            is_tds72,
            features,
        })
    }

    /// Creates a TDS 7.4 login with this application name and no credentials.
    pub(super) fn new(application: &str) -> Self {
        let mut header = [0; HEADER_LEN];
        header[VERSION_FIELD].copy_from_slice(&VERSION_74.to_le_bytes());
        header[PACKET_SIZE_FIELD].copy_from_slice(&DEFAULT_PACKET_SIZE.to_le_bytes());
        let mut fields = [const { Bytes::new() }; FIELD_COUNT];
        fields[APP_NAME] = encode_utf16(application).into();
        Self {
            header,
            fields,
            client_id: [0; 6],
            is_tds72: true,
            features: Bytes::new(),
        }
    }

    pub(super) fn to_body(&self) -> Vec<u8> {
        let (data_offset, field_count) = if self.is_tds72 {
            (DATA_OFFSET_72, FIELD_COUNT)
        } else {
            (DATA_OFFSET_71, FIELD_COUNT_71)
        };
        let mut encoded = self.header.to_vec();
        let mut data = Vec::new();
        let mut extension = None;

        for (index, field) in self.fields.iter().enumerate().take(field_count) {
            if index == CLIENT_ID_INDEX {
                encoded.extend(self.client_id);
            }

            encoded.extend(encode_u16(data_offset + data.len()));
            if index == EXTENSION && !self.features.is_empty() {
                encoded.extend(encode_u16(4));
                // The offset of the feature extensions, which is filled in below.
                extension = Some(data.len());
                data.extend([0; 4]);
                continue;
            }

            encoded.extend(encode_u16(field.len() / 2));
            if index == PASSWORD {
                data.extend(field.iter().copied().map(obfuscate));
            } else {
                data.extend_from_slice(field);
            }
        }

        if self.is_tds72 {
            encoded.extend([0; 4]);
        }

        if let Some(position) = extension {
            let features_offset = encode_u32(data_offset + data.len());
            data[position..position + 4].copy_from_slice(&features_offset);
        }
        data.extend_from_slice(&self.features);

        let length = encode_u32(encoded.len() + data.len());
        encoded[LENGTH_FIELD].copy_from_slice(&length);
        [encoded, data].concat()
    }

    pub(super) fn to_packet(&self) -> Bytes {
        packet::encode(packet::LOGIN7, &self.to_body())
    }

    pub(super) fn auth_method(&self) -> ClientAuthMethod {
        let features = ByteReader(&self.features).read_feature_ids();
        if features.is_some_and(|ids| ids.contains(&FEATURE_FEDAUTH)) {
            ClientAuthMethod::Federated
        } else if self.header[OPTION_FLAGS_2] & INTEGRATED_SECURITY != 0 {
            ClientAuthMethod::Integrated
        } else if self.is_tds72 && self.header[OPTION_FLAGS_3] & CHANGES_PASSWORD != 0 {
            ClientAuthMethod::PasswordChange
        } else {
            ClientAuthMethod::Password
        }
    }

    /// Returns whether the site's password can safely be added to this login, which the gateway
    /// supplied.
    ///
    /// The login must not request a password change, its layout must match its TDS version, and no
    /// field may be long enough to overflow the 16-bit offsets. A server that misread the offsets
    /// could quote the password in an error.
    pub(super) fn is_safe_for_site_password(&self) -> bool {
        let is_old_version = OLD_VERSION_PREFIXES.contains(&(self.version() >> 24));
        let has_newer_flags = self.header[OPTION_FLAGS_3] & (CHANGES_PASSWORD | HAS_EXTENSION) != 0;
        self.auth_method() == ClientAuthMethod::Password
            && (self.is_tds72 || (is_old_version && !has_newer_flags))
            && self.fields.iter().all(|field| field.len() <= MAX_FIELD_LEN)
    }

    /// Returns whether the message has the layout of TDS 7.2 (SQL Server 2005) or later.
    pub fn is_tds72(&self) -> bool {
        self.is_tds72
    }

    /// Removes the password and returns it.
    pub fn take_password(&mut self) -> String {
        decode_utf16(&std::mem::take(&mut self.fields[PASSWORD]))
    }

    pub(super) fn user(&self) -> String {
        decode_utf16(&self.fields[USER])
    }

    /// Returns the requested database, or an empty string.
    pub fn database(&self) -> String {
        decode_utf16(&self.fields[DATABASE])
    }

    pub fn clear_database(&mut self) {
        self.fields[DATABASE] = Bytes::new();
    }

    /// Returns the server name that the client was configured with.
    pub fn server(&self) -> String {
        decode_utf16(&self.fields[SERVER])
    }

    pub(super) fn version(&self) -> u32 {
        let mut version = [0; 4];
        version.copy_from_slice(&self.header[VERSION_FIELD]);
        u32::from_le_bytes(version)
    }

    pub(super) fn set_version(&mut self, version: u32) {
        self.header[VERSION_FIELD].copy_from_slice(&version.to_le_bytes());
    }

    /// Sets the site's credentials, the server name and the default database, and appends the
    /// caller to the application name.
    pub(super) fn apply_account(&mut self, account: Account<'_>, password: &str, server: &str) {
        self.fields[USER] = encode_utf16(account.user).into();
        self.fields[PASSWORD] = encode_utf16(password).into();
        self.fields[SERVER] = encode_utf16(server).into();
        if self.fields[DATABASE].is_empty()
            && let Some(database) = account.database
        {
            self.fields[DATABASE] = encode_utf16(database).into();
        }
        if !account.caller.is_empty() {
            let application = decode_utf16(&self.fields[APP_NAME]);
            self.fields[APP_NAME] =
                encode_utf16(&format_application_name(&application, account.caller)).into();
        }
    }

    pub(super) fn set_database(&mut self, database: &str) {
        self.fields[DATABASE] = encode_utf16(database).into();
    }
}

/// Returns `APPLICATION (CALLER)`, with the application name truncated to fit the server's limit.
fn format_application_name(application: &str, caller: &str) -> String {
    if application.is_empty() {
        return caller.to_owned();
    }

    let suffix = format!(" ({caller})");
    let mut len = suffix.encode_utf16().count();
    let mut name = String::new();
    for character in application.chars() {
        len += character.len_utf16();
        if len > MAX_STRING_LEN {
            break;
        }
        name.push(character);
    }
    name + &suffix
}

const fn obfuscate(byte: u8) -> u8 {
    byte.rotate_left(4) ^ PASSWORD_MASK
}

const fn deobfuscate(byte: u8) -> u8 {
    (byte ^ PASSWORD_MASK).rotate_left(4)
}

/// Encodes an offset or a length in little-endian order, saturating at the maximum.
fn encode_u16(number: usize) -> [u8; 2] {
    u16::try_from(number).unwrap_or(u16::MAX).to_le_bytes()
}

/// Like [`encode_u16`], in four bytes.
fn encode_u32(number: usize) -> [u8; 4] {
    u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes()
}

/// Returns the feature extensions at the start of the input, including their terminator.
fn slice_feature_extensions(input: &[u8]) -> Option<&[u8]> {
    let mut reader = ByteReader(input);
    reader.read_feature_ids()?;
    input.get(..input.len() - reader.0.len())
}

impl fmt::Debug for Login7 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = decode_utf16(&self.fields[HOST]);
        f.debug_struct("Login7")
            .field("host", &host)
            .field("server", &self.server())
            .finish_non_exhaustive()
    }
}
