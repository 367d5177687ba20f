//! The client's response to the greeting (MySQL protocol documentation,
//! `Protocol::HandshakeResponse41`).

use super::{Greeting, capability, packet::encode_lenenc_string};
use crate::reader::ByteReader;

/// Maximum number of connection attributes. Drivers send about ten.
const MAX_ATTRIBUTES: usize = 256;

/// A `HandshakeResponse41` packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandshakeResponse {
    pub(super) flags: u32,
    /// The maximum packet size, the character set, and filler that ends with MariaDB's extended
    /// capabilities.
    pub(super) fixed_fields: [u8; 28],
    pub(super) user: Vec<u8>,
    pub(super) auth_response: Vec<u8>,
    /// The requested database, or empty if there is none.
    pub(super) database: Vec<u8>,
    pub(super) plugin: String,
    /// Connection attributes, as names and values.
    pub(super) attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// Any remaining bytes, such as the zstd compression level.
    pub(super) trailing: Vec<u8>,
}

impl HandshakeResponse {
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(payload);
        let flags = u32::from_le_bytes(reader.read_array()?);
        let required = capability::PROTOCOL_41 | capability::SECURE_CONNECTION;
        if flags & required != required {
            return None;
        }

        let fixed_fields = reader.read_array()?;
        let user = reader.read_cstr().to_vec();
        // Both encodings of this field's length are identical for short values.
        let auth_response = reader.read_lenenc_string()?.to_vec();
        let database = if flags & capability::CONNECT_WITH_DB == 0 {
            &[]
        } else {
            reader.read_cstr()
        };
        let plugin = if flags & capability::PLUGIN_AUTH == 0 {
            &[]
        } else {
            reader.read_cstr()
        };

        let mut attributes = Vec::new();
        if flags & capability::CONNECT_ATTRS != 0 && !reader.0.is_empty() {
            let mut pairs = ByteReader(reader.read_lenenc_string()?);
            while !pairs.0.is_empty() {
                if attributes.len() == MAX_ATTRIBUTES {
                    return None;
                }
                attributes.push((
                    pairs.read_lenenc_string()?.to_vec(),
                    pairs.read_lenenc_string()?.to_vec(),
                ));
            }
        }

        let database = database.to_vec();
        let plugin = String::from_utf8_lossy(plugin).into_owned();
        let trailing = reader.0.to_vec();
        Some(Self {
            flags,
            fixed_fields,
            user,
            auth_response,
            database,
            plugin,
            attributes,
            trailing,
        })
    }

    /// Returns a minimal response for a health check.
    pub fn for_probe() -> Self {
        let flags = capability::LONG_PASSWORD
            | capability::PROTOCOL_41
            | capability::TRANSACTIONS
            | capability::SECURE_CONNECTION
            | capability::PLUGIN_AUTH;

        let mut fixed_fields = [0; 28];
        // A maximum packet size of 16 MiB, and utf8mb4.
        fixed_fields[3] = 1;
        fixed_fields[4] = 45;

        Self {
            flags,
            fixed_fields,
            user: Vec::new(),
            auth_response: Vec::new(),
            database: Vec::new(),
            plugin: String::new(),
            attributes: Vec::new(),
            trailing: Vec::new(),
        }
    }

    /// Removes the user name and the authentication response, which must not leave the gateway.
    #[must_use]
    pub fn without_credentials(self) -> Self {
        Self {
            user: Vec::new(),
            auth_response: Vec::new(),
            ..self
        }
    }

    /// Adjusts the client's capability flags, which answer the greeting that the gateway `offered`,
    /// to suit the server's `actual` greeting. Returns `None` if the client relies on a capability
    /// that the server lacks.
    pub fn reconcile_capabilities(mut self, offered: &Greeting, actual: &Greeting) -> Option<Self> {
        self.flags = Self::reconcile_flags(
            self.flags,
            offered.flags | capability::LOGIN_ONLY,
            actual.flags | capability::LOGIN_ONLY,
        )?;

        let extended = self.fixed_fields.last_chunk_mut()?;
        let requested = u32::from_le_bytes(*extended);
        *extended =
            Self::reconcile_flags(requested, offered.mariadb_flags(), actual.mariadb_flags())?
                .to_le_bytes();

        Some(self)
    }

    /// Reconciles one word of flags. Returns `None` if a flag was offered and requested, but the
    /// server lacks it.
    fn reconcile_flags(requested: u32, offered: u32, actual: u32) -> Option<u32> {
        if requested & offered & !actual != 0 {
            return None;
        }

        // Clients also request capabilities that were not offered, and then do not use them.
        Some(requested & (offered | !actual))
    }

    /// Sets the site's user and default database, and adds `caller` as a connection attribute.
    pub(super) fn apply_account(&mut self, user: &str, database: Option<&str>, caller: &str) {
        self.user = user.as_bytes().to_vec();
        if self.database.is_empty() {
            self.database = database.unwrap_or_default().as_bytes().to_vec();
        }
        if !caller.is_empty() && self.flags & capability::CONNECT_ATTRS != 0 {
            self.attributes
                .push((b"warren_caller".to_vec(), caller.as_bytes().to_vec()));
        }
    }

    /// Returns the value of a connection attribute.
    pub(super) fn attribute(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self
            .attributes
            .iter()
            .find(|(key, _)| key == name.as_bytes())?;
        Some(value)
    }

    /// Encodes the `SSLRequest` that precedes this response.
    pub(super) fn to_ssl_request(&self) -> Vec<u8> {
        [
            &(self.effective_flags() | capability::SSL).to_le_bytes()[..],
            &self.fixed_fields,
        ]
        .concat()
    }

    /// Returns the capability flags to send. The `SSLRequest` and the handshake response must carry
    /// the same flags, because MariaDB reads only those in the `SSLRequest`
    /// (`findings/mariadb-flags-before-tls.sh`).
    fn effective_flags(&self) -> u32 {
        let flags = self.flags & !capability::CONNECT_WITH_DB | capability::PLUGIN_AUTH;
        if self.database.is_empty() {
            flags
        } else {
            flags | capability::CONNECT_WITH_DB
        }
    }

    pub fn to_payload(&self) -> Vec<u8> {
        let flags = self.effective_flags();
        let database = if self.database.is_empty() {
            Vec::new()
        } else {
            [&self.database[..], &[0]].concat()
        };

        let mut attributes = Vec::new();
        if flags & capability::CONNECT_ATTRS != 0 {
            let pairs: Vec<u8> = self
                .attributes
                .iter()
                .flat_map(|(name, value)| {
                    [encode_lenenc_string(name), encode_lenenc_string(value)].concat()
                })
                .collect();
            attributes = encode_lenenc_string(&pairs);
        }

        [
            &flags.to_le_bytes()[..],
            &self.fixed_fields,
            &self.user,
            &[0],
            &encode_lenenc_string(&self.auth_response),
            &database,
            self.plugin.as_bytes(),
            &[0],
            &attributes,
            &self.trailing,
        ]
        .concat()
    }
}
