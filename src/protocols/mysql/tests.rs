//! Tests of the MySQL codec and login exchanges.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::{
    backend::TlsSettings,
    rejection::{Rejection, RejectionKind},
    site_account::{Account, ErrorCause, LoginError, testing::StrongOnly},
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
fn client_greeting_changes_only_nonce_plugin_and_tls() {
    let offered = greeting().for_client([9; 20], false);
    assert_eq!(offered.flags, greeting().flags & !capability::SSL);
    let expected = Greeting {
        nonce: [9; 20],
        plugin: CACHING_SHA2_PLUGIN.into(),
        flags: offered.flags,
        ..greeting()
    };
    assert_eq!(Greeting::parse(&offered.to_payload()).unwrap(), expected);
    for length in 0..60 {
        assert_eq!(Greeting::parse(&greeting().to_payload()[..length]), None);
    }
    assert!(nonce().iter().all(|byte| *byte != 0));
}

#[test]
fn alias_has_ten_digits_and_is_far_from_the_servers_connection_ids() {
    for id in [
        0,
        7,
        899_999_999,
        900_000_000,
        1 << 31,
        2_899_999_999,
        2_900_000_000,
        u32::MAX,
    ] {
        for random in [0, 999_999_999, u32::MAX] {
            let alias = Greeting {
                connection_id: id.to_le_bytes(),
                ..greeting()
            }
            .with_aliased_connection_id(random)
            .connection_id();
            assert!(
                alias >= 1_000_000_000 && alias.abs_diff(id) >= 100_000_000,
                "{alias} for {id}"
            );
        }
    }
}

#[test]
fn response_is_limited_to_offered_capabilities() {
    const DEPRECATE_EOF: u32 = 1 << 24;
    let fallback = Greeting::fallback();
    let mut response = HandshakeResponse::for_probe();
    assert_eq!(
        Greeting::parse(&fallback.to_payload()).as_ref(),
        Some(&fallback)
    );
    response.flags |= DEPRECATE_EOF | capability::SSL;
    response.fixed_fields[24] = 0x1d;
    assert_eq!(
        response
            .clone()
            .reconcile_capabilities(&greeting(), &greeting())
            .as_ref(),
        Some(&response)
    );
    let adapted = response
        .clone()
        .reconcile_capabilities(&fallback, &greeting())
        .unwrap();
    assert_eq!(
        (adapted.flags & DEPRECATE_EOF, adapted.fixed_fields[24]),
        (0, 0)
    );
    assert_eq!(
        response.reconcile_capabilities(&greeting(), &fallback),
        None,
        "the server was replaced by an older one"
    );
}

#[test]
fn handshake_response_round_trips() {
    let flags = capability::PROTOCOL_41
        | capability::SECURE_CONNECTION
        | capability::PLUGIN_AUTH
        | capability::CONNECT_ATTRS
        | capability::CONNECT_WITH_DB;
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
    let mut response = HandshakeResponse::parse(&payload).unwrap();
    assert_eq!(response.to_payload(), payload);
    assert_eq!(response.attribute("_client_name"), Some(&b"libmysql"[..]));
    response.apply_account("app", Some("other"), "site/etl");
    let forwarded =
        HandshakeResponse::parse(&response.clone().without_credentials().to_payload()).unwrap();
    assert!(
        forwarded.auth_response.is_empty()
            && forwarded
                .to_payload()
                .windows(5)
                .any(|part| part == b"shop\0")
    );
    assert_eq!(forwarded.attribute("warren_caller"), Some(&b"site/etl"[..]));
    for length in 0..40 {
        assert_eq!(HandshakeResponse::parse(&payload[..length]), None);
    }
}

/// The first two vectors were computed with Python's hashlib, from the plugins' documentation.
#[test]
fn auth_responses_match_test_vectors() {
    assert_eq!(
        hex::encode(auth::scramble_native(b"secret", b"12345678abcdefghijkl")),
        "4f1522d6eb54737eda413b3e219ca6caebe3df2c"
    );
    assert_eq!(
        hex::encode(auth::scramble_sha2(b"secret", b"12345678abcdefghijkl")),
        "7f7e3878fe488ed45081455d0d6e89e26d4ef86ef6c6aeed02397b6fe8ad5422"
    );
    // The response of MariaDB 10.11.19's command-line client to this nonce.
    let nonce: Vec<u8> = (1..=32).collect();
    assert_eq!(
        hex::encode(auth::sign_ed25519(b"only-the-site-knows-this", &nonce)),
        "518a6f0bc62075f36b8719ebdab78563dce01d6c64606ae7b33b2a6f7e1f5175\
         4a95157bf634acc397be0faf3398122656ecb0a45aa263339b3a9839ad7b1809"
    );
}

#[test]
fn errors_have_sqlstate_only_after_the_greeting() {
    let rejection = Rejection::new(RejectionKind::InvalidToken, "token is not known");
    assert_eq!(
        error::encode_rejection(&rejection),
        b"\xff\x15\x04#28000token is not known"
    );
    assert_eq!(
        error::encode_greeting_error(&rejection),
        b"\xff\x15\x04token is not known"
    );
}

#[tokio::test]
async fn tunneled_client_may_send_any_password() {
    let (mut client_io, mut server_io) = duplex(4_096);
    let client = async {
        let (_, payload) = read(&mut client_io, 1_000).await.unwrap();
        let offered = Greeting::parse(&payload).unwrap();
        assert_eq!(offered.flags & capability::SSL, 0);
        let response = HandshakeResponse {
            auth_response: vec![1; 32],
            plugin: CACHING_SHA2_PLUGIN.into(),
            ..HandshakeResponse::for_probe()
        };
        client_io
            .write_all(&encode(1, &response.to_payload()))
            .await
            .unwrap();
        assert_eq!(
            read(&mut client_io, 9).await.unwrap(),
            (2, [1, 3][..].into())
        );
        assert_eq!(read(&mut client_io, 9).await.unwrap(), (3, [0][..].into()));
    };
    let gateway = async {
        let mut exchange = ClientExchange::send_greeting(&mut server_io, &greeting(), false)
            .await
            .unwrap();
        let response = exchange
            .read_response(&mut server_io)
            .await
            .unwrap()
            .unwrap();
        exchange
            .accept_any_password(&mut server_io, &response)
            .await
            .unwrap();
        exchange.send_packet(&mut server_io, &[0]).await.unwrap();
    };
    tokio::join!(client, gateway);
}

/// Logs in to a server that requests `plugin` and answers the handshake response with `reply`.
async fn log_in_to_fake_server(
    plugin: &'static str,
    reply: &'static [u8],
) -> Result<Vec<u8>, LoginError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let flags = greeting().flags & !capability::SSL;
        let greeting = Greeting {
            plugin: plugin.into(),
            flags,
            ..greeting()
        };
        socket
            .write_all(&encode(0, &greeting.to_payload()))
            .await
            .unwrap();
        let (_, payload) = read(&mut socket, 1_000).await.unwrap();
        let response = HandshakeResponse::parse(&payload).unwrap();
        assert_eq!(response.plugin, plugin);
        assert_eq!(
            response.auth_response,
            backend::compute_auth_response(plugin, b"secret", &greeting.nonce).unwrap()
        );
        socket.write_all(&encode(2, reply)).await.unwrap();
        let mut rest = Vec::new();
        let _ = socket.read_to_end(&mut rest).await;
        rest
    });
    let mut socket = TcpStream::connect(address).await.unwrap();
    let greeting = read_greeting(&mut socket).await?;
    let account = Account {
        user: "app",
        password: &StrongOnly,
        database: None,
        caller: "",
    };
    let login = log_in(
        socket,
        &greeting,
        HandshakeResponse::for_probe(),
        account,
        "db",
        &TlsSettings::default(),
    )
    .await;
    let result = login.map(|(_, result)| result.to_vec());
    assert!(
        server.await.unwrap().is_empty(),
        "no cleartext password is sent without TLS"
    );
    result
}

#[tokio::test]
async fn backend_supports_both_plugins_and_withholds_cleartext_password() {
    for plugin in [NATIVE_PASSWORD_PLUGIN, CACHING_SHA2_PLUGIN] {
        assert_eq!(
            log_in_to_fake_server(plugin, b"\0ok").await.unwrap(),
            b"\0ok"
        );
    }
    assert!(matches!(
        log_in_to_fake_server(CACHING_SHA2_PLUGIN, &[1, 4]).await,
        Err(LoginError::NotAllowed(_))
    ));
    assert!(matches!(
        log_in_to_fake_server(NATIVE_PASSWORD_PLUGIN, b"\xfemysql_clear_password\0").await,
        Err(LoginError::NotAllowed(_))
    ));
    let short_nonce =
        log_in_to_fake_server(NATIVE_PASSWORD_PLUGIN, b"\xfemysql_native_password\0").await;
    assert!(matches!(short_nonce, Err(LoginError::Protocol)));
    let result = log_in_to_fake_server(NATIVE_PASSWORD_PLUGIN, b"\xfeparsec\0nonce")
        .await
        .unwrap_err()
        .to_string();
    assert!(
        result.contains("unsupported authentication method (parsec)"),
        "{result}"
    );
    let Err(LoginError::Server(error)) =
        log_in_to_fake_server(NATIVE_PASSWORD_PLUGIN, b"\xff\x15\x04#28000Access denied").await
    else {
        panic!("expected a server error")
    };
    assert_eq!(
        (error.cause, &*error.code, &*error.message),
        (ErrorCause::Password, "1045", "Access denied")
    );
}

#[test]
fn connection_attributes_are_limited_in_number() {
    let flags = capability::PROTOCOL_41 | capability::SECURE_CONNECTION | capability::CONNECT_ATTRS;
    let parse = |count: usize| {
        HandshakeResponse::parse(
            &[
                &flags.to_le_bytes()[..],
                &[0; 30],
                &packet::encode_lenenc_string(&vec![0; 2 * count]),
            ]
            .concat(),
        )
    };
    assert!(parse(256).is_some());
    assert!(parse(257).is_none());
}
