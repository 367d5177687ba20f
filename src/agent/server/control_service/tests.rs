//! Tests of the Control service, called the way a gateway calls it.

use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::io::DuplexStream;
use tokio_stream::StreamExt;
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};
use warren_api::v1::{change_request, control_client::ControlClient, propose_response::Outcome};
use warren_core::{id::GroupId, state::RequestId};

use super::*;
use crate::testing::{TEST_TIMEOUT, TestMember, TestSite};

async fn bootstrap_member(site: &TestSite) -> TestMember {
    let member = site.start_member(1, 1).await;
    member.group.bootstrap().await.unwrap();
    crate::membership_task::wait_until_member(member.group.watch_view(), member.id).await;
    member
}

/// Connects a Control client over an in-memory session.
async fn connect_client(member: &TestMember, verification: &TunnelVerification) -> ControlClient<Channel> {
    let (_, sessions) = watch::channel(7);
    let context = ControlContext::new(
        member.group.clone(),
        member.identity.clone(),
        sessions,
        watch::channel(Default::default()).1,
        watch::channel(Default::default()).1,
    );
    let (client_io, server_io) = tokio::io::duplex(64 * 1024);
    tokio::spawn(context.serve(server_io, verification.clone()));
    let mut client_io: Option<DuplexStream> = Some(client_io);
    let connector = tower::service_fn(move |_| {
        std::future::ready(client_io.take().map(TokioIo::new).ok_or_else(|| std::io::Error::other("taken")))
    });
    let channel = Endpoint::from_static("http://agent").connect_with_connector(connector).await.unwrap();
    ControlClient::new(channel)
}

fn put_resource_request(request: u128, expected: Option<u64>) -> v1::ProposeRequest {
    let resource = v1::Resource { name: "db".into(), target: "db.corp:5432".into(), ..Default::default() };
    let change = v1::ConfigChange {
        expected_revision: expected,
        change: Some(v1::config_change::Change::Put(resource)),
    };
    let change_request = v1::ChangeRequest {
        request_id: RequestId(request).to_string(),
        author: "ann".into(),
        group: GroupId::from_random(1).to_string(),
        known_index: 0,
        epoch: 0,
        acknowledged: None,
        command: Some(change_request::Command::Config(change)),
    };
    v1::ProposeRequest {
        change_request: change_request.encode_to_vec().into(),
        signature: Default::default(),
        timeout_ms: 5_000,
    }
}

#[tokio::test]
async fn watch_sends_initial_snapshot_and_changes() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let verification = TunnelVerification::default();
    let mut client = connect_client(&member, &verification).await;
    let mut snapshots = client.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    let first = snapshots.next().await.unwrap().unwrap();
    timeout(TEST_TIMEOUT, verification.wait_until_verified()).await.unwrap();
    assert_eq!(first.member, member.id.to_string());
    let self_report = first.self_.unwrap();
    assert!(
        self_report.sessions == 7 && self_report.resident_bytes > 0 && self_report.certificate_expires_s > 0,
        "{self_report:?}"
    );

    let outcome = client.propose(put_resource_request(1, None)).await.unwrap().into_inner().outcome;
    assert_eq!(outcome, Some(Outcome::Revision(1)));
    let mut views = member.group.watch_view();
    timeout(TEST_TIMEOUT, views.wait_for(|view| view.state.revision == 1)).await.unwrap().unwrap();
    // The rest needs no real I/O, so it can run on virtual time.
    tokio::time::pause();
    let changed = async {
        loop {
            let snapshot = snapshots.next().await.unwrap().unwrap();
            if snapshot.revision == 1 {
                break snapshot;
            }
        }
    };
    let snapshot = timeout(HEARTBEAT_INTERVAL / 5, changed)
        .await
        .expect("the change must be sent before the periodic snapshot");
    tokio::time::resume();
    assert_eq!(snapshot.resources[0].name, "db");
    member.shutdown().await;
}

#[tokio::test]
async fn propose_returns_typed_outcomes() {
    let site = TestSite::new();
    let member = bootstrap_member(&site).await;
    let mut client = connect_client(&member, &TunnelVerification::default()).await;
    client.propose(put_resource_request(1, None)).await.unwrap();
    let retried = client.propose(put_resource_request(1, None)).await.unwrap().into_inner().outcome;
    assert_eq!(retried, Some(Outcome::Revision(1)), "the same request is applied once");
    let stale = client.propose(put_resource_request(2, Some(9))).await.unwrap().into_inner().outcome;
    assert!(matches!(stale, Some(Outcome::Refused(refused)) if refused.reason == "revision_conflict"));
    let garbled = v1::ProposeRequest { change_request: (&b"x"[..]).into(), ..put_resource_request(3, None) };
    assert_eq!(client.propose(garbled).await.unwrap_err().code(), Code::InvalidArgument);

    let history = client.history(v1::HistoryRequest { limit: 1 }).await.unwrap().into_inner();
    assert_eq!(history.entries.len(), 1);
    assert_eq!((history.entries[0].revision, history.entries[0].author.as_str()), (1, "ann"));
    member.shutdown().await;
}

#[tokio::test]
async fn agent_revoked_by_trust_update_cannot_join() {
    let site = TestSite::new();
    let (member, revoked_member) = (bootstrap_member(&site).await, site.start_member(2, 1).await);
    let mut client = connect_client(&member, &TunnelVerification::default()).await;
    let revoked = vec!["??".to_owned(), revoked_member.id.to_string()];
    client.update_trust(v1::UpdateTrustRequest { revoked, ..Default::default() }).await.unwrap();
    let refused =
        revoked_member.group.join(&[(member.id, member.address.clone())], TEST_TIMEOUT).await.unwrap_err();
    assert!(refused.to_string().contains("was revoked"), "{refused}");
    revoked_member.shutdown().await;
    member.shutdown().await;
}
