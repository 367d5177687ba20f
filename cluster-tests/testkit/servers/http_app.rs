//! HTTP test servers: an application that mirrors requests, and an OAuth 2.0 token endpoint.

use std::{
    io::{self, BufRead, BufReader, Read, Write, copy},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use crate::target;

/// Length of the response body of `/large`, in bytes.
pub const LARGE_BODY_LEN: usize = 4_000_000;

/// Starts a server that responds to each request with the request's own line and headers.
///
/// `/away` redirects to another page, `/never` never responds, `/locked` returns 401, and `/large`
/// returns 4 MB. An `Upgrade` request turns the connection into an echo stream.
pub fn mirror() -> SocketAddr {
    target::serve(serve_mirror)
}

/// Like [`mirror`], at a given free address.
pub fn mirror_at(address: SocketAddr) {
    target::serve_at(
        TcpListener::bind(address).expect("the address is free"),
        serve_mirror,
    );
}

fn serve_mirror(socket: TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(socket.try_clone()?);
    while let Some(head) = read_head(&mut reader)? {
        if !respond(&mut reader, &socket, &head)? {
            return Ok(());
        }
    }
    Ok(())
}

/// Starts a token endpoint for the client credentials grant (RFC 6749, section 4.4). It accepts
/// only this `Authorization` header value, and numbers the tokens that it issues.
pub fn oauth_token_server(authorization: &'static str) -> SocketAddr {
    static ISSUED: AtomicU32 = AtomicU32::new(0);
    target::serve(move |mut socket| {
        let mut reader = BufReader::new(socket.try_clone()?);
        while let Some(head) = read_head(&mut reader)? {
            let mut form = vec![0; content_length(&head) as usize];
            reader.read_exact(&mut form)?;
            let is_authorized = head
                .lines()
                .any(|line| line.eq_ignore_ascii_case(&format!("authorization: {authorization}")));
            let (status, body) = match form.starts_with(b"grant_type=client_credentials")
                && is_authorized
            {
                true => {
                    let number = ISSUED.fetch_add(1, Relaxed) + 1;
                    (
                        "200 OK",
                        format!(
                            "{{\"access_token\":\"granted-{number}\",\"token_type\":\"Bearer\",\"expires_in\":3600}}"
                        ),
                    )
                }
                false => (
                    "401 Unauthorized",
                    "{\"error\":\"invalid_client\"}".to_owned(),
                ),
            };
            write!(
                socket,
                "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
        }
        Ok(())
    })
}

fn content_length(head: &str) -> u64 {
    let mut fields = head.lines().filter_map(|line| line.split_once(": "));
    let length = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    length
        .and_then(|(_, length)| length.parse().ok())
        .unwrap_or_default()
}

/// Reads the request line and headers. Returns `None` at EOF.
fn read_head(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(None);
        }
    }
    Ok(Some(head))
}

/// Responds to one request. Returns whether the connection can be reused.
fn respond(
    reader: &mut BufReader<TcpStream>,
    mut socket: &TcpStream,
    head: &str,
) -> io::Result<bool> {
    let header = |name: &str| {
        let mut fields = head
            .lines()
            .skip(1)
            .filter_map(|line| line.split_once(": "));
        fields
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    };
    copy(
        &mut reader.by_ref().take(content_length(head)),
        &mut io::sink(),
    )?;
    if header("upgrade").is_some() {
        socket.write_all(
            b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n",
        )?;
        copy(reader, &mut socket)?;
        return Ok(false);
    }
    let path = head.split(' ').nth(1);
    if path == Some("/never") {
        // Block until the client disconnects.
        copy(reader, &mut io::sink())?;
        return Ok(false);
    }
    if let Some(count) = path.and_then(|path| path.strip_prefix("/chunks/")?.parse().ok()) {
        let chunks = "1\r\n#\r\n".repeat(count);
        let (announced, trailer) = match count {
            0 => ("Trailer: Sum\r\n", "Sum: 0\r\n"),
            _ => ("", ""),
        };
        let response = format!(
            "HTTP/1.1 200 OK\r\n{announced}Transfer-Encoding: chunked\r\n\r\n{chunks}0\r\n{trailer}\r\n"
        );
        socket.write_all(response.as_bytes())?;
        return Ok(true);
    }
    if path == Some("/large") {
        write!(
            socket,
            "HTTP/1.1 200 OK\r\nContent-Length: {LARGE_BODY_LEN}\r\n\r\n"
        )?;
        socket.write_all(&vec![b'x'; LARGE_BODY_LEN])?;
        return Ok(true);
    }
    let body = if head.starts_with("HEAD") { "" } else { head };
    let status = match path {
        Some("/locked") => "401 Unauthorized".to_owned(),
        Some("/away") => {
            format!(
                "302 Found\r\nLocation: http://{}/there",
                header("host").unwrap_or_default()
            )
        }
        _ => "200 OK".to_owned(),
    };
    // Many applications write the headers and the body separately.
    write!(
        socket,
        "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    )?;
    socket.write_all(body.as_bytes())?;
    Ok(true)
}
