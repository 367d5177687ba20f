//! The startup phase of the PostgreSQL protocol.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{Carrier, Connection, Form, Method, Stream};

const SSL_REQUEST: [u8; 4] = [4, 210, 22, 47];

pub(super) async fn serve(mut connection: Connection, socket: TcpStream) -> io::Result<()> {
    let mut stream: Box<dyn Stream> = Box::new(socket);
    let mut startup = read_body(&connection, &mut stream).await?;
    if startup == SSL_REQUEST {
        if connection.tls.is_some() {
            stream.write_all(b"S").await?;
            stream = connection.accept_tls(stream).await?;
        } else {
            stream.write_all(b"N").await?;
        }
        startup = read_body(&connection, &mut stream).await?;
    }
    let method = connection.identify_case(&startup)?;
    let is_scram = matches!(method, Method::PostgresScram | Method::PostgresWeakScram);
    if is_scram {
        let first = challenge(&connection, &mut stream, 10, b"SCRAM-SHA-256\0\0").await?;
        let first = String::from_utf8_lossy(&first);
        let nonce = first
            .rsplit_once(",r=")
            .ok_or(io::ErrorKind::InvalidData)?
            .1;
        let (iterations, form) = if method == Method::PostgresScram {
            (4096, Form::Proof)
        } else {
            (4095, Form::WeakProof)
        };
        let reply = format!("r={nonce}server,s=c2FsdA==,i={iterations}");
        challenge(&connection, &mut stream, 11, reply.as_bytes()).await?;
        connection.record_derived(form, Carrier::DatabaseLogin);
    } else if method == Method::PostgresMd5 {
        challenge(&connection, &mut stream, 5, b"salt").await?;
        connection.record_derived(Form::WeakProof, Carrier::DatabaseLogin);
    } else {
        challenge(&connection, &mut stream, 3, b"").await?;
    }
    // Completing SCRAM would require the password.
    if is_scram || connection.rejects_login() {
        write(
            &mut stream,
            b'E',
            b"SFATAL\0C28P01\0Mpassword authentication failed\0\0",
        )
        .await?;
    } else {
        write(&mut stream, b'R', &[0; 4]).await?;
    }
    stream.shutdown().await
}

/// Sends an authentication request, and returns the client's password message.
async fn challenge(
    connection: &Connection,
    stream: &mut Box<dyn Stream>,
    kind: u32,
    data: &[u8],
) -> io::Result<Vec<u8>> {
    write(stream, b'R', &[&kind.to_be_bytes()[..], data].concat()).await?;
    let tag = stream.read_u8().await?;
    let body = read_body(connection, stream).await?;
    if tag == b'p' {
        Ok(body)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

async fn read_body(connection: &Connection, stream: &mut Box<dyn Stream>) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?.saturating_sub(4);
    let mut body = Vec::new();
    stream.take(length.into()).read_to_end(&mut body).await?;
    connection.record_canaries(&body, &Carrier::DatabaseLogin);
    Ok(body)
}

async fn write(stream: &mut Box<dyn Stream>, tag: u8, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    stream
        .write_all(&[&[tag][..], &length, body].concat())
        .await?;
    stream.flush().await
}
