//! Tests that run real handshakes with each TLS configuration.

use std::time::{Duration, SystemTime};

use rustls::HandshakeKind;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use warren_core::id::{AgentId, GatewayId};

use super::*;
use crate::{
    AgentCsr, CertificateAuthority, PeerIdentity, PrivateKey,
    ca::{GATEWAY_LIFETIME, agent_server_name, gateway_server_name},
};

type ServerSide = server::TlsStream<DuplexStream>;
type ClientSide = client::TlsStream<DuplexStream>;

const DAY: Duration = Duration::from_secs(24 * 3600);
const ALPN: &[&str] = &["h2", "http/1.1"];

fn now() -> SystemTime {
    SystemTime::now()
}

fn test_group() -> GroupId {
    GroupId::from_random(1)
}

/// A CA and a gateway certificate that it issued.
struct TestPki {
    authority: CertificateAuthority,
    trust: Arc<TrustStore>,
    gateway: Arc<SwappableKey>,
}

impl TestPki {
    fn new() -> Self {
        Self::created_at(now())
    }

    fn created_at(issued_at: SystemTime) -> Self {
        let authority = CertificateAuthority::generate(issued_at).unwrap();
        let trust = TrustStore::from_pem(&authority.bundle_pem()).unwrap();
        let gateway = gateway_key(&authority);
        Self {
            authority,
            trust,
            gateway,
        }
    }

    fn agent(&self, group: GroupId, agent: u64) -> Arc<SwappableKey> {
        let (pem, key) = self.agent_pem(group, agent, now());
        SwappableKey::new(&pem, key.to_rustls()).unwrap()
    }

    fn agent_pem(&self, group: GroupId, agent: u64, issued_at: SystemTime) -> (String, PrivateKey) {
        let key = PrivateKey::generate().unwrap();
        let request = AgentCsr::parse(&key.csr_der().unwrap()).unwrap();
        let agent = AgentId::from_random(agent);
        (
            self.authority
                .issue_agent(&request, group, agent, issued_at, 7 * DAY)
                .unwrap()
                .pem,
            key,
        )
    }

    fn gateway_server(&self) -> Arc<ServerConfig> {
        gateway_server_config(self.gateway.clone(), self.trust.clone(), ALPN).unwrap()
    }

    fn client(&self, key: Option<Arc<SwappableKey>>) -> Arc<ClientConfig> {
        agent_client_config(self.trust.clone(), key, &["http/1.1"]).unwrap()
    }

    fn peer_server(&self, agent: u64) -> Arc<ServerConfig> {
        peer_server_config(
            self.agent(test_group(), agent),
            self.trust.clone(),
            test_group(),
            &["h2"],
        )
        .unwrap()
    }

    fn peer_client(&self, group: GroupId, expected: GroupId) -> Arc<ClientConfig> {
        peer_client_config(self.agent(group, 7), self.trust.clone(), expected, &["h2"]).unwrap()
    }
}

/// A public CA and a gateway certificate that it issued.
struct PublicPki {
    trust: Arc<TrustStore>,
    gateway: Arc<SwappableKey>,
}

fn public() -> PublicPki {
    let mut root = rcgen::CertificateParams::default();
    root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    root.distinguished_name
        .push(rcgen::DnType::CommonName, "Public authority");
    let root_key = rcgen::KeyPair::generate().unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let trust = TrustStore::from_pem(&root.self_signed(&root_key).unwrap().pem()).unwrap();
    let leaf = rcgen::CertificateParams::new(["gw.example".to_owned()]).unwrap();
    let leaf = leaf
        .signed_by(&key, &rcgen::Issuer::new(root, root_key))
        .unwrap();
    let key = SwappableKey::key_from_pem(&key.serialize_pem()).unwrap();
    PublicPki {
        trust,
        gateway: SwappableKey::new(&leaf.pem(), key).unwrap(),
    }
}

fn gateway_key(authority: &CertificateAuthority) -> Arc<SwappableKey> {
    let names = ["gw.example".to_owned()];
    let id = GatewayId::from_random(1);
    let (issued, key) = authority
        .issue_gateway(id, &names, now(), GATEWAY_LIFETIME)
        .unwrap();
    SwappableKey::new(&issued.pem, key.to_rustls()).unwrap()
}

/// Runs a handshake over an in-memory pipe. The server then sends one byte, because a TLS 1.3
/// client learns only on its first read whether its certificate was accepted.
async fn handshake(
    server: &Arc<ServerConfig>,
    client: &Arc<ClientConfig>,
    name: ServerName<'static>,
) -> (io::Result<ServerSide>, io::Result<ClientSide>) {
    let (ours, theirs) = tokio::io::duplex(16 * 1024);
    let serve = async {
        let mut stream = TlsAcceptor::from(server.clone()).accept(ours).await?;
        stream.write_all(b"!").await?;
        stream.flush().await?;
        Ok(stream)
    };
    let call = async {
        let mut stream = TlsConnector::from(client.clone())
            .connect(name, theirs)
            .await?;
        stream.read_exact(&mut [0]).await?;
        Ok(stream)
    };
    tokio::time::timeout(Duration::from_secs(10), async { tokio::join!(serve, call) })
        .await
        .unwrap()
}

async fn connect_to_gateway(
    server: &Arc<ServerConfig>,
    client: &Arc<ClientConfig>,
) -> (io::Result<ServerSide>, io::Result<ClientSide>) {
    handshake(server, client, ServerName::try_from("gw.example").unwrap()).await
}

fn identity(stream: &ServerSide) -> Result<PeerIdentity, IdentityError> {
    PeerIdentity::from_chain(stream.get_ref().1.peer_certificates(), now())
}

fn reason<T>(result: &io::Result<T>) -> &'static str {
    failure_reason(result.as_ref().err().expect("the handshake should fail"))
}

async fn is_still_open(server: &mut ServerSide, client: &mut ClientSide) -> bool {
    let mut received = [0; 4];
    server.write_all(b"ping").await.unwrap();
    server.flush().await.unwrap();
    client.read_exact(&mut received).await.unwrap();
    &received == b"ping"
}

#[tokio::test]
async fn client_certificate_identifies_agent() {
    let pki = TestPki::new();
    let client = pki.client(Some(pki.agent(test_group(), 7)));
    let (server, client) = connect_to_gateway(&pki.gateway_server(), &client).await;
    let server = server.unwrap();
    let peer = identity(&server).unwrap();
    assert_eq!(
        (peer.group, peer.agent),
        (test_group(), AgentId::from_random(7))
    );
    let tls = server.get_ref().1;
    assert_eq!(
        tls.protocol_version(),
        Some(rustls::ProtocolVersion::TLSv1_3)
    );
    assert_eq!(tls.alpn_protocol(), Some(&b"http/1.1"[..]));
    client.unwrap();
}

#[tokio::test]
async fn client_without_certificate_connects_without_identity() {
    let pki = TestPki::new();
    let (server, client) = connect_to_gateway(&pki.gateway_server(), &pki.client(None)).await;
    assert_eq!(
        identity(&server.unwrap()),
        Err(IdentityError::NoCertificate)
    );
    client.unwrap();
}

#[tokio::test]
async fn server_certificate_is_selected_by_ca_hint() {
    let pki = TestPki::new();
    let public = public();
    let certificates = GatewayCertResolver {
        internal: pki.gateway.clone(),
        public: Some(public.gateway),
    };
    let server = gateway_server_config(certificates.clone(), pki.trust.clone(), ALPN).unwrap();
    let agent = pki.client(Some(pki.agent(test_group(), 7)));
    connect_to_gateway(&server, &agent)
        .await
        .1
        .expect("it trusts the gateway's own root");
    let outsider = agent_client_config(public.trust, None, ALPN).unwrap();
    connect_to_gateway(&server, &outsider)
        .await
        .1
        .expect("it trusts public roots");
    let drivers = caller_server_config(certificates, ALPN).unwrap();
    connect_to_gateway(&drivers, &outsider).await.1.unwrap();
}

#[tokio::test]
async fn certificate_from_other_ca_is_rejected() {
    let pki = TestPki::new();
    let other = TestPki::new();
    let foreign = pki.client(Some(other.agent(test_group(), 7)));
    let (server, client) = connect_to_gateway(&pki.gateway_server(), &foreign).await;
    assert_eq!(reason(&server), "unknown_issuer");
    assert_eq!(
        reason(&client),
        "unknown_issuer",
        "the agent receives the alert"
    );
    let (_, client) = connect_to_gateway(&other.gateway_server(), &pki.client(None)).await;
    assert_eq!(
        reason(&client),
        "unknown_issuer",
        "a gateway of another CA is rejected"
    );
}

#[tokio::test]
async fn expiry_is_checked_during_and_after_handshake() {
    let pki = TestPki::created_at(now() - 30 * DAY);
    let (pem, key) = pki.agent_pem(test_group(), 7, now() - 10 * DAY);
    let expired = SwappableKey::new(&pem, key.to_rustls()).unwrap();
    let (server, client) =
        connect_to_gateway(&pki.gateway_server(), &pki.client(Some(expired))).await;
    assert_eq!(reason(&server), "cert_expired");
    assert_eq!(reason(&client), "cert_expired");

    let good = pki.client(Some(pki.agent(test_group(), 7)));
    let (server, _client) = connect_to_gateway(&pki.gateway_server(), &good).await;
    let server = server.unwrap();
    let later = PeerIdentity::from_chain(server.get_ref().1.peer_certificates(), now() + 8 * DAY);
    assert!(
        matches!(later, Err(IdentityError::Expired { .. })),
        "a live connection outlives its certificate"
    );
}

#[tokio::test]
async fn extra_chain_certificates_do_not_affect_identity() {
    let pki = TestPki::new();
    let (own, key) = pki.agent_pem(test_group(), 7, now());
    let (victim, _) = pki.agent_pem(GroupId::from_random(9), 8, now());
    let padded = SwappableKey::new(&(own + &victim), key.to_rustls()).unwrap();
    let (server, _client) =
        connect_to_gateway(&pki.gateway_server(), &pki.client(Some(padded))).await;
    let server = server.unwrap();
    assert_eq!(server.get_ref().1.peer_certificates().unwrap().len(), 2);
    assert_eq!(identity(&server).unwrap().agent, AgentId::from_random(7));

    // Using the victim's certificate as the leaf would require the victim's key.
    let (own, key) = pki.agent_pem(test_group(), 7, now());
    let swapped = SwappableKey::new(&(victim + &own), key.to_rustls());
    assert!(matches!(swapped, Err(TlsError::KeyMismatch { .. })));
}

#[tokio::test]
async fn gateway_and_agent_cannot_impersonate_each_other() {
    let pki = TestPki::new();
    let (server, _client) = connect_to_gateway(
        &pki.gateway_server(),
        &pki.client(Some(pki.gateway.clone())),
    )
    .await;
    assert_eq!(
        identity(&server.unwrap()),
        Err(IdentityError::NotAnAgent),
        "a gateway is not an agent"
    );
    let impostor = peer_client_config(
        pki.gateway.clone(),
        pki.trust.clone(),
        test_group(),
        &["h2"],
    )
    .unwrap();
    let (server, _client) = handshake(
        &pki.peer_server(3),
        &impostor,
        agent_server_name(AgentId::from_random(3)),
    )
    .await;
    assert_eq!(reason(&server), "not_an_agent");
    let impostor =
        gateway_server_config(pki.agent(test_group(), 7), pki.trust.clone(), ALPN).unwrap();
    let (_, client) = connect_to_gateway(&impostor, &pki.client(None)).await;
    assert_eq!(reason(&client), "hostname_mismatch");
}

#[tokio::test]
async fn peer_handshake_requires_same_group() {
    let pki = TestPki::new();
    let server_name = agent_server_name(AgentId::from_random(3));
    let server = pki.peer_server(3);
    let (accepted, connected) = handshake(
        &server,
        &pki.peer_client(test_group(), test_group()),
        server_name.clone(),
    )
    .await;
    assert_eq!(
        identity(&accepted.unwrap()).unwrap().agent,
        AgentId::from_random(7)
    );
    connected.unwrap();

    let other = GroupId::from_random(2);
    // `other` expects its own group and refuses the server. With that check turned off, the server
    // refuses the client.
    let (_, connected) =
        handshake(&server, &pki.peer_client(other, other), server_name.clone()).await;
    assert_eq!(reason(&connected), "group_mismatch");
    let (accepted, connected) = handshake(
        &server,
        &pki.peer_client(other, test_group()),
        server_name.clone(),
    )
    .await;
    assert_eq!(reason(&accepted), "group_mismatch");
    assert!(connected.is_err());
    let (accepted, connected) = handshake(&server, &pki.client(None), server_name.clone()).await;
    assert_eq!(
        (reason(&accepted), reason(&connected)),
        ("alpn_mismatch", "alpn_mismatch")
    );
    let anonymous = agent_client_config(pki.trust.clone(), None, &["h2"]).unwrap();
    let (accepted, connected) = handshake(&server, &anonymous, server_name).await;
    assert_eq!(reason(&accepted), "no_certificate");
    assert_eq!(reason(&connected), "no_certificate");
}

#[tokio::test]
async fn unexpected_peer_fails_hostname_check() {
    let pki = TestPki::new();
    let client = pki.peer_client(test_group(), test_group());
    let (_, connected) = handshake(
        &pki.peer_server(3),
        &client,
        agent_server_name(AgentId::from_random(4)),
    )
    .await;
    assert_eq!(reason(&connected), "hostname_mismatch");
}

#[tokio::test]
async fn certificate_swap_affects_only_new_connections() {
    let pki = TestPki::new();
    let server_config = pki.gateway_server();
    let agent = pki.agent(test_group(), 7);
    let client_config = pki.client(Some(agent.clone()));
    let (server, client) = connect_to_gateway(&server_config, &client_config).await;
    let mut server = server.unwrap();
    let mut client = client.unwrap();
    let before = identity(&server).unwrap();
    let gateway_before = pki.gateway.leaf();

    let (pem, key) = pki.agent_pem(test_group(), 7, now());
    agent.swap(&pem, key.to_rustls()).unwrap();
    let names = ["gw.example".to_owned()];
    let (issued, key) = pki
        .authority
        .issue_gateway(GatewayId::from_random(1), &names, now(), GATEWAY_LIFETIME)
        .unwrap();
    pki.gateway.swap(&issued.pem, key.to_rustls()).unwrap();

    assert!(
        is_still_open(&mut server, &mut client).await,
        "existing connections stay open"
    );
    let (again, client) = connect_to_gateway(&server_config, &client_config).await;
    let again = again.unwrap();
    let client = client.unwrap();
    assert_ne!(
        identity(&again).unwrap().serial,
        before.serial,
        "the gateway sees the new one"
    );
    let presented = client.get_ref().1.peer_certificates().unwrap();
    assert_eq!(presented[0], issued.der);
    assert_ne!(presented[0], gateway_before);
    assert_eq!(
        agent.validity().unwrap(),
        identity(&again).unwrap().validity
    );
}

#[tokio::test]
async fn mutual_tls_is_never_resumed() {
    let pki = TestPki::new();
    let server = pki.gateway_server();
    let client = pki.client(Some(pki.agent(test_group(), 7)));
    for _ in 0..3 {
        let (accepted, connected) = connect_to_gateway(&server, &client).await;
        assert_eq!(
            accepted.unwrap().get_ref().1.handshake_kind(),
            Some(HandshakeKind::Full)
        );
        assert_eq!(
            connected.unwrap().get_ref().1.handshake_kind(),
            Some(HandshakeKind::Full)
        );
    }
    // The server also refuses to resume when the client tries to.
    let mut resuming = ClientConfig::clone(&client);
    resuming.resumption = Resumption::in_memory_sessions(8);
    let resuming = Arc::new(resuming);
    for _ in 0..3 {
        let (accepted, _connected) = connect_to_gateway(&server, &resuming).await;
        assert_eq!(
            accepted.unwrap().get_ref().1.handshake_kind(),
            Some(HandshakeKind::Full)
        );
    }
}

#[tokio::test]
async fn only_resumable_config_resumes_sessions() {
    let pki = TestPki::new();
    let logins = caller_server_config(pki.gateway.clone(), ALPN).unwrap();
    let mut client = ClientConfig::clone(&pki.client(None));
    client.resumption = Resumption::in_memory_sessions(8);
    for (server, last) in [
        (&logins, HandshakeKind::Full),
        (&resumable_config(&logins, ALPN), HandshakeKind::Resumed),
    ] {
        let client = Arc::new(client.clone());
        let mut kind = None;
        for _ in 0..2 {
            let (accepted, connected) = connect_to_gateway(server, &client).await;
            let mut accepted = accepted.unwrap();
            let mut connected = connected.unwrap();
            // The client receives its session tickets on the first read.
            assert!(is_still_open(&mut accepted, &mut connected).await);
            kind = accepted.get_ref().1.handshake_kind();
        }
        assert_eq!(kind, Some(last));
    }
}

#[tokio::test]
async fn root_rotation_keeps_connections_open() {
    let old = TestPki::new();
    let new = TestPki::new();
    let server = old.gateway_server();
    let old_agent = old.agent(test_group(), 7);
    let new_agent = new.agent(test_group(), 8);
    let both = old.authority.bundle_pem() + &new.authority.bundle_pem();

    let (server_stream, client) =
        connect_to_gateway(&server, &old.client(Some(old_agent.clone()))).await;
    let mut server_stream = server_stream.unwrap();
    let mut client = client.unwrap();
    assert!(
        connect_to_gateway(&server, &old.client(Some(new_agent.clone())))
            .await
            .0
            .is_err()
    );

    old.trust.swap(roots_from_pem(&both).unwrap()).unwrap();
    assert!(
        connect_to_gateway(&server, &old.client(Some(old_agent.clone())))
            .await
            .0
            .is_ok()
    );
    assert!(
        connect_to_gateway(&server, &old.client(Some(new_agent.clone())))
            .await
            .0
            .is_ok()
    );

    // The gateway moves to the new authority, then the old root is removed.
    let (pem, key) = {
        let names = ["gw.example".to_owned()];
        let id = GatewayId::from_random(1);
        let (issued, key) = new
            .authority
            .issue_gateway(id, &names, now(), GATEWAY_LIFETIME)
            .unwrap();
        (issued.pem, key)
    };
    old.gateway.swap(&pem, key.to_rustls()).unwrap();
    old.trust
        .swap(roots_from_pem(&new.authority.bundle_pem()).unwrap())
        .unwrap();
    assert_eq!(
        reason(
            &connect_to_gateway(&server, &new.client(Some(old_agent)))
                .await
                .0
        ),
        "unknown_issuer"
    );
    assert!(
        connect_to_gateway(&server, &new.client(Some(new_agent)))
            .await
            .0
            .is_ok()
    );
    assert!(is_still_open(&mut server_stream, &mut client).await);
}

#[test]
fn failed_swap_keeps_previous_certificate() {
    let pki = TestPki::new();
    let key = || PrivateKey::generate().unwrap().to_rustls();
    let before = pki.gateway.leaf();
    assert!(matches!(
        pki.gateway.swap("", key()),
        Err(TlsError::NoCertificate)
    ));
    let (pem, _) = pki.agent_pem(test_group(), 7, now());
    assert!(matches!(
        pki.gateway.swap(&pem, key()),
        Err(TlsError::KeyMismatch { .. })
    ));
    assert_eq!(pki.gateway.leaf(), before);
    assert!(matches!(TrustStore::from_pem(""), Err(TlsError::NoRoots)));
    assert!(matches!(
        pki.trust.swap(RootCertStore::empty()),
        Err(TlsError::NoRoots)
    ));
    assert!(matches!(
        SwappableKey::key_from_pem("hello"),
        Err(TlsError::InvalidKeyPem { .. })
    ));
    let truncated = &pki.authority.bundle_pem()[..200];
    assert!(matches!(
        roots_from_pem(truncated),
        Err(TlsError::InvalidRootsPem { .. })
    ));
}

#[test]
fn gateway_roots_combine_configured_and_enrollment_cas() {
    let one = TestPki::new().authority.bundle_pem();
    let other = TestPki::new().authority.bundle_pem();
    assert_eq!(gateway_roots(Some(&one), None).unwrap().len(), 1);
    assert_eq!(gateway_roots(Some(&one), Some(&other)).unwrap().len(), 2);
    let revoking = other.clone() + revocation_lines(&one).unwrap().as_str();
    assert_eq!(
        gateway_roots(Some(&one), Some(&revoking)).unwrap().roots,
        roots_from_pem(&other).unwrap().roots
    );
    assert!(!gateway_roots(None, Some(&other)).unwrap().is_empty());
    assert!(matches!(
        gateway_roots(Some(""), None),
        Err(TlsError::NoRoots)
    ));
}

#[tokio::test]
async fn peer_gateways_authenticate_by_id() {
    let pki = TestPki::new();
    let peer_gateway =
        agent_client_config(pki.trust.clone(), Some(gateway_key(&pki.authority)), ALPN).unwrap();
    let name = |id| gateway_server_name(GatewayId::from_random(id));
    let (server, client) = handshake(&pki.gateway_server(), &peer_gateway, name(1)).await;
    let server = server.unwrap();
    let caller = crate::GatewayIdentity::from_chain(server.get_ref().1.peer_certificates());
    assert_eq!(
        caller.map(|caller| caller.gateway),
        Some(GatewayId::from_random(1))
    );
    assert_eq!(identity(&server), Err(IdentityError::NotAnAgent));
    client.unwrap();
    let (_, client) = handshake(&pki.gateway_server(), &peer_gateway, name(2)).await;
    assert_eq!(reason(&client), "hostname_mismatch", "wrong gateway ID");

    // An agent's peer port rejects gateways, and a gateway rejects gateways of another CA.
    let member = agent_server_name(AgentId::from_random(7));
    let (server, client) = handshake(&pki.peer_server(7), &peer_gateway, member).await;
    assert!(server.is_err() && client.is_err());
    let outsider = agent_client_config(
        pki.trust.clone(),
        Some(gateway_key(&TestPki::new().authority)),
        ALPN,
    )
    .unwrap();
    let (server, _) = handshake(&pki.gateway_server(), &outsider, name(1)).await;
    assert_eq!(reason(&server), "unknown_issuer");
}
