//! Updates and downloads at a gateway that has not yet learned of a peer's changes.

use axum::{body::Body, http::StatusCode};
use warren_api::v1::{DeleteGroupRequest, SetAgentVersionRequest};
use warren_control::runtime::load_rollout;
use warren_enroll::downloads::download_path;

use super::{add_group, gateway::TestGateway, newest_audit_entries};

async fn hold(gateway: &TestGateway, group: &str) {
    let request = SetAgentVersionRequest {
        groups: vec![group.to_owned()],
        ..Default::default()
    };
    gateway
        .admin()
        .updates()
        .set_version(request)
        .await
        .unwrap();
}

async fn delete_group(gateway: &TestGateway, group: &str) {
    let request = DeleteGroupRequest {
        group: group.to_owned(),
        ..Default::default()
    };
    gateway.admin().groups().delete(request).await.unwrap();
}

#[tokio::test]
async fn hold_is_dropped_only_if_the_store_lacks_its_group() {
    let gateway = TestGateway::new().await;
    let peer = gateway.start_peer().await;
    let count_holds = async || {
        load_rollout(&gateway.context.store)
            .await
            .unwrap()
            .groups
            .len()
    };
    add_group(&gateway.admin(), "new", "").await;
    hold(&gateway, "new").await;
    add_group(&peer.admin(), "other", "").await;
    hold(&peer, "other").await;
    assert_eq!(count_holds().await, 2);

    delete_group(&gateway, "new").await;
    hold(&peer, "other").await;
    assert_eq!(count_holds().await, 1);

    let audit = peer.admin().audit().list(newest_audit_entries(1)).await;
    assert_eq!(
        audit.unwrap().get_ref().entries[0].action,
        "updates.set-version"
    );
}

#[tokio::test]
async fn download_key_ends_with_its_token_or_group() {
    let gateway = TestGateway::new().await;
    let peer = gateway.start_peer().await;
    let group = add_group(&gateway.admin(), "new", "").await;
    let create = async || {
        let request = warren_api::v1::CreateTokenRequest {
            group: group.clone(),
            ..Default::default()
        };
        let created = gateway.admin().tokens().create(request).await.unwrap();
        created.into_inner().info.unwrap().id.parse().unwrap()
    };
    let download = async |token| {
        let path = download_path(&gateway.context.key_ring, token);
        let request = hyper::Request::get(format!("{path}/missing")).body(Body::empty());
        peer.handle_http(request.unwrap()).await.status()
    };
    let (revoked, kept) = (create().await, create().await);
    gateway
        .context
        .store
        .tokens()
        .revoke(revoked, 1)
        .await
        .unwrap();
    assert_eq!(download(revoked).await, StatusCode::FORBIDDEN);
    assert_eq!(download(kept).await, StatusCode::NOT_FOUND);

    delete_group(&gateway, "new").await;
    assert_eq!(download(kept).await, StatusCode::FORBIDDEN);
}
