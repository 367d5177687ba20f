//! The packets that start a connection, which have no type byte (PostgreSQL manual, "Message
//! Formats").

use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

/// Maximum packet size, in bytes. PostgreSQL has the same limit.
pub(super) const MAX_PACKET_LEN: usize = 10_000;
/// Maximum number of parameters in a startup message. Drivers send about ten.
const MAX_PARAMETERS: usize = 128;
const CANCEL_REQUEST_CODE: u32 = 80_877_102;
const SSL_REQUEST_CODE: u32 = 80_877_103;
const GSSENC_REQUEST_CODE: u32 = 80_877_104;

/// The first packet that a client sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstPacket {
    /// `SSLRequest`. The client waits for a one-byte response.
    SslRequest,
    /// `GSSENCRequest`. The client waits for a one-byte response.
    GssEncRequest,
    /// A complete `CancelRequest` for a query on another connection.
    CancelRequest(Bytes),
    Startup(Startup),
}

/// A `StartupMessage`: the protocol version, and parameters such as `user` and `database`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Startup {
    version: u32,
    parameters: Vec<(Bytes, Bytes)>,
}

/// Why a client's first packet is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum StartupError {
    #[error("the client is not using the PostgreSQL protocol")]
    NotPostgres,
    #[error("unsupported protocol version {}.{}, expected version 3", .0 >> 16, .0 & 0xffff)]
    Version(u32),
    #[error("malformed startup packet")]
    Malformed,
}

impl FirstPacket {
    /// Parses a complete packet, including its length field.
    ///
    /// # Errors
    ///
    /// Fails if the packet is malformed, too large, or for another protocol version.
    pub fn parse(packet: &[u8]) -> Result<Self, StartupError> {
        let Some(([a, b, c, d, e, f, g, h], rest)) = packet.split_first_chunk() else {
            return Err(StartupError::NotPostgres);
        };
        let length = u32::from_be_bytes([*a, *b, *c, *d]);
        let code = u32::from_be_bytes([*e, *f, *g, *h]);
        if usize::try_from(length) != Ok(packet.len()) || packet.len() > MAX_PACKET_LEN {
            return Err(StartupError::NotPostgres);
        }

        match code {
            SSL_REQUEST_CODE if rest.is_empty() => Ok(Self::SslRequest),
            GSSENC_REQUEST_CODE if rest.is_empty() => Ok(Self::GssEncRequest),
            // A process ID and a secret key, which has 4 bytes in protocol 3.0 and up to 256 since
            // 3.2.
            CANCEL_REQUEST_CODE if (8..=260).contains(&rest.len()) => {
                Ok(Self::CancelRequest(Bytes::copy_from_slice(packet)))
            }
            SSL_REQUEST_CODE | GSSENC_REQUEST_CODE | CANCEL_REQUEST_CODE => {
                Err(StartupError::Malformed)
            }
            version if version >> 16 == 3 => Startup::parse(version, rest).map(Self::Startup),
            version if version >> 16 < 100 => Err(StartupError::Version(version)),
            _ => Err(StartupError::NotPostgres),
        }
    }
}

impl Startup {
    fn parse(version: u32, rest: &[u8]) -> Result<Self, StartupError> {
        let rest: &[u8] = match rest {
            [0] => &[],
            [parameters @ .., 0, 0] => parameters,
            _ => return Err(StartupError::Malformed),
        };

        let mut parameters = Vec::new();
        let mut fields = rest.split(|byte| *byte == 0);
        while let Some(name) = fields.next().filter(|name| !name.is_empty()) {
            let value = fields.next().ok_or(StartupError::Malformed)?;
            // The server uses the last duplicate. Keeping both would override a value that the
            // agent sets.
            parameters.retain(|(existing, _): &(Bytes, Bytes)| existing != name);
            if parameters.len() == MAX_PARAMETERS {
                return Err(StartupError::Malformed);
            }
            parameters.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
        }

        if fields.next().is_some() {
            return Err(StartupError::Malformed);
        }
        Ok(Self {
            version,
            parameters,
        })
    }

    /// Creates a protocol 3.0 message whose only parameter is `user`.
    pub fn new(user: &str) -> Self {
        let mut startup = Self {
            version: 3 << 16,
            parameters: Vec::new(),
        };
        startup.set("user", user);
        startup
    }

    /// Returns a parameter's value, or `None` if it is absent or not UTF-8.
    pub fn get(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.get_bytes(name)?).ok()
    }

    /// Returns a parameter's value in the client's encoding, or `None` if it is absent.
    pub(super) fn get_bytes(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self
            .parameters
            .iter()
            .find(|(existing, _)| existing == name.as_bytes())?;
        Some(value)
    }

    /// Returns the name of each parameter.
    pub(super) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.parameters.iter().map(|(name, _)| &name[..])
    }

    /// Sets a parameter. `value` is truncated at its first NUL byte.
    pub fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        let value = value
            .as_ref()
            .split(|byte| *byte == 0)
            .next()
            .unwrap_or_default();
        let value = Bytes::copy_from_slice(value);
        match self
            .parameters
            .iter_mut()
            .find(|(existing, _)| existing == name.as_bytes())
        {
            Some((_, existing)) => *existing = value,
            None => self
                .parameters
                .push((Bytes::copy_from_slice(name.as_bytes()), value)),
        }
    }

    /// Returns whether the client requests a replication connection.
    pub fn is_replication(&self) -> bool {
        self.get("replication")
            .is_some_and(|value| !matches!(value, "" | "false" | "off" | "no" | "0"))
    }

    /// Encodes the complete packet.
    pub fn to_packet(&self) -> Bytes {
        let mut packet = BytesMut::new();
        packet.put_u32(0);
        packet.put_u32(self.version);
        for (name, value) in &self.parameters {
            packet.extend_from_slice(name);
            packet.put_u8(0);
            packet.extend_from_slice(value);
            packet.put_u8(0);
        }
        packet.put_u8(0);
        let length = u32::try_from(packet.len()).unwrap_or(u32::MAX);
        packet[..4].copy_from_slice(&length.to_be_bytes());
        packet.freeze()
    }
}
