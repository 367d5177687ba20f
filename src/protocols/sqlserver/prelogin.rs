//! The `PRELOGIN` message, which negotiates encryption and other options (MS-TDS, section 2.2.6.5).

use bytes::Bytes;

use super::packet;
use crate::reader::ByteReader;

/// The version that Warren reports in `PRELOGIN`: SQL Server 2012, the first with TDS 7.4. Drivers
/// infer capabilities from it, and learn the real version from the login response.
const VERSION: [u8; 6] = [11, 0, 0x08, 0x34, 0, 0];
/// Maximum number of options in a message. The specification defines eight.
const MAX_OPTIONS: usize = 32;

/// Option tokens.
mod option {
    pub(super) const VERSION: u8 = 0;
    pub(super) const ENCRYPTION: u8 = 1;
    pub(super) const INSTANCE: u8 = 2;
    pub(super) const THREAD_ID: u8 = 3;
    pub(super) const MARS: u8 = 4;
    pub(super) const TRACE_ID: u8 = 5;
    pub(super) const TERMINATOR: u8 = 255;
}

/// The value of the `ENCRYPTION` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Encryption {
    /// `ENCRYPT_OFF`: only the login is encrypted, unless the other side requires more.
    Off = 0,
    On = 1,
    NotSupported = 2,
    Required = 3,
}

/// A list of option tokens and their values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prelogin(Vec<(u8, Bytes)>);

impl Prelogin {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let mut reader = ByteReader(body);
        let mut options = Vec::new();
        // Options may point at the same bytes, so their total length needs its own limit.
        let mut remaining = body.len();

        loop {
            let token = reader.read_u8()?;
            if token == option::TERMINATOR {
                return Some(Self(options));
            }
            if options.len() == MAX_OPTIONS {
                return None;
            }

            let offset = usize::from(u16::from_be_bytes(reader.read_array()?));
            let length = usize::from(u16::from_be_bytes(reader.read_array()?));
            remaining = remaining.checked_sub(length)?;
            options.push((
                token,
                Bytes::copy_from_slice(body.get(offset..offset + length)?),
            ));
        }
    }

    pub(super) fn to_body(&self) -> Vec<u8> {
        let mut offset = self.0.len() * 5 + 1;
        let mut head = Vec::new();
        let mut data = Vec::new();
        for (token, value) in &self.0 {
            head.push(*token);
            head.extend(u16::try_from(offset).unwrap_or(u16::MAX).to_be_bytes());
            head.extend(u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes());
            data.extend_from_slice(value);
            offset += value.len();
        }
        head.push(option::TERMINATOR);
        [head, data].concat()
    }

    pub(super) fn to_packet(&self) -> Bytes {
        packet::encode(packet::PRELOGIN, &self.to_body())
    }

    /// Creates a message with only the `VERSION` option.
    pub(super) fn new() -> Self {
        Self(vec![(option::VERSION, Bytes::from_static(&VERSION))])
    }

    pub(super) fn encryption(&self) -> Encryption {
        match self.get(option::ENCRYPTION) {
            // The higher bits request client certificate authentication.
            Some([value, ..]) => match value & 3 {
                0 => Encryption::Off,
                1 => Encryption::On,
                2 => Encryption::NotSupported,
                _ => Encryption::Required,
            },
            _ => Encryption::NotSupported,
        }
    }

    /// Returns whether Multiple Active Result Sets (MARS) are enabled.
    pub(super) fn is_mars_enabled(&self) -> bool {
        self.get(option::MARS)
            .is_some_and(|value| value.starts_with(&[1]))
    }

    /// Returns the gateway's response to this client message.
    pub(super) fn to_response(&self, encryption: Encryption) -> Self {
        let mars: &[u8] = if self.is_mars_enabled() { &[1] } else { &[0] };
        Self(vec![
            (option::VERSION, Bytes::from_static(&VERSION)),
            (
                option::ENCRYPTION,
                Bytes::copy_from_slice(&[encryption as u8]),
            ),
            // Zero means that the requested instance name matches.
            (option::INSTANCE, Bytes::from_static(&[0])),
            (option::THREAD_ID, Bytes::new()),
            (option::MARS, Bytes::from_static(mars)),
        ])
    }

    /// Returns the message that the agent sends to the server on behalf of this client.
    pub(super) fn to_forwarded(&self, encryption: Encryption) -> Self {
        // Servers close the connection unless `VERSION` is the first option.
        let version = self
            .get(option::VERSION)
            .map_or(Bytes::from_static(&VERSION), Bytes::copy_from_slice);
        let mut options = vec![
            (option::VERSION, version),
            (
                option::ENCRYPTION,
                Bytes::copy_from_slice(&[encryption as u8]),
            ),
            (option::INSTANCE, Bytes::from_static(&[0])),
        ];

        for token in [option::THREAD_ID, option::MARS, option::TRACE_ID] {
            if let Some(value) = self.get(token) {
                options.push((token, Bytes::copy_from_slice(value)));
            }
        }
        Self(options)
    }

    fn get(&self, token: u8) -> Option<&[u8]> {
        self.0
            .iter()
            .find(|(candidate, _)| *candidate == token)
            .map(|(_, value)| &**value)
    }
}
