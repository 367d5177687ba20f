//! Tests of the sign-in endpoints.

use axum::{
    body::Body,
    http::{Request, header::COOKIE},
};
use futures_util::future::join_all;
use tower::ServiceExt;
use warren_gateway_config::config::GatewayConfig;
use warren_identity::IdentityError;

use super::*;
use crate::{Context, tests::world::World};

pub(super) fn test_config() -> OidcConfig {
    OidcConfig {
        issuer: "https://login.example/a".into(),
        client_id: "warren".into(),
        client_secret_file: None,
        ca: None,
        scopes: Vec::new(),
        session_ttl: std::time::Duration::from_secs(60),
        roles: Vec::new(),
    }
}

#[tokio::test]
async fn invalid_codes_do_not_stop_exchanges_from_the_same_address() {
    let world = World::new().await;
    // Nothing listens at the issuer, so every exchange that is attempted ends with status 502.
    let config = GatewayConfig {
        oidc: Some(OidcConfig { issuer: "https://127.0.0.1:1".into(), ..test_config() }),
        public_url: Some("https://gateway.example".parse().unwrap()),
        ..GatewayConfig::clone(&world.context.config)
    };
    let router = router(&Door::new(Context { config: Arc::new(config), ..world.context.clone() }));
    let callbacks = (1..=60).map(|port| {
        let attempt = Attempt::new();
        let requester = Requester {
            address: ([192, 0, 2, 1], port).into(),
            identity: Err(IdentityError::NoCertificate),
            standing: Default::default(),
        };
        let request = Request::get(format!("{END}?code=guess&state={}", attempt.state()))
            .header(COOKIE, attempt.cookie())
            .extension(requester);
        router.clone().oneshot(request.body(Body::empty()).unwrap())
    });
    for response in join_all(callbacks).await {
        assert_eq!(response.unwrap().status(), StatusCode::BAD_GATEWAY);
    }
}
