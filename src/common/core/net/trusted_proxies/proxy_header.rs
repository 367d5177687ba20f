//! Parses the PROXY protocol header with which a load balancer starts a connection.
//!
//! <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>, sections 2.1 (version 1) and 2.2
//! (version 2).

use std::net::{IpAddr, SocketAddr};

/// The most bytes that [`parse`] needs: the length of the longest version 1 header.
pub const MAX_PARSED_LEN: usize = 107;

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Long enough not to match an HTTP method or another protocol's command.
const V1_SIGNATURES: [&[u8]; 3] = [b"PROXY TCP4 ", b"PROXY TCP6 ", b"PROXY UNKNOWN"];
const V2_FIXED_LEN: usize = 16;

// The protocol version and the command.
const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;

// The address family and the transport.
const V2_UNSPECIFIED: u8 = 0x00;
const V2_TCP_IPV4: u8 = 0x11;
const V2_UDP_IPV4: u8 = 0x12;
const V2_TCP_IPV6: u8 = 0x21;
const V2_UDP_IPV6: u8 = 0x22;
const V2_UNIX_STREAM: u8 = 0x31;
const V2_UNIX_DATAGRAM: u8 = 0x32;

/// On whose behalf a proxy has connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxySource {
    Client(SocketAddr),
    /// A client that has no TCP address.
    Unknown,
    /// Its own, usually for a health check.
    Local,
}

/// What the first bytes of a connection are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParsedHeader {
    Absent,
    /// Too few bytes to tell whether they start a header.
    Undecided,
    /// The start of a header.
    Incomplete,
    Invalid,
    /// A header of `len` bytes, including extensions (TLVs) that may not have arrived yet.
    Complete {
        len: usize,
        source: ProxySource,
    },
}

impl ParsedHeader {
    /// Whether the bytes start with the signature of a header.
    pub fn has_signature(self) -> bool {
        !matches!(self, Self::Absent | Self::Undecided)
    }
}

/// Parses the first bytes of a connection. IPv4-mapped addresses are returned as IPv4.
pub fn parse(bytes: &[u8]) -> ParsedHeader {
    if bytes.starts_with(V2_SIGNATURE) {
        return parse_v2(bytes);
    }
    if V1_SIGNATURES
        .iter()
        .any(|signature| bytes.starts_with(signature))
    {
        return parse_v1(bytes);
    }

    if V2_SIGNATURE.starts_with(bytes)
        || V1_SIGNATURES
            .iter()
            .any(|signature| signature.starts_with(bytes))
    {
        ParsedHeader::Undecided
    } else {
        ParsedHeader::Absent
    }
}

fn parse_v1(bytes: &[u8]) -> ParsedHeader {
    let end = bytes
        .windows(2)
        .take(MAX_PARSED_LEN - 1)
        .position(|pair| pair == b"\r\n");
    let end = match end {
        Some(end) => end,
        None if bytes.len() < MAX_PARSED_LEN => return ParsedHeader::Incomplete,
        None => return ParsedHeader::Invalid,
    };

    match parse_v1_source(&bytes[..end]) {
        Some(source) => ParsedHeader::Complete {
            len: end + 2,
            source,
        },
        None => ParsedHeader::Invalid,
    }
}

fn parse_v1_source(line: &[u8]) -> Option<ProxySource> {
    let fields: Vec<&str> = str::from_utf8(line).ok()?.split(' ').collect();
    match fields[..] {
        [_, "UNKNOWN", ..] => Some(ProxySource::Unknown),
        [_, _, from, to, from_port, to_port]
            if to.parse::<IpAddr>().is_ok() && to_port.parse::<u16>().is_ok() =>
        {
            Some(client(from.parse().ok()?, from_port.parse().ok()?))
        }
        _ => None,
    }
}

fn parse_v2(bytes: &[u8]) -> ParsedHeader {
    let Some(&[command, family, high, low]) = bytes.get(V2_SIGNATURE.len()..V2_FIXED_LEN) else {
        return ParsedHeader::Incomplete;
    };
    let len = V2_FIXED_LEN + usize::from(u16::from_be_bytes([high, low]));

    match (command, family) {
        (V2_LOCAL, _) => ParsedHeader::Complete {
            len,
            source: ProxySource::Local,
        },
        (V2_PROXY, V2_TCP_IPV4) => parse_v2_addresses::<4>(bytes, len),
        (V2_PROXY, V2_TCP_IPV6) => parse_v2_addresses::<16>(bytes, len),
        (
            V2_PROXY,
            V2_UNSPECIFIED | V2_UDP_IPV4 | V2_UDP_IPV6 | V2_UNIX_STREAM | V2_UNIX_DATAGRAM,
        ) => ParsedHeader::Complete {
            len,
            source: ProxySource::Unknown,
        },
        _ => ParsedHeader::Invalid,
    }
}

/// Parses the address block of a header of `len` bytes, whose IP addresses take `IP_LEN` bytes each.
fn parse_v2_addresses<const IP_LEN: usize>(bytes: &[u8], len: usize) -> ParsedHeader
where
    IpAddr: From<[u8; IP_LEN]>,
{
    // The source and destination addresses are followed by the two ports.
    let end = V2_FIXED_LEN + 2 * IP_LEN + 4;
    if len < end {
        return ParsedHeader::Invalid;
    }
    let Some(block) = bytes.get(V2_FIXED_LEN..end) else {
        return ParsedHeader::Incomplete;
    };

    let mut ip = [0; IP_LEN];
    ip.copy_from_slice(&block[..IP_LEN]);
    let port = u16::from_be_bytes([block[2 * IP_LEN], block[2 * IP_LEN + 1]]);
    ParsedHeader::Complete {
        len,
        source: client(IpAddr::from(ip), port),
    }
}

fn client(ip: IpAddr, port: u16) -> ProxySource {
    ProxySource::Client(SocketAddr::new(ip.to_canonical(), port))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIGNATURES: [&[u8]; 4] = [
        V2_SIGNATURE,
        V1_SIGNATURES[0],
        V1_SIGNATURES[1],
        V1_SIGNATURES[2],
    ];

    fn v2(rest: &[u8]) -> Vec<u8> {
        [V2_SIGNATURE, rest].concat()
    }

    #[test]
    fn valid_header_is_parsed_however_it_is_split() {
        let from = |text: &str| ProxySource::Client(text.parse().unwrap());
        let ipv6 = [
            &[0x21, 0x21, 0, 36][..],
            &[0; 15],
            &[1],
            &[0; 16],
            &[0, 7, 0, 8],
        ]
        .concat();
        for (header, source) in [
            (
                b"PROXY TCP4 192.0.2.1 10.0.0.1 7 443\r\n".to_vec(),
                from("192.0.2.1:7"),
            ),
            (
                b"PROXY TCP6 ::ffff:192.0.2.1 ::1 7 443\r\n".to_vec(),
                from("192.0.2.1:7"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), ProxySource::Unknown),
            (v2(&[0x20, 0, 0, 0]), ProxySource::Local),
            (v2(&[0x21, 0, 0, 0]), ProxySource::Unknown),
            (
                v2(&[
                    0x21, 0x11, 0, 15, 192, 0, 2, 1, 10, 0, 0, 1, 0, 7, 1, 187, 4, 0, 0,
                ]),
                from("192.0.2.1:7"),
            ),
            (v2(&ipv6), from("[::1]:7")),
        ] {
            let complete = ParsedHeader::Complete {
                len: header.len(),
                source,
            };
            assert_eq!(parse(&[&header[..], b"data\r\n"].concat()), complete);
            for end in 0..header.len() {
                let parsed = parse(&header[..end]);
                assert!(
                    [ParsedHeader::Undecided, ParsedHeader::Incomplete, complete].contains(&parsed),
                    "{end}"
                );
            }
        }
    }

    #[test]
    fn other_input_is_absent_or_invalid() {
        for absent in [
            &b"\x16\x03\x01"[..],
            b"PROPFIND /",
            b"PROXY / HTTP/1.1",
            b"\r\nGET",
        ] {
            assert_eq!(parse(absent), ParsedHeader::Absent);
        }
        for invalid in [
            b"PROXY TCP4 192.0.2.1 10.0.0.1 7\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.1 10.0.0.1 70000 443\r\n".to_vec(),
            [&b"PROXY UNKNOWN"[..], &[b' '; 100], b"\r\n"].concat(),
            v2(&[0x31, 0x11, 0, 12]),
            v2(&[0x21, 0x11, 0, 11]),
        ] {
            assert_eq!(parse(&invalid), ParsedHeader::Invalid, "{invalid:?}");
        }
    }

    proptest! {
        #[test]
        fn enough_bytes_always_decide(
            signature in 0..SIGNATURES.len(),
            rest in prop::collection::vec(any::<u8>(), MAX_PARSED_LEN),
        ) {
            let parsed = parse(&[SIGNATURES[signature], &rest[..]].concat()[..MAX_PARSED_LEN]);
            prop_assert!(parsed.has_signature() && parsed != ParsedHeader::Incomplete);
        }
    }
}
