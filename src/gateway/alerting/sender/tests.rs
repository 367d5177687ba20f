//! Tests of the egress checks and signatures of webhook requests. All traffic stays on loopback.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    sync::mpsc,
};
use warren_store::PreviousSecret;

use super::*;

fn sender(allowed_networks: &[&str]) -> WebhookSender {
    let config = WebhooksConfig {
        allowed_networks: allowed_networks
            .iter()
            .map(|text| text.parse().unwrap())
            .collect(),
        ..WebhooksConfig::default()
    };
    WebhookSender::new(config, &KeyRing::generate().unwrap(), "https://gateway")
}

/// Returns a webhook whose URL has not been checked, and its secret.
fn webhook(sender: &WebhookSender, url: String) -> (WebhookRecord, String) {
    let id = WebhookId::from_random(1);
    let secret = sender.generate_secret(id).unwrap();
    let record = WebhookRecord {
        id,
        name: None,
        customer: None,
        encrypted_url: sender.encrypt_url(id, &url).unwrap(),
        event_types: Vec::new(),
        description: String::new(),
        paused: false,
        created_s: 1,
        encrypted_secret: secret.encrypted,
        previous_secret: None,
        creator: None,
    };
    (record, secret.plaintext)
}

/// Starts a server that responds with `head`. Returns its port, and the request of each connection.
async fn start_server(head: String) -> (u16, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (requests, received) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"}")
                && socket
                    .read_buf(&mut request)
                    .await
                    .is_ok_and(|count| count > 0)
            {}
            requests
                .send(String::from_utf8_lossy(&request).into_owned())
                .await
                .unwrap();
            drop(
                socket
                    .write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes())
                    .await,
            );
        }
    });
    (port, received)
}

#[test]
fn every_spelling_of_a_private_address_is_rejected_when_the_url_is_set() {
    let sender = sender(&[]);
    let hosts = "127.0.0.1 127.1 2130706433 0x7f.0.0.1 0177.0.0.1 127.0.0.1. %31%32%37.0.0.1 0 [::1] [::] \
        [::ffff:127.0.0.1] [::ffff:7f00:1] [64:ff9b::7f00:1] [2002:7f00:1::]";
    for host in hosts.split_whitespace() {
        assert_eq!(
            sender.normalize_url(&format!("https://{host}/")),
            Err(WebhookUrlError::Forbidden),
            "{host}"
        );
    }
    for url in [
        "",
        "example.com",
        "ftp://example.com/",
        "https://ann:secret@example.com/",
        "file:///etc/hosts",
    ] {
        assert_eq!(
            sender.normalize_url(url),
            Err(WebhookUrlError::Invalid),
            "{url}"
        );
    }
    assert_eq!(
        sender.normalize_url("http://example.com/"),
        Err(WebhookUrlError::Plaintext)
    );
    assert_eq!(
        sender.normalize_url("HTTPS://Example.com").as_deref(),
        Ok("https://example.com/")
    );
}

#[test]
fn own_addresses_are_recognized() {
    let is_own = |text: &str| is_own_address(text.parse().unwrap());
    assert_eq!(
        ["127.0.0.1", "::ffff:127.0.0.1", "198.51.100.213"].map(is_own),
        [true, true, false]
    );
}

#[tokio::test]
async fn forbidden_address_is_never_connected_to() {
    let (port, mut requests) = start_server("204 -".to_owned()).await;
    for sender in [sender(&[]), sender(&["127.0.0.2"])] {
        for origin in [
            "https://localhost",
            "http://localhost",
            "http://127.0.0.1",
            "http://[::ffff:127.0.0.1]",
        ] {
            let result = sender
                .send_test(&webhook(&sender, format!("{origin}:{port}/")).0)
                .await;
            assert!(
                matches!(result, Err(DeliveryError::Forbidden { .. })),
                "{origin}: {result:?}"
            );
        }
    }
    assert!(requests.try_recv().is_err());
}

#[tokio::test]
async fn request_goes_only_to_the_checked_addresses() {
    let (port, mut requests) = start_server("204 -".to_owned()).await;
    let send = |host: &str| {
        let request = hyper::Request::post(format!("http://{host}:{port}/"));
        async move {
            let checked = [IpAddr::from([127, 0, 0, 2])];
            let trust = ServerTrust::CaFile(None);
            http_client::send_to(
                &checked,
                request,
                b"{}".to_vec(),
                trust,
                ProxySelection::Direct,
            )
            .await
        }
    };
    assert!(matches!(
        send("localhost").await,
        Err(HttpError::Connect { .. })
    ));
    assert!(matches!(
        send("127.0.0.1").await,
        Err(HttpError::InvalidRequest)
    ));
    assert!(requests.try_recv().is_err());
}

#[tokio::test]
async fn redirect_is_not_followed() {
    let (inner, mut requests) = start_server("204 -".to_owned()).await;
    let (port, _outer) =
        start_server(format!("307 -\r\nlocation: http://127.0.0.1:{inner}/")).await;
    let sender = sender(&["127.0.0.0/8"]);
    let error = sender
        .send_test(&webhook(&sender, format!("http://localhost:{port}/")).0)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("http://localhost:{port} returned HTTP 307 (redirects are not followed)")
    );
    assert!(requests.try_recv().is_err());
}

#[tokio::test]
async fn previous_secret_signs_only_during_the_overlap() {
    let (port, mut requests) = start_server("204 -".to_owned()).await;
    let sender = sender(&["127.0.0.0/8"]);
    let url = format!("http://127.0.0.1:{port}/");
    let (old, old_secret) = webhook(&sender, url.clone());
    let (new, new_secret) = webhook(&sender, url);
    assert!(!new.encrypted_secret.contains(&new_secret["whsec_".len()..]));
    for (expires_s, secrets) in [
        (u64::MAX, vec![&new_secret, &old_secret]),
        (1, vec![&new_secret]),
    ] {
        let rotated = WebhookRecord {
            previous_secret: Some(PreviousSecret {
                encrypted: old.encrypted_secret.clone(),
                expires_s,
            }),
            ..new.clone()
        };
        sender.send_test(&rotated).await.unwrap();
        let request = requests.recv().await.unwrap();
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        let header = |name: &str| {
            head.lines()
                .find_map(|line| line.strip_prefix(name))
                .unwrap()
        };
        let id = header("webhook-id: ");
        let timestamp = header("webhook-timestamp: ").parse().unwrap();
        let sign = |secret: &String| {
            WebhookSigner::new(secret)
                .unwrap()
                .sign(id, timestamp, body.as_bytes())
        };
        assert_eq!(
            header("webhook-signature: "),
            secrets.into_iter().map(sign).collect::<Vec<_>>().join(" ")
        );
    }
}
