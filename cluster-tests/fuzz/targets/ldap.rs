//! LDAP (RFC 4511): the requests before and after the bind, and a directory's responses.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use warren_protocols::ldap::{
    ClientTransport, DirectoryFilter, RebindFilter, UnboundOutcome, serve_unbound, simple_bind,
};

use super::account::Policy;
use crate::{
    Target,
    input::Input,
    stream::{ScriptedPeer, block_on},
};

/// Input: a read size, a transport, and then what a client sends to the gateway.
pub(super) const CLIENT: Target = Target {
    name: "ldap_client",
    check: check_client,
    seeds: client_seeds,
};
/// Input: a write size, a [`Policy`], and then what a directory sends to the agent.
pub(super) const SERVER: Target = Target {
    name: "ldap_server",
    check: check_server,
    seeds: server_seeds,
};

fn check_client(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let transports = [
        ClientTransport::Cleartext,
        ClientTransport::Tls,
        ClientTransport::Tunnel,
    ];
    let transport = transports[usize::from(input.byte()) % 3];
    let [whole, split] =
        [usize::MAX, read_size].map(|size| block_on(proxy_client(input.0, transport, size)));
    assert_eq!(whole, split, "the result depends on how the input is split");
    whole
        .inspect(|requests| assert!(!contains_bind(requests), "a bind reached the directory"))
        .is_some()
}

/// Returns what the directory receives, or `None` if the client does not log in.
async fn proxy_client(
    bytes: &[u8],
    transport: ClientTransport,
    read_size: usize,
) -> Option<Vec<u8>> {
    let mut client = ScriptedPeer::new(bytes, read_size);
    let UnboundOutcome::Bind { token, .. } = serve_unbound(&mut client, transport).await.ok()?
    else {
        return None;
    };
    assert_ne!(
        transport,
        ClientTransport::Cleartext,
        "accepted a token without TLS"
    );
    let mut requests = Vec::new();
    if transport == ClientTransport::Tunnel {
        requests.extend(client.unread);
    } else {
        RebindFilter::new(client, &token)
            .read_to_end(&mut requests)
            .await
            .ok()?;
    }
    let mut directory = ScriptedPeer::new(&[], read_size);
    let mut agent = DirectoryFilter::new(&mut directory);
    for chunk in requests.chunks(read_size) {
        agent.write_all(chunk).await.ok()?;
        agent.read_to_end(&mut Vec::new()).await.ok()?;
    }
    agent.flush().await.ok()?;
    drop(agent);
    Some(directory.received)
}

/// Looks for a bind the way a lenient directory would, independently of the product's decoder.
fn contains_bind(mut requests: &[u8]) -> bool {
    while let Some((message, rest)) = split_element(requests) {
        if split_element(message)
            .is_some_and(|(_id, operation)| matches!(operation, [0x40 | 0x60, ..]))
        {
            return true;
        }
        requests = rest;
    }
    false
}

/// Returns the contents of the first BER element, which may be truncated, and what follows it.
fn split_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = match bytes {
        [_, len @ 0..0x80, rest @ ..] => (usize::from(*len), rest),
        [_, count, rest @ ..] => {
            let (digits, rest) = rest.split_at_checked(usize::from(count & 0x7f))?;
            (
                digits
                    .iter()
                    .fold(0, |len, digit| len << 8 | usize::from(*digit)),
                rest,
            )
        }
        _ => return None,
    };
    Some(rest.split_at(len.min(rest.len())))
}

fn client_seeds() -> Vec<Vec<u8>> {
    let bind = message(0x60, b"\x02\x01\x03\x04\x04cn=a\x80\x05token");
    let anonymous = message(0x60, b"\x02\x01\x03\x04\0\x80\0");
    let root_dse = message(
        0x63,
        b"\x04\0\x0a\x01\0\x0a\x01\0\x02\x01\0\x02\x01\0\x01\x01\0\x87\x02cn\x30\0",
    );
    let start_tls = message(0x77, b"\x80\x161.3.6.1.4.1.1466.20037");
    vec![
        [
            &[3, 1][..],
            &anonymous,
            &root_dse,
            &start_tls,
            &bind,
            &root_dse,
            &bind,
            &anonymous,
        ]
        .concat(),
        [
            &[0, 2][..],
            &anonymous,
            &root_dse,
            &anonymous,
            &bind,
            &message(0x42, b""),
        ]
        .concat(),
    ]
}

fn check_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let policy = Policy::from_flags(input.byte());
    let result = policy.log_in_whole_and_split(input.0, write_size, async |mut socket| {
        simple_bind(&mut socket, policy.account(), None, 1)
            .await
            .map_err(|error| error.to_string())?;
        let mut responses = Vec::new();
        // How much is delivered before a malformed message depends on the reads.
        let read = DirectoryFilter::new(socket)
            .read_to_end(&mut responses)
            .await;
        read.map(|_| responses).map_err(|error| error.to_string())
    });
    assert!(
        result.is_err() || policy == Policy::AnyMethod,
        "bound although the policy requires TLS"
    );
    result.is_ok()
}

fn server_seeds() -> Vec<Vec<u8>> {
    let success = message(0x61, b"\x0a\x01\0\x04\0\x04\x0b, data 52e,");
    let entry = message(0x64, b"\x04\x04cn=a\x30\0");
    let reference = message(0x73, b"\x04\x08ldap://a");
    vec![[&[2, 1][..], &success, &entry, &reference, &entry].concat()]
}

/// A short message with ID 2, which is that of the agent's bind.
fn message(operation: u8, fields: &[u8]) -> Vec<u8> {
    let len = fields.len() as u8;
    [&[0x30, len + 5, 2, 1, 2, operation, len], fields].concat()
}
