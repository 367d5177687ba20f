//! The login of SQL Server (MS-TDS, sections 2.2.6.4 and 2.2.6.5).

use std::io::{self, Read, Write};

use rustls::ServerConnection;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{super::canary::utf16, Address, Carrier, Connection, Method, Server};

const PRELOGIN: u8 = 0x12;
const RESPONSE: u8 = 4;
const ENCRYPT_ON: u8 = 1;
const ENCRYPT_NOT_SUPPORTED: u8 = 2;

pub(super) async fn serve(mut connection: Connection, mut socket: TcpStream) -> io::Result<()> {
    let prelogin = read_packet(&mut socket).await?;
    let (options, _) = prelogin.as_chunks::<5>();
    let option = options
        .iter()
        .find(|option| option[0] == 1)
        .ok_or(io::ErrorKind::InvalidData)?;
    let requested = prelogin.get(usize::from(u16::from_be_bytes([option[1], option[2]])));
    let config = connection
        .tls
        .clone()
        .filter(|_| requested != Some(&ENCRYPT_NOT_SUPPORTED));
    let encryption = if config.is_some() {
        ENCRYPT_ON
    } else {
        ENCRYPT_NOT_SUPPORTED
    };
    let options = [
        0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 255, 16, 0, 0, 0, 0, 0, encryption,
    ];
    socket.write_all(&encode_packet(RESPONSE, &options)).await?;
    let Some(config) = config else {
        let login = read_packet(&mut socket).await?;
        return socket.write_all(&respond(&mut connection, &login)?).await;
    };

    // The handshake travels inside PRELOGIN packets. After it, packets travel inside TLS records.
    let mut tls = ServerConnection::new(config).map_err(io::Error::other)?;
    while tls.is_handshaking() {
        feed_tls_records(&mut tls, &read_packet(&mut socket).await?)?;
        if tls.wants_write() {
            socket
                .write_all(&encode_packet(PRELOGIN, &take_pending_records(&mut tls)?))
                .await?;
        }
    }
    connection.record_handshake(&tls);
    let mut record = vec![0; 5];
    socket.read_exact(&mut record).await?;
    record.resize(
        5 + usize::from(u16::from_be_bytes([record[3], record[4]])),
        0,
    );
    socket.read_exact(&mut record[5..]).await?;
    let mut login = vec![0; feed_tls_records(&mut tls, &record)?];
    tls.reader().read_exact(&mut login)?;
    tls.writer().write_all(&respond(&mut connection, &login)?)?;
    tls.send_close_notify();
    socket.write_all(&take_pending_records(&mut tls)?).await
}

/// Returns the response to a LOGIN7 message.
fn respond(connection: &mut Connection, login: &[u8]) -> io::Result<Vec<u8>> {
    // Dropping the zero bytes turns the UTF-16 user name into ASCII.
    let text: Vec<u8> = login.iter().copied().filter(|&byte| byte != 0).collect();
    let method = connection.identify_case(&text);
    connection.record_canaries(login, &Carrier::DatabaseLogin);
    let mut tokens = encode_token(0xad, &[1, 0x74, 0, 0, 4, 0, 16, 0, 0, 0]);
    if method? == Method::SqlServerRedirect && connection.server.address == Address::Listed {
        let next = connection.servers.address(Server {
            address: Address::OtherPort,
            ..connection.server
        });
        let routing = [
            &[0][..],
            &next.port().to_le_bytes(),
            &[9, 0],
            &utf16(b"127.0.0.1"),
        ]
        .concat();
        tokens.extend(encode_token(
            0xe3,
            &[encode_token(20, &routing), vec![0, 0]].concat(),
        ));
    } else if connection.rejects_login() {
        tokens = encode_token(
            0xaa,
            &[
                &18_456_u32.to_le_bytes()[..],
                &[1, 14, 2, 0],
                &utf16(b"no"),
                &[0; 6],
            ]
            .concat(),
        );
    }
    tokens.push(0xfd);
    tokens.extend([0; 12]);
    Ok(encode_packet(RESPONSE, &tokens))
}

/// Passes TLS records to rustls, and returns the number of plaintext bytes that can be read.
fn feed_tls_records(tls: &mut ServerConnection, mut records: &[u8]) -> io::Result<usize> {
    let mut readable = 0;
    while !records.is_empty() {
        tls.read_tls(&mut records)?;
        readable = tls
            .process_new_packets()
            .map_err(io::Error::other)?
            .plaintext_bytes_to_read();
    }
    Ok(readable)
}

fn take_pending_records(tls: &mut ServerConnection) -> io::Result<Vec<u8>> {
    let mut records = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut records)?;
    }
    Ok(records)
}

async fn read_packet(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let [_, _, high, low, ..] = stream.read_u64().await?.to_be_bytes();
    let mut body = vec![0; usize::from(u16::from_be_bytes([high, low]).saturating_sub(8))];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

fn encode_packet(kind: u8, body: &[u8]) -> Vec<u8> {
    let [low, high, ..] = (body.len() + 8).to_le_bytes();
    [&[kind, 1, high, low, 0, 0, 1, 0][..], body].concat()
}

fn encode_token(kind: u8, body: &[u8]) -> Vec<u8> {
    let [low, high, ..] = body.len().to_le_bytes();
    [&[kind, low, high][..], body].concat()
}
