//! The first TLS messages of a client: on a socket, where the ClientHello selects the resource, and
//! inside TDS packets.

use std::sync::{Arc, LazyLock};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig,
    crypto::aws_lc_rs::default_provider,
    server::{ClientHello, WebPkiClientVerifier},
};
use rustls_pki_types::PrivateKeyDer;
use warren_net::tls::{EmbeddedHandshake, TlsStream};

use crate::{
    Target,
    input::Input,
    stream::{block_on, send_and_read_reply, socket_pair},
};

/// Input: a write size, then what a client sends to the gateway.
pub(super) const TARGET: Target = Target {
    name: "tls_client",
    check,
    seeds,
};

static SERVER_CONFIG: LazyLock<Arc<ServerConfig>> =
    LazyLock::new(|| server_config().expect("create a TLS configuration").into());

fn server_config() -> Result<ServerConfig, Box<dyn std::error::Error>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])?.self_signed(&key)?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone())?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into())
            .build()?;
    let key = PrivateKeyDer::try_from(key.serialize_der())?;
    Ok(
        ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.into()], key)?,
    )
}

fn check(input: &[u8]) -> bool {
    let mut input = Input(input);
    let write_size = input.read_size();
    let config = SERVER_CONFIG.clone();
    let mut handshake = EmbeddedHandshake::server(config.clone()).expect("a valid configuration");
    for piece in input.0.chunks(write_size) {
        let Ok(is_complete) = handshake.process_input(piece) else {
            break;
        };
        assert!(
            !is_complete,
            "completed a handshake without a Finished message"
        );
        handshake.take_output();
    }
    let [whole, split] = [usize::MAX, write_size].map(|size| {
        let mut server_name = None;
        let choose = |hello: &ClientHello<'_>| {
            server_name = Some(hello.server_name().map(str::to_owned));
            config.clone()
        };
        let (accepted, _) = block_on(async {
            let (gateway, client) = socket_pair();
            tokio::join!(
                TlsStream::accept_with_selector(choose, gateway),
                send_and_read_reply(client, input.0, size)
            )
        });
        assert!(
            accepted.is_err(),
            "completed a handshake without a Finished message"
        );
        server_name
    });
    assert_eq!(whole, split, "the result depends on how the input is split");
    whole.is_some()
}

fn seeds() -> Vec<Vec<u8>> {
    let seed = |max_fragment_size| {
        let mut config = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("aws-lc supports these versions")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        config.max_fragment_size = max_fragment_size;
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = "localhost".try_into().expect("a valid name");
        let mut client = ClientConnection::new(config.into(), name).expect("a valid configuration");
        let mut seed = vec![30];
        client.write_tls(&mut seed).expect("write to a vector");
        seed
    };
    vec![seed(None), seed(Some(64))]
}
