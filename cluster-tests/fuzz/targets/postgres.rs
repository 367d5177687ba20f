//! The PostgreSQL login, including SCRAM.

use std::sync::LazyLock;

use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, duplex};
use warren_protocols::{
    postgres::{
        FirstPacket, ScramVerifier, Startup, find_cancel_key, has_startup_ended, log_in,
        read_first_packet, request_password, request_scram_proof,
    },
    site_account::ServerRequirements,
    stream::TargetStream,
};

use super::account::Policy;
use crate::{
    Target,
    input::{Input, join_parts},
    stream::{block_on, parse_whole_and_split, socket_pair},
};

/// Input: a read size, then what a client sends to the gateway.
pub(super) const CLIENT: Target = Target {
    name: "postgres_client",
    check: check_client,
    seeds: client_seeds,
};
/// Input: whether channel binding is offered, then the client's two SASL messages. In the second,
/// `$` stands for the nonce.
pub(super) const SCRAM_CLIENT: Target = Target {
    name: "scram_client",
    check: check_scram,
    seeds: scram_seeds,
};
/// Input: a write size, flags (a [`Policy`], and bit 1 requires channel binding), then what a
/// server sends to the agent.
pub(super) const SERVER: Target = Target {
    name: "postgres_server",
    check: check_server,
    seeds: server_seeds,
};
/// Input: a [`Policy`], then the server's mechanisms and its two SASL messages. In the first, `$`
/// stands for the nonce.
pub(super) const SCRAM_SERVER: Target = Target {
    name: "scram_server",
    check: check_scram_server,
    seeds: scram_server_seeds,
};

const CHANNEL_BINDING: &[u8] = &[7; 32];

fn check_client(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let result = parse_whole_and_split(input.0, read_size, async |peer| {
        loop {
            match read_first_packet(peer)
                .await
                .map_err(|error| error.to_string())?
            {
                FirstPacket::SslRequest | FirstPacket::GssEncRequest => {}
                cancel @ FirstPacket::CancelRequest(_) => return Ok::<_, String>((cancel, None)),
                startup => {
                    return Ok((
                        startup,
                        request_password(peer)
                            .await
                            .map_err(|error| error.to_string())?,
                    ));
                }
            }
        }
    });
    let Ok((first, _)) = result else { return false };
    // The agent parses the packet again after the gateway has encoded it.
    let packet = match &first {
        FirstPacket::Startup(startup) => startup.to_packet(),
        FirstPacket::CancelRequest(packet) => packet.clone(),
        FirstPacket::SslRequest | FirstPacket::GssEncRequest => unreachable!(),
    };
    assert_eq!(FirstPacket::parse(&packet), Ok(first));
    true
}

fn client_seeds() -> Vec<Vec<u8>> {
    let mut startup = Startup::new("alice");
    startup.set("database", "orders");
    startup.set("replication", "off");
    let tls_request = [0, 0, 0, 8, 4, 210, 22, 47];
    vec![
        [
            &[0][..],
            &tls_request,
            &startup.to_packet(),
            &encode(b'p', b"wrn_token\0"),
        ]
        .concat(),
        [&[2][..], &[0, 0, 0, 16, 4, 210, 22, 46], &[1; 8]].concat(),
    ]
}

fn check_scram(input: &[u8]) -> bool {
    static VERIFIER: LazyLock<ScramVerifier> =
        LazyLock::new(|| ScramVerifier::from_token("wrn_unknown-to-the-fuzzer"));
    let mut input = Input(input);
    let binding = (input.byte() & 1 == 1).then_some(CHANNEL_BINDING);
    let first = input.part();
    let last = input.text();
    let (mut client, mut gateway) = duplex(1 << 20);
    let gateway = async move { request_scram_proof(&mut gateway, binding).await };
    let client = async {
        read_message(&mut client).await?;
        client.write_all(&encode(b'p', first)).await.ok()?;
        let challenge =
            String::from_utf8(read_message(&mut client).await?).expect("a UTF-8 challenge");
        let nonce = challenge.split_once("r=")?.1.split(',').next()?;
        client
            .write_all(&encode(b'p', last.replacen('$', nonce, 1).as_bytes()))
            .await
            .ok()
    };
    let (Ok(Some(proof)), _) = block_on(async { tokio::join!(gateway, client) }) else {
        return false;
    };
    assert!(
        last.contains('$'),
        "accepted a message without the gateway's nonce"
    );
    assert!(proof.verify(&VERIFIER).is_none(), "accepted a forged proof");
    true
}

fn scram_seeds() -> Vec<Vec<u8>> {
    let seed = |offers_binding: u8, mechanism: &str, header: &str, binding: &[u8]| {
        let first = format!("{mechanism}\0\0\0\0\x20{header}n=,r=abc");
        let binding = BASE64_STANDARD.encode([header.as_bytes(), binding].concat());
        let last = format!("c={binding},r=$,p={}", BASE64_STANDARD.encode([1; 32]));
        [
            vec![offers_binding],
            join_parts(&[first.as_bytes(), last.as_bytes()]),
        ]
        .concat()
    };
    vec![
        seed(0, "SCRAM-SHA-256", "n,,", &[]),
        seed(0, "SCRAM-SHA-256", "y,,", &[]),
        seed(
            1,
            "SCRAM-SHA-256-PLUS",
            "p=tls-server-end-point,,",
            CHANNEL_BINDING,
        ),
    ]
}

fn check_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let flags = input.byte();
    let policy = Policy::from_flags(flags);
    let rules = ServerRequirements {
        requires_channel_binding: flags & 2 != 0,
    };
    // The gateway scans the same bytes.
    let _ = (has_startup_ended(input.0), find_cancel_key(input.0));
    let result = policy.log_in_whole_and_split(input.0, write_size, async |socket| {
        let result = log_in(
            &mut TargetStream::Plain(socket),
            Startup::new("alice"),
            policy.account(),
            rules,
        )
        .await;
        result.map_err(|error| error.to_string())
    });
    let Ok(forwarded) = result else { return false };
    assert!(
        !rules.requires_channel_binding,
        "logged in without channel binding"
    );
    assert!(forwarded.len() <= input.0.len());
    true
}

fn server_seeds() -> Vec<Vec<u8>> {
    let ready = [
        encode(b'R', &[0; 4]),
        encode(b'K', &[1; 8]),
        encode(b'Z', b"I"),
    ]
    .concat();
    let notice = encode(b'N', b"SNOTICE\0Mhello\0\0");
    let error = encode(b'E', b"C28P01\0Mwrong\0\0");
    vec![
        [&[0, 0][..], &notice, &ready].concat(),
        [&[3, 1][..], &encode(b'R', &[0, 0, 0, 3]), &ready, &error].concat(),
        [&[9, 1][..], &encode(b'R', b"\0\0\0\x05salt"), &ready].concat(),
    ]
}

/// Returns whether the agent sent its proof.
fn check_scram_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let policy = Policy::from_flags(input.byte());
    let mechanisms = input.part();
    let challenge = input.text();
    let signature = input.part();
    let digits = challenge.rsplit_once(",i=").map(|(_, count)| count);
    let iterations = digits.and_then(|digits| digits.parse::<u32>().ok());
    if matches!(iterations, Some(4_097..=100_000)) {
        // These are valid, and would only slow the fuzzer down.
        return false;
    }
    let request = |code: u8, data: &[u8]| encode(b'R', &[&[0, 0, 0, code], data].concat());
    let (result, proof) = block_on(async {
        let (agent, mut server) = socket_pair();
        let agent = async {
            let rules = ServerRequirements {
                requires_channel_binding: false,
            };
            log_in(
                &mut TargetStream::Plain(agent),
                Startup::new("alice"),
                policy.account(),
                rules,
            )
            .await
        };
        let server = async move {
            read_first_packet(&mut server)
                .await
                .expect("a startup message");
            server.write_all(&request(10, mechanisms)).await.ok()?;
            let first = read_message(&mut server).await?;
            let first = String::from_utf8_lossy(&first);
            let challenge = challenge.replacen('$', first.split_once(",r=")?.1, 1);
            server
                .write_all(&request(11, challenge.as_bytes()))
                .await
                .ok()?;
            let proof = read_message(&mut server).await?;
            let _ = server
                .write_all(&[request(12, signature), request(0, &[])].concat())
                .await;
            Some(proof)
        };
        tokio::join!(agent, server)
    });
    assert!(
        result.is_err(),
        "accepted a server that does not know the password"
    );
    assert!(
        proof.is_none() || policy == Policy::AnyMethod || iterations == Some(4_096),
        "sent a weak proof"
    );
    proof.is_some()
}

fn scram_server_seeds() -> Vec<Vec<u8>> {
    let signature = format!("v={}", BASE64_STANDARD.encode([1; 32]));
    let seed = |flags: u8, challenge: &[u8]| {
        [
            vec![flags],
            join_parts(&[b"SCRAM-SHA-256\0\0", challenge, signature.as_bytes()]),
        ]
        .concat()
    };
    vec![
        seed(0, b"r=$abc,s=c2FsdA==,i=4096"),
        seed(1, b"r=$abc,s=c2FsdA==,i=1"),
    ]
}

fn encode(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

/// Reads a message from Warren and returns its body, or `None` if the connection is closed.
async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    stream.read_u8().await.ok()?;
    let mut body = vec![0; stream.read_u32().await.ok()? as usize - 4];
    stream.read_exact(&mut body).await.ok()?;
    Some(body)
}
