//! Tests against scripted proxies. `cluster-tests` covers real ones.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use super::*;

/// Spawns a proxy that runs `script` on one connection. Returns its `host:port`.
async fn spawn_scripted_proxy<F>(
    script: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> (String, JoinHandle<()>)
where
    F: Future<Output = ()> + Send,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        script(socket).await;
    });
    (address, task)
}

/// Spawns a proxy that responds to CONNECT with these chunks and then closes. Returns its address
/// and the request that it received.
async fn spawn_http_proxy(chunks: &'static [&'static [u8]]) -> (String, JoinHandle<String>) {
    let (request_tx, request) = tokio::sync::oneshot::channel();
    let (address, _) = spawn_scripted_proxy(async move |mut socket: TcpStream| {
        request_tx
            .send(read_request_head(&mut socket).await)
            .unwrap();
        for chunk in chunks {
            socket.write_all(chunk).await.unwrap();
            // Send each chunk in its own segment.
            tokio::task::yield_now().await;
        }
    })
    .await;
    (address, tokio::spawn(async { request.await.unwrap() }))
}

async fn read_request_head(socket: &mut TcpStream) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        request.push(socket.read_u8().await.unwrap());
    }
    String::from_utf8(request).unwrap()
}

async fn connect(url: &str, host: &str) -> Result<Transport, ProxyError> {
    let via = ViaProxy::new(url.parse().unwrap(), Vec::new());
    match via.connect(host, 443).await {
        Ok(socket) => Ok(socket),
        Err(DialError::Proxy(error)) => Err(error),
        Err(other) => panic!("{other:?}"),
    }
}

async fn failure(url: &str) -> ProxyFailure {
    connect(url, "gw.example").await.unwrap_err().failure
}

#[tokio::test]
async fn connect_request_has_host_and_credentials() {
    let (address, request) =
        spawn_http_proxy(&[b"HTTP/1.1 200 Connection established\r\n\r\n"]).await;
    connect(&format!("http://us%40er:p%3Aw@{address}"), "gw.example")
        .await
        .unwrap();
    let request = request.await.unwrap();
    assert!(
        request.starts_with("CONNECT gw.example:443 HTTP/1.1\r\nHost: gw.example:443\r\n"),
        "{request}"
    );
    // us@er:p:w
    assert!(
        request.contains("Proxy-Authorization: Basic dXNAZXI6cDp3\r\n"),
        "{request}"
    );

    let (address, request) = spawn_http_proxy(&[b"HTTP/1.0 200 OK\r\n\r\n"]).await;
    connect(&address, "fd00::1").await.unwrap();
    let request = request.await.unwrap();
    assert!(
        request.starts_with("CONNECT [fd00::1]:443 HTTP/1.1\r\n") && !request.contains("Auth"),
        "{request}"
    );
}

#[tokio::test]
async fn bytes_after_connect_response_stay_in_socket() {
    let responses: [&'static [&'static [u8]]; 4] = [
        &[b"HTTP/1.0 200 OK\nVia: x\n\nearly bytes"],
        &[b"HTTP/1.1 200 OK\r\nVia: x\r\n\r\nearly bytes"],
        &[
            b"HT",
            b"TP/1.1 200 OK\r",
            b"\nContent-Length: 5\r\n\r",
            b"\nearly",
            b" bytes",
        ],
        &[b"HTTP/1.1 200 OK\r\n\r\n", b"early bytes"],
    ];
    for chunks in responses {
        let (address, _) = spawn_http_proxy(chunks).await;
        let mut socket = connect(&address, "gw.example").await.unwrap();
        let mut rest = String::new();
        socket.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "early bytes");
    }
}

#[tokio::test]
async fn http_proxy_failures_have_specific_messages() {
    let cases: [(&'static [&'static [u8]], &str, &str); 15] = [
        (
            &[b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate, Basic realm=\"x\"\r\n\r\n"],
            "proxy_auth_failed",
            "rejected the username or password (407, realm \"x\")",
        ),
        (
            &[b"HTTP/1.1 407 No\r\nProxy-Authenticate: Digest nonce=\"\\\", Basic \", qop = auth, stale=true,NTLM\r\n\r\n"],
            "proxy_auth_failed",
            "requires Digest, NTLM authentication, but only Basic is supported (407); for Kerberos or NTLM, use a local relay such as px or cntlm as the proxy",
        ),
        (
            &[b"HTTP/1.0 407 No\nProxy-Authenticate: Basic\n\n"],
            "proxy_auth_failed",
            "rejected the username or password (407)",
        ),
        (
            &[b"HTTP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm=x\r\n\r\n"],
            "proxy_auth_failed",
            "rejected the username or password (401)",
        ),
        (
            &[b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic realm=\"x\"\r\n\r\n<html>"],
            "proxy_auth_failed",
            "rejected the username or password (407, realm \"x\")",
        ),
        (
            &[b"HTTP/1.1 407 No\r\nProxy-Authenticate: Negotiate\r\nproxy-authenticate: NTLM x\r\n\r\n"],
            "proxy_auth_failed",
            "requires Negotiate, NTLM authentication, but only Basic is supported (407); for Kerberos or NTLM, use a local relay such as px or cntlm as the proxy",
        ),
        (
            &[b"HTTP/1.1 403 Forbidden\r\n\r\n"],
            "proxy_forbidden",
            "denied the connection to gw.example:443 (403 Forbidden)",
        ),
        (
            &[b"HTTP/1.1 502 Bad Gateway\r\n\r\n"],
            "proxy_connect_failed",
            "could not connect to gw.example:443 (502 Bad Gateway)",
        ),
        (
            &[b"HTTP/1.1 504 \x1b[31mred\r\n\r\n"],
            "proxy_invalid_response",
            "did not send a valid HTTP response; check the proxy URL",
        ),
        (&[b"HTTP/1.1 405\r\n\r\n"], "proxy_invalid_response", "rejected the request (405)"),
        (&[b"SSH-2.0-OpenSSH_9.2\r\n"], "proxy_invalid_response", "did not send a valid HTTP response; check the proxy URL"),
        (&[b"HTTP/1.1 two\r\n\r\n"], "proxy_invalid_response", "did not send a valid HTTP response; check the proxy URL"),
        (&[b"HTTP/1.1 200 OK\r\n"], "proxy_closed", "closed the connection"),
        (&[], "proxy_closed", "closed the connection"),
        (&[&[5, 0]], "proxy_invalid_response", "did not send a valid HTTP response; check the proxy URL"),
    ];
    for (response, label, message) in cases {
        let (address, _) = spawn_http_proxy(response).await;
        let error = connect(&format!("http://user:secret@{address}"), "gw.example")
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("proxy http://{address} {message}")
        );
        assert_eq!(DialError::from(error).as_str(), label);
    }
    let (address, _) =
        spawn_http_proxy(&[b"HTTP/1.1 407 No\r\nProxy-Authenticate: Basic\r\n\r\n"]).await;
    assert_eq!(
        failure(&address).await,
        ProxyFailure::NoCredentials {
            detail: "407".into()
        }
    );
}

#[tokio::test]
async fn oversized_response_head_is_rejected() {
    let (address, _) = spawn_scripted_proxy(async |mut socket: TcpStream| {
        read_request_head(&mut socket).await;
        let mut written = socket.write_all(b"HTTP/1.1 200 OK\r\n").await;
        while written.is_ok() {
            written = socket.write_all(b"X-Filler: filler\r\n").await;
        }
    })
    .await;
    assert_eq!(
        failure(&address).await,
        ProxyFailure::HeadTooLarge {
            max: http_connect::MAX_HEAD_SIZE
        }
    );
}

#[tokio::test]
async fn unresponsive_proxy_times_out() {
    for scheme in ["http", "socks5"] {
        let (address, _) = spawn_scripted_proxy(async |mut socket: TcpStream| {
            // Pausing earlier could expire the connect timeout while the kernel completes the
            // handshake.
            socket.read_u8().await.unwrap();
            tokio::time::pause();
            std::future::pending::<()>().await;
            drop(socket);
        })
        .await;
        let failure = failure(&format!("{scheme}://{address}")).await;
        assert_eq!(
            failure,
            ProxyFailure::Timeout {
                after: HANDSHAKE_TIMEOUT
            }
        );
        tokio::time::resume();
    }
}

#[tokio::test]
async fn unreachable_proxy_error_names_proxy_and_cause() {
    // A socket that is bound but not listening refuses connections, and keeps the port from other
    // tests.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = closed.local_addr().unwrap();
    let error = connect(&format!("socks5://user:secret@{address}"), "gw.example")
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("proxy socks5://{address} is unreachable")
    );
    let cause = std::error::Error::source(&error).unwrap();
    assert_eq!(
        cause.to_string(),
        format!("{address} refused the connection")
    );
    assert!(!format!("{error:?}").contains("secret"));
}

/// Spawns a SOCKS5 proxy that alternately expects and sends these messages, starting with an
/// expected one.
async fn spawn_socks_proxy(messages: &'static [&'static [u8]]) -> String {
    let (address, _) = spawn_scripted_proxy(async move |mut socket: TcpStream| {
        for (number, message) in messages.iter().enumerate() {
            if number % 2 == 0 {
                let mut request = vec![0; message.len()];
                socket.read_exact(&mut request).await.unwrap();
                assert_eq!(request, *message, "turn {number}");
            } else {
                // Write one byte at a time, so that no message arrives whole.
                for byte in *message {
                    socket.write_u8(*byte).await.unwrap();
                    tokio::task::yield_now().await;
                }
            }
        }
        // Closing with unread client bytes would send a reset.
        socket.shutdown().await.unwrap();
        let _ = socket.read(&mut [0]).await;
    })
    .await;
    address
}

const CONNECT_BY_NAME: &[u8] = b"\x05\x01\x00\x03\x0agw.example\x01\xbb";
const GREETING: &[u8] = &[5, 1, 0];
const GREETING_WITH_AUTH: &[u8] = &[5, 2, 0, 2];
const AUTH_REQUEST: &[u8] = b"\x01\x04user\x06secret";

#[tokio::test]
async fn socks_handshake_supports_auth_and_all_address_types() {
    let login = spawn_socks_proxy(&[
        GREETING_WITH_AUTH,
        &[5, 2],
        AUTH_REQUEST,
        &[1, 0],
        CONNECT_BY_NAME,
        b"\x05\0\0\x01\x7f\0\0\x01\x12\x34early",
    ])
    .await;
    let plain = spawn_socks_proxy(&[
        GREETING,
        &[5, 0],
        CONNECT_BY_NAME,
        b"\x05\0\0\x03\x03a.b\x12\x34early",
    ])
    .await;
    let waived = spawn_socks_proxy(&[
        GREETING_WITH_AUTH,
        &[5, 0],
        CONNECT_BY_NAME,
        b"\x05\0\0\x04................\x12\x34early",
    ])
    .await;
    for url in [
        format!("user:secret@{login}"),
        plain,
        format!("user:secret@{waived}"),
    ] {
        let mut socket = connect(&format!("socks5://{url}"), "gw.example")
            .await
            .unwrap();
        let mut rest = String::new();
        socket.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "early");
    }
    for (host, request) in [
        ("10.1.2.3", &b"\x05\x01\x00\x01\x0a\x01\x02\x03\x01\xbb"[..]),
        (
            "::1",
            b"\x05\x01\x00\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x01\xbb",
        ),
    ] {
        let messages: &'static [&'static [u8]] = Box::leak(Box::new([
            GREETING,
            &[5, 0],
            request,
            b"\x05\0\0\x01\0\0\0\0\0\0",
        ]));
        let address = spawn_socks_proxy(messages).await;
        connect(&format!("socks5://{address}"), host).await.unwrap();
    }
}

#[tokio::test]
async fn socks_failures_have_specific_messages() {
    let cases: [(&'static [&'static [u8]], &str); 11] = [
        (
            &[GREETING_WITH_AUTH, &[5, 2], AUTH_REQUEST, &[5, 1]],
            "rejected the username or password (SOCKS5)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 2], AUTH_REQUEST, &[1, 1]],
            "rejected the username or password (SOCKS5)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 2], AUTH_REQUEST],
            "rejected the username or password (SOCKS5 connection closed during authentication)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0xFF]],
            "rejected the username or password (SOCKS5)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0], CONNECT_BY_NAME, &[5, 2, 0, 1]],
            "denied the connection to gw.example:443 (not allowed by ruleset)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0], CONNECT_BY_NAME, &[5, 4, 0, 1]],
            "could not connect to gw.example:443 (host unreachable)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0], CONNECT_BY_NAME, &[5, 5, 0, 1]],
            "could not connect to gw.example:443 (connection refused)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0], CONNECT_BY_NAME, &[5, 99, 0, 1]],
            "rejected the request (SOCKS5 reply not recognized)",
        ),
        (
            &[GREETING_WITH_AUTH, &[5, 0], CONNECT_BY_NAME, &[5, 0, 0, 9]],
            "did not send a valid SOCKS5 response; check the proxy URL",
        ),
        (
            &[GREETING_WITH_AUTH, b"HTTP/1.1 400 Bad"],
            "did not send a valid SOCKS5 response; check the proxy URL",
        ),
        (&[GREETING_WITH_AUTH, &[5]], "closed the connection"),
    ];
    for (messages, message) in cases {
        let address = spawn_socks_proxy(messages).await;
        let error = connect(&format!("socks5://user:secret@{address}"), "gw.example")
            .await
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("proxy socks5://{address} {message}")
        );
    }
    let address = spawn_socks_proxy(&[GREETING, &[5, 0xFF]]).await;
    assert_eq!(
        failure(&format!("socks5://{address}")).await,
        ProxyFailure::NoCredentials {
            detail: "SOCKS5".into()
        }
    );
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("socks5://{}", listener.local_addr().unwrap());
    let error = connect(&url, &"x".repeat(256)).await.unwrap_err();
    assert!(
        matches!(error.failure, ProxyFailure::InvalidHost { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn bypassed_host_is_dialed_directly() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let proxy: Proxy = "http://127.0.0.1:1".parse().unwrap();
    let via = |pattern: &str| ViaProxy::new(proxy.clone(), vec![pattern.parse().unwrap()]);
    for pattern in ["127.0.0.0/8", "127.0.0.1", "*", &address.to_string()] {
        let socket = via(pattern)
            .connect("127.0.0.1", address.port())
            .await
            .unwrap();
        assert_eq!(socket.socket().peer_addr().unwrap(), address, "{pattern}");
    }
    for pattern in ["127.0.0.1:1", "10.0.0.0/8", "gw.example"] {
        let error = via(pattern)
            .connect("127.0.0.1", address.port())
            .await
            .unwrap_err();
        assert!(matches!(error, DialError::Proxy(_)), "{pattern}: {error:?}");
    }
}

#[tokio::test]
async fn password_file_is_reread_for_each_connection() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    for (text, token) in [("first\n", "dTpmaXJzdA=="), ("p w \r\n", "dTpwIHcg")] {
        std::fs::write(&file, text).unwrap();
        let (address, request) = spawn_http_proxy(&[b"HTTP/1.1 200 OK\r\n\r\n"]).await;
        let proxy = Proxy::parse(&format!("http://u@{address}"), Some(file.clone())).unwrap();
        proxy.connect("gw.example", 443).await.unwrap();
        let request = request.await.unwrap();
        assert!(request.contains(&format!("Basic {token}\r\n")), "{request}");
    }
    std::fs::remove_file(&file).unwrap();
    let proxy = Proxy::parse("http://u@127.0.0.1:1", Some(file.clone())).unwrap();
    let error = proxy
        .connect("gw.example", 443)
        .await
        .unwrap_err()
        .with_proxy(&proxy);
    assert!(
        error.failure.needs_operator() && error.to_string().contains("/password"),
        "{error}"
    );
    std::fs::write(&file, "x".repeat(2000)).unwrap();
    let error = proxy.connect("gw.example", 443).await.unwrap_err();
    assert!(matches!(error.failure, ProxyFailure::PasswordFile { .. }));
}

#[test]
fn proxy_urls_parse_and_display_without_password() {
    let format = |url: &str| {
        let proxy: Proxy = url.parse().unwrap();
        assert!(
            !format!("{proxy:?}{proxy}{}", proxy.url_without_password()).contains("secret"),
            "{proxy:?}"
        );
        (proxy.to_string(), proxy.url_without_password())
    };
    let is = |plain: &str, user: &str| (plain.to_owned(), user.to_owned());
    assert_eq!(
        format("http://10.0.0.5:3128"),
        is("http://10.0.0.5:3128", "http://10.0.0.5:3128")
    );
    assert_eq!(
        format("proxy.corp:3128/"),
        is("http://proxy.corp:3128", "http://proxy.corp:3128")
    );
    assert_eq!(
        format("HTTP://Proxy.Corp"),
        is("http://proxy.corp:80", "http://proxy.corp:80")
    );
    assert_eq!(
        format("http://us%40er:secret@[fd00::1]:3128"),
        is("http://[fd00::1]:3128", "http://us%40er@[fd00::1]:3128")
    );
    assert_eq!(
        format("socks5h://u:se@cret/secret@h"),
        is("socks5://h:1080", "socks5://u@h:1080")
    );
    for (url, error) in [
        ("http://wpad.corp/wpad.dat", ProxyUrlError::Pac),
        ("file:///etc/Proxy.PAC", ProxyUrlError::Pac),
        ("ftp://proxy", ProxyUrlError::Malformed),
        ("", ProxyUrlError::Malformed),
        ("http://", ProxyUrlError::Malformed),
        ("http://proxy:0", ProxyUrlError::Malformed),
        ("http://proxy:3128/path", ProxyUrlError::Malformed),
        ("http://:secret@proxy", ProxyUrlError::User),
        ("http://a%3Ab:secret@proxy", ProxyUrlError::User),
        ("http://%ff:secret@proxy", ProxyUrlError::Encoding),
        ("socks5://user@proxy", ProxyUrlError::Socks),
    ] {
        assert_eq!(url.parse::<Proxy>(), Err(error), "{url}");
    }
    let file = || Some(PathBuf::from("/x"));
    assert_eq!(
        Proxy::parse("http://u:p@h", file()),
        Err(ProxyUrlError::ConflictingPasswords)
    );
    assert_eq!(Proxy::parse("http://h", file()), Err(ProxyUrlError::NoUser));
    assert!(Proxy::parse("socks5://u@h", file()).is_ok());
}
