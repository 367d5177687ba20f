//! Tests of peer authentication and of the egress policy for peer addresses.

use std::{io, time::Duration};

use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;
use warren_agent_config::ReloadableConfig;
use warren_api::v1::{self, peer_client::PeerClient};
use warren_core::id::AgentId;
use warren_group::{PeerDialer, current_view};
use warren_identity::{ca::agent_server_name, tls};
use warren_net::listener::ListenerTable;

use super::*;
use crate::{
    membership::advertise_address::PeerAddress,
    membership::membership_task::wait_until_member,
    testing::{TEST_TIMEOUT, TestSite, fixed_egress_policy, permissive_config},
};

fn own_address() -> PeerAddress {
    PeerAddress::decode("127.0.0.1:1")
}

#[tokio::test]
async fn members_replicate_over_mutual_tls() {
    let site = TestSite::new();
    let first = site.start_member(1, 1).await;
    let second = site.start_member(2, 1).await;
    first.group.bootstrap().await.unwrap();
    wait_until_member(first.group.watch_view(), first.id).await;
    second
        .group
        .join(&[(first.id, first.address.clone())], TEST_TIMEOUT)
        .await
        .unwrap();
    timeout(
        TEST_TIMEOUT,
        wait_until_member(second.group.watch_view(), second.id),
    )
    .await
    .unwrap();
    assert_eq!(
        second.put_tcp_resource("db", "db.corp:5432").await,
        1,
        "a follower forwards to the leader"
    );
    let mut views = first.group.watch_view();
    timeout(
        TEST_TIMEOUT,
        views.wait_for(|view| view.state.revision == 1),
    )
    .await
    .unwrap()
    .unwrap();
    assert_eq!(current_view(&first.group).state.members.len(), 2);
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn certificates_of_other_groups_or_cas_are_rejected() {
    let site = TestSite::new();
    let member = site.start_member(1, 1).await;
    let other_group = site.create_identity(9, 2);
    let other_authority = TestSite::new().create_identity(2, 1);
    for outsider in [other_group, other_authority] {
        // This client trusts the server, so that only the server's refusal can fail the call.
        let roots = site.create_identity(1, 1).peer_cas.clone();
        let tls =
            tls::agent_client_config(roots, Some(outsider.certificate.clone()), ALPN).unwrap();
        let socket = TcpStream::connect(&member.address).await.unwrap();
        let refused: io::Result<()> = async {
            let mut stream = TlsConnector::from(tls)
                .connect(agent_server_name(member.id), socket)
                .await?;
            // In TLS 1.3, a client learns that its certificate was rejected on its first read.
            stream.read_u8().await.map(|_| ())
        }
        .await;
        let error = refused.unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::UnexpectedEof, "{error}");
    }
    member.shutdown().await;
}

#[tokio::test]
async fn open_connections_survive_a_ca_rotation_but_not_a_revocation() {
    for (is_inbound, is_revoked) in [(true, false), (true, true), (false, false), (false, true)] {
        let site = TestSite::new();
        let member = site.start_member(1, 1).await;
        let caller = site.create_identity(2, 1);
        let egress = fixed_egress_policy(permissive_config());
        let dialer = TlsPeerDialer::new(&caller, egress, &own_address()).unwrap();
        let mut client = PeerClient::new(dialer.channel(member.id, &member.address));
        let mut ping = async || {
            let response = timeout(TEST_TIMEOUT, client.ping(v1::PingRequest::default())).await;
            response.unwrap().unwrap_err().message().to_owned()
        };
        // The service rejects the empty request, which shows that the connection works.
        let rejection = ping().await;

        let identity = if is_inbound {
            &member.identity
        } else {
            &caller
        };
        let csr = identity.create_csr().unwrap();
        let mut issued =
            TestSite::new().issue_certificate(&csr, identity.ids.group, identity.ids.agent);
        if is_revoked {
            issued.bundle += &tls::revocation_lines(&site.authority.bundle_pem()).unwrap();
        }
        identity.replace_certificate(&issued).await.unwrap();
        let message = ping().await;
        assert_eq!(
            message != rejection,
            is_revoked,
            "inbound: {is_inbound}, {message}"
        );
        member.shutdown().await;
    }
}

#[tokio::test]
async fn wrong_agent_at_peer_address_is_rejected() {
    let site = TestSite::new();
    let member = site.start_member(1, 1).await;
    let caller = site.create_identity(2, 1);
    let dialer = TlsPeerDialer::new(
        &caller,
        fixed_egress_policy(permissive_config()),
        &own_address(),
    )
    .unwrap();
    let expected_peer = AgentId::from_random(3);
    let error = PeerClient::new(dialer.channel(expected_peer, &member.address))
        .ping(v1::PingRequest::default())
        .await
        .unwrap_err();
    let message = crate::identity::enrollment_client::error_chain(&error);
    assert!(message.contains("does not match the hostname"), "{message}");
    member.shutdown().await;
}

#[tokio::test]
async fn forwarded_certificate_must_be_from_a_trusted_ca() {
    let site = TestSite::new();
    let other_site = TestSite::new();
    let dialer = |site: &TestSite, number| {
        let identity = site.create_identity(number, 1);
        TlsPeerDialer::new(
            &identity,
            fixed_egress_policy(permissive_config()),
            &own_address(),
        )
        .unwrap()
    };
    let leader = dialer(&site, 1);
    let verify = |der: &[u8]| leader.verify_certificate(der).map(|caller| caller.agent);
    assert_eq!(
        verify(&dialer(&site, 2).certificate()),
        Some(AgentId::from_random(2))
    );
    assert_eq!(verify(&dialer(&other_site, 2).certificate()), None);
    assert_eq!(verify(b""), None);
}

#[tokio::test]
async fn egress_policy_applies_to_peer_addresses() {
    let site = TestSite::new();
    let caller = site.create_identity(2, 1);
    let expected_peer = AgentId::from_random(3);
    let claimed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = claimed.local_addr().unwrap().to_string();
    let call = async |live: ReloadableConfig| {
        let dialer =
            TlsPeerDialer::new(&caller, fixed_egress_policy(live), &own_address()).unwrap();
        let mut client = PeerClient::new(dialer.channel(expected_peer, &address));
        crate::identity::enrollment_client::error_chain(
            &client.ping(v1::PingRequest::default()).await.unwrap_err(),
        )
    };
    let deny_all = || {
        let mut live = permissive_config();
        live.egress.deny = vec!["*".parse().unwrap()];
        live
    };
    let message = call(deny_all()).await;
    assert!(
        message.contains("denied by the agent's egress policy"),
        "{message}"
    );
    // Adding the address to `egress.peers` allows the first connection to arrive.
    let allowed_peers = vec!["127.0.0.0/8".parse().unwrap()];
    let (message, first_byte) = tokio::join!(
        call(ReloadableConfig {
            allowed_peers,
            ..deny_all()
        }),
        async {
            let (mut socket, _) = claimed.accept().await.unwrap();
            socket.read_u8().await
        }
    );
    assert!(
        first_byte.is_ok() && !message.contains("egress policy"),
        "{message}"
    );
    let again = timeout(Duration::ZERO, claimed.accept()).await;
    assert!(
        again.is_err(),
        "the denied call had left a connection behind"
    );
}

#[tokio::test]
async fn peer_denial_reveals_neither_the_rule_nor_whether_the_name_exists() {
    let site = TestSite::new();
    let caller = site.create_identity(2, 1);
    for address in ["localhost:1", "no-such-host.invalid:1"] {
        let mut live = permissive_config();
        live.egress.deny = vec!["127.0.0.0/8".parse().unwrap(), "::1".parse().unwrap()];
        let dialer =
            TlsPeerDialer::new(&caller, fixed_egress_policy(live), &own_address()).unwrap();
        let mut client = PeerClient::new(dialer.channel(AgentId::from_random(3), address));
        let error = client.ping(v1::PingRequest::default()).await.unwrap_err();
        let message = crate::identity::enrollment_client::error_chain(&error);
        assert!(
            message.contains("egress policy, or its name does not resolve")
                && !message.contains("127."),
            "{message}"
        );
    }
}

#[tokio::test]
async fn idle_handshakes_do_not_block_peers() {
    let site = TestSite::new();
    let first = site.start_member(1, 1).await;
    let second = site.start_member(2, 1).await;
    first.group.bootstrap().await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..300 {
        silent.push(TcpStream::connect(&first.address).await.unwrap());
    }
    // A join also waits for the disk, so it may outlast the silent connections.
    let roots = second.identity.peer_cas.clone();
    let certificate = second.identity.certificate.clone();
    let tls = tls::agent_client_config(roots, Some(certificate), ALPN).unwrap();
    let socket = TcpStream::connect(&first.address).await.unwrap();
    TlsConnector::from(tls)
        .connect(agent_server_name(first.id), socket)
        .await
        .unwrap();
    let newest = silent[299].try_read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(
        newest,
        Err(io::ErrorKind::WouldBlock),
        "the peer waited for the silent ones to time out"
    );
    second
        .group
        .join(&[(first.id, first.address.clone())], TEST_TIMEOUT)
        .await
        .unwrap();
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test]
async fn previous_port_is_reused_unless_taken() {
    let any = "127.0.0.1:0".parse().unwrap();
    let first = PeerListener::bind(&ListenerTable::default(), any, None).unwrap();
    let port = first.local_addr().unwrap().port();
    let other = PeerListener::bind(&ListenerTable::default(), any, Some(port)).unwrap();
    assert_ne!(other.local_addr().unwrap().port(), port);
    drop(first);
    let again = PeerListener::bind(&ListenerTable::default(), any, Some(port)).unwrap();
    assert_eq!(again.local_addr().unwrap().port(), port);
}
