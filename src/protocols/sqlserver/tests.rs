//! Tests of the TDS codec and login exchanges.

use std::sync::Arc;

use bytes::Bytes;
use rustls::{ServerConfig, crypto::aws_lc_rs::default_provider, version::TLS12};
use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncWriteExt, duplex},
    net::{TcpListener, TcpStream},
};
use warren_net::tls::{CertVerification, TlsStream};

use super::{
    client_exchange::accept_wrapped_tls,
    error::encode_rejection,
    login::{ClientAuthMethod, VERSION_80},
    login_response::{ErrorToken, LoginResponse},
    packet::{TdsMessage, encode_utf16},
    prelogin::Encryption,
    record_per_packet::{FrameStart, peek_frame},
    *,
};
use crate::{
    backend::Backend,
    rejection::{Rejection, RejectionKind},
    site_account::{Account, ErrorCause, LoginError},
};

const ACCOUNT: Account<'static> = Account {
    user: "app",
    password: b"only-the-site",
    database: Some("shop"),
    caller: "etl",
};

/// Encodes a `LOGIN7` body whose fields are out of order and separated by gaps, as some drivers
/// write them.
fn login(password: &str, flags: [u8; 4], features: &[u8]) -> Vec<u8> {
    let texts: [(usize, Vec<u8>); 9] = [
        (8, encode_utf16("orders")),
        (0, encode_utf16("pc-7")),
        (1, encode_utf16("ann")),
        (
            2,
            encode_utf16(password)
                .iter()
                .map(|byte| byte.rotate_left(4) ^ 0xa5)
                .collect(),
        ),
        (3, encode_utf16("Excel")),
        (4, encode_utf16("gateway,1433")),
        (6, encode_utf16("ODBC")),
        (7, encode_utf16("Deutsch")),
        (9, vec![7; 6]),
    ];
    let mut body = vec![0; 94];
    body[4..8].copy_from_slice(&0x7400_0004_u32.to_le_bytes());
    body[8..12].copy_from_slice(&8_000_u32.to_le_bytes());
    body[24..28].copy_from_slice(&flags);
    for (number, text) in texts {
        let at = 36 + number * 4 + if number >= 9 { 6 } else { 0 };
        let from = u16::try_from(body.len()).unwrap().to_le_bytes();
        let length = u16::try_from(if number == 9 {
            text.len()
        } else {
            text.len() / 2
        })
        .unwrap();
        body[at..at + 2].copy_from_slice(&from);
        body[at + 2..at + 4].copy_from_slice(&length.to_le_bytes());
        body.extend(text);
        body.extend(b"gap!");
    }
    if !features.is_empty() {
        let from = u16::try_from(body.len()).unwrap();
        body[56..58].copy_from_slice(&from.to_le_bytes());
        body[58..60].copy_from_slice(&4_u16.to_le_bytes());
        body.extend((u32::from(from) + 4).to_le_bytes());
        body.extend(features);
    }
    // The first field's offset marks the end of the offset table.
    body[36..38].copy_from_slice(&94_u16.to_le_bytes());
    body[38..40].copy_from_slice(&0_u16.to_le_bytes());
    let length = u32::try_from(body.len()).unwrap().to_le_bytes();
    body[..4].copy_from_slice(&length);
    body
}

#[test]
fn login_gets_site_account_and_keeps_other_fields() {
    let features = [
        &[0x0a, 1, 0, 0, 0, 1][..],
        &[0x04, 2, 0, 0, 0, 1, 2],
        &[0xff],
    ]
    .concat();
    let body = login("wrn_token", [0xe0, 3, 0, 0x10], &features);
    let mut parsed = Login7::parse(&body).unwrap();
    assert_eq!(
        (parsed.auth_method(), &*parsed.database(), &*parsed.server()),
        (ClientAuthMethod::Password, "orders", "gateway,1433")
    );
    assert_eq!(parsed.take_password(), "wrn_token");
    let forwarded = parsed.to_body();
    assert!(!contains(&forwarded, &encode_utf16("wrn")) && !contains(&forwarded, b"gap!"));
    assert_eq!(Login7::parse(&forwarded).unwrap(), parsed);
    assert_eq!(
        forwarded[..4],
        u32::try_from(forwarded.len()).unwrap().to_le_bytes()
    );
    assert_eq!(
        forwarded[4..36],
        body[4..36],
        "version, packet size and flags stay"
    );
    assert!(forwarded.ends_with(&features));

    parsed.apply_account(ACCOUNT, "only-the-site", "db.corp");
    let with_account = Login7::parse(&parsed.to_body()).unwrap();
    assert_eq!(
        (&*with_account.database(), &*with_account.server()),
        ("orders", "db.corp")
    );
    for text in ["app", "Excel (etl)", "ODBC", "Deutsch"] {
        assert!(
            contains(&with_account.to_body(), &encode_utf16(text)),
            "{text}"
        );
    }
    assert_eq!(with_account.clone().take_password(), "only-the-site");
    parsed.clear_database();
    parsed.apply_account(ACCOUNT, "only-the-site", "db.corp");
    assert_eq!(parsed.database(), "shop", "the default database");
    assert!(!format!("{with_account:?}").contains("only"));
}

#[test]
fn long_application_name_is_truncated_to_fit_caller_name() {
    let mut login = Login7::new(&"🦊".repeat(80));
    login.apply_account(ACCOUNT, "only-the-site", "db");
    assert!(contains(&login.to_body(), &encode_utf16("🦊 (etl)")));
    assert!(
        !contains(&login.to_body(), &encode_utf16(&"🦊".repeat(62))),
        "128 units with the caller's name"
    );
}

#[test]
fn unsupported_auth_methods_are_recognized() {
    let method_of = |flags, features: &[u8]| {
        Login7::parse(&login("x", flags, features))
            .unwrap()
            .auth_method()
    };
    assert_eq!(
        method_of([0, 0x80, 0, 0], &[]),
        ClientAuthMethod::Integrated
    );
    assert_eq!(
        method_of([0, 0, 0, 1], &[]),
        ClientAuthMethod::PasswordChange
    );
    assert_eq!(
        method_of([0, 0, 0, 0x10], &[0x0a, 0, 0, 0, 0, 2, 1, 0, 0, 0, 7, 0xff]),
        ClientAuthMethod::Federated
    );
    assert_eq!(
        method_of([0, 0, 0, 0x10], &[0x02, 0, 0, 0, 0, 0xff]),
        ClientAuthMethod::Federated
    );
}

/// Returns a deterministic pseudorandom byte, so that failures are reproducible.
fn next_random_byte(seed: &mut u64) -> u8 {
    *seed = seed
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1_442_695_040_888_963_407);
    seed.to_be_bytes()[0]
}

/// Whatever parses must also survive a round trip.
#[tokio::test]
async fn corrupted_messages_never_panic_the_parsers() {
    let good = login(
        "wrn_token",
        [0xe0, 3, 0, 0x10],
        &[0x0a, 1, 0, 0, 0, 1, 0xff],
    );
    let prelogin = [
        &[0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 255][..],
        &[11, 0, 0, 0, 0, 0, 1],
    ]
    .concat();
    let response =
        encode_rejection(&Rejection::new(RejectionKind::InvalidToken, "no"), true)[8..].to_vec();
    let mut seed = 7;
    let mut parsed_count = 0;
    for _ in 0..20_000 {
        let mut bytes =
            [&good, &prelogin, &response][usize::from(next_random_byte(&mut seed) % 3)].clone();
        for _ in 0..=next_random_byte(&mut seed) % 6 {
            let at = usize::from(u16::from_be_bytes([
                next_random_byte(&mut seed),
                next_random_byte(&mut seed),
            ])) % bytes.len();
            // Mostly corrupt the lengths and offsets.
            let at = if next_random_byte(&mut seed).is_multiple_of(4) {
                at
            } else {
                at % 100.min(bytes.len())
            };
            bytes[at] = if next_random_byte(&mut seed).is_multiple_of(2) {
                next_random_byte(&mut seed)
            } else {
                0xff
            };
        }
        bytes
            .truncate(bytes.len() - usize::from(next_random_byte(&mut seed) % 3) * bytes.len() / 7);
        if let Some(parsed) = Login7::parse(&bytes) {
            parsed_count += 1;
            assert_eq!(Login7::parse(&parsed.to_body()), Some(parsed.clone()));
            parsed.auth_method();
        }
        if let Some(parsed) = Prelogin::parse(&bytes) {
            assert_eq!(Prelogin::parse(&parsed.to_body()), Some(parsed));
        }
        LoginResponse::parse(&bytes, true);
        LoginResponse::parse(&bytes, false);
        peek_frame(&bytes);
        LoginRequest::from_preface(&bytes).await;
        if let Ok(mut message) = TdsMessage::read(&mut &*bytes, 5_000).await {
            message.patch(usize::from(next_random_byte(&mut seed)), b"four");
            message.body();
        }
    }
    assert!(parsed_count > 500, "{parsed_count} logins were parsed");
}

#[tokio::test]
async fn multi_packet_message_is_read_without_following_bytes() {
    let body: Vec<u8> = (0..=255).cycle().take(9_000).collect();
    let packets = packet::encode(packet::LOGIN7, &body);
    assert_eq!(packets.len(), 9_000 + 3 * 8);
    let stream = [&packets[..], b"next"].concat();
    let mut rest = &*stream;
    let mut message = TdsMessage::read(&mut rest, 10_000).await.unwrap();
    assert_eq!((rest, message.body()), (&b"next"[..], body));
    message.patch(4_086, b"over");
    assert_eq!(
        message.body()[4_086..4_090],
        *b"over",
        "across a packet boundary"
    );
    assert!(TdsMessage::read(&mut &*packets, 9_000).await.is_err());
    assert!(
        TdsMessage::read(&mut &[4, 1, 0, 7, 0, 0, 0, 0][..], 100)
            .await
            .is_err()
    );
    assert_eq!(packet::encode(packet::PRELOGIN, &[]).len(), 8);
}

#[tokio::test]
async fn cleartext_client_is_required_to_use_tls() {
    let negotiate = async |transport, requested: u8| {
        let (mut client_io, mut server_io) = duplex(1_000);
        let options = [
            &[0, 0, 16, 0, 6, 1, 0, 22, 0, 1, 4, 0, 23, 0, 1, 255][..],
            &[18, 6, 0, 0, 0, 0, requested, 1],
        ];
        client_io
            .write_all(&packet::encode(packet::PRELOGIN, &options.concat()))
            .await
            .unwrap();
        accept_prelogin(&mut server_io, transport).await.unwrap();
        let response = TdsMessage::read(&mut client_io, 1_000).await.unwrap();
        let response = Prelogin::parse(&response.body()).unwrap();
        assert!(response.is_mars_enabled());
        response.encryption()
    };
    assert_eq!(
        negotiate(ClientTransport::Cleartext, 0).await,
        Encryption::Required,
        "login-only encryption is not allowed"
    );
    assert_eq!(
        negotiate(ClientTransport::Cleartext, 2).await,
        Encryption::Required
    );
    assert_eq!(
        negotiate(ClientTransport::Cleartext, 1).await,
        Encryption::On
    );
    assert_eq!(
        negotiate(ClientTransport::Tls, 2).await,
        Encryption::NotSupported
    );
    assert_eq!(
        negotiate(ClientTransport::Tunneled, 1).await,
        Encryption::NotSupported
    );
}

#[tokio::test]
async fn login_request_round_trips_without_the_password() {
    let prelogin = Prelogin::parse(&[4, 0, 6, 0, 1, 255, 1]).unwrap();
    let login = Login7::parse(&login("wrn_token", [0; 4], &[])).unwrap();
    let preface = LoginRequest::new(prelogin, login).to_preface();
    assert!(
        SqlServerBackend.recognizes_preface(&preface)
            && !SqlServerBackend.recognizes_preface(b"greet")
            && !contains(&preface, &encode_utf16("wrn"))
    );
    let parsed = LoginRequest::from_preface(&preface).await.unwrap();
    assert_eq!(parsed.to_preface(), preface);
    assert!(
        LoginRequest::from_preface(&[&preface[..], b"x"].concat())
            .await
            .is_none()
    );
    assert!(
        LoginRequest::from_preface(&preface[..preface.len() - 1])
            .await
            .is_none()
    );
}

#[tokio::test]
async fn preface_with_password_change_or_oversized_field_is_rejected() {
    let changes_password = Login7::parse(&login("x", [0, 0, 0, 1], &[])).unwrap();
    for login in [changes_password, Login7::new(&"x".repeat(300))] {
        assert!(
            LoginRequest::from_preface(&LoginRequest::new(Prelogin::new(), login).to_preface())
                .await
                .is_none()
        );
    }
}

#[test]
fn login_response_reports_errors_and_redirects() {
    let rejection = Rejection::new(RejectionKind::InvalidToken, "token is not known");
    for is_tds72 in [true, false] {
        let response =
            LoginResponse::parse(&encode_rejection(&rejection, is_tds72)[8..], is_tds72).unwrap();
        assert_eq!(
            response.error,
            Some(ErrorToken {
                number: 18_456,
                message: "token is not known".to_owned()
            })
        );
        assert_eq!(response.version_offset, None);
    }
    let routing = [
        &[0, 0x99, 5, 2, 0][..],
        &encode_utf16("b\\"),
        &[1, 0],
        &encode_utf16("d"),
    ]
    .concat();
    let length = u8::try_from(routing.len()).unwrap();
    let tokens = [
        &[0xe3, length + 5, 0, 21, length, 0][..],
        &routing,
        &[0, 0],
        &[0xad, 6, 0, 1, 4, 0, 0, 0x74, 0],
    ];
    let response = LoginResponse::parse(&tokens.concat(), true).unwrap();
    let redirect = Redirect {
        server: "b\\".into(),
        port: 1_433,
        database: Some("d".into()),
    };
    assert_eq!(
        (response.redirect, response.version_offset),
        (Some(redirect), Some(tokens[..3].concat().len() + 4))
    );
}

/// Accepts one login and responds with `tokens`. Returns the stream and the received login.
async fn server(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    tokens: Vec<u8>,
) -> (TlsStream, Login7) {
    let (mut socket, _) = listener.accept().await.unwrap();
    accept_prelogin(&mut socket, ClientTransport::Cleartext)
        .await
        .unwrap();
    let mut stream = accept_wrapped_tls(socket, tls).await.unwrap();
    let login = read_login(&mut stream).await.unwrap();
    stream
        .write_all(&packet::encode(packet::TABULAR_RESULT, &tokens))
        .await
        .unwrap();
    (stream, login)
}

fn tls() -> Arc<ServerConfig> {
    let certified = rcgen::generate_simple_self_signed(["db.corp".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let tls = ServerConfig::builder_with_provider(default_provider().into())
        .with_protocol_versions(&[&TLS12])
        .unwrap()
        .with_no_client_auth();
    Arc::new(
        tls.with_single_cert(vec![certified.cert.der().clone()], key)
            .unwrap(),
    )
}

async fn log_in_to_fake_server(
    tokens: Vec<u8>,
    version: u32,
) -> (Result<AttemptOutcome, LoginError>, TlsStream, Login7) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let mut login = Login7::new("test");
    login.set_version(version);
    let request = LoginRequest::new(Prelogin::new(), login);
    let verification = CertVerification::None;
    let log_in = log_in(
        socket,
        &request,
        ACCOUNT,
        "db.corp",
        Some(&verification),
        TlsMode::AfterPrelogin,
    );
    let (outcome, (stream, login)) = tokio::join!(log_in, server(listener, tls(), tokens));
    (outcome, stream, login)
}

#[tokio::test]
async fn backend_logs_in_and_writes_one_tls_record_per_packet() {
    let login_ack = [&[0xad, 10, 0, 1][..], &[0x74, 0, 0, 4], &[0, 16, 0, 0, 0]].concat();
    let (outcome, server, mut login) = log_in_to_fake_server(login_ack.clone(), VERSION_80).await;
    assert_eq!(
        (login.version(), &*login.take_password()),
        (0x7400_0004, "only-the-site")
    );
    let Ok(AttemptOutcome::LoggedIn {
        mut stream,
        response,
    }) = outcome
    else {
        panic!("{outcome:?}")
    };
    assert_eq!(
        response[12..16],
        VERSION_80.to_be_bytes(),
        "the version that the caller's driver expects"
    );
    assert!(matches!(stream, tokio_util::either::Either::Right(_)));

    // Two packets in one write, and one packet in three writes.
    let packet = |length: u8, fill: u8| {
        [
            &[1, 1, 0, length, 0, 0, 1, 0][..],
            &vec![fill; usize::from(length) - 8],
        ]
        .concat()
    };
    let first = packet(20, 1);
    let second = packet(30, 2);
    let third = packet(40, 3);
    stream
        .write_all(&[&first[..], &second, &third[..5]].concat())
        .await
        .unwrap();
    stream.write_all(&third[5..11]).await.unwrap();
    stream.write_all(&third[11..]).await.unwrap();
    stream.flush().await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);
    // Measure the raw TLS records, each of which has the same overhead.
    let mut records = Vec::new();
    let mut sizes = Vec::new();
    loop {
        server.socket().readable().await.unwrap();
        match server.socket().try_read_buf(&mut records) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        }
    }
    let mut rest = &*records;
    while let [23, 3, 3, high, low, tail @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        sizes.push(length);
        rest = &tail[length..];
    }
    let overhead = sizes[0] - first.len();
    assert_eq!(
        sizes,
        [first, second, third].map(|packet| packet.len() + overhead)
    );
}

#[tokio::test]
async fn server_errors_are_classified_by_cause() {
    for (number, fault) in [
        (18_456_u32, ErrorCause::Password),
        (18_486, ErrorCause::Account),
        (4_060, ErrorCause::Other),
    ] {
        let error = |number: u32| {
            [
                &[0xaa, 16, 0][..],
                &number.to_le_bytes(),
                &[1, 14, 1, 0],
                &encode_utf16("x"),
                &[0, 0, 0, 0, 0, 0],
            ]
            .concat()
        };
        // Servers always end with a generic "login failed" error.
        let (outcome, ..) =
            log_in_to_fake_server([error(number), error(18_456)].concat(), VERSION_80).await;
        let Err(LoginError::Server(error)) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!((error.cause, &*error.code), (fault, &*number.to_string()));
        assert_eq!(
            error.message == "x",
            fault != ErrorCause::Password,
            "it could quote the password"
        );
        assert_eq!(
            Bytes::copy_from_slice(&error.encoded[8..9]),
            Bytes::from_static(&[0xaa])
        );
    }
}

#[test]
fn packet_length_is_read_from_tds_and_smp_headers() {
    assert_eq!(
        peek_frame(&[1, 1, 0, 9, 0, 0, 0, 0, 7, 1]),
        FrameStart::Packet(9)
    );
    assert_eq!(
        peek_frame(&[1, 1, 0, 9, 0, 0, 0, 0]),
        FrameStart::Incomplete(1)
    );
    assert_eq!(peek_frame(&[1, 1, 0]), FrameStart::Incomplete(5));
    assert_eq!(
        peek_frame(&[0x53, 8, 0, 0, 10, 0, 0, 0, 0, 0]),
        FrameStart::Packet(10)
    );
    assert_eq!(peek_frame(&[1, 1, 0, 7, 0, 0, 0, 0]), FrameStart::NotTds);
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn prelogin_options_are_limited_in_number_and_total_length() {
    let parse = |count: usize, length: u8| {
        Prelogin::parse(&[[0, 0, 0, 0, length].repeat(count), vec![0xff; 200]].concat())
    };
    assert!(parse(1, 200).is_some() && parse(32, 0).is_some());
    assert!(
        parse(2, 200).is_none(),
        "both options cover the whole message"
    );
    assert!(parse(33, 0).is_none());
}
