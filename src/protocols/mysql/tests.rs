//! Tests of the MySQL codec and login exchanges.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::{
    account::{Account, Fault, LoginError, testing::StrongOnly},
    backend::TlsSettings,
    rejection::{Rejection, RejectionKind},
};

/// Returns the greeting of MariaDB 10.11.
fn greeting() -> Greeting {
    let flags = (0xf7fe_u32 | 0x81ff << 16).to_le_bytes();
    let payload = [
        &b"\x0a5.5.5-10.11.19-MariaDB\0"[..],
        &[7, 0, 0, 0],
        b"12345678\0",
        &flags[..2],
        &[45, 2, 0],
        &flags[2..],
        &[21, 0, 0, 0, 0, 0, 0, 0x1d, 0, 0, 0],
        b"abcdefghijkl\0mysql_native_password\0",
    ]
    .concat();
    let greeting = Greeting::parse(&payload).unwrap();
    assert_eq!(greeting.to_payload(), payload);
    greeting
}

#[test]
fn a_greeting_keeps_all_but_nonce_and_way() {
    let shown = greeting().with([9; 20], false);
    assert_eq!(shown.flags, greeting().flags & !flag::TLS);
    let expected = Greeting { nonce: [9; 20], plugin: SHA2.into(), flags: shown.flags, ..greeting() };
    assert_eq!(Greeting::parse(&shown.to_payload()).unwrap(), expected);
    for length in 0..60 {
        assert_eq!(Greeting::parse(&greeting().to_payload()[..length]), None);
    }
    assert!(nonce().iter().all(|byte| *byte != 0));
}

#[test]
fn alias_has_ten_digits_and_is_far_from_the_servers_connection_ids() {
    for id in [0, 7, 899_999_999, 900_000_000, 1 << 31, 2_899_999_999, 2_900_000_000, u32::MAX] {
        for random in [0, 999_999_999, u32::MAX] {
            let alias =
                Greeting { connection: id.to_le_bytes(), ..greeting() }.with_alias(random).connection_id();
            assert!(alias >= 1_000_000_000 && alias.abs_diff(id) >= 100_000_000, "{alias} for {id}");
        }
    }
}

#[test]
fn response_is_limited_to_the_capabilities_that_the_client_was_shown() {
    const DEPRECATE_EOF: u32 = 1 << 24;
    let (fallback, mut response) = (Greeting::fallback(), Response::of_probe());
    assert_eq!(Greeting::parse(&fallback.to_payload()).as_ref(), Some(&fallback));
    response.flags |= DEPRECATE_EOF | flag::TLS;
    response.settings[24] = 0x1d;
    assert_eq!(response.clone().adapt(&greeting(), &greeting()).as_ref(), Some(&response));
    let adapted = response.clone().adapt(&fallback, &greeting()).unwrap();
    assert_eq!((adapted.flags & DEPRECATE_EOF, adapted.settings[24]), (0, 0));
    assert_eq!(response.adapt(&greeting(), &fallback), None, "the server was replaced by an older one");
}

#[test]
fn a_response_reads_back_what_it_shows() {
    let flags = flag::PROTOCOL_41 | flag::SECURE | flag::PLUGINS | flag::ATTRIBUTES | flag::WITH_DATABASE;
    let long = [b'x'; 300];
    let mut attributes = [&b"\x0c_client_name\x08libmysql\x04long"[..], &[252, 44, 1]].concat();
    attributes.extend(long);
    let payload = [
        &flags.to_le_bytes()[..],
        &[3; 28],
        b"etl\0\x03abcshop\0caching_sha2_password\0",
        &[252],
        &u16::try_from(attributes.len()).unwrap().to_le_bytes(),
        &attributes,
        &[3],
    ]
    .concat();
    let mut response = Response::parse(&payload).unwrap();
    assert_eq!(response.to_payload(), payload);
    assert_eq!(response.attribute("_client_name"), Some(&b"libmysql"[..]));
    response.adopt("app", Some("other"), "site/etl");
    let seen = Response::parse(&response.clone().without_proof().to_payload()).unwrap();
    assert!(seen.proof.is_empty() && seen.to_payload().windows(5).any(|part| part == b"shop\0"));
    assert_eq!(seen.attribute("warren_caller"), Some(&b"site/etl"[..]));
    for length in 0..40 {
        assert_eq!(Response::parse(&payload[..length]), None);
    }
}

/// The first two vectors were computed with Python's hashlib, from the plugins' documentation.
#[test]
fn proofs_are_those_of_the_descriptions() {
    assert_eq!(
        hex::encode(proof::native(b"secret", b"12345678abcdefghijkl")),
        "4f1522d6eb54737eda413b3e219ca6caebe3df2c"
    );
    assert_eq!(
        hex::encode(proof::sha2(b"secret", b"12345678abcdefghijkl")),
        "7f7e3878fe488ed45081455d0d6e89e26d4ef86ef6c6aeed02397b6fe8ad5422"
    );
    // The response of MariaDB 10.11.19's command-line client to this nonce.
    let nonce: Vec<u8> = (1..=32).collect();
    assert_eq!(
        hex::encode(proof::ed25519(b"only-the-site-knows-this", &nonce)),
        "518a6f0bc62075f36b8719ebdab78563dce01d6c64606ae7b33b2a6f7e1f5175\
         4a95157bf634acc397be0faf3398122656ecb0a45aa263339b3a9839ad7b1809"
    );
}

#[test]
fn errors_have_a_state_only_after_the_greeting() {
    let refusal = Rejection {
        detail: "session 7".into(),
        ..Rejection::new(RejectionKind::InvalidToken, "token is not known")
    };
    assert_eq!(error::encode_rejection(&refusal), b"\xff\x15\x04#28000token is not known (session 7)");
    assert_eq!(error::encode_greeting_error(&refusal), b"\xff\x15\x04token is not known (session 7)");
}

#[tokio::test]
async fn a_caller_without_tls_shows_any_password_when_it_is_known() {
    let (mut near, mut far) = duplex(4_096);
    let client = async {
        let (_, payload) = read(&mut near, 1_000).await.unwrap();
        let shown = Greeting::parse(&payload).unwrap();
        assert_eq!(shown.flags & flag::TLS, 0);
        let response = Response { proof: vec![1; 32], plugin: SHA2.into(), ..Response::of_probe() };
        near.write_all(&write(1, &response.to_payload())).await.unwrap();
        assert_eq!(read(&mut near, 9).await.unwrap(), (2, [1, 3][..].into()));
        assert_eq!(read(&mut near, 9).await.unwrap(), (3, [0][..].into()));
    };
    let gateway = async {
        let mut front = Front::greet(&mut far, &greeting(), false).await.unwrap();
        let response = front.response(&mut far).await.unwrap().unwrap();
        front.take_any(&mut far, &response).await.unwrap();
        front.say(&mut far, &[0]).await.unwrap();
    };
    tokio::join!(client, gateway);
}

/// Logs in to a server that requests `plugin` and answers the handshake response with `reply`.
async fn log_in_at(plugin: &'static str, then: &'static [u8]) -> Result<Vec<u8>, LoginError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let server = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let flags = greeting().flags & !flag::TLS;
        let greeting = Greeting { plugin: plugin.into(), flags, ..greeting() };
        socket.write_all(&write(0, &greeting.to_payload())).await.unwrap();
        let (_, payload) = read(&mut socket, 1_000).await.unwrap();
        let response = Response::parse(&payload).unwrap();
        assert_eq!(response.plugin, plugin);
        assert_eq!(response.proof, backend::prove(plugin, b"secret", &greeting.nonce).unwrap());
        socket.write_all(&write(2, then)).await.unwrap();
        let mut rest = Vec::new();
        let _ = socket.read_to_end(&mut rest).await;
        rest
    });
    let mut socket = TcpStream::connect(at).await.unwrap();
    let greeting = greeted(&mut socket).await?;
    let account = Account { user: "app", password: &StrongOnly, database: None, caller: "" };
    let done = log_in(socket, &greeting, Response::of_probe(), account, "db", &TlsSettings::default()).await;
    let told = done.map(|(_, told)| told.to_vec());
    assert!(server.await.unwrap().is_empty(), "no cleartext password is sent without TLS");
    told
}

#[tokio::test]
async fn the_site_logs_in_either_way_and_says_no_password_without_tls() {
    for plugin in [NATIVE, SHA2] {
        assert_eq!(log_in_at(plugin, b"\0ok").await.unwrap(), b"\0ok");
    }
    assert!(matches!(log_in_at(SHA2, &[1, 4]).await, Err(LoginError::NotAllowed(_))));
    assert!(matches!(log_in_at(NATIVE, b"\xfemysql_clear_password\0").await, Err(LoginError::NotAllowed(_))));
    let short_nonce = log_in_at(NATIVE, b"\xfemysql_native_password\0").await;
    assert!(matches!(short_nonce, Err(LoginError::Protocol)));
    let told = log_in_at(NATIVE, b"\xfeparsec\0nonce").await.unwrap_err().to_string();
    assert!(told.contains("unsupported authentication method (parsec)"), "{told}");
    let Err(LoginError::Server(error)) = log_in_at(NATIVE, b"\xff\x15\x04#28000Access denied").await else {
        panic!("expected a server error")
    };
    assert_eq!((error.fault, &*error.code, &*error.message), (Fault::Password, "1045", "Access denied"));
}

#[test]
fn connection_attributes_are_limited_in_number() {
    let flags = flag::PROTOCOL_41 | flag::SECURE | flag::ATTRIBUTES;
    let parse = |count: usize| {
        Response::parse(&[&flags.to_le_bytes()[..], &[0; 30], &packet::count(&vec![0; 2 * count])].concat())
    };
    assert!(parse(256).is_some());
    assert!(parse(257).is_none());
}
