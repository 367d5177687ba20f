//! Serves one connection to the mock SQL Server: PRELOGIN, TLS, LOGIN7 and requests (MS-TDS 2.2.6).

use std::{collections::HashMap, io, net::TcpStream, sync::atomic::Ordering::Relaxed};

use super::{
    ServerInner, SqlLogin,
    codec::{
        TdsReader, b_varchar, done_token, encode_token, env_change_token, error_token, us_varchar,
    },
    lock,
    packet::PacketStream,
    protocol_error,
    sql::{self, Statement},
};

const TABULAR_RESULT: u8 = 4;
const DONE_ERROR: u16 = 2;
const DONE_ATTN: u16 = 0x20;

pub(super) fn serve(server: &ServerInner, socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut stream = PacketStream::new(socket);
    let starts_with_tls = stream.peek_first_byte()? == 0x16;
    if starts_with_tls && !server.options.disable_tls {
        stream.accept_tls(server.tls.clone(), false)?;
    } else if server.options.strict_tls || starts_with_tls {
        return Ok(());
    }
    let (kind, prelogin) = stream.read_message()?;
    if kind != 0x12 || prelogin.first() != Some(&0) {
        return protocol_error("the first message is no prelogin with a version");
    }
    let requested = prelogin_option(&prelogin, 1).unwrap_or(2);
    let negotiated = match requested {
        _ if server.options.disable_tls => 2,
        2 => 2,
        // Require encryption for the whole session, even if the client wants it only for the login.
        0 => 3,
        _ => 1,
    };
    stream.write_message(TABULAR_RESULT, &prelogin_response(negotiated))?;
    if !starts_with_tls && negotiated != 2 {
        stream.accept_tls(server.tls12.clone(), true)?;
    }
    let (kind, login) = stream.read_message()?;
    if kind != 0x10 {
        return protocol_error(format!("message {kind} in place of a login"));
    }
    let Some(user) = handle_login(server, &mut stream, &login)? else {
        return Ok(());
    };
    serve_requests(&mut stream, &user)
}

fn prelogin_option(prelogin: &[u8], wanted: u8) -> Option<u8> {
    let (options, _) = prelogin.as_chunks::<5>();
    let found = options.iter().take_while(|option| option[0] != 255);
    let found = found.into_iter().find(|option| option[0] == wanted)?;
    prelogin
        .get(usize::from(u16::from_be_bytes([found[1], found[2]])))
        .copied()
}

fn prelogin_response(encryption: u8) -> Vec<u8> {
    let option_table = [
        [0, 0, 21, 0, 6],
        [1, 0, 27, 0, 1],
        [2, 0, 28, 0, 1],
        [4, 0, 29, 0, 1],
    ]
    .concat();
    [
        &option_table[..],
        &[255],
        &[16, 0, 0x03, 0xe8, 0, 0],
        &[encryption],
        &[0],
        &[0],
    ]
    .concat()
}

/// Handles a LOGIN7 message. Returns `None` if the client was rejected or redirected.
fn handle_login(
    server: &ServerInner,
    stream: &mut PacketStream,
    login: &[u8],
) -> io::Result<Option<SqlLogin>> {
    let field = |offset: usize| {
        let mut value = TdsReader(login.get(offset..).unwrap_or_default());
        let from = value.read_uint(2);
        let length = value.read_uint(2);
        login.get(from..from + length * 2).unwrap_or_default()
    };
    let text_at = |offset| super::codec::decode_utf16(field(offset));
    if TdsReader(login).read_uint(4) != login.len() {
        return protocol_error("a login with a wrong length");
    }
    let password: Vec<u8> = field(44)
        .iter()
        .map(|byte| (byte ^ 0xa5).rotate_left(4))
        .collect();
    let database = Some(text_at(68))
        .filter(|name| !name.is_empty())
        .unwrap_or("master".to_owned());
    let mut attempt = SqlLogin {
        user: text_at(40),
        database,
        program: text_at(48),
        server: text_at(52),
        accepted: false,
    };
    let credentials_match = attempt.user == server.user
        && super::codec::decode_utf16(&password) == *lock(&server.password);
    let failed = format!("Login failed for user '{}'.", attempt.user);
    let rejection = if !credentials_match {
        Some(error_token(18_456, 14, &failed))
    } else if server.is_locked.load(Relaxed) {
        Some(error_token(
            18_486,
            14,
            &format!("{failed} Reason: the account is locked out."),
        ))
    } else if !["shop", "master"].contains(&&*attempt.database) {
        let missing = format!(
            "Cannot open database \"{}\" requested by the login.",
            attempt.database
        );
        Some(
            [
                error_token(4_060, 11, &missing),
                error_token(18_456, 14, &failed),
            ]
            .concat(),
        )
    } else {
        None
    };
    attempt.accepted = rejection.is_none();
    lock(&server.logins).push(attempt.clone());
    if let Some(rejection) = rejection {
        stream.write_message(
            TABULAR_RESULT,
            &[rejection, done_token(0xfd, DONE_ERROR, 0)].concat(),
        )?;
        return Ok(None);
    }
    let size = TdsReader(&login[8..]).read_uint(4).clamp(512, 16_383);
    let version: Vec<u8> = login[4..8].iter().rev().copied().collect();
    let name = b_varchar("Microsoft SQL Server\0\0");
    let mut response = [
        env_change_token(1, &attempt.database, "master"),
        // The collation: five bytes and no text.
        encode_token(0xe3, &[7, 5, 9, 4, 0xd0, 0, 0x34, 0]),
        env_change_token(2, "us_english", ""),
        encode_token(
            0xad,
            &[vec![1], version, name, vec![16, 0, 0x03, 0xe8]].concat(),
        ),
        env_change_token(4, &size.to_string(), "4096"),
    ]
    .concat();
    if let Some(other) = server.options.redirect_to {
        let value = [
            &[0][..],
            &other.port().to_le_bytes(),
            &us_varchar(&other.ip().to_string()),
        ]
        .concat();
        let length = u16::try_from(value.len()).unwrap_or(u16::MAX).to_le_bytes();
        response.extend(encode_token(
            0xe3,
            &[&[20][..], &length, &value, &[0, 0]].concat(),
        ));
    }
    response.extend(done_token(0xfd, 0, 0));
    stream.write_message(TABULAR_RESULT, &response)?;
    stream.max_packet_len = size;
    Ok(server.options.redirect_to.is_none().then_some(attempt))
}

fn serve_requests(stream: &mut PacketStream, login: &SqlLogin) -> io::Result<()> {
    let mut prepared = HashMap::new();
    loop {
        let (kind, body) = stream.read_message()?;
        // Batches and RPCs start with the length-prefixed ALL_HEADERS.
        let mut reader = TdsReader(&body);
        let headers = reader.read_uint(4);
        let rest = body.get(headers..).unwrap_or_default();
        let response = match kind {
            1 => sql::execute_batch(&Statement::new(&super::codec::decode_utf16(rest), login)),
            3 => sql::execute_rpc(rest, login, &mut prepared),
            // An attention signal for a statement that has already finished.
            6 => Some(done_token(0xfd, DONE_ATTN, 0)),
            14 => Some(transaction_response(rest)),
            other => return protocol_error(format!("message {other} after the login")),
        };
        let Some(response) = response else {
            // The statement blocks until it is canceled.
            let (kind, _) = stream.read_message()?;
            if kind != 6 {
                return protocol_error(format!("message {kind} while a statement runs"));
            }
            // Finish the statement, then acknowledge the attention signal in a separate message.
            stream.write_message(TABULAR_RESULT, &done_token(0xfd, DONE_ERROR, 0))?;
            stream.write_message(TABULAR_RESULT, &done_token(0xfd, DONE_ATTN, 0))?;
            continue;
        };
        stream.write_message(TABULAR_RESULT, &response)?;
    }
}

/// Responds to a transaction manager request: begin, commit or rollback.
fn transaction_response(body: &[u8]) -> Vec<u8> {
    let number = [8, 1, 0, 0, 0, 0, 0, 0, 0];
    let change = match TdsReader(body).read_uint(2) {
        5 => [&[8][..], &number, &[0]].concat(),
        7 => [&[9, 0][..], &number].concat(),
        _ => [&[10, 0][..], &number].concat(),
    };
    [encode_token(0xe3, &change), done_token(0xfd, 0, 0)].concat()
}
