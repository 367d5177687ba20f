//! Tests against scripted servers. `cluster-tests` covers TLS and real proxies.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::JoinHandle,
};

use super::*;

/// Answers one request with `response`. Returns the server's address, and a task that yields the
/// request head.
async fn serve_once(response: &'static str) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(socket.read_u8().await.unwrap());
        }
        socket.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8(head).unwrap()
    });
    (address, task)
}

async fn get(url: &str, proxy: ProxySelection<'_>) -> Result<HttpResponse, HttpError> {
    let config = tls::client_config(&CertVerification::Pin([0; 32]), None).unwrap();
    send(
        Request::get(url),
        Vec::new(),
        ServerTrust::Custom(Arc::new(config)),
        proxy,
    )
    .await
}

#[tokio::test]
async fn redirect_is_returned_not_followed() {
    let (address, _) =
        serve_once("HTTP/1.1 307 Moved\r\nlocation: http://127.0.0.1:1/\r\n\r\n").await;
    let response = get(&format!("http://{address}/"), ProxySelection::Direct)
        .await
        .unwrap();
    assert_eq!(response.status(), StatusCode::TEMPORARY_REDIRECT);
}

#[tokio::test]
async fn body_over_the_limit_is_rejected() {
    let read = async |limit| {
        let (address, _) = serve_once("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello").await;
        get(&format!("http://{address}/"), ProxySelection::Direct)
            .await
            .unwrap()
            .read_body(limit)
            .await
    };
    assert_eq!(read(5).await.unwrap(), b"hello");
    assert!(matches!(
        read(4).await,
        Err(HttpError::BodyTooLarge { limit: 4, .. })
    ));
}

#[tokio::test]
async fn errors_omit_the_path_and_credentials_of_the_url() {
    let (closes, _) = serve_once("").await;
    for (url, expected) in [
        (
            "http://127.0.0.1:1/hunter2".to_owned(),
            "failed to connect to 127.0.0.1:1: ".to_owned(),
        ),
        (
            format!("http://{closes}/?hunter2"),
            format!("request to {closes} failed: "),
        ),
        (
            "http://user:hunter2@127.0.0.1:1/".to_owned(),
            "the request has an invalid URL".to_owned(),
        ),
    ] {
        let error = get(&url, ProxySelection::Direct).await.unwrap_err();
        assert!(error.to_string().starts_with(&expected), "{error}");
        assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
    }
}

#[tokio::test]
async fn proxy_receives_its_credentials_and_errors_omit_them() {
    let (address, head) = serve_once("HTTP/1.1 407 Denied\r\n\r\n").await;
    let via = ViaProxy::new(
        format!("http://us%40er:p%2541@{address}").parse().unwrap(),
        Vec::new(),
    );
    let error = get("https://vault.example/v1", ProxySelection::Configured(&via))
        .await
        .unwrap_err();
    let expected = format!("authentication with proxy http://{address} failed; ");
    assert!(
        error.to_string().starts_with(&expected) && !error.to_string().contains("41@"),
        "{error}"
    );
    let head = head.await.unwrap();
    assert!(head.starts_with("CONNECT vault.example:443 "), "{head}");
    // us@er:p%41
    assert!(head.contains("Basic dXNAZXI6cCU0MQ==\r\n"), "{head}");
}

#[tokio::test]
async fn only_rejected_proxy_credentials_pause_requests() {
    // Each case has the proxy's replies, whether they are a rejection, and the connections for
    // three requests.
    let cases: [(&str, &[&[u8]], bool, usize); 5] = [
        ("http", &[b"HTTP/1.1 407 Denied\r\n\r\n"], true, 1),
        ("http", &[b"HTTP/1.1 401 Denied\r\n\r\n"], true, 2),
        ("socks5", &[&[5, 2], &[1, 1]], true, 1),
        ("socks5", &[&[5, 2], &[]], true, 2),
        ("http", &[b"HTTP/1.1 502 Bad Gateway\r\n\r\n"], false, 6),
    ];
    for (case, (scheme, replies, is_rejection, expected)) in cases.into_iter().enumerate() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = format!("{scheme}://user:wrong@{}", listener.local_addr().unwrap());
        let via = ViaProxy::new(proxy.parse().unwrap(), Vec::new());
        let connections = AtomicUsize::new(0);
        let serve = async {
            while let Ok((mut socket, _)) = listener.accept().await {
                connections.fetch_add(1, SeqCst);
                for reply in replies {
                    assert_ne!(socket.read(&mut [0; 1024]).await.unwrap(), 0);
                    socket.write_all(reply).await.unwrap();
                }
            }
        };
        let requests = async {
            for path in 0..3 {
                let url = format!("https://vault{case}.example/{path}");
                let error = get(&url, ProxySelection::Configured(&via))
                    .await
                    .unwrap_err();
                assert_eq!(
                    matches!(error, HttpError::ProxyAuth { .. }),
                    is_rejection,
                    "case {case}: {error}"
                );
            }
        };
        tokio::select! {
            () = serve => panic!("the proxy stopped"),
            () = requests => assert_eq!(connections.load(SeqCst), expected, "case {case}"),
        }
    }
}

#[test]
fn plaintext_loopback_and_bypassed_servers_are_not_proxied() {
    let via = ViaProxy::new(
        "proxy.example:3128".parse().unwrap(),
        vec!["*.corp".parse().unwrap()],
    );
    let is_proxied = |url: &str| {
        ProxySelection::Configured(&via)
            .for_url(&url.parse().unwrap())
            .unwrap()
            .is_some()
    };
    assert!(is_proxied("https://vault.example"));
    for url in [
        "http://vault.example",
        "https://vault.corp",
        "https://localhost",
        "https://vault.localhost.",
        "https://127.1",
        "https://[::1]",
        "https://[::ffff:127.0.0.1]",
    ] {
        assert!(!is_proxied(url), "{url}");
    }
}
