//! Encodes and decodes the LDAP messages that Warren handles itself (RFC 4511, sections 4 and 5.1).
//!
//! The decoder reads only the fields that it needs and skips the rest by their lengths. It never
//! recurses, so deeply nested input, such as a search filter, cannot overflow the stack.

use std::io;

use asn1_rs::{Any, FromBer, Header, Length, Tag, ToDer};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};
use zeroize::Zeroizing;

/// Maximum length in bytes of a message that is buffered. Messages that are only copied may be 2
/// GiB.
pub(super) const MAX_MESSAGE_LEN: usize = 16 * 1024;
/// Maximum length in bytes of a message up to and including the tag of its operation.
const MAX_PREFIX_LEN: usize = 32;

// Identifier octets (X.690, section 8.1.2).
const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const APPLICATION: u8 = 0x40;
const CONSTRUCTED: u8 = 0x20;
const CLASS_MASK: u8 = 0xc0;
/// The bits of the tag number. If all are set, the number follows in further octets, which LDAP
/// never needs.
const NUMBER_MASK: u8 = 0x1f;
const SIMPLE_AUTHENTICATION: u8 = 0x80;
const REQUEST_NAME: u8 = 0x80;
const RESPONSE_NAME: u8 = 0x8a;
const CONTROLS: u8 = 0xa0;

const START_TLS_OID: &[u8] = b"1.3.6.1.4.1.1466.20037";
/// RFC 4532, section 2.1.
pub(super) const WHO_AM_I_OID: &[u8] = b"1.3.6.1.4.1.4203.1.11.3";
const NOTICE_OF_DISCONNECTION_OID: &[u8] = b"1.3.6.1.4.1.1466.20036";

/// Tag numbers of `protocolOp` (RFC 4511, appendix B).
pub(super) mod operation {
    pub(crate) const BIND_REQUEST: u8 = 0;
    pub(crate) const BIND_RESPONSE: u8 = 1;
    pub(crate) const UNBIND_REQUEST: u8 = 2;
    pub(crate) const SEARCH_REQUEST: u8 = 3;
    pub(crate) const SEARCH_RESULT_ENTRY: u8 = 4;
    pub(crate) const SEARCH_RESULT_DONE: u8 = 5;
    /// Tag numbers of the modify, add, delete, modify DN and compare requests. Each response's tag
    /// number is one higher than its request's.
    pub(crate) const ENTRY_REQUESTS: [u8; 5] = [6, 8, 10, 12, 14];
    pub(crate) const COMPARE_REQUEST: u8 = 14;
    pub(crate) const ABANDON_REQUEST: u8 = 16;
    pub(crate) const SEARCH_RESULT_REFERENCE: u8 = 19;
    pub(crate) const EXTENDED_REQUEST: u8 = 23;
    pub(crate) const EXTENDED_RESPONSE: u8 = 24;
}

/// Result codes (RFC 4511, appendix A).
pub(super) mod result_code {
    pub(crate) const SUCCESS: u32 = 0;
    pub(crate) const OPERATIONS_ERROR: u32 = 1;
    pub(crate) const PROTOCOL_ERROR: u32 = 2;
    pub(crate) const AUTH_METHOD_NOT_SUPPORTED: u32 = 7;
    pub(crate) const STRONGER_AUTH_REQUIRED: u32 = 8;
    pub(crate) const UNAVAILABLE_CRITICAL_EXTENSION: u32 = 12;
    pub(crate) const CONFIDENTIALITY_REQUIRED: u32 = 13;
    pub(crate) const INVALID_DN_SYNTAX: u32 = 34;
    pub(crate) const INVALID_CREDENTIALS: u32 = 49;
    pub(crate) const INSUFFICIENT_ACCESS_RIGHTS: u32 = 50;
    pub(crate) const BUSY: u32 = 51;
    pub(crate) const UNAVAILABLE: u32 = 52;
    pub(crate) const UNWILLING_TO_PERFORM: u32 = 53;
}

/// Why an LDAP message cannot be read.
#[derive(Debug, Error)]
pub enum CodecError {
    #[error("malformed LDAP message")]
    Malformed,
    #[error("LDAP message exceeds the limit of {MAX_MESSAGE_LEN} bytes")]
    TooLong,
    #[error("too many LDAP requests before the bind")]
    TooManyRequests,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A request, as far as Warren needs to understand it.
pub(super) enum LdapRequest<'a> {
    Bind(BindRequest<'a>),
    Unbind,
    Abandon,
    StartTls,
    WhoAmI,
    /// A search for the root DSE, which describes the server (RFC 4512, section 5.1).
    ReadRootDse,
    /// Any other operation, with the tag number of its response.
    Other {
        response: u8,
    },
}

/// A bind request (RFC 4511, section 4.2).
pub(super) struct BindRequest<'a> {
    pub(super) version: u32,
    pub(super) name: &'a [u8],
    /// `None` for SASL or any other method but a simple bind.
    pub(super) password: Option<&'a [u8]>,
    pub(super) has_critical_control: bool,
}

impl BindRequest<'_> {
    /// Whether this is an anonymous bind (RFC 4513, section 5.1.1).
    pub(super) fn is_anonymous(&self) -> bool {
        self.name.is_empty() && self.password.is_some_and(<[u8]>::is_empty)
    }
}

/// The outcome of an operation (RFC 4511, section 4.1.9).
pub(super) struct LdapResult<'a> {
    pub(super) code: u32,
    pub(super) diagnostic: &'a [u8],
}

/// The length and type of a message, which its first few bytes reveal.
pub(super) struct MessagePrefix {
    /// The length of the whole message in bytes.
    pub(super) len: usize,
    pub(super) operation: u8,
}

/// The identifier and length octets of a BER element.
struct ElementHeader {
    identifier: u8,
    header_len: usize,
    contents_len: usize,
}

impl ElementHeader {
    /// Parses a BER element's header. Returns `None` if more bytes are needed, and fails on an
    /// indefinite length, which LDAP forbids.
    fn parse(bytes: &[u8]) -> Result<Option<Self>, CodecError> {
        let Some(&identifier) = bytes.first() else {
            return Ok(None);
        };
        if identifier & NUMBER_MASK == NUMBER_MASK {
            return Err(CodecError::Malformed);
        }

        match Header::from_ber(bytes) {
            Ok((rest, header)) => {
                let contents_len = header
                    .length()
                    .definite()
                    .map_err(|_| CodecError::Malformed)?;
                Ok(Some(Self {
                    identifier,
                    header_len: bytes.len() - rest.len(),
                    contents_len,
                }))
            }
            Err(error) if error.is_incomplete() => Ok(None),
            Err(_) => Err(CodecError::Malformed),
        }
    }
}

/// Reads consecutive BER elements without descending into them.
struct ElementReader<'a>(&'a [u8]);

impl<'a> ElementReader<'a> {
    /// Returns the identifier and the contents of the next element.
    fn read_any(&mut self) -> Result<(u8, &'a [u8]), CodecError> {
        let header = ElementHeader::parse(self.0)?.ok_or(CodecError::Malformed)?;
        let split = self.0[header.header_len..].split_at_checked(header.contents_len);
        let (contents, rest) = split.ok_or(CodecError::Malformed)?;
        self.0 = rest;
        Ok((header.identifier, contents))
    }

    fn read(&mut self, expected: u8) -> Result<&'a [u8], CodecError> {
        let (identifier, contents) = self.read_any()?;
        if identifier == expected {
            Ok(contents)
        } else {
            Err(CodecError::Malformed)
        }
    }

    /// Reads a non-negative `INTEGER` or `ENUMERATED`.
    fn read_number(&mut self, expected: u8) -> Result<u32, CodecError> {
        let contents = self.read(expected)?;
        if contents.is_empty() {
            return Err(CodecError::Malformed);
        }

        let number = Any::from_tag_and_data(Tag::Integer, contents);
        u32::try_from(number).map_err(|_| CodecError::Malformed)
    }
}

impl MessagePrefix {
    /// Parses the start of a message. Returns `None` if more bytes are needed.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<Self>, CodecError> {
        let bytes = &bytes[..bytes.len().min(MAX_PREFIX_LEN)];
        if bytes
            .first()
            .is_some_and(|identifier| *identifier != SEQUENCE)
        {
            return Err(CodecError::Malformed);
        }

        let Some(message) = ElementHeader::parse(bytes)? else {
            return Self::expect_more(bytes, MAX_PREFIX_LEN);
        };
        // A directory that truncates the length to 32 bits would see further messages inside this
        // one.
        if i32::try_from(message.contents_len).is_err() {
            return Err(CodecError::Malformed);
        }

        let len = message.header_len + message.contents_len;
        let fields = &bytes[message.header_len..bytes.len().min(len)];
        let Some(id) = ElementHeader::parse(fields)? else {
            return Self::expect_more(bytes, len);
        };
        if id.identifier != INTEGER {
            return Err(CodecError::Malformed);
        }

        let Some(&identifier) = fields.get(id.header_len.saturating_add(id.contents_len)) else {
            return Self::expect_more(bytes, len);
        };
        Ok(Some(Self {
            len,
            operation: operation_number(identifier)?,
        }))
    }

    /// Handles `bytes` that end before the operation. That is an error unless more of the first
    /// `len` bytes, and of a prefix, can still arrive.
    fn expect_more(bytes: &[u8], len: usize) -> Result<Option<Self>, CodecError> {
        if bytes.len() < len.min(MAX_PREFIX_LEN) {
            Ok(None)
        } else {
            Err(CodecError::Malformed)
        }
    }
}

/// Returns the operation's tag number from its BER identifier octet. Ignores the constructed bit,
/// so that a bind is recognized however it is encoded.
const fn operation_number(identifier: u8) -> Result<u8, CodecError> {
    let number = identifier & NUMBER_MASK;
    if identifier & CLASS_MASK == APPLICATION && number != NUMBER_MASK {
        Ok(number)
    } else {
        Err(CodecError::Malformed)
    }
}

/// Reads one message and nothing beyond it, since a pipelined request or a TLS handshake may
/// follow. Returns `None` if the peer closed the connection before the message began.
pub(super) async fn read_message(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Zeroizing<Vec<u8>>>, CodecError> {
    let mut message = Zeroizing::new(vec![0]);
    if stream.read(&mut message).await? == 0 {
        return Ok(None);
    }

    let len = loop {
        match MessagePrefix::parse(&message)? {
            Some(prefix) => break prefix.len,
            None => message.push(stream.read_u8().await?),
        }
    };
    if len > MAX_MESSAGE_LEN {
        return Err(CodecError::TooLong);
    }

    let prefix_len = message.len();
    message.resize(len, 0);
    stream.read_exact(&mut message[prefix_len..]).await?;
    Ok(Some(message))
}

/// The envelope of a message (RFC 4511, section 4.1.1).
struct Envelope<'a> {
    id: u32,
    operation: u8,
    fields: ElementReader<'a>,
    /// What follows the operation: nothing, or its controls.
    trailer: ElementReader<'a>,
}

impl<'a> Envelope<'a> {
    fn decode(message: &'a [u8]) -> Result<Self, CodecError> {
        let mut reader = ElementReader(ElementReader(message).read(SEQUENCE)?);
        let id = reader.read_number(INTEGER)?;
        let (identifier, fields) = reader.read_any()?;
        Ok(Self {
            id,
            operation: operation_number(identifier)?,
            fields: ElementReader(fields),
            trailer: reader,
        })
    }
}

/// Decodes a request and its message ID.
pub(super) fn decode_request(message: &[u8]) -> Result<(u32, LdapRequest<'_>), CodecError> {
    let Envelope {
        id,
        operation: number,
        mut fields,
        trailer,
    } = Envelope::decode(message)?;
    // ID 0 is reserved for unsolicited notifications.
    if id == 0 || i32::try_from(id).is_err() {
        return Err(CodecError::Malformed);
    }

    let request = match number {
        operation::BIND_REQUEST => {
            let version = fields.read_number(INTEGER)?;
            let name = fields.read(OCTET_STRING)?;
            let (method, credentials) = fields.read_any()?;
            let password = (method == SIMPLE_AUTHENTICATION).then_some(credentials);
            let has_critical_control = has_critical_control(trailer)?;
            LdapRequest::Bind(BindRequest {
                version,
                name,
                password,
                has_critical_control,
            })
        }
        operation::UNBIND_REQUEST => LdapRequest::Unbind,
        operation::ABANDON_REQUEST => LdapRequest::Abandon,
        operation::SEARCH_REQUEST => {
            match (fields.read(OCTET_STRING)?, fields.read_number(ENUMERATED)?) {
                ([], 0) => LdapRequest::ReadRootDse,
                _ => LdapRequest::Other {
                    response: operation::SEARCH_RESULT_DONE,
                },
            }
        }
        operation::EXTENDED_REQUEST => match fields.read(REQUEST_NAME)? {
            START_TLS_OID => LdapRequest::StartTls,
            WHO_AM_I_OID => LdapRequest::WhoAmI,
            _ => LdapRequest::Other {
                response: operation::EXTENDED_RESPONSE,
            },
        },
        _ if operation::ENTRY_REQUESTS.contains(&number) => LdapRequest::Other {
            response: number + 1,
        },
        _ => return Err(CodecError::Malformed),
    };

    Ok((id, request))
}

/// Returns whether the server must fail the operation unless it supports a control (RFC 4511,
/// section 4.1.11).
fn has_critical_control(mut trailer: ElementReader<'_>) -> Result<bool, CodecError> {
    if trailer.0.is_empty() {
        return Ok(false);
    }

    let mut controls = ElementReader(trailer.read(CONTROLS)?);
    while !controls.0.is_empty() {
        let mut control = ElementReader(controls.read(SEQUENCE)?);
        control.read(OCTET_STRING)?;
        if matches!(control.read_any(), Ok((BOOLEAN, [1..=0xff]))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Decodes the response of type `expected` to the request `id`.
pub(super) fn decode_result(
    message: &[u8],
    id: u32,
    expected: u8,
) -> Result<LdapResult<'_>, CodecError> {
    let mut envelope = Envelope::decode(message)?;
    if (envelope.id, envelope.operation) != (id, expected) {
        return Err(CodecError::Malformed);
    }
    let code = envelope.fields.read_number(ENUMERATED)?;
    let _matched_dn = envelope.fields.read(OCTET_STRING)?;
    Ok(LdapResult {
        code,
        diagnostic: envelope.fields.read(OCTET_STRING)?,
    })
}

/// Encodes a BER element whose contents are the concatenation of `parts`. It is erased when
/// dropped, because it may contain a password.
fn element(identifier: u8, parts: &[&[u8]]) -> Zeroizing<Vec<u8>> {
    let contents_len: usize = parts.iter().map(|part| part.len()).sum();
    let length_octets = Length::Definite(contents_len)
        .to_der_vec()
        .expect("writing to a vector cannot fail");

    // A vector that had to grow would leave a copy of its contents behind, unerased.
    let mut encoded = Zeroizing::new(Vec::with_capacity(1 + length_octets.len() + contents_len));
    encoded.push(identifier);
    encoded.extend_from_slice(&length_octets);
    for part in parts {
        encoded.extend_from_slice(part);
    }
    encoded
}

fn number_element(identifier: u8, number: u32) -> Vec<u8> {
    let mut encoded = number
        .to_der_vec()
        .expect("writing to a vector cannot fail");
    encoded[0] = identifier;
    encoded
}

fn encode_message(id: u32, operation: u8, fields: &[&[u8]]) -> Zeroizing<Vec<u8>> {
    let operation = element(APPLICATION | CONSTRUCTED | operation, fields);
    element(SEQUENCE, &[&number_element(INTEGER, id), &operation])
}

/// Encodes a simple bind. With an empty name and password, it is an anonymous bind.
pub(super) fn encode_bind(id: u32, name: &[u8], password: &[u8]) -> Zeroizing<Vec<u8>> {
    let name = element(OCTET_STRING, &[name]);
    let password = element(SIMPLE_AUTHENTICATION, &[password]);
    encode_message(
        id,
        operation::BIND_REQUEST,
        &[&number_element(INTEGER, 3), &name, &password],
    )
}

/// Encodes an unbind request (RFC 4511, section 4.3).
pub(super) fn encode_unbind(id: u32) -> Vec<u8> {
    let unbind = element(APPLICATION | operation::UNBIND_REQUEST, &[]);
    element(SEQUENCE, &[&number_element(INTEGER, id), &unbind]).to_vec()
}

/// Encodes a StartTLS request (RFC 4511, section 4.14.1).
pub(super) fn encode_start_tls(id: u32) -> Vec<u8> {
    encode_extended_request(id, START_TLS_OID)
}

/// Encodes an extended request that has no value.
pub(super) fn encode_extended_request(id: u32, oid: &[u8]) -> Vec<u8> {
    encode_message(
        id,
        operation::EXTENDED_REQUEST,
        &[&element(REQUEST_NAME, &[oid])],
    )
    .to_vec()
}

fn result_fields(code: u32, diagnostic: &str) -> Vec<u8> {
    let matched_dn = element(OCTET_STRING, &[]);
    let diagnostic = element(OCTET_STRING, &[diagnostic.as_bytes()]);
    [
        &number_element(ENUMERATED, code)[..],
        &matched_dn[..],
        &diagnostic[..],
    ]
    .concat()
}

/// Encodes a response that consists of an `LDAPResult`.
pub(super) fn encode_result(id: u32, operation: u8, code: u32, diagnostic: &str) -> Vec<u8> {
    encode_message(id, operation, &[&result_fields(code, diagnostic)]).to_vec()
}

pub(super) fn encode_bind_result(id: u32, code: u32, diagnostic: &str) -> Vec<u8> {
    encode_result(id, operation::BIND_RESPONSE, code, diagnostic)
}

fn encode_extended_result(id: u32, oid: &[u8], code: u32, diagnostic: &str) -> Vec<u8> {
    let result = result_fields(code, diagnostic);
    let name = element(RESPONSE_NAME, &[oid]);
    encode_message(id, operation::EXTENDED_RESPONSE, &[&result, &name]).to_vec()
}

/// Encodes a StartTLS response (RFC 4511, section 4.14.2).
pub(super) fn encode_start_tls_result(id: u32, code: u32, diagnostic: &str) -> Vec<u8> {
    encode_extended_result(id, START_TLS_OID, code, diagnostic)
}

/// Encodes the Notice of Disconnection for a protocol violation (RFC 4511, section 4.4.1).
pub(super) fn encode_disconnection_notice(error: &CodecError) -> Vec<u8> {
    encode_extended_result(
        0,
        NOTICE_OF_DISCONNECTION_OID,
        result_code::PROTOCOL_ERROR,
        &error.to_string(),
    )
}

/// Encodes the gateway's own root DSE and the end of the search. It has no
/// `supportedSASLMechanisms`, since clients would choose one of them.
pub(super) fn encode_root_dse(id: u32) -> Vec<u8> {
    let attributes = element(
        SEQUENCE,
        &[
            &encode_attribute("objectClass", b"top"),
            &encode_attribute("supportedLDAPVersion", b"3"),
            &encode_attribute("supportedExtension", START_TLS_OID),
        ],
    );

    let entry = encode_message(
        id,
        operation::SEARCH_RESULT_ENTRY,
        &[&element(OCTET_STRING, &[]), &attributes],
    );

    [
        entry.to_vec(),
        encode_result(id, operation::SEARCH_RESULT_DONE, result_code::SUCCESS, ""),
    ]
    .concat()
}

/// Encodes an attribute with a single value.
fn encode_attribute(name: &str, value: &[u8]) -> Zeroizing<Vec<u8>> {
    let values = element(SET, &[&element(OCTET_STRING, &[value])]);
    element(
        SEQUENCE,
        &[&element(OCTET_STRING, &[name.as_bytes()]), &values],
    )
}
