//! The connection phase of the MySQL protocol.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{Carrier, Connection, Form, Method, Stream};

/// `CLIENT_PROTOCOL_41`, `CLIENT_SECURE_CONNECTION` and `CLIENT_PLUGIN_AUTH`.
const CAPABILITIES: u32 = 0x0200 | 0x8000 | 0x8_0000;
const CLIENT_SSL: u32 = 0x0800;
/// Length of `SSLRequest`, and offset of the user name in `HandshakeResponse41`.
const FIXED_PART: usize = 32;
const NATIVE: &str = "mysql_native_password";
const CACHING_SHA2: &str = "caching_sha2_password";

struct Client {
    connection: Connection,
    stream: Box<dyn Stream>,
    sequence: u8,
}

pub(super) async fn serve(connection: Connection, socket: TcpStream) -> io::Result<()> {
    let plugin = if socket.peer_addr()?.port() % 4 < 2 {
        NATIVE
    } else {
        CACHING_SHA2
    };
    let greeting = greeting(connection.tls.is_some(), plugin);
    let mut client = Client {
        connection,
        stream: Box::new(socket),
        sequence: 0,
    };
    let mut response = client.exchange(&greeting).await?;
    if response.len() == FIXED_PART {
        client.stream = client.connection.accept_tls(client.stream).await?;
        response = client.read().await?;
    }
    let rest = response.get(FIXED_PART..).unwrap_or_default();
    let method = client.connection.identify_case(rest)?;
    let proof_length = rest.iter().skip_while(|&&byte| byte != 0).nth(1);
    if proof_length != Some(&0) {
        client
            .connection
            .record_derived(Form::Proof, Carrier::MysqlHandshake);
    }
    let (plugin, form) = match method {
        Method::MysqlNative => (NATIVE, Form::Proof),
        Method::MysqlEd25519 => ("client_ed25519", Form::Proof),
        Method::MysqlCleartext => ("mysql_clear_password", Form::Value),
        Method::MysqlSha256 => ("sha256_password", Form::Value),
        _ => (CACHING_SHA2, Form::Proof),
    };
    client
        .exchange(&[&[0xfe][..], plugin.as_bytes(), &[0], &[b'n'; 32]].concat())
        .await?;
    // A request for the server's RSA key counts too: the password would follow.
    client
        .connection
        .record_derived(form, Carrier::DatabaseLogin);
    if method == Method::MysqlCachingSha2Full {
        client.exchange(&[1, 4]).await?;
        client
            .connection
            .record_derived(Form::Value, Carrier::DatabaseLogin);
    }
    let rejects = client.connection.rejects_login();
    client
        .write(if rejects {
            b"\xff\x15\x04#28000Access denied"
        } else {
            &[0, 0, 0, 2, 0, 0, 0]
        })
        .await?;
    client.stream.shutdown().await
}

/// `HandshakeV10`.
fn greeting(has_tls: bool, plugin: &str) -> Vec<u8> {
    let [a, b, c, d] = (CAPABILITIES | if has_tls { CLIENT_SSL } else { 0 }).to_le_bytes();
    let fields = [0, a, b, 45, 2, 0, c, d, 21];
    [
        &b"\x0a8.4.0\0\x01\0\0\0"[..],
        &[b'n'; 8],
        &fields,
        &[0; 10],
        &[b'n'; 12],
        &[0],
        plugin.as_bytes(),
        &[0],
    ]
    .concat()
}

impl Client {
    async fn exchange(&mut self, payload: &[u8]) -> io::Result<Vec<u8>> {
        self.write(payload).await?;
        self.read().await
    }

    async fn write(&mut self, payload: &[u8]) -> io::Result<()> {
        let [a, b, c, ..] = payload.len().to_le_bytes();
        self.stream
            .write_all(&[&[a, b, c, self.sequence][..], payload].concat())
            .await?;
        self.stream.flush().await
    }

    async fn read(&mut self) -> io::Result<Vec<u8>> {
        let [a, b, c, sequence] = self.stream.read_u32().await?.to_be_bytes();
        self.sequence = sequence.wrapping_add(1);
        let mut payload = vec![0; u32::from_le_bytes([a, b, c, 0]) as usize];
        self.stream.read_exact(&mut payload).await?;
        self.connection
            .record_canaries(&payload, &Carrier::DatabaseLogin);
        Ok(payload)
    }
}
