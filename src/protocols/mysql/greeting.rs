//! The server's initial handshake packet (MySQL protocol documentation, `Protocol::HandshakeV10`).

use aws_lc_rs::rand::fill;

use super::{SHA2, flag};
use crate::parts::Parts;

/// The smallest alias of a connection ID. Every alias has ten digits.
pub(super) const ALIAS_MIN: u32 = 1_000_000_000;
/// Size of a range of aliases.
const ALIASES: u32 = 1_000_000_000;

/// A `HandshakeV10` packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Greeting {
    /// The server's version string.
    pub(super) version: Vec<u8>,
    /// The connection ID, little-endian.
    pub(super) connection: [u8; 4],
    pub(super) flags: u32,
    /// The character set and the status flags.
    pub(super) settings: [u8; 3],
    /// MariaDB puts its extended capabilities here.
    pub(super) reserved: [u8; 10],
    pub(super) nonce: [u8; 20],
    /// The server's default authentication plugin.
    pub(super) plugin: String,
}

impl Greeting {
    /// Returns `None` if the payload is malformed or the server lacks a required capability.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut parts = Parts(payload);
        if parts.array() != Some([10]) {
            return None;
        }
        let version = parts.text().to_vec();
        let connection = parts.array()?;
        let first: [u8; 8] = parts.array()?;
        parts.take(1)?;
        let [a, b] = parts.array()?;
        let settings = parts.array()?;
        let [c, d] = parts.array()?;
        let flags = u32::from_le_bytes([a, b, c, d]);
        let needed = flag::PROTOCOL_41 | flag::SECURE | flag::PLUGINS;
        if flags & needed != needed {
            return None;
        }
        let [length] = parts.array()?;
        let reserved = parts.array()?;
        let second = parts.take(usize::from(length).saturating_sub(8).max(13))?;
        let mut nonce = [0; 20];
        nonce[..8].copy_from_slice(&first);
        nonce[8..].copy_from_slice(second.get(..12)?);
        let plugin = String::from_utf8_lossy(parts.text()).into_owned();
        Some(Self { version, connection, flags, settings, reserved, nonce, plugin })
    }

    /// Returns the greeting to send while the server's own is unknown. It offers only capabilities that every
    /// supported server has.
    pub fn fallback() -> Self {
        Self {
            version: b"8.0.11-Warren".to_vec(),
            connection: [0; 4],
            flags: 0x003f_a78f,
            // utf8mb4, and autocommit.
            settings: [45, 2, 0],
            reserved: [0; 10],
            nonce: [1; 20],
            plugin: SHA2.to_owned(),
        }
    }

    /// Returns the ID by which `KILL` identifies this connection.
    pub const fn connection_id(&self) -> u32 {
        u32::from_le_bytes(self.connection)
    }

    /// Returns a copy with an alias, chosen by `random`, in place of the connection ID.
    ///
    /// Servers count their IDs upward. An alias is at least 100 million away from this greeting's ID, so a `KILL` with an
    /// untranslated alias matches no connection. Aliases below 2^31 are preferred, because some drivers read a signed number.
    #[must_use]
    pub fn with_alias(&self, random: u32) -> Self {
        let is_near_low_range = (900_000_000..2_900_000_000).contains(&self.connection_id());
        let first = if is_near_low_range { 3 * ALIAS_MIN } else { ALIAS_MIN };
        Self { connection: (first + random % ALIASES).to_le_bytes(), ..self.clone() }
    }

    /// MariaDB's extended capabilities. MariaDB identifies itself by clearing the lowest flag.
    pub(super) const fn mariadb_flags(&self) -> u32 {
        let [.., a, b, c, d] = self.reserved;
        if self.flags & flag::LONG_PASSWORD == 0 { u32::from_le_bytes([a, b, c, d]) } else { 0 }
    }

    /// Returns a copy for a client, with this nonce, the `caching_sha2_password` plugin, and TLS offered or
    /// not.
    #[must_use]
    pub fn with(&self, nonce: [u8; 20], has_tls: bool) -> Self {
        let flags = if has_tls { self.flags | flag::TLS } else { self.flags & !flag::TLS };
        Self { flags, nonce, plugin: SHA2.to_owned(), ..self.clone() }
    }

    pub fn to_payload(&self) -> Vec<u8> {
        let [a, b, c, d] = self.flags.to_le_bytes();
        [
            &[10][..],
            &self.version,
            &[0],
            &self.connection,
            &self.nonce[..8],
            &[0, a, b],
            &self.settings,
            &[c, d, 21],
            &self.reserved,
            &self.nonce[8..],
            &[0],
            self.plugin.as_bytes(),
            &[0],
        ]
        .concat()
    }
}

/// Returns a random nonce without NUL bytes, at which some clients would truncate it.
pub fn nonce() -> [u8; 20] {
    let mut nonce = [1; 20];
    // This cannot fail in practice, and authentication does not depend on the nonce.
    let _ = fill(&mut nonce);
    nonce.map(|byte| byte % 127 + 1)
}
