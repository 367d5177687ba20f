//! A minimal TDS 8.0 client (MS-TDS). The drivers that Linux distributions package support only older
//! versions.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
};

use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};

use super::{
    parts::{Parts, narrow, wide},
    wrong,
};

/// Connection parameters and credentials.
#[derive(Debug, Clone, Copy)]
pub struct SqlClient<'a> {
    pub at: SocketAddr,
    pub host: &'a str,
    /// Path of the trusted CA certificates.
    pub ca: &'a str,
    pub password: &'a str,
    pub database: &'a str,
    /// Requests Windows integrated authentication instead of password authentication.
    pub by_ticket: bool,
}

/// A client that is logged in.
#[derive(Debug)]
pub struct SqlSession(StreamOwned<ClientConnection, TcpStream>);

impl SqlSession {
    /// Runs a SQL batch and returns the text columns of its only row.
    ///
    /// # Errors
    ///
    /// Returns the server's error message, or an I/O error.
    pub fn ask(&mut self, sql: &str) -> Result<Vec<String>, String> {
        // ALL_HEADERS is empty, so it contains only its own length.
        let asked = say(&mut self.0, 1, &[&4_u32.to_le_bytes()[..], &wide(sql)].concat());
        let answer = asked.and_then(|()| hear(&mut self.0));
        read(&answer.map_err(|error| error.to_string())?)
    }
}

impl SqlClient<'_> {
    /// Logs in, runs one query and disconnects.
    ///
    /// # Errors
    ///
    /// Returns the server's error message, or an I/O error.
    pub fn ask(&self, sql: &str) -> Result<Vec<String>, String> {
        self.log_in()?.ask(sql)
    }

    /// Connects and logs in.
    ///
    /// # Errors
    ///
    /// Returns the server's error message, or an I/O or TLS error.
    pub fn log_in(&self) -> Result<SqlSession, String> {
        self.try_log_in().unwrap_or_else(|error| Err(error.to_string()))
    }

    fn try_log_in(&self) -> io::Result<Result<SqlSession, String>> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(&fs::read(self.ca)?) {
            roots.add(root.map_err(io::Error::other)?).map_err(io::Error::other)?;
        }
        let mut tls = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![b"tds/8.0".to_vec()];
        let name = ServerName::try_from(self.host.to_owned()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::new(tls), name).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(tls, TcpStream::connect(self.at)?);
        say(&mut stream, 0x12, &[0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 255, 1, 0, 0, 0, 0, 0, 0])?;
        hear(&mut stream)?;
        say(&mut stream, 0x10, &self.login())?;
        let answer = read(&hear(&mut stream)?);
        Ok(answer.map(|_| SqlSession(stream)))
    }

    fn login(&self) -> Vec<u8> {
        let mut login = vec![0; 94];
        login[4..8].copy_from_slice(&0x0800_0000_u32.to_le_bytes());
        login[8..12].copy_from_slice(&4_096_u32.to_le_bytes());
        login[25] = if self.by_ticket { 0x80 } else { 0 };
        let password = wide(self.password).iter().map(|byte| byte.rotate_left(4) ^ 0xa5).collect();
        let texts = [(36, wide("pc")), (40, wide("etl")), (44, password), (48, wide("test"))];
        for (at, text) in texts.into_iter().chain([(52, wide(self.host)), (68, wide(self.database))]) {
            let from = u16::try_from(login.len()).unwrap_or(u16::MAX).to_le_bytes();
            let length = u16::try_from(text.len() / 2).unwrap_or(u16::MAX).to_le_bytes();
            login[at..at + 4].copy_from_slice(&[from, length].concat());
            login.extend(text);
        }
        let length = u32::try_from(login.len()).unwrap_or(u32::MAX).to_le_bytes();
        login[..4].copy_from_slice(&length);
        login
    }
}

fn say(stream: &mut impl Write, kind: u8, body: &[u8]) -> io::Result<()> {
    let length = u16::try_from(body.len() + 8).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[&[kind, 1][..], &length, &[0, 0, 1, 0], body].concat())?;
    stream.flush()
}

fn hear(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut header = [0; 8];
        stream.read_exact(&mut header)?;
        let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let Some(length) = length.checked_sub(8) else { return wrong("a packet without a header") };
        let mut packet = vec![0; length];
        stream.read_exact(&mut packet)?;
        body.extend(packet);
        if header[1] & 1 != 0 {
            return Ok(body);
        }
    }
}

/// Parses a response of the mock server into the text columns of its first row, or an error message.
fn read(answer: &[u8]) -> Result<Vec<String>, String> {
    let mut parts = Parts(answer);
    match parts.number(1) {
        0xaa => {
            parts.take(8);
            let letters = parts.number(2);
            Err(parts.text(letters))
        }
        0x81 => {
            let columns = parts.number(2);
            for _ in 0..columns {
                parts.take(6);
                let rest = if parts.number(1) == 0xe7 { 7 } else { 1 };
                parts.take(rest);
                let letters = parts.number(1);
                parts.take(letters * 2);
            }
            parts.take(1);
            let text = |_| {
                let length = parts.number(2);
                narrow(parts.take(length))
            };
            Ok((0..columns).map(text).collect())
        }
        _ => Ok(Vec::new()),
    }
}
