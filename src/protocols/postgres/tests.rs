//! Tests of the PostgreSQL codec and login exchanges.

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::*;
use crate::rejection::{FailureContext, Rejection, RejectionKind};

fn packet(code: u32, rest: &[u8]) -> Vec<u8> {
    let length = u32::try_from(rest.len() + 8).unwrap();
    [&length.to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
}

#[test]
fn startup_message_round_trips() {
    let encoded = packet(3 << 16 | 2, b"user\0ann\0database\0shop\0_pq_.x\0\0\0");
    let FirstPacket::Startup(mut startup) = FirstPacket::parse(&encoded).unwrap() else {
        panic!("expected a startup message")
    };
    assert_eq!(
        (
            startup.get("user"),
            startup.get("_pq_.x"),
            startup.get("other")
        ),
        (Some("ann"), Some(""), None)
    );
    assert_eq!(
        startup.to_packet(),
        Bytes::from(encoded),
        "version, order and unknown options are preserved"
    );
    startup.set("user", "app\0database\0postgres");
    assert_eq!(
        (startup.get("user"), startup.get("database")),
        (Some("app"), Some("shop"))
    );
}

#[test]
fn last_duplicate_parameter_wins_and_cannot_override_the_agent() {
    let encoded = packet(
        3 << 16,
        b"user\0a\0client_encoding\0x\0client_encoding\0y\0user\0b\0\0",
    );
    let Ok(FirstPacket::Startup(mut startup)) = FirstPacket::parse(&encoded) else {
        panic!("expected a startup message")
    };
    assert_eq!(startup.get("user"), Some("b"));
    startup.set("user", "app");
    assert_eq!(
        startup.to_packet(),
        packet(3 << 16, b"client_encoding\0y\0user\0app\0\0")
    );
}

#[test]
fn first_packet_types_are_recognized() {
    assert_eq!(
        FirstPacket::parse(&packet(80_877_103, b"")),
        Ok(FirstPacket::SslRequest)
    );
    assert_eq!(
        FirstPacket::parse(&packet(80_877_104, b"")),
        Ok(FirstPacket::GssEncRequest)
    );
    let cancel = packet(80_877_102, &[1; 8]);
    assert_eq!(
        FirstPacket::parse(&cancel),
        Ok(FirstPacket::CancelRequest(cancel.clone().into()))
    );
    assert_eq!(
        FirstPacket::parse(&packet(80_877_102, &[1; 300])),
        Err(StartupError::Malformed)
    );
    assert_eq!(
        FirstPacket::parse(&packet(2 << 16, b"\0")),
        Err(StartupError::Version(2 << 16))
    );
    assert_eq!(
        FirstPacket::parse(b"GET / HTTP/1.1\r\n"),
        Err(StartupError::NotPostgres)
    );
    for malformed in [
        &b"user"[..],
        b"user\0ann\0",
        b"user\0\0",
        b"a\0b\0\0c\0d\0\0",
        b"",
    ] {
        assert_eq!(
            FirstPacket::parse(&packet(3 << 16, malformed)),
            Err(StartupError::Malformed),
            "{malformed:?}"
        );
    }
}

#[tokio::test]
async fn reading_first_packet_leaves_following_bytes() {
    let (mut client_io, mut server_io) = duplex(64);
    client_io
        .write_all(&[&packet(80_877_103, b"")[..], b"next"].concat())
        .await
        .unwrap();
    assert_eq!(
        read_first_packet(&mut server_io).await.unwrap(),
        FirstPacket::SslRequest
    );
    let mut rest = [0; 4];
    server_io.read_exact(&mut rest).await.unwrap();
    assert_eq!(&rest, b"next");
    client_io.write_all(&[0xff; 4]).await.unwrap();
    assert!(matches!(
        read_first_packet(&mut server_io).await,
        Err(ClientLoginError::Startup(StartupError::NotPostgres))
    ));
}

#[tokio::test]
async fn token_is_requested_as_cleartext_password() {
    let request_with = async |reply: &'static [u8]| {
        let (mut client_io, mut server_io) = duplex(256);
        let client = async {
            let mut request = [0; 9];
            client_io.read_exact(&mut request).await.unwrap();
            assert_eq!(request, [b'R', 0, 0, 0, 8, 0, 0, 0, 3]);
            client_io.write_all(reply).await.unwrap();
            drop(client_io);
        };
        tokio::join!(request_password(&mut server_io), client).0
    };
    assert_eq!(
        request_with(b"p\0\0\0\x0awrn_a\0")
            .await
            .unwrap()
            .as_deref(),
        Some("wrn_a")
    );
    assert_eq!(
        request_with(b"").await.unwrap(),
        None,
        "the client disconnects to prompt for a password"
    );
    assert!(matches!(
        request_with(b"Q\0\0\0\x05\0").await,
        Err(ClientLoginError::ExpectedPassword)
    ));
    assert!(request_with(b"p\x7f\xff\xff\xff").await.is_err());
}

#[test]
fn rejection_is_encoded_as_error_response() {
    let rejection = Rejection::new(RejectionKind::InvalidToken, "token is not\0 known");
    let context = Some(FailureContext {
        session: "7".into(),
        ..FailureContext::gateway("x")
    });
    let message = error::encode_rejection(&Rejection {
        context,
        ..rejection
    });
    assert_eq!(message[0], b'E');
    assert_eq!(
        &message[5..],
        b"SFATAL\0VFATAL\0C28P01\0Mtoken is not  known (Warren gateway: x, session 7)\0\0"
    );
}

#[test]
fn startup_parameters_are_limited_in_number() {
    let parse = |count: usize| {
        let parameters: Vec<_> = (0..count).map(|number| format!("p{number}\0\0")).collect();
        FirstPacket::parse(&packet(3 << 16, (parameters.concat() + "\0").as_bytes()))
    };
    assert!(parse(128).is_ok());
    assert_eq!(parse(129), Err(StartupError::Malformed));
}
