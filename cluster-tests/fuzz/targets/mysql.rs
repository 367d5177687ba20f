//! The MySQL and MariaDB login.

use warren_protocols::{
    backend::TlsSettings,
    mysql::{self, ClientExchange, Greeting, HandshakeResponse, KillScanner},
};

use super::account::Policy;
use crate::{Target, input::Input, stream::parse_whole_and_split};

/// Input: a read size, whether the caller is already authenticated, then what a client sends to the
/// gateway.
pub(super) const CLIENT: Target = Target {
    name: "mysql_client",
    check: check_client,
    seeds: client_seeds,
};
/// Input: a write size, a [`Policy`], then what a server sends to the agent.
pub(super) const SERVER: Target = Target {
    name: "mysql_server",
    check: check_server,
    seeds: server_seeds,
};
/// Input: a read size, then what a client sends after its login, which the gateway scans for
/// `KILL`.
pub(super) const COMMANDS: Target = Target {
    name: "mysql_commands",
    check: check_commands,
    seeds: command_seeds,
};

/// `CLIENT_CONNECT_WITH_DB`, `PROTOCOL_41`, `SECURE_CONNECTION`, `PLUGIN_AUTH` and `CONNECT_ATTRS`.
const CAPABILITIES: u32 = 1 << 3 | 1 << 9 | 1 << 15 | 1 << 19 | 1 << 20;
const CLIENT_COMPRESS: u32 = 1 << 5;
const CLIENT_SSL: u32 = 1 << 11;

fn check_client(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let is_authenticated = input.byte() & 1 == 1;
    let greeting = Greeting::parse(&greeting("mysql_native_password")).expect("a valid greeting");
    let result = parse_whole_and_split(input.0, read_size, async |peer| {
        let mut front = ClientExchange::send_greeting(peer, &greeting, true)
            .await
            .ok()?;
        let response = match front.read_response(peer).await.ok()? {
            Some(response) => response,
            // The client has requested TLS.
            None => front.read_response(peer).await.ok()??,
        };
        let token = match is_authenticated {
            true => front
                .accept_any_password(peer, &response)
                .await
                .map(|()| String::new()),
            false => front.request_password(peer, &response).await,
        };
        Some((response, token.ok()))
    });
    let Some((response, token)) = result else {
        return false;
    };
    // The agent parses the response again after the gateway has encoded it.
    let forwarded = response.without_credentials().to_payload();
    assert_eq!(
        HandshakeResponse::parse(&forwarded).map(|response| response.to_payload()),
        Some(forwarded)
    );
    token.is_some()
}

fn client_seeds() -> Vec<Vec<u8>> {
    let tls_request = mysql::encode(
        1,
        &[&(CAPABILITIES | CLIENT_SSL).to_le_bytes()[..], &[0; 28]].concat(),
    );
    let scramble = mysql::encode(4, &[9; 32]);
    let token = mysql::encode(6, b"wrn_token\0");
    let seed = |is_authenticated: u8, plugin: &str, client: &str| {
        let response = mysql::encode(2, &response(plugin, client));
        [
            &[0, is_authenticated][..],
            &tls_request,
            &response,
            &scramble,
            &token,
        ]
        .concat()
    };
    vec![
        seed(0, "caching_sha2_password", "libmysql"),
        seed(0, "mysql_native_password", "libmariadb"),
        seed(0, "caching_sha2_password", "MySQL Connector/J"),
        seed(1, "client_ed25519", "libmariadb"),
    ]
}

fn check_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let policy = Policy::from_flags(input.byte());
    // The gateway reads the first packet too.
    if let Some(payload) = mysql::take_first_payload(&mut input.0.into()) {
        let _ = mysql::parse_greeting_error(&payload);
    }
    let result = policy.log_in_whole_and_split(input.0, write_size, async |mut socket| {
        let greeting = mysql::read_greeting(&mut socket)
            .await
            .map_err(|error| error.to_string())?;
        assert_eq!(
            Greeting::parse(&greeting.to_payload()).as_ref(),
            Some(&greeting)
        );
        let response =
            HandshakeResponse::parse(&response("", "libmysql")).expect("a valid response");
        let _ = response
            .clone()
            .reconcile_capabilities(&Greeting::fallback(), &greeting);
        let result = mysql::log_in(
            socket,
            &greeting,
            response,
            policy.account(),
            "db",
            &TlsSettings::default(),
        )
        .await;
        result
            .map(|(_, ok_packet)| ok_packet)
            .map_err(|error| error.to_string())
    });
    result
        .inspect(|ok_packet| assert_eq!(ok_packet.first(), Some(&0)))
        .is_ok()
}

fn server_seeds() -> Vec<Vec<u8>> {
    let seed = |flags: u8, plugin: &str, request: &[u8]| {
        let packets = [
            &greeting(plugin)[..],
            request,
            &[0, 0, 0, 2, 0, 0, 0],
            b"\xff\x15\x04#28000denied",
        ];
        [
            vec![6, flags],
            packets.map(|payload| mysql::encode(0, payload)).concat(),
        ]
        .concat()
    };
    vec![
        seed(0, "caching_sha2_password", &[1, 3]),
        seed(1, "caching_sha2_password", &[1, 4]),
        seed(
            0,
            "mysql_native_password",
            &[&b"\xfeclient_ed25519\0"[..], &[7; 32]].concat(),
        ),
        seed(1, "mysql_native_password", b"\xfemysql_clear_password\0"),
    ]
}

fn check_commands(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let [whole, split] = [usize::MAX, read_size].map(|size| {
        let mut scanner = KillScanner::default();
        let mut stream = Vec::new();
        let mut forwarded = 0;
        for piece in input.0.chunks(size) {
            stream.extend_from_slice(piece);
            loop {
                let (length, kill) = scanner.scan(&stream[forwarded..]);
                forwarded += length;
                let Some(kill) = kill else { break };
                kill.rewrite(&mut stream[forwarded..], 7);
            }
            assert!(
                stream.len() - forwarded <= 70,
                "the scanner holds back more than one short packet"
            );
        }
        (stream, forwarded)
    });
    assert_eq!(whole, split, "the result depends on how the input is split");
    whole.0 != input.0
}

fn command_seeds() -> Vec<Vec<u8>> {
    let alias = Greeting::fallback()
        .with_aliased_connection_id(1)
        .connection_id();
    let query = mysql::encode(0, format!("\x03KILL QUERY {alias};").as_bytes());
    vec![
        [&[0][..], &mysql::encode(0, b"\x03SELECT 1"), &query].concat(),
        [
            &[2][..],
            &mysql::encode(0, &[&[0x0c][..], &alias.to_le_bytes()].concat()),
        ]
        .concat(),
    ]
}

/// The payload of a `HandshakeV10` packet.
fn greeting(plugin: &str) -> Vec<u8> {
    let [a, b, c, d] = (CAPABILITIES | CLIENT_COMPRESS).to_le_bytes();
    let fields = [0, a, b, 45, 2, 0, c, d, 21];
    [
        &b"\x0a8.4.0\0\x01\0\0\0"[..],
        &[5; 8],
        &fields,
        &[0; 10],
        &[6; 12],
        &[0],
        plugin.as_bytes(),
        &[0],
    ]
    .concat()
}

/// The payload of a `HandshakeResponse41` packet.
fn response(plugin: &str, client: &str) -> Vec<u8> {
    let counted = |bytes: &[u8]| [&[bytes.len() as u8], bytes].concat();
    let attributes = counted(&[counted(b"_client_name"), counted(client.as_bytes())].concat());
    let head = [
        &CAPABILITIES.to_le_bytes()[..],
        &[0; 28],
        b"alice\0",
        &counted(&[9; 20]),
    ]
    .concat();
    [&head[..], b"orders\0", plugin.as_bytes(), &[0], &attributes].concat()
}
