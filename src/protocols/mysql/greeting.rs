//! The server's initial handshake packet (MySQL protocol documentation, `Protocol::HandshakeV10`).

use std::ops::Range;

use aws_lc_rs::{
    digest::{SHA256, digest},
    rand::fill,
};

use super::{CACHING_SHA2_PLUGIN, capability};
use crate::reader::ByteReader;

/// The smallest alias, which is the ID that a client is given in place of the server's connection
/// ID. Every alias has ten digits.
pub(super) const MIN_ALIAS: u32 = 1_000_000_000;
/// Number of values from which a random connection ID alias is chosen.
const ALIAS_RANGE_LEN: u32 = 1_000_000_000;
/// Aliases start here instead if the server's IDs are in `IDS_NEEDING_HIGH_ALIAS`.
const MIN_HIGH_ALIAS: u32 = 3 * MIN_ALIAS;
const IDS_NEEDING_HIGH_ALIAS: Range<u32> = 900_000_000..2_900_000_000;

const PROTOCOL_VERSION: u8 = 10;
/// The nonce is sent in two parts, and a NUL byte follows the second.
const NONCE_LEN: usize = 20;
const NONCE_HEAD_LEN: usize = 8;
const NONCE_TAIL_LEN: usize = NONCE_LEN - NONCE_HEAD_LEN;
/// The capabilities that every supported server has.
const FALLBACK_FLAGS: u32 = 0x003f_a78f;

/// A `HandshakeV10` packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Greeting {
    /// The server's version string.
    pub(super) version: Vec<u8>,
    /// The connection ID, little-endian.
    pub(super) connection_id: [u8; 4],
    pub(super) flags: u32,
    /// The character set and the status flags.
    pub(super) charset_and_status: [u8; 3],
    /// The reserved bytes, in which MariaDB sends its extended capabilities.
    pub(super) reserved: [u8; 10],
    /// Identifies the server instead in a greeting from [`Self::for_gateway`].
    pub(super) nonce: [u8; NONCE_LEN],
    /// The server's default authentication plugin.
    pub(super) plugin: String,
}

impl Greeting {
    /// Parses a server's greeting. Returns `None` if the payload is malformed or the server lacks a
    /// required capability.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(payload);
        if reader.read_array() != Some([PROTOCOL_VERSION]) {
            return None;
        }

        let version = reader.read_cstr().to_vec();
        let connection_id = reader.read_array()?;
        let nonce_head: [u8; NONCE_HEAD_LEN] = reader.read_array()?;
        reader.read_bytes(1)?;

        let [a, b] = reader.read_array()?;
        let charset_and_status = reader.read_array()?;
        let [c, d] = reader.read_array()?;
        let flags = u32::from_le_bytes([a, b, c, d]);
        let required =
            capability::PROTOCOL_41 | capability::SECURE_CONNECTION | capability::PLUGIN_AUTH;
        if flags & required != required {
            return None;
        }

        let [length] = reader.read_array()?;
        let reserved = reader.read_array()?;
        let tail_len = usize::from(length).saturating_sub(NONCE_HEAD_LEN);
        let nonce_tail = reader.read_bytes(tail_len.max(NONCE_TAIL_LEN + 1))?;
        let mut nonce = [0; NONCE_LEN];
        nonce[..NONCE_HEAD_LEN].copy_from_slice(&nonce_head);
        nonce[NONCE_HEAD_LEN..].copy_from_slice(nonce_tail.get(..NONCE_TAIL_LEN)?);

        let plugin = String::from_utf8_lossy(reader.read_cstr()).into_owned();
        Some(Self {
            version,
            connection_id,
            flags,
            charset_and_status,
            reserved,
            nonce,
            plugin,
        })
    }

    /// Returns the greeting to send while the server's own is unknown. It offers only capabilities
    /// that every supported server has.
    pub fn fallback() -> Self {
        Self {
            version: b"8.0.11-Warren".to_vec(),
            connection_id: [0; 4],
            flags: FALLBACK_FLAGS,
            // utf8mb4, and autocommit.
            charset_and_status: [45, 2, 0],
            reserved: [0; 10],
            nonce: [1; NONCE_LEN],
            plugin: CACHING_SHA2_PLUGIN.to_owned(),
        }
    }

    /// Returns the ID by which `KILL` identifies this connection.
    pub const fn connection_id(&self) -> u32 {
        u32::from_le_bytes(self.connection_id)
    }

    /// Returns a copy whose connection ID is replaced by an alias derived from `random`.
    ///
    /// The alias is at least 100 million away from the server's sequential IDs, so an untranslated
    /// `KILL` cannot hit another connection. Aliases below 2^31 are preferred, because some drivers
    /// read the ID as a signed number.
    #[must_use]
    pub fn with_aliased_connection_id(&self, random: u32) -> Self {
        let range_start = if IDS_NEEDING_HIGH_ALIAS.contains(&self.connection_id()) {
            MIN_HIGH_ALIAS
        } else {
            MIN_ALIAS
        };
        Self {
            connection_id: (range_start + random % ALIAS_RANGE_LEN).to_le_bytes(),
            ..self.clone()
        }
    }

    /// Returns the copy that an agent sends to the gateway. The gateway has no use for the server's
    /// nonce, so that field identifies `target`, the server's `HOST:PORT`, instead.
    #[must_use]
    pub(super) fn for_gateway(&self, target: &str) -> Self {
        let hash = digest(&SHA256, target.as_bytes());
        let flags = self.flags & !capability::ANY_COMPRESSION;
        Self {
            nonce: std::array::from_fn(|index| hash.as_ref()[index]),
            flags,
            ..self.clone()
        }
    }

    /// Returns a value that differs between the targets of a resource, for a greeting that an agent
    /// has sent.
    pub(super) fn server_tag(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|index| self.nonce[index]))
    }

    /// Returns MariaDB's extended capability flags, or 0 for a MySQL server. MariaDB identifies
    /// itself by clearing the `LONG_PASSWORD` flag.
    pub(super) const fn mariadb_flags(&self) -> u32 {
        let [.., a, b, c, d] = self.reserved;
        if self.flags & capability::LONG_PASSWORD == 0 {
            u32::from_le_bytes([a, b, c, d])
        } else {
            0
        }
    }

    /// Returns the greeting to send to a client. It uses `nonce` and the `caching_sha2_password`
    /// plugin, and offers TLS if `has_tls` is set.
    #[must_use]
    pub fn for_client(&self, nonce: [u8; NONCE_LEN], has_tls: bool) -> Self {
        let flags = if has_tls {
            self.flags | capability::SSL
        } else {
            self.flags & !capability::SSL
        };
        Self {
            flags,
            nonce,
            plugin: CACHING_SHA2_PLUGIN.to_owned(),
            ..self.clone()
        }
    }

    pub fn to_payload(&self) -> Vec<u8> {
        let [a, b, c, d] = self.flags.to_le_bytes();
        [
            &[PROTOCOL_VERSION][..],
            &self.version,
            &[0],
            &self.connection_id,
            &self.nonce[..NONCE_HEAD_LEN],
            &[0, a, b],
            &self.charset_and_status,
            &[c, d, NONCE_LEN as u8 + 1],
            &self.reserved,
            &self.nonce[NONCE_HEAD_LEN..],
            &[0],
            self.plugin.as_bytes(),
            &[0],
        ]
        .concat()
    }
}

/// Returns a random nonce without NUL bytes, at which some clients would truncate it.
pub fn nonce() -> [u8; NONCE_LEN] {
    let mut nonce = [1; NONCE_LEN];
    // This cannot fail in practice, and authentication does not depend on the nonce.
    let _ = fill(&mut nonce);
    nonce.map(|byte| byte % 127 + 1)
}
