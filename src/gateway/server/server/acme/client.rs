//! The requests to the ACME server (RFC 8555), and the response to its TLS-ALPN-01 challenge
//! (RFC 8737).

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::{Request, Response};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, HttpClient,
    Identifier, Key, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256,
};
use rustls::{
    crypto::aws_lc_rs::sign::any_ecdsa_type, pki_types::PrivatePkcs8KeyDer, sign::CertifiedKey,
};
use warren_gateway_config::config::AcmeConfig;
use warren_net::http_client::{self, HttpError, ProxySelection, ServerTrust};

use super::{
    AcmeError,
    state::{ChallengeDigests, ORDER_TIMEOUT},
};

const MAX_RESPONSE_BYTES: usize = 1 << 20;
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(ORDER_TIMEOUT);

/// An order at the ACME server. Its methods have no timeout.
pub(super) struct AcmeOrder(Order);

/// A certificate chain and its private key.
pub(super) struct IssuedPem {
    pub(super) chain: String,
    pub(super) key: String,
}

impl AcmeOrder {
    /// Orders a certificate for `names`. `account_key` is in PKCS #8 format. The server creates an
    /// account for it if it has none.
    pub(super) async fn create(
        config: &AcmeConfig,
        account_key: PrivatePkcs8KeyDer<'static>,
        names: &[String],
    ) -> Result<Self, AcmeError> {
        let key = Key::from_pkcs8_der(account_key.clone_key())?;
        let ca = config.ca.clone();
        let (account, _) = Account::builder_with_http(Box::new(AcmeHttpClient { ca }))
            .create_from_key((key, account_key.into()), config.directory.clone())
            .await?;
        if let Some(email) = &config.email {
            let contact = format!("mailto:{email}");
            account.update_contacts(&[&contact]).await?;
        }
        let identifiers: Vec<_> = names.iter().cloned().map(Identifier::Dns).collect();
        Ok(Self(account.new_order(&NewOrder::new(&identifiers)).await?))
    }

    /// Returns the challenges for the names that the server has not validated recently.
    pub(super) async fn fetch_challenges(&mut self) -> Result<ChallengeDigests, AcmeError> {
        let mut digests = ChallengeDigests::new();
        let mut authorizations = self.0.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
                let challenge = challenge.ok_or(Error::Unsupported("TLS-ALPN-01"))?;
                let mut digest = [0; 32];
                digest.copy_from_slice(challenge.key_authorization().digest().as_ref());
                digests.insert(challenge.identifier().to_string(), digest);
            }
        }
        Ok(digests)
    }

    /// Has the server validate the challenges, and gets the certificate for `names` and a new key.
    pub(super) async fn complete(mut self, names: &[String]) -> Result<IssuedPem, AcmeError> {
        let mut authorizations = self.0.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(ChallengeType::TlsAlpn01)
            {
                challenge.set_ready().await?;
            }
        }

        if self.0.poll_ready(&POLLING).await? == OrderStatus::Invalid {
            // The order itself need not say why. If no challenge does either, the next step fails.
            let mut authorizations = self.0.authorizations();
            while let Some(authorization) = authorizations.next().await.transpose()? {
                let mut challenges = authorization.challenges.iter();
                if let Some(problem) = challenges.find_map(|challenge| challenge.error.clone()) {
                    return Err(Error::Api(problem).into());
                }
            }
        }

        let key = generate_key()?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = DistinguishedName::new();
        let request = params.serialize_request(&key)?;
        self.0.finalize_csr(request.der()).await?;

        let chain = self.0.poll_certificate(&POLLING).await?;
        Ok(IssuedPem {
            chain,
            key: key.serialize_pem(),
        })
    }
}

/// Generates a P-256 key, which every TLS 1.3 client supports (RFC 8446, section 9.1). The
/// libraries' default can change (`findings/rcgen-default-curve.sh`).
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Creates the self-signed certificate that proves control of `name`.
pub(super) fn build_challenge_response(
    name: &str,
    digest: &[u8; 32],
) -> Result<Arc<CertifiedKey>, AcmeError> {
    let key = generate_key()?;
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(digest)];
    let chain = vec![params.self_signed(&key)?.der().clone()];
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    let key = any_ecdsa_type(&key).map_err(|_| Error::KeyRejected)?;
    // `CertifiedKey::from_der` would reject the critical extension.
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Sends the library's requests with Warren's HTTP client, which supports proxies and a CA file.
#[derive(Clone)]
struct AcmeHttpClient {
    ca: Option<PathBuf>,
}

impl AcmeHttpClient {
    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let mut head = Request::builder().method(parts.method).uri(parts.uri);
        for (name, value) in &parts.headers {
            head = head.header(name, value);
        }
        let body = body.to_bytes().to_vec();
        let trust = ServerTrust::CaFile(self.ca.as_deref());
        let response = http_client::send(head, body, trust, ProxySelection::Environment).await?;
        let (mut parts, ()) = Response::new(()).into_parts();
        parts.status = response.status();
        parts.headers = response.headers().clone();
        let body = Box::new(Bytes::from(response.read_body(MAX_RESPONSE_BYTES).await?));
        Ok(BytesResponse { parts, body })
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let sending = self.clone().send(request);
        Box::pin(async { sending.await.map_err(|error| Error::Other(error.into())) })
    }
}
