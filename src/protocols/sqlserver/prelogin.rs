//! The `PRELOGIN` message, which negotiates encryption and other options (MS-TDS, section 2.2.6.5).

use bytes::Bytes;

use super::packet;
use crate::parts::Parts;

/// The version of SQL Server 2012, the first with TDS 7.4. Drivers infer capabilities from it, and learn the
/// real version from the login response.
const VERSION: [u8; 6] = [11, 0, 0x08, 0x34, 0, 0];
/// Maximum number of options in a message. The specification defines eight.
const OPTIONS_MAX: usize = 32;

/// Option tokens.
mod option {
    pub(super) const VERSION: u8 = 0;
    pub(super) const ENCRYPTION: u8 = 1;
    pub(super) const INSTANCE: u8 = 2;
    pub(super) const THREAD: u8 = 3;
    pub(super) const SEVERAL_RESULTS: u8 = 4;
    pub(super) const TRACE: u8 = 5;
    pub(super) const END: u8 = 255;
}

/// The value of the `ENCRYPTION` option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Encryption {
    /// `ENCRYPT_OFF`: only the login is encrypted, unless the other side requires more.
    Login = 0,
    On = 1,
    Never = 2,
    Required = 3,
}

/// A list of option tokens and their values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prelogin(Vec<(u8, Bytes)>);

impl Prelogin {
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let (mut parts, mut options) = (Parts(body), Vec::new());
        // Options may point at the same bytes, so their total length needs its own limit.
        let mut remaining = body.len();
        loop {
            let number = parts.byte()?;
            if number == option::END {
                return Some(Self(options));
            }
            if options.len() == OPTIONS_MAX {
                return None;
            }
            let from = usize::from(u16::from_be_bytes(parts.array()?));
            let length = usize::from(u16::from_be_bytes(parts.array()?));
            remaining = remaining.checked_sub(length)?;
            options.push((number, Bytes::copy_from_slice(body.get(from..from + length)?)));
        }
    }

    pub(super) fn to_body(&self) -> Vec<u8> {
        let mut from = self.0.len() * 5 + 1;
        let (mut head, mut data) = (Vec::new(), Vec::new());
        for (number, value) in &self.0 {
            head.push(*number);
            head.extend(u16::try_from(from).unwrap_or(u16::MAX).to_be_bytes());
            head.extend(u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes());
            data.extend_from_slice(value);
            from += value.len();
        }
        head.push(option::END);
        [head, data].concat()
    }

    pub(super) fn to_packet(&self) -> Bytes {
        packet::write(packet::PRELOGIN, &self.to_body())
    }

    /// Creates a message with only the `VERSION` option.
    pub(super) fn new() -> Self {
        Self(vec![(option::VERSION, Bytes::from_static(&VERSION))])
    }

    pub(super) fn encryption(&self) -> Encryption {
        match self.get(option::ENCRYPTION) {
            // The higher bits request client certificate authentication.
            Some([value, ..]) => match value & 3 {
                0 => Encryption::Login,
                1 => Encryption::On,
                2 => Encryption::Never,
                _ => Encryption::Required,
            },
            _ => Encryption::Never,
        }
    }

    /// Returns whether Multiple Active Result Sets (MARS) are enabled.
    pub(super) fn has_several_results(&self) -> bool {
        self.get(option::SEVERAL_RESULTS).is_some_and(|value| value.starts_with(&[1]))
    }

    /// Returns the gateway's response to this client message.
    pub(super) fn answer(&self, encryption: Encryption) -> Self {
        let several: &[u8] = if self.has_several_results() { &[1] } else { &[0] };
        Self(vec![
            (option::VERSION, Bytes::from_static(&VERSION)),
            (option::ENCRYPTION, Bytes::copy_from_slice(&[encryption as u8])),
            // Zero means that the requested instance name matches.
            (option::INSTANCE, Bytes::from_static(&[0])),
            (option::THREAD, Bytes::new()),
            (option::SEVERAL_RESULTS, Bytes::from_static(several)),
        ])
    }

    /// Returns the message that the agent sends to the server on behalf of this client.
    pub(super) fn passed_on(&self, encryption: Encryption) -> Self {
        let kept = |number: u8| Some((number, Bytes::copy_from_slice(self.get(number)?)));
        let own = [
            (option::ENCRYPTION, Bytes::copy_from_slice(&[encryption as u8])),
            (option::INSTANCE, Bytes::from_static(&[0])),
        ];
        // Servers close the connection unless `VERSION` is the first option.
        let version = kept(option::VERSION).unwrap_or((option::VERSION, Bytes::from_static(&VERSION)));
        let rest = [option::THREAD, option::SEVERAL_RESULTS, option::TRACE].into_iter().filter_map(kept);
        Self([version].into_iter().chain(own).chain(rest).collect())
    }

    fn get(&self, number: u8) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| *known == number).map(|(_, value)| &**value)
    }
}
