//! Tests of the TDS codec and login exchanges.

use std::sync::Arc;

use bytes::Bytes;
use rustls::{ServerConfig, version::TLS12};
use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncWriteExt, duplex},
    net::{TcpListener, TcpStream},
};
use warren_net::tls::{Judgement, TlsStream};

use super::{
    answer::{Answer, ErrorToken},
    error::encode_rejection,
    handshake::secure,
    login::{Proof, VERSION_80},
    packet::{Message, wide},
    prelogin::Encryption,
    records::{Begins, begins},
    *,
};
use crate::{
    account::{Account, Fault, LoginError},
    backend::Backend,
    rejection::{Rejection, RejectionKind},
};

const ACCOUNT: Account<'static> =
    Account { user: "app", password: b"only-the-site", database: Some("shop"), caller: "etl" };

/// Encodes a `LOGIN7` body whose fields are out of order and separated by gaps, as some drivers write them.
fn login(password: &str, flags: [u8; 4], features: &[u8]) -> Vec<u8> {
    let texts: [(usize, Vec<u8>); 9] = [
        (8, wide("orders")),
        (0, wide("pc-7")),
        (1, wide("ann")),
        (2, wide(password).iter().map(|byte| byte.rotate_left(4) ^ 0xa5).collect()),
        (3, wide("Excel")),
        (4, wide("gateway,1433")),
        (6, wide("ODBC")),
        (7, wide("Deutsch")),
        (9, vec![7; 6]),
    ];
    let mut body = vec![0; 94];
    body[4..8].copy_from_slice(&0x7400_0004_u32.to_le_bytes());
    body[8..12].copy_from_slice(&8_000_u32.to_le_bytes());
    body[24..28].copy_from_slice(&flags);
    for (number, text) in texts {
        let at = 36 + number * 4 + if number >= 9 { 6 } else { 0 };
        let from = u16::try_from(body.len()).unwrap().to_le_bytes();
        let length = u16::try_from(if number == 9 { text.len() } else { text.len() / 2 }).unwrap();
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
fn a_login_goes_on_with_the_sites_account_and_all_else_as_it_was() {
    let features = [&[0x0a, 1, 0, 0, 0, 1][..], &[0x04, 2, 0, 0, 0, 1, 2], &[0xff]].concat();
    let body = login("wrn_token", [0xe0, 3, 0, 0x10], &features);
    let mut read = Login::parse(&body).unwrap();
    assert_eq!(
        (read.proof(), &*read.database(), &*read.server()),
        (Proof::Password, "orders", "gateway,1433")
    );
    assert_eq!(read.take_password(), "wrn_token");
    let passed = read.to_body();
    assert!(!holds(&passed, &wide("wrn")) && !holds(&passed, b"gap!"));
    assert_eq!(Login::parse(&passed).unwrap(), read);
    assert_eq!(passed[..4], u32::try_from(passed.len()).unwrap().to_le_bytes());
    assert_eq!(passed[4..36], body[4..36], "version, packet size and flags stay");
    assert!(passed.ends_with(&features));

    read.adopt(ACCOUNT, b"only-the-site", "db.corp");
    let adopted = Login::parse(&read.to_body()).unwrap();
    assert_eq!((&*adopted.database(), &*adopted.server()), ("orders", "db.corp"));
    for text in ["app", "Excel (etl)", "ODBC", "Deutsch"] {
        assert!(holds(&adopted.to_body(), &wide(text)), "{text}");
    }
    assert_eq!(adopted.clone().take_password(), "only-the-site");
    read.forget_database();
    read.adopt(ACCOUNT, b"only-the-site", "db.corp");
    assert_eq!(read.database(), "shop", "the default database");
    assert!(!format!("{adopted:?}").contains("only"));
}

#[test]
fn a_program_with_a_long_name_keeps_its_callers() {
    let mut login = Login::new(&"🦊".repeat(80));
    login.adopt(ACCOUNT, b"only-the-site", "db");
    assert!(holds(&login.to_body(), &wide("🦊 (etl)")));
    assert!(!holds(&login.to_body(), &wide(&"🦊".repeat(62))), "128 units with the caller's name");
}

#[test]
fn other_ways_to_log_in_are_told_apart() {
    let of = |flags, features: &[u8]| Login::parse(&login("x", flags, features)).unwrap().proof();
    assert_eq!(of([0, 0x80, 0, 0], &[]), Proof::Ticket);
    assert_eq!(of([0, 0, 0, 1], &[]), Proof::OldPassword);
    assert_eq!(of([0, 0, 0, 0x10], &[0x0a, 0, 0, 0, 0, 2, 1, 0, 0, 0, 7, 0xff]), Proof::Federated);
    assert_eq!(of([0, 0, 0, 0x10], &[0x02, 0, 0, 0, 0, 0xff]), Proof::Federated);
}

/// Returns a deterministic pseudorandom byte, so that failures are reproducible.
fn noise(seed: &mut u64) -> u8 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    seed.to_be_bytes()[0]
}

/// Whatever parses must also survive a round trip.
#[tokio::test]
async fn no_bytes_are_too_odd() {
    let good = login("wrn_token", [0xe0, 3, 0, 0x10], &[0x0a, 1, 0, 0, 0, 1, 0xff]);
    let prelogin = [&[0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 255][..], &[11, 0, 0, 0, 0, 0, 1]].concat();
    let answer = encode_rejection(&Rejection::new(RejectionKind::InvalidToken, "no"), true)[8..].to_vec();
    let (mut seed, mut taken) = (7, 0);
    for _ in 0..20_000 {
        let mut bytes = [&good, &prelogin, &answer][usize::from(noise(&mut seed) % 3)].clone();
        for _ in 0..=noise(&mut seed) % 6 {
            let at = usize::from(u16::from_be_bytes([noise(&mut seed), noise(&mut seed)])) % bytes.len();
            // Mostly corrupt the lengths and offsets.
            let at = if noise(&mut seed).is_multiple_of(4) { at } else { at % 100.min(bytes.len()) };
            bytes[at] = if noise(&mut seed).is_multiple_of(2) { noise(&mut seed) } else { 0xff };
        }
        bytes.truncate(bytes.len() - usize::from(noise(&mut seed) % 3) * bytes.len() / 7);
        if let Some(read) = Login::parse(&bytes) {
            taken += 1;
            assert_eq!(Login::parse(&read.to_body()), Some(read.clone()));
            read.proof();
        }
        if let Some(read) = Prelogin::parse(&bytes) {
            assert_eq!(Prelogin::parse(&read.to_body()), Some(read));
        }
        Answer::parse(&bytes, true);
        Answer::parse(&bytes, false);
        begins(&bytes);
        Wish::from_preface(&bytes).await;
        if let Ok(mut message) = Message::read(&mut &*bytes, 5_000).await {
            message.patch(usize::from(noise(&mut seed)), b"four");
            message.body();
        }
    }
    assert!(taken > 500, "{taken} logins were parsed");
}

#[tokio::test]
async fn messages_of_several_packets_are_read_and_nothing_behind_them() {
    let body: Vec<u8> = (0..=255).cycle().take(9_000).collect();
    let packets = packet::write(packet::LOGIN, &body);
    assert_eq!(packets.len(), 9_000 + 3 * 8);
    let stream = [&packets[..], b"next"].concat();
    let mut rest = &*stream;
    let mut message = Message::read(&mut rest, 10_000).await.unwrap();
    assert_eq!((rest, message.body()), (&b"next"[..], body));
    message.patch(4_086, b"over");
    assert_eq!(message.body()[4_086..4_090], *b"over", "across a packet boundary");
    assert!(Message::read(&mut &*packets, 9_000).await.is_err());
    assert!(Message::read(&mut &[4, 1, 0, 7, 0, 0, 0, 0][..], 100).await.is_err());
    assert_eq!(packet::write(packet::PRELOGIN, &[]).len(), 8);
}

#[tokio::test]
async fn who_wants_no_tls_is_asked_for_it() {
    let asked = async |stand, wanted: u8| {
        let (mut near, mut far) = duplex(1_000);
        let options =
            [&[0, 0, 16, 0, 6, 1, 0, 22, 0, 1, 4, 0, 23, 0, 1, 255][..], &[18, 6, 0, 0, 0, 0, wanted, 1]];
        near.write_all(&packet::write(packet::PRELOGIN, &options.concat())).await.unwrap();
        greet(&mut far, stand).await.unwrap();
        let answer = Message::read(&mut near, 1_000).await.unwrap();
        let answer = Prelogin::parse(&answer.body()).unwrap();
        assert!(answer.has_several_results());
        answer.encryption()
    };
    assert_eq!(asked(Stand::Clear, 0).await, Encryption::Required, "login-only encryption is not allowed");
    assert_eq!(asked(Stand::Clear, 2).await, Encryption::Required);
    assert_eq!(asked(Stand::Clear, 1).await, Encryption::On);
    assert_eq!(asked(Stand::Inside, 2).await, Encryption::Never);
    assert_eq!(asked(Stand::Known, 1).await, Encryption::Never);
}

#[tokio::test]
async fn a_wish_travels_as_a_preface_without_the_password() {
    let prelogin = Prelogin::parse(&[4, 0, 6, 0, 1, 255, 1]).unwrap();
    let login = Login::parse(&login("wrn_token", [0; 4], &[])).unwrap();
    let preface = Wish::new(prelogin, login).to_preface();
    assert!(
        SqlServerBackend.accepts(&preface)
            && !SqlServerBackend.accepts(b"greet")
            && !holds(&preface, &wide("wrn"))
    );
    let read = Wish::from_preface(&preface).await.unwrap();
    assert_eq!(read.to_preface(), preface);
    assert!(Wish::from_preface(&[&preface[..], b"x"].concat()).await.is_none());
    assert!(Wish::from_preface(&preface[..preface.len() - 1]).await.is_none());
}

#[tokio::test]
async fn the_agent_rejects_password_changes_and_oversized_fields() {
    let changes_password = Login::parse(&login("x", [0, 0, 0, 1], &[])).unwrap();
    for login in [changes_password, Login::new(&"x".repeat(300))] {
        assert!(Wish::from_preface(&Wish::new(Prelogin::new(), login).to_preface()).await.is_none());
    }
}

#[test]
fn an_answer_tells_who_is_in_and_why_not() {
    let refusal = Rejection {
        detail: "session 7".into(),
        ..Rejection::new(RejectionKind::InvalidToken, "token is not known")
    };
    for is_long in [true, false] {
        let answer = Answer::parse(&encode_rejection(&refusal, is_long)[8..], is_long).unwrap();
        assert_eq!(
            answer.error,
            Some(ErrorToken { number: 18_456, message: "token is not known (session 7)".to_owned() })
        );
        assert_eq!(answer.version_at, None);
    }
    let place = [&[0, 0x99, 5, 2, 0][..], &wide("b\\"), &[1, 0], &wide("d")].concat();
    let length = u8::try_from(place.len()).unwrap();
    let moved =
        [&[0xe3, length + 5, 0, 21, length, 0][..], &place, &[0, 0], &[0xad, 6, 0, 1, 4, 0, 0, 0x74, 0]];
    let answer = Answer::parse(&moved.concat(), true).unwrap();
    let elsewhere = Elsewhere { server: "b\\".into(), port: 1_433, database: Some("d".into()) };
    assert_eq!((answer.elsewhere, answer.version_at), (Some(elsewhere), Some(moved[..3].concat().len() + 4)));
}

/// Accepts one login and responds with `tokens`. Returns the stream and the received login.
async fn server(listener: TcpListener, tls: Arc<ServerConfig>, tokens: Vec<u8>) -> (TlsStream, Login) {
    let (mut socket, _) = listener.accept().await.unwrap();
    greet(&mut socket, Stand::Clear).await.unwrap();
    let mut stream = secure(socket, tls).await.unwrap();
    let login = read_login(&mut stream).await.unwrap();
    stream.write_all(&packet::write(packet::ANSWER, &tokens)).await.unwrap();
    (stream, login)
}

fn tls() -> Arc<ServerConfig> {
    let certified = rcgen::generate_simple_self_signed(["db.corp".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let tls = ServerConfig::builder_with_protocol_versions(&[&TLS12]).with_no_client_auth();
    Arc::new(tls.with_single_cert(vec![certified.cert.der().clone()], key).unwrap())
}

async fn logged_in(tokens: Vec<u8>, version: u32) -> (Result<Reached, LoginError>, TlsStream, Login) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut login = Login::new("test");
    login.set_version(version);
    let wish = Wish::new(Prelogin::new(), login);
    let verification = Judgement::Unjudged;
    let log_in = log_in(socket, &wish, ACCOUNT, "db.corp", Some(&verification), Way::Packets);
    let (reached, (stream, login)) = tokio::join!(log_in, server(listener, tls(), tokens));
    (reached, stream, login)
}

#[tokio::test]
async fn an_agent_logs_in_and_its_packets_stay_whole() {
    let welcome = [&[0xad, 10, 0, 1][..], &[0x74, 0, 0, 4], &[0, 16, 0, 0, 0]].concat();
    let (reached, server, mut login) = logged_in(welcome.clone(), VERSION_80).await;
    assert_eq!((login.version(), &*login.take_password()), (0x7400_0004, "only-the-site"));
    let Ok(Reached::LoggedIn { mut stream, told }) = reached else { panic!("{reached:?}") };
    assert_eq!(told[12..16], VERSION_80.to_be_bytes(), "the version that the caller's driver expects");
    assert!(matches!(stream, tokio_util::either::Either::Right(_)));

    // Two packets in one write, and one packet in three writes.
    let packet = |length: u8, fill: u8| {
        [&[1, 1, 0, length, 0, 0, 1, 0][..], &vec![fill; usize::from(length) - 8]].concat()
    };
    let (first, second, third) = (packet(20, 1), packet(30, 2), packet(40, 3));
    stream.write_all(&[&first[..], &second, &third[..5]].concat()).await.unwrap();
    stream.write_all(&third[5..11]).await.unwrap();
    stream.write_all(&third[11..]).await.unwrap();
    stream.flush().await.unwrap();
    stream.shutdown().await.unwrap();
    drop(stream);
    // Measure the raw TLS records, each of which has the same overhead.
    let (mut records, mut sizes) = (Vec::new(), Vec::new());
    loop {
        server.socket().readable().await.unwrap();
        match server.socket().try_read_buf(&mut records) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        }
    }
    let mut rest = &*records;
    while let [23, 3, 3, high, low, behind @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        sizes.push(length);
        rest = &behind[length..];
    }
    let added = sizes[0] - first.len();
    assert_eq!(sizes, [first, second, third].map(|packet| packet.len() + added));
}

#[tokio::test]
async fn errors_are_somebodys_fault() {
    for (number, fault) in [(18_456_u32, Fault::Password), (18_486, Fault::Account), (4_060, Fault::Other)] {
        let error = |number: u32| {
            [&[0xaa, 16, 0][..], &number.to_le_bytes(), &[1, 14, 1, 0], &wide("x"), &[0, 0, 0, 0, 0, 0]]
                .concat()
        };
        // Servers always end with a generic "login failed" error.
        let (reached, ..) = logged_in([error(number), error(18_456)].concat(), VERSION_80).await;
        let Err(LoginError::Server(error)) = reached else { panic!("{reached:?}") };
        assert_eq!((error.fault, &*error.code), (fault, &*number.to_string()));
        assert_eq!(error.message == "x", fault != Fault::Password, "it could quote the password");
        assert_eq!(Bytes::copy_from_slice(&error.raw[8..9]), Bytes::from_static(&[0xaa]));
    }
}

#[test]
fn packets_are_known_by_their_headers() {
    assert_eq!(begins(&[1, 1, 0, 9, 0, 0, 0, 0, 7, 1]), Begins::Packet(9));
    assert_eq!(begins(&[1, 1, 0, 9, 0, 0, 0, 0]), Begins::Part(1));
    assert_eq!(begins(&[1, 1, 0]), Begins::Part(5));
    assert_eq!(begins(&[0x53, 8, 0, 0, 10, 0, 0, 0, 0, 0]), Begins::Packet(10));
    assert_eq!(begins(&[1, 1, 0, 7, 0, 0, 0, 0]), Begins::Foreign);
}

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn prelogin_options_are_limited_in_number_and_total_length() {
    let parse = |count: usize, length: u8| {
        Prelogin::parse(&[[0, 0, 0, 0, length].repeat(count), vec![0xff; 200]].concat())
    };
    assert!(parse(1, 200).is_some() && parse(32, 0).is_some());
    assert!(parse(2, 200).is_none(), "both options cover the whole message");
    assert!(parse(33, 0).is_none());
}
