//! Tests of scale-down detection, including requests to a fake API server.

use std::time::SystemTime;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;
use warren_core::id::GatewayId;
use warren_identity::{SwappableKey, TrustStore, tls};

use super::*;
use crate::testing::TestSite;

const fn desired_pods(replicas: u32) -> DesiredPods {
    DesiredPods {
        replicas,
        start_ordinal: 0,
        is_deleting: false,
        has_no_ready_pod: false,
    }
}

#[test]
fn only_pods_beyond_replica_count_leave() {
    // From five pods to three.
    assert_eq!(
        [0, 1, 2, 3, 4].map(|ordinal| is_ordinal_removed(ordinal, desired_pods(3))),
        [false, false, false, true, true]
    );
    // On a restart, an upgrade or a node drain, the replica count does not change.
    assert!((0..5).all(|ordinal| !is_ordinal_removed(ordinal, desired_pods(5))));
    // The set has grown again meanwhile.
    assert!(!is_ordinal_removed(4, desired_pods(7)));
}

#[test]
fn start_ordinal_shifts_the_range() {
    let from_ten = DesiredPods {
        start_ordinal: 10,
        ..desired_pods(3)
    };
    assert_eq!(
        [9, 10, 12, 13].map(|ordinal| is_ordinal_removed(ordinal, from_ten)),
        [true, false, false, true]
    );
    let to_the_end = DesiredPods {
        start_ordinal: u32::MAX,
        ..desired_pods(3)
    };
    assert!(!is_ordinal_removed(u32::MAX, to_the_end));
}

#[test]
fn scale_to_zero_or_deletion_keeps_members() {
    assert!((0..3).all(|ordinal| !is_ordinal_removed(ordinal, desired_pods(0))));
    let deleted = DesiredPods {
        is_deleting: true,
        ..desired_pods(1)
    };
    assert!((0..3).all(|ordinal| !is_ordinal_removed(ordinal, deleted)));
}

#[test]
fn drain_ends_early_only_if_nobody_else_serves_and_the_pod_returns() {
    let pod: PodName = "site/agent-1".parse().unwrap();
    let down =
        parse_stateful_set(br#"{"metadata": {}, "spec": {"replicas": 3}, "status": {}}"#).unwrap();
    let table = [
        (down, "agent-0", true),
        (down, "vm-0", false),
        (desired_pods(3), "agent-0", false),
        (
            DesiredPods {
                replicas: 1,
                ..down
            },
            "agent-0",
            false,
        ),
        (
            DesiredPods {
                replicas: 0,
                ..down
            },
            "agent-0",
            false,
        ),
        (
            DesiredPods {
                is_deleting: true,
                ..down
            },
            "agent-0",
            false,
        ),
    ];
    for (desired, peer, expected) in table {
        assert_eq!(
            is_drain_blocking(&pod, desired, [peer].into_iter()),
            expected,
            "{desired:?} {peer}"
        );
    }
}

#[test]
fn missing_fields_use_kubernetes_defaults() {
    let parse = |text: &str| parse_stateful_set(text.as_bytes()).unwrap();
    assert_eq!(
        parse(r#"{"metadata": {"name": "a"}, "spec": {"replicas": 3}}"#),
        desired_pods(3)
    );
    assert_eq!(parse(r#"{"metadata": {}, "spec": {}}"#), desired_pods(1));
    let text = r#"{"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 3, "ordinals": {"start": 2}}}"#;
    assert_eq!(
        parse(text),
        DesiredPods {
            start_ordinal: 2,
            is_deleting: true,
            ..desired_pods(3)
        }
    );
    assert!(matches!(
        parse_stateful_set(b"{}"),
        Err(KubernetesApiError::InvalidResponse(_))
    ));
}

/// Starts a fake API server that sends `response` to every valid request, or never responds if it
/// is `None`.
async fn start_fake_api(site: &TestSite, response: Option<&'static str>) -> KubernetesConfig {
    let names = ["127.0.0.1".to_owned()];
    let now = SystemTime::now();
    let hour = Duration::from_secs(3_600);
    let (issued, key) = site
        .authority
        .issue_gateway(GatewayId::from_random(1), &names, now, hour)
        .unwrap();
    let certificate = SwappableKey::new(&issued.pem, key.to_rustls()).unwrap();
    let trust = TrustStore::from_pem(&site.authority.bundle_pem()).unwrap();
    let acceptor =
        TlsAcceptor::from(tls::gateway_server_config(certificate, trust, &["http/1.1"]).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            let Some(response) = response else {
                open.push(socket);
                continue;
            };
            let Ok(mut stream) = acceptor.accept(socket).await else {
                continue;
            };
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n")
                && stream.read_buf(&mut request).await.unwrap() > 0
            {}
            let request = String::from_utf8(request).unwrap();
            let is_valid = request
                .starts_with("GET /apis/apps/v1/namespaces/site/statefulsets/agent HTTP/1.1\r\n")
                && request.contains("authorization: Bearer secret\r\n");
            let response = if is_valid {
                response
            } else {
                "HTTP/1.1 400 Bad\r\ncontent-length: 0\r\n\r\n"
            };
            stream.write_all(response.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        }
    });
    let account = site.path("account");
    std::fs::create_dir_all(&account).unwrap();
    std::fs::write(account.join("token"), "secret\n").unwrap();
    std::fs::write(account.join("ca.crt"), site.authority.bundle_pem()).unwrap();
    KubernetesConfig {
        pod: "site/agent-3".parse().unwrap(),
        api_server: address.to_string().parse().unwrap(),
        service_account_dir: account,
    }
}

#[tokio::test]
async fn request_uses_service_account_token() {
    let site = Arc::new(TestSite::new());
    let three = r#"{"metadata": {}, "spec": {"replicas": 3}}"#;
    let response: &'static str = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{three}",
        three.len()
    )
    .leak();
    let kubernetes = start_fake_api(&site, Some(response)).await;
    assert!(is_pod_scaled_down(&kubernetes).await.unwrap());
    let first = KubernetesConfig {
        pod: "site/agent-0".parse().unwrap(),
        ..kubernetes
    };
    assert!(!is_pod_scaled_down(&first).await.unwrap());
}

#[tokio::test]
async fn forbidden_response_names_missing_permission() {
    let site = Arc::new(TestSite::new());
    let response = "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n";
    let kubernetes = start_fake_api(&site, Some(response)).await;
    let error = is_pod_scaled_down(&kubernetes).await.unwrap_err();
    let message = error.to_string();
    assert!(
        message.contains("statefulsets/agent") && message.contains("`get` permission"),
        "{message}"
    );
    std::fs::remove_file(kubernetes.service_account_dir.join("token")).unwrap();
    assert!(matches!(
        is_pod_scaled_down(&kubernetes).await,
        Err(KubernetesApiError::Request(
            KubernetesError::ServiceAccount { .. }
        ))
    ));
}

#[tokio::test(start_paused = true)]
async fn unresponsive_api_server_times_out() {
    let site = Arc::new(TestSite::new());
    let kubernetes = start_fake_api(&site, None).await;
    assert!(matches!(
        is_pod_scaled_down(&kubernetes).await,
        Err(KubernetesApiError::Request(KubernetesError::Timeout))
    ));
}
