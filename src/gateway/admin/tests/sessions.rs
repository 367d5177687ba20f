//! Tests of the `Sessions` service across gateways.
use tonic::Code;
use warren_api::v1::{GetSessionRequest, ListSessionsRequest};
use warren_core::id::GatewayId;
use warren_proxy::{
    sessions::{ResourceKey, SessionMeters, SessionOutcome},
    testing,
};
use warren_store::GatewayRecord;
use warren_tunnel::{CloseReason, Hello};

use super::{code_and_reason, gateway::TestGateway};

#[tokio::test]
async fn any_gateway_lists_and_gets_sessions_of_its_peers() {
    let remote = TestGateway::new().await;
    let local = remote.start_peer().await;
    let site = remote.start_site("site").await;
    let key = ResourceKey { group: site.group, resource: "db".parse().unwrap() };
    let meters = SessionMeters::for_group("site".into());
    let begin = |gateway: &TestGateway, trace: u8| {
        gateway.context.sessions.begin(&key, &meters, "127.0.0.1:9".parse().unwrap(), [trace; 16])
    };
    let (theirs, ours) = (begin(&remote, 1), begin(&local, 2));
    begin(&remote, 3).end(SessionOutcome::Closed, String::new());
    let sessions = local.admin().sessions();
    let list = |include_closed, page_size| ListSessionsRequest {
        group: "site".into(),
        include_closed,
        page_size,
        ..Default::default()
    };
    let listed = sessions.clone().list(list(true, 0)).await.unwrap().into_inner();
    let (near, far) = (local.context.gateway.to_string(), remote.context.gateway.to_string());
    let gateways: Vec<_> = listed.sessions.iter().map(|session| &*session.gateway).collect();
    assert_eq!(gateways, [&near, &far, &far], "newest first, and the closed session last");
    assert_eq!((listed.total_open, listed.unreachable.len()), (2, 0));
    assert_eq!(sessions.clone().list(list(false, 1)).await.unwrap().into_inner().sessions.len(), 1);

    // Register a gateway whose tunnel has closed.
    let (gone, _far_end) = testing::tunnel_pair(Hello::new(1, 1, 0));
    gone.ready().await.unwrap();
    gone.close(CloseReason::Shutdown, "gateway stops");
    gone.closed().await;
    let silent = GatewayRecord {
        id: GatewayId::from_random(9),
        url: "https://gone".into(),
        address: String::new(),
        version: String::new(),
        heartbeat_age_s: 0,
    };
    local.context.peers.add_tunnel(silent.id, gone);
    local.context.store.gateways().heartbeat(&silent).await.unwrap();
    let listed = sessions.clone().list(list(true, 0)).await.unwrap().into_inner();
    let missing: Vec<_> = listed.unreachable.iter().map(|one| (&*one.gateway, &*one.message)).collect();
    assert_eq!((listed.sessions.len(), missing), (3, vec![(&*silent.id.to_string(), "not connected")]));

    let get = |id: String| {
        let mut sessions = sessions.clone();
        async move { sessions.get(GetSessionRequest { id }).await.map(tonic::Response::into_inner) }
    };
    let id = format!("{}@{far}", theirs.id());
    assert_eq!(get(id).await.unwrap().trace_id, "01".repeat(16), "lookup by listed ID");
    assert_eq!(get("01".repeat(16)).await.unwrap().gateway, far, "lookup by trace ID");
    assert_eq!(
        get(ours.id().to_string()).await.unwrap().gateway,
        near,
        "a bare number refers to the local gateway"
    );
    let unknown = get(format!("99@{far}")).await.unwrap_err();
    assert_eq!(code_and_reason(&unknown), (Code::NotFound, "unknown_session"));
    for id in [format!("1@{}", silent.id), "09".repeat(16)] {
        let unreachable = get(id).await.unwrap_err();
        assert_eq!(
            code_and_reason(&unreachable),
            (Code::Unavailable, "unreachable"),
            "the unreachable gateway may have the session"
        );
    }
    let nonsense = get(format!("1@{far}@")).await.unwrap_err();
    assert_eq!(code_and_reason(&nonsense), (Code::NotFound, "unknown_session"));

    let alone = remote.admin().sessions().get(GetSessionRequest { id: theirs.id().to_string() }).await;
    assert_eq!(
        alone.unwrap().into_inner().id,
        theirs.id().to_string(),
        "a gateway without peers omits its ID"
    );
}
