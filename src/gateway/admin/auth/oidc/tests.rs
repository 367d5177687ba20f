//! Tests of the sign-in endpoints.

use axum::{
    body::Body,
    http::{Request, header::COOKIE},
};
use futures_util::future::join_all;
use tower::ServiceExt;
use warren_gateway_config::config::GatewayConfig;
use warren_identity::IdentityError;
use warren_net::{dial::ProxyFailure, http_client::HttpError};

use super::*;
use crate::{AdminContext, tests::gateway::TestGateway};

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

/// Nothing listens at the issuer, so every exchange that is attempted ends with status 502.
fn test_router(gateway: &TestGateway) -> Router {
    let config = GatewayConfig {
        oidc: Some(OidcConfig {
            issuer: "https://127.0.0.1:1".into(),
            ..test_config()
        }),
        public_url: Some("https://gateway.example".parse().unwrap()),
        ..GatewayConfig::clone(&gateway.context.config)
    };
    router(&ApiState::new(AdminContext {
        config: Arc::new(config),
        ..gateway.context.clone()
    }))
}

fn callback_request(attempt: &SignInAttempt, state: &str, port: u16) -> Request<Body> {
    let requester = ClientInfo {
        address: ([192, 0, 2, 1], port).into(),
        identity: Err(IdentityError::NoCertificate),
        auth_state: Default::default(),
    };
    Request::get(format!("{CALLBACK_PATH}?code=guess&state={state}"))
        .header(COOKIE, attempt.set_cookie_value())
        .extension(requester)
        .body(Body::empty())
        .unwrap()
}

#[tokio::test]
async fn only_callback_with_matching_state_clears_cookie() {
    let gateway = TestGateway::new().await;
    let router = test_router(&gateway);
    let attempt = SignInAttempt::new();
    let forged = router
        .clone()
        .oneshot(callback_request(&attempt, "guess", 1))
        .await
        .unwrap();
    assert_eq!(forged.status(), StatusCode::BAD_REQUEST);
    assert!(!forged.headers().contains_key(SET_COOKIE));
    let genuine = router
        .oneshot(callback_request(&attempt, &attempt.state(), 1))
        .await
        .unwrap();
    assert_eq!(genuine.headers()[SET_COOKIE], attempt.clear_cookie_value());
}

#[tokio::test]
async fn invalid_codes_do_not_stop_exchanges_from_the_same_address() {
    let gateway = TestGateway::new().await;
    let router = test_router(&gateway);
    let callbacks = (1..=60).map(|port| {
        let attempt = SignInAttempt::new();
        router
            .clone()
            .oneshot(callback_request(&attempt, &attempt.state(), port))
    });
    for response in join_all(callbacks).await {
        assert_eq!(response.unwrap().status(), StatusCode::BAD_GATEWAY);
    }
}

#[test]
fn proxy_address_is_logged_but_not_shown() {
    let server = || "login.example:443".to_owned();
    let proxy = || "http://proxy.corp:3128".to_owned();
    for error in [
        HttpError::ConnectViaProxy {
            server: server(),
            proxy: proxy(),
            cause: "refused".to_owned(),
        },
        HttpError::ProxyAuth {
            server: server(),
            proxy: proxy(),
        },
        HttpError::ProxyCredentials {
            proxy: proxy(),
            failure: ProxyFailure::Unreachable,
        },
    ] {
        let error = SignInError::Request(error.into());
        assert!(
            error.http_status().is_server_error() && error.to_string().contains("proxy.corp"),
            "{error}"
        );
        assert!(!error.public_message().contains("proxy"), "{error}");
    }
}
