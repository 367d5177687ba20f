//! The client's response to the greeting (MySQL protocol documentation, `Protocol::HandshakeResponse41`).

use super::{Greeting, flag, packet::count};
use crate::parts::Parts;

/// Maximum number of connection attributes. Drivers send about ten.
const ATTRIBUTES_MAX: usize = 256;

/// A `HandshakeResponse41` packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    pub(super) flags: u32,
    /// The maximum packet size, the character set, and filler that ends with MariaDB's extended capabilities.
    pub(super) settings: [u8; 28],
    pub(super) user: Vec<u8>,
    pub(super) proof: Vec<u8>,
    /// Empty if the client requests no database.
    pub(super) database: Vec<u8>,
    pub(super) plugin: String,
    /// Connection attributes, as names and values.
    pub(super) attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// Any remaining bytes, such as the zstd compression level.
    pub(super) rest: Vec<u8>,
}

impl Response {
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let mut parts = Parts(payload);
        let flags = u32::from_le_bytes(parts.array()?);
        let needed = flag::PROTOCOL_41 | flag::SECURE;
        if flags & needed != needed {
            return None;
        }
        let (settings, user) = (parts.array()?, parts.text().to_vec());
        // Both encodings of this field's length are identical for short values.
        let proof = parts.counted()?.to_vec();
        let database = if flags & flag::WITH_DATABASE == 0 { &[] } else { parts.text() };
        let plugin = if flags & flag::PLUGINS == 0 { &[] } else { parts.text() };
        let mut attributes = Vec::new();
        if flags & flag::ATTRIBUTES != 0 && !parts.0.is_empty() {
            let mut all = Parts(parts.counted()?);
            while !all.0.is_empty() {
                if attributes.len() == ATTRIBUTES_MAX {
                    return None;
                }
                attributes.push((all.counted()?.to_vec(), all.counted()?.to_vec()));
            }
        }
        let (database, plugin) = (database.to_vec(), String::from_utf8_lossy(plugin).into_owned());
        Some(Self { flags, settings, user, proof, database, plugin, attributes, rest: parts.0.to_vec() })
    }

    /// Returns a minimal response for a health check.
    pub fn of_probe() -> Self {
        let flags =
            flag::LONG_PASSWORD | flag::PROTOCOL_41 | flag::TRANSACTIONS | flag::SECURE | flag::PLUGINS;
        let mut settings = [0; 28];
        // A maximum packet size of 16 MiB, and utf8mb4.
        (settings[3], settings[4]) = (1, 45);
        let (user, proof, database, attributes, rest) = Default::default();
        Self { flags, settings, user, proof, database, plugin: String::new(), attributes, rest }
    }

    /// Removes the user name and the authentication response, which must not leave the gateway.
    #[must_use]
    pub fn without_proof(self) -> Self {
        Self { user: Vec::new(), proof: Vec::new(), ..self }
    }

    /// Converts a response to the `offered` greeting into a response to the server's `actual` greeting, so
    /// that client and server use the same capabilities. Returns `None` if the client relies on a capability
    /// that the server lacks.
    pub fn adapt(mut self, shown: &Greeting, actual: &Greeting) -> Option<Self> {
        // Clients also request capabilities that were not offered, and then do not use them.
        let reconcile = |requested: u32, shown: u32, actual: u32| {
            (requested & shown & !actual == 0).then_some(requested & (shown | !actual))
        };
        self.flags = reconcile(self.flags, shown.flags | flag::LOGIN_ONLY, actual.flags | flag::LOGIN_ONLY)?;
        let extended = self.settings.last_chunk_mut()?;
        let requested = u32::from_le_bytes(*extended);
        *extended = reconcile(requested, shown.mariadb_flags(), actual.mariadb_flags())?.to_le_bytes();
        Some(self)
    }

    /// Encodes only the fields on which the server's `OK_Packet` depends.
    pub fn wish(&self) -> Vec<u8> {
        let (plugin, attributes) = Default::default();
        Self { plugin, attributes, ..self.clone().without_proof() }.to_payload()
    }

    /// Sets the site's user and default database, and adds `caller` as a connection attribute.
    pub(super) fn adopt(&mut self, user: &str, database: Option<&str>, caller: &str) {
        self.user = user.as_bytes().to_vec();
        if self.database.is_empty() {
            self.database = database.unwrap_or_default().as_bytes().to_vec();
        }
        if !caller.is_empty() && self.flags & flag::ATTRIBUTES != 0 {
            self.attributes.push((b"warren_caller".to_vec(), caller.as_bytes().to_vec()));
        }
    }

    /// Returns the value of a connection attribute.
    pub(super) fn attribute(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.attributes.iter().find(|(known, _)| known == name.as_bytes())?;
        Some(value)
    }

    /// Encodes the `SSLRequest` that precedes this response.
    pub(super) fn to_tls_request(&self) -> Vec<u8> {
        [&(self.told_flags() | flag::TLS).to_le_bytes()[..], &self.settings].concat()
    }

    /// Returns the flags for both the `SSLRequest` and the response. MariaDB reads only those of the former.
    fn told_flags(&self) -> u32 {
        let flags = self.flags & !flag::WITH_DATABASE | flag::PLUGINS;
        if self.database.is_empty() { flags } else { flags | flag::WITH_DATABASE }
    }

    pub fn to_payload(&self) -> Vec<u8> {
        let flags = self.told_flags();
        let database =
            if self.database.is_empty() { Vec::new() } else { [&self.database[..], &[0]].concat() };
        let mut attributes = Vec::new();
        if flags & flag::ATTRIBUTES != 0 {
            let all: Vec<u8> = self
                .attributes
                .iter()
                .flat_map(|(name, value)| [count(name), count(value)].concat())
                .collect();
            attributes = count(&all);
        }
        [
            &flags.to_le_bytes()[..],
            &self.settings,
            &self.user,
            &[0],
            &count(&self.proof),
            &database,
            self.plugin.as_bytes(),
            &[0],
            &attributes,
            &self.rest,
        ]
        .concat()
    }
}
