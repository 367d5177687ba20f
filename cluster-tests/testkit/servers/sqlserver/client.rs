//! A minimal TDS 8.0 client (MS-TDS). The drivers that Linux distributions package support only
//! older versions.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto::aws_lc_rs::default_provider,
};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};

use super::{
    codec::{TdsReader, decode_utf16, encode_utf16},
    protocol_error,
};

/// Connection parameters and credentials.
#[derive(Debug, Clone, Copy)]
pub struct SqlClient<'a> {
    pub address: SocketAddr,
    pub host: &'a str,
    /// Path of the trusted CA certificates.
    pub ca: &'a str,
    pub password: &'a str,
    pub database: &'a str,
    /// Requests Windows integrated authentication instead of password authentication.
    pub integrated_auth: bool,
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
    pub fn query(&mut self, sql: &str) -> Result<Vec<String>, String> {
        // ALL_HEADERS is empty, so it contains only its own length.
        let sent = write_message(
            &mut self.0,
            1,
            &[&4_u32.to_le_bytes()[..], &encode_utf16(sql)].concat(),
        );
        let response = sent.and_then(|()| read_message(&mut self.0));
        parse_response(&response.map_err(|error| error.to_string())?)
    }
}

impl SqlClient<'_> {
    /// Logs in, runs one query and disconnects.
    ///
    /// # Errors
    ///
    /// Returns the server's error message, or an I/O error.
    pub fn query(&self, sql: &str) -> Result<Vec<String>, String> {
        self.log_in()?.query(sql)
    }

    /// Connects and logs in.
    ///
    /// # Errors
    ///
    /// Returns the server's error message, or an I/O or TLS error.
    pub fn log_in(&self) -> Result<SqlSession, String> {
        self.try_log_in()
            .unwrap_or_else(|error| Err(error.to_string()))
    }

    fn try_log_in(&self) -> io::Result<Result<SqlSession, String>> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(&fs::read(self.ca)?) {
            roots
                .add(root.map_err(io::Error::other)?)
                .map_err(io::Error::other)?;
        }
        let mut tls = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"tds/8.0".to_vec()];
        let name = ServerName::try_from(self.host.to_owned()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::new(tls), name).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(tls, TcpStream::connect(self.address)?);
        write_message(
            &mut stream,
            0x12,
            &[0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 255, 1, 0, 0, 0, 0, 0, 0],
        )?;
        read_message(&mut stream)?;
        write_message(&mut stream, 0x10, &self.encode_login7())?;
        let response = parse_response(&read_message(&mut stream)?);
        Ok(response.map(|_| SqlSession(stream)))
    }

    fn encode_login7(&self) -> Vec<u8> {
        let mut login = vec![0; 94];
        login[4..8].copy_from_slice(&0x0800_0000_u32.to_le_bytes());
        login[8..12].copy_from_slice(&4_096_u32.to_le_bytes());
        login[25] = if self.integrated_auth { 0x80 } else { 0 };
        let password = encode_utf16(self.password)
            .iter()
            .map(|byte| byte.rotate_left(4) ^ 0xa5)
            .collect();
        let fields = [
            (36, encode_utf16("pc")),
            (40, encode_utf16("etl")),
            (44, password),
            (48, encode_utf16("test")),
        ];
        for (offset, text) in fields.into_iter().chain([
            (52, encode_utf16(self.host)),
            (68, encode_utf16(self.database)),
        ]) {
            let from = u16::try_from(login.len()).unwrap_or(u16::MAX).to_le_bytes();
            let length = u16::try_from(text.len() / 2)
                .unwrap_or(u16::MAX)
                .to_le_bytes();
            login[offset..offset + 4].copy_from_slice(&[from, length].concat());
            login.extend(text);
        }
        let length = u32::try_from(login.len()).unwrap_or(u32::MAX).to_le_bytes();
        login[..4].copy_from_slice(&length);
        login
    }
}

fn write_message(stream: &mut impl Write, kind: u8, body: &[u8]) -> io::Result<()> {
    let length = u16::try_from(body.len() + 8)
        .map_err(io::Error::other)?
        .to_be_bytes();
    stream.write_all(&[&[kind, 1][..], &length, &[0, 0, 1, 0], body].concat())?;
    stream.flush()
}

fn read_message(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut header = [0; 8];
        stream.read_exact(&mut header)?;
        let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let Some(length) = length.checked_sub(8) else {
            return protocol_error("a packet without a header");
        };
        let mut packet = vec![0; length];
        stream.read_exact(&mut packet)?;
        body.extend(packet);
        if header[1] & 1 != 0 {
            return Ok(body);
        }
    }
}

/// Parses a response of the mock server into the text columns of its first row, or an error
/// message.
fn parse_response(response: &[u8]) -> Result<Vec<String>, String> {
    let mut reader = TdsReader(response);
    match reader.read_uint(1) {
        0xaa => {
            reader.take(8);
            let chars = reader.read_uint(2);
            Err(reader.read_utf16(chars))
        }
        0x81 => {
            let columns = reader.read_uint(2);
            for _ in 0..columns {
                reader.take(6);
                let rest = if reader.read_uint(1) == 0xe7 { 7 } else { 1 };
                reader.take(rest);
                let chars = reader.read_uint(1);
                reader.take(chars * 2);
            }
            reader.take(1);
            let text = |_| {
                let length = reader.read_uint(2);
                decode_utf16(reader.take(length))
            };
            Ok((0..columns).map(text).collect())
        }
        _ => Ok(Vec::new()),
    }
}
