//! SOCKS5 and HTTP proxies: the one in `warren connect`, and the one through which an agent reaches
//! its gateway.

use std::{
    net::TcpListener as StdListener,
    time::{Duration, Instant},
};

use tokio::{io::AsyncReadExt, net::TcpListener};
use warren_net::dial::{Connector, ViaProxy};
use warren_protocols::local_proxy::{read_request, strip_trailing_dot};

use crate::{
    Target,
    input::Input,
    stream::{block_on, parse_whole_and_split, send_and_read_reply},
};

/// Input: a read size, then what a client sends to `warren connect --proxy`.
pub(super) const CLIENT: Target = Target {
    name: "proxy_client",
    check: check_client,
    seeds: client_seeds,
};
/// Input: a write size, an index into [`PROXY_URLS`], then what a proxy sends to the agent.
pub(super) const SERVER: Target = Target {
    name: "proxy_server",
    check: check_server,
    seeds: server_seeds,
};

const PROXY_URLS: [&str; 4] = [
    "socks5://",
    "socks5://user:password@",
    "http://",
    "http://user:password@",
];
/// The shortest timeout of the agent's proxy client. On a starved machine, a run may end there.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

fn check_client(input: &[u8]) -> bool {
    let mut input = Input(input);
    let read_size = input.read_size();
    let (request, _) = parse_whole_and_split(input.0, read_size, async |peer| {
        (read_request(peer).await.ok(), peer.received.clone())
    });
    let Some(Some((destination, _, head))) = request else {
        return false;
    };
    // The destination is printed to the user's terminal.
    assert!(
        !strip_trailing_dot(&destination).contains(char::is_control),
        "control character in {destination:?}"
    );
    if !head.is_empty() {
        let mut headers = vec![httparse::EMPTY_HEADER; head.len()];
        let mut forwarded = httparse::Request::new(&mut headers);
        assert_eq!(
            forwarded.parse(&head),
            Ok(httparse::Status::Complete(head.len())),
            "not exactly one head"
        );
        assert!(
            !forwarded
                .headers
                .iter()
                .any(|header| header.name.eq_ignore_ascii_case("proxy-authorization"))
        );
    }
    true
}

fn client_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\0\x05\x01\0\x05\x01\0\x03\x08db.corp.\x15\x38".to_vec(),
        b"\0\x05\x02\0\x02\x05\x01\0\x01\x0a\0\0\x01\0\x50".to_vec(),
        [&b"\0\x05\x01\0\x05\x01\0\x04"[..], &[1; 18]].concat(),
        b"\0CONNECT db.corp:5432 HTTP/1.1\r\nHost: db.corp\r\n\r\n".to_vec(),
        b"\0GET http://[::1]:81/a?b HTTP/1.1\r\nHost: a\r\nProxy-Authorization: Basic YQ==\r\n\r\n"
            .to_vec(),
    ]
}

fn check_server(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let url = PROXY_URLS[usize::from(input.byte()) % PROXY_URLS.len()];
    let started = Instant::now();
    let [whole, split] = [usize::MAX, write_size].map(|size| block_on(connect(url, input.0, size)));
    if started.elapsed() >= CONNECT_TIMEOUT {
        // A timed-out run says nothing about the parser.
        return true;
    }
    assert_eq!(
        whole.as_ref().ok(),
        split.as_ref().ok(),
        "the result depends on how the input is split"
    );
    match whole {
        Ok(rest) => assert!(input.0.ends_with(&rest)),
        Err(ref message) => assert!(
            !message.contains(char::is_control),
            "control character in {message:?}"
        ),
    }
    split.is_ok()
}

/// Connects through a proxy that sends `bytes`. Returns the bytes that are left for TLS, or the
/// error message.
async fn connect(url: &str, bytes: &[u8], write_size: usize) -> Result<Vec<u8>, String> {
    thread_local! {
        static LISTENER: StdListener = StdListener::bind("127.0.0.1:0").expect("bind a loopback port");
    }
    let listener = LISTENER
        .with(StdListener::try_clone)
        .expect("clone the listener");
    listener
        .set_nonblocking(true)
        .expect("set nonblocking mode");
    let listener = TcpListener::from_std(listener).expect("register the listener");
    let url = format!("{url}{}", listener.local_addr().expect("a local address"));
    // After an earlier input has rejected the password, the agent would not connect.
    warren_net::logins::reset();
    let connector = ViaProxy::new(url.parse().expect("a valid proxy URL"), Vec::new());
    let agent = async {
        let mut socket = connector
            .connect("gateway.example", 443)
            .await
            .map_err(|error| error.to_string())?;
        let mut rest = Vec::new();
        socket
            .read_to_end(&mut rest)
            .await
            .expect("read until the proxy closes");
        Ok(rest)
    };
    let proxy = async {
        let (socket, _) = listener.accept().await.expect("accept the agent");
        socket.set_nodelay(true).expect("set TCP_NODELAY");
        send_and_read_reply(socket, bytes, write_size).await
    };
    tokio::join!(agent, proxy).0
}

fn server_seeds() -> Vec<Vec<u8>> {
    vec![
        b"\0\0\x05\0\x05\0\0\x01\0\0\0\0\0\0tls".to_vec(),
        b"\0\x01\x05\x02\x01\0\x05\0\0\x03\x01a\0\0tls".to_vec(),
        b"\0\x02HTTP/1.1 200 OK\r\n\r\ntls".to_vec(),
        b"\x04\x03HTTP/1.0 207 OK\r\nProxy-Authenticate: Negotiate, Basic realm=a\r\n\r\n".to_vec(),
    ]
}
