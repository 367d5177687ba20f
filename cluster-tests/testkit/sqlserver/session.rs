//! Serves one connection to the mock SQL Server: PRELOGIN, TLS, LOGIN7 and requests (MS-TDS 2.2.6).

use std::{collections::HashMap, io, net::TcpStream, sync::atomic::Ordering::Relaxed};

use super::{
    Site, SqlLogin, lock,
    parts::{Parts, change, done, error, short_text, text, token},
    sql::{self, Asked},
    wire::Wire,
    wrong,
};

const ANSWER: u8 = 4;
const WITH_ERROR: u16 = 2;
const CANCELLED: u16 = 0x20;

pub(super) fn serve(site: &Site, socket: TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut wire = Wire::new(socket);
    let is_first = wire.first_byte()? == 0x16;
    if is_first && !site.options.is_clear {
        wire.encrypt(site.tls.clone(), false)?;
    } else if site.options.is_strict || is_first {
        return Ok(());
    }
    let (kind, prelogin) = wire.read_message()?;
    if kind != 0x12 || prelogin.first() != Some(&0) {
        return wrong("the first message is no prelogin with a version");
    }
    let asked = option(&prelogin, 1).unwrap_or(2);
    let answered = match asked {
        _ if site.options.is_clear => 2,
        2 => 2,
        // Require encryption for the whole session, even if the client wants it only for the login.
        0 => 3,
        _ => 1,
    };
    wire.write_message(ANSWER, &prelogin_answer(answered))?;
    if !is_first && answered != 2 {
        wire.encrypt(site.older.clone(), true)?;
    }
    let (kind, login) = wire.read_message()?;
    if kind != 0x10 {
        return wrong(format!("message {kind} in place of a login"));
    }
    let Some(user) = log_in(site, &mut wire, &login)? else { return Ok(()) };
    talk(&mut wire, &user)
}

fn option(prelogin: &[u8], wanted: u8) -> Option<u8> {
    let found = prelogin.chunks_exact(5).take_while(|option| option[0] != 255);
    let found = found.into_iter().find(|option| option[0] == wanted)?;
    prelogin.get(usize::from(u16::from_be_bytes([found[1], found[2]]))).copied()
}

fn prelogin_answer(encryption: u8) -> Vec<u8> {
    let heads = [[0, 0, 21, 0, 6], [1, 0, 27, 0, 1], [2, 0, 28, 0, 1], [4, 0, 29, 0, 1]].concat();
    [&heads[..], &[255], &[16, 0, 0x03, 0xe8, 0, 0], &[encryption], &[0], &[0]].concat()
}

/// Handles a LOGIN7 message. Returns `None` if the client was rejected or redirected.
fn log_in(site: &Site, wire: &mut Wire, login: &[u8]) -> io::Result<Option<SqlLogin>> {
    let field = |at: usize| {
        let mut place = Parts(login.get(at..).unwrap_or_default());
        let (from, length) = (place.number(2), place.number(2));
        login.get(from..from + length * 2).unwrap_or_default()
    };
    let text_at = |at| super::parts::narrow(field(at));
    if Parts(login).number(4) != login.len() {
        return wrong("a login with a wrong length");
    }
    let password: Vec<u8> = field(44).iter().map(|byte| (byte ^ 0xa5).rotate_left(4)).collect();
    let database = Some(text_at(68)).filter(|name| !name.is_empty()).unwrap_or("master".to_owned());
    let mut told =
        SqlLogin { user: text_at(40), database, program: text_at(48), server: text_at(52), is_in: false };
    let is_right = told.user == site.user && super::parts::narrow(&password) == *lock(&site.password);
    let failed = format!("Login failed for user '{}'.", told.user);
    let refused = if !is_right {
        Some(error(18_456, 14, &failed))
    } else if site.is_locked.load(Relaxed) {
        Some(error(18_486, 14, &format!("{failed} Reason: the account is locked out.")))
    } else if !["shop", "master"].contains(&&*told.database) {
        let missing = format!("Cannot open database \"{}\" requested by the login.", told.database);
        Some([error(4_060, 11, &missing), error(18_456, 14, &failed)].concat())
    } else {
        None
    };
    told.is_in = refused.is_none();
    lock(&site.logins).push(told.clone());
    if let Some(refused) = refused {
        wire.write_message(ANSWER, &[refused, done(0xfd, WITH_ERROR, 0)].concat())?;
        return Ok(None);
    }
    let size = Parts(&login[8..]).number(4).clamp(512, 16_383);
    let version: Vec<u8> = login[4..8].iter().rev().copied().collect();
    let name = short_text("Microsoft SQL Server\0\0");
    let mut answer = [
        change(1, &told.database, "master"),
        // The collation: five bytes and no text.
        token(0xe3, &[7, 5, 9, 4, 0xd0, 0, 0x34, 0]),
        change(2, "us_english", ""),
        token(0xad, &[vec![1], version, name, vec![16, 0, 0x03, 0xe8]].concat()),
        change(4, &size.to_string(), "4096"),
    ]
    .concat();
    if let Some(other) = site.options.sends_to {
        let place = [&[0][..], &other.port().to_le_bytes(), &text(&other.ip().to_string())].concat();
        let length = u16::try_from(place.len()).unwrap_or(u16::MAX).to_le_bytes();
        answer.extend(token(0xe3, &[&[20][..], &length, &place, &[0, 0]].concat()));
    }
    answer.extend(done(0xfd, 0, 0));
    wire.write_message(ANSWER, &answer)?;
    wire.packet_max = size;
    Ok(site.options.sends_to.is_none().then_some(told))
}

fn talk(wire: &mut Wire, login: &SqlLogin) -> io::Result<()> {
    let mut prepared = HashMap::new();
    loop {
        let (kind, body) = wire.read_message()?;
        // Batches and RPCs start with the length-prefixed ALL_HEADERS.
        let mut parts = Parts(&body);
        let headers = parts.number(4);
        let rest = body.get(headers..).unwrap_or_default();
        let answer = match kind {
            1 => sql::batch(&Asked::new(&super::parts::narrow(rest), login)),
            3 => sql::call(rest, login, &mut prepared),
            // An attention signal for a statement that has already finished.
            6 => Some(done(0xfd, CANCELLED, 0)),
            14 => Some(transaction(rest)),
            other => return wrong(format!("message {other} after the login")),
        };
        let Some(answer) = answer else {
            // The statement blocks until it is canceled.
            let (kind, _) = wire.read_message()?;
            if kind != 6 {
                return wrong(format!("message {kind} while a statement runs"));
            }
            // Finish the statement, then acknowledge the attention signal in a separate message.
            wire.write_message(ANSWER, &done(0xfd, WITH_ERROR, 0))?;
            wire.write_message(ANSWER, &done(0xfd, CANCELLED, 0))?;
            continue;
        };
        wire.write_message(ANSWER, &answer)?;
    }
}

/// Responds to a transaction manager request: begin, commit or rollback.
fn transaction(body: &[u8]) -> Vec<u8> {
    let number = [8, 1, 0, 0, 0, 0, 0, 0, 0];
    let change = match Parts(body).number(2) {
        5 => [&[8][..], &number, &[0]].concat(),
        7 => [&[9, 0][..], &number].concat(),
        _ => [&[10, 0][..], &number].concat(),
    };
    [token(0xe3, &change), done(0xfd, 0, 0)].concat()
}
