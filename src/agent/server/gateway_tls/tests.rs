//! Tests of TLS inspection detection, using a real intercepting proxy.

use std::time::{Duration, SystemTime};

use rustls::{ServerConfig, crypto::aws_lc_rs, version::TLS13};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use warren_api::v1;
use warren_core::id::GatewayId;
use warren_net::dial::Direct;
use warren_tunnel::dial::dial;

use super::*;
use crate::{
    identity::enrollment_client::{self, FailoverClient, GatewayRequestError},
    testing::{TestSite, gateway::FakeGateway},
    uplink,
};

/// Starts a proxy that intercepts TLS to `gateway` with a certificate from `authority`. Returns its
/// URL.
pub(crate) async fn start_inspecting_proxy(
    authority: &TestSite,
    gateway: &FakeGateway,
    gateways: Arc<TrustStore>,
) -> GatewayUrl {
    let now = SystemTime::now();
    let day = Duration::from_secs(86_400);
    let names = ["127.0.0.1".to_owned()];
    let issued = authority
        .authority
        .issue_gateway(GatewayId::from_random(9), &names, now, day)
        .unwrap();
    let certificate = SwappableKey::new(&issued.0.pem, issued.1.to_rustls()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let upstream: GatewayUrl = gateway.url.parse().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let certificate = certificate.clone();
            let gateways = gateways.clone();
            let upstream = upstream.clone();
            tokio::spawn(async move {
                let mut config =
                    ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                        .with_protocol_versions(&[&TLS13])
                        .unwrap()
                        .with_no_client_auth()
                        .with_cert_resolver(certificate);
                config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
                let Ok(mut client_stream) =
                    TlsAcceptor::from(Arc::new(config)).accept(socket).await
                else {
                    return;
                };
                let protocol = client_stream.get_ref().1.alpn_protocol().unwrap().to_vec();
                let protocol = String::from_utf8(protocol).unwrap();
                let tls = tls::agent_client_config(gateways, None, &[&protocol]).unwrap();
                let server_stream = TcpStream::connect((upstream.host(), upstream.port()))
                    .await
                    .unwrap();
                let name = ServerName::try_from(upstream.host().to_owned()).unwrap();
                let mut server_stream = TlsConnector::from(tls)
                    .connect(name, server_stream)
                    .await
                    .unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client_stream, &mut server_stream).await;
            });
        }
    });
    url.parse().unwrap()
}

#[tokio::test]
async fn inspection_is_detected_only_with_proxy_ca() {
    let site = Arc::new(TestSite::new());
    let proxy = TestSite::new();
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let identity = site.create_identity(1, 1);
    let proxy_url = start_inspecting_proxy(&proxy, &gateway, identity.gateway_cas.clone()).await;
    let proxy_ca = TrustStore::from_pem(&proxy.authority.bundle_pem()).unwrap();
    let unrelated_ca = TrustStore::from_pem(&TestSite::new().authority.bundle_pem()).unwrap();
    let try_dial = async |extra, url: &str| {
        let certificate = Some(identity.certificate.clone());
        let tls = GatewayTls::new(
            identity.gateway_cas.clone(),
            extra,
            certificate,
            uplink::ALPN,
        )
        .unwrap();
        let (config, observer) = tls.client_config(&url.parse().unwrap());
        let result = dial(url, config, &Direct).await;
        (result.map(drop), observer.is_terminated())
    };
    let upstream = proxy_url.to_string();
    let (result, inspected) = try_dial(Some(proxy_ca.clone()), &gateway.url).await;
    assert!(result.is_ok() && !inspected, "{result:?}");
    for extra in [None, Some(unrelated_ca)] {
        let (result, inspected) = try_dial(extra, &upstream).await;
        assert!(
            matches!(result, Err(DialError::Tls { .. })) && !inspected,
            "{result:?}"
        );
    }
    let (result, inspected) = try_dial(Some(proxy_ca), &upstream).await;
    assert!(
        matches!(result, Err(DialError::Tls { .. })) && inspected,
        "{result:?}"
    );
}

#[tokio::test]
async fn inspected_request_error_suggests_exemption() {
    let site = Arc::new(TestSite::new());
    let proxy = TestSite::new();
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let identity = site.create_identity(1, 1);
    let proxy_url = start_inspecting_proxy(&proxy, &gateway, identity.gateway_cas.clone()).await;
    let extra = Some(TrustStore::from_pem(&proxy.authority.bundle_pem()).unwrap());
    let certificate = Some(identity.certificate.clone());
    let tls = GatewayTls::new(
        identity.gateway_cas.clone(),
        extra,
        certificate,
        enrollment_client::ALPN,
    )
    .unwrap();
    let failover = FailoverClient::new(vec![proxy_url], Arc::new(Direct), tls);
    let pending = failover.call_any_gateway(|mut client| async move {
        client.renew(v1::RenewRequest::default()).await
    });
    let error = pending.await.unwrap_err();
    assert!(
        matches!(&error, GatewayRequestError::Unreachable { .. }),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("exempt 127.0.0.1 from TLS inspection"),
        "{error}"
    );
}

#[tokio::test]
async fn token_is_not_sent_to_a_trusted_server_that_terminates_tls() {
    let site = Arc::new(TestSite::new());
    let proxy = TestSite::new();
    let gateway = FakeGateway::start(site.clone(), 1).await;
    let gateway_ca = TrustStore::from_pem(&site.authority.bundle_pem()).unwrap();
    let proxy_url = start_inspecting_proxy(&proxy, &gateway, gateway_ca).await;
    let trusted = TrustStore::from_pem(&proxy.authority.bundle_pem()).unwrap();
    let tls = GatewayTls::new(trusted, None, None, enrollment_client::ALPN).unwrap();
    let failover = FailoverClient::new(vec![proxy_url], Arc::new(Direct), tls);
    let pending = failover.call_any_gateway(|mut client| async move {
        client.enroll(v1::EnrollRequest::default()).await
    });
    let error = pending.await.unwrap_err().to_string();
    assert!(error.contains(TLS_TERMINATED_MESSAGE), "{error}");
}
