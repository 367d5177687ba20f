//! The SQL Server login (MS-TDS).

use warren_protocols::sqlserver::{
    AttemptOutcome, ClientTransport, LoginRequest, TlsMode, accept_prelogin, log_in, read_login,
};

use super::account::Policy;
use crate::{
    Target,
    input::Input,
    stream::{block_on, parse_whole_and_split},
};

/// Input: a read size, the state of TLS, a packet size, and then what a client sends to the
/// gateway. See [`frame`].
pub(super) const CLIENT: Target = Target {
    name: "tds_client",
    check: check_client,
    seeds: client_seeds,
};
/// Input: a write size, a [`Policy`], a packet size, and then what a server sends to the agent. See
/// [`frame`].
pub(super) const SERVER: Target = Target {
    name: "tds_server",
    check: check_server,
    seeds: server_seeds,
};

const RESPONSE: u8 = 0x04;
const LOGIN7: u8 = 0x10;
const PRELOGIN: u8 = 0x12;
/// The options `VERSION`, `ENCRYPTION` (not supported) and `MARS` (off).
const PRELOGIN_BODY: &[u8] = &[
    0, 0, 16, 0, 6, 1, 0, 22, 0, 1, 4, 0, 23, 0, 1, 0xff, 16, 0, 0, 0, 0, 0, 2, 0,
];

fn check_client(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let tls_state = [
        ClientTransport::Cleartext,
        ClientTransport::Tls,
        ClientTransport::Tunneled,
    ][usize::from(input.byte()) % 3];
    let request =
        parse_whole_and_split(&frame(input, [PRELOGIN, LOGIN7]), read_size, async |peer| {
            let prelogin = accept_prelogin(peer, tls_state).await.ok()?;
            let login = read_login(peer).await.ok()?;
            let _ = (login.database(), login.server());
            Some(LoginRequest::new(prelogin, login))
        });
    let Some(request) = request else { return false };
    // The agent has further checks, but must not read a different request than the gateway did.
    block_on(LoginRequest::from_preface(&request.to_preface()))
        .inspect(|parsed| assert_eq!(*parsed, request))
        .is_some()
}

fn client_seeds() -> Vec<Vec<u8>> {
    let prelogin = [&[0, PRELOGIN_BODY.len() as u8], PRELOGIN_BODY].concat();
    vec![
        [&[0, 0, 4][..], &prelogin, &login7()].concat(),
        [
            &[6, 1, 0][..],
            &packets(PRELOGIN, PRELOGIN_BODY, 10),
            &packets(LOGIN7, &login7(), 100),
        ]
        .concat(),
    ]
}

fn check_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let policy = Policy::from_flags(input.byte());
    let bytes = frame(input, [RESPONSE; 2]);
    let request = LoginRequest::for_application("fuzz");
    let result = policy.log_in_whole_and_split(&bytes, write_size, async |socket| {
        match log_in(
            socket,
            &request,
            policy.account(),
            "db",
            None,
            TlsMode::AfterPrelogin,
        )
        .await
        {
            Ok(AttemptOutcome::LoggedIn { response, .. }) => Ok((Some(response), None)),
            Ok(AttemptOutcome::Redirected(redirect)) => Ok((
                None,
                Some(request.clone().with_redirect(&redirect).to_preface()),
            )),
            Ok(AttemptOutcome::StrictTlsRequired) => Err(String::new()),
            Err(error) => Err(error.to_string()),
        }
    });
    assert!(
        result.is_err() || policy == Policy::AnyMethod,
        "logged in although the policy requires TLS"
    );
    result.is_ok()
}

fn server_seeds() -> Vec<Vec<u8>> {
    let token = |kind: u8, data: &[u8]| [&[kind, data.len() as u8, 0], data].concat();
    let error = token(
        0xaa,
        &[&[0x18, 0x48, 0, 0, 1, 14, 2, 0][..], &utf16("no")].concat(),
    );
    let routing = token(
        0xe3,
        &[
            &[21, 15, 0, 0, 0x99, 5, 2, 0][..],
            &utf16("db"),
            &[2, 0],
            &utf16("eu"),
        ]
        .concat(),
    );
    // LOGINACK, FEATUREEXTACK, SESSIONSTATE and DONE.
    let accepted = [
        &token(0xad, &[1, 0x74, 0, 0, 4])[..],
        &[0xae, 10, 1, 0, 0, 0, 1, 0xff, 0xe4, 0, 0, 0, 0, 0xfd],
        &[0; 12],
    ]
    .concat();
    let head = [&[5, 1, 2, 0, PRELOGIN_BODY.len() as u8], PRELOGIN_BODY].concat();
    vec![
        [&head[..], &error, &accepted].concat(),
        [&head[..], &routing, &accepted].concat(),
    ]
}

/// Turns an input into two messages of the given types, so that the fuzzer need not keep packet
/// lengths consistent.
///
/// The input is a packet size in units of 16 bytes, the length of the first body, and both bodies.
/// If the packet size is zero, the rest is sent unchanged.
fn frame(mut input: Input<'_>, [first, second]: [u8; 2]) -> Vec<u8> {
    let size = usize::from(input.byte()) * 16;
    if size == 0 {
        return input.0.to_vec();
    }
    let length = input.u16_be();
    [
        packets(first, input.take(length), size),
        packets(second, input.0, size),
    ]
    .concat()
}

/// A message whose packets carry at most `size` bytes each (MS-TDS 2.2.3).
fn packets(kind: u8, body: &[u8], size: usize) -> Vec<u8> {
    let mut message = Vec::new();
    for (index, payload) in body.chunks(size).enumerate() {
        let [high, low] = (payload.len() as u16 + 8).to_be_bytes();
        message.extend([
            kind,
            u8::from((index + 1) * size >= body.len()),
            high,
            low,
            0,
            0,
            1,
            0,
        ]);
        message.extend(payload);
    }
    message
}

/// A TDS 7.4 `LOGIN7` body with one feature extension (MS-TDS 2.2.6.4).
fn login7() -> Vec<u8> {
    const DATA_OFFSET: usize = 94;
    const EXTENSION: usize = 5;
    let mut body = vec![0; 36];
    let mut data = Vec::new();
    body[4..8].copy_from_slice(&0x7400_0004_u32.to_le_bytes());
    // fExtension
    body[27] = 0x10;
    let fields = [
        "pc", "alice", "token", "sqlcmd", "db", "..", "", "", "orders", "", "", "",
    ];
    for (index, field) in fields.into_iter().enumerate() {
        if index == 9 {
            // ClientID
            body.extend([0; 6]);
        }
        body.extend(((DATA_OFFSET + data.len()) as u16).to_le_bytes());
        body.extend(
            (if index == EXTENSION {
                4
            } else {
                field.len() as u16
            })
            .to_le_bytes(),
        );
        match index {
            EXTENSION => {
                data.extend((DATA_OFFSET as u32 + 2 * fields.concat().len() as u32).to_le_bytes())
            }
            _ => data.extend(utf16(field)),
        }
    }
    body.resize(DATA_OFFSET, 0);
    body.extend(data);
    body.extend([10, 1, 0, 0, 0, 1, 0xff]);
    let length = body.len() as u32;
    body[..4].copy_from_slice(&length.to_le_bytes());
    body
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}
