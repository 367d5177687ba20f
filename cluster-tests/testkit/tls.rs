//! A blocking mTLS client that uses an agent's key with plain rustls, as an attacker who stole the
//! key could.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto::aws_lc_rs, version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};

use crate::caller;

/// An established connection. In TLS 1.3, a client learns that its certificate was rejected only on
/// its first read.
pub type TlsStream = StreamOwned<ClientConnection, std::net::TcpStream>;

/// The key, certificate and CA certificates from an agent's data directory.
#[derive(Debug)]
pub struct AgentCredentials {
    key: PrivateKeyDer<'static>,
    chain: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl AgentCredentials {
    pub fn load(data_dir: &Path) -> Self {
        let chain = CertificateDer::pem_file_iter(data_dir.join("agent.crt"))
            .expect("read agent credentials");
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_file_iter(data_dir.join("ca-bundle.pem"))
            .expect("read agent credentials")
        {
            roots
                .add(root.expect("roots are PEM"))
                .expect("roots are certificates");
        }
        Self {
            key: PrivateKeyDer::from_pem_file(data_dir.join("agent.key"))
                .expect("read agent credentials"),
            chain: chain
                .collect::<Result<_, _>>()
                .expect("the certificate is PEM"),
            roots,
        }
    }

    /// Connects to `address` and expects a certificate for `name`.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the handshake fails.
    pub fn connect(&self, address: SocketAddr, name: &str, alpn: &str) -> io::Result<TlsStream> {
        let config = self.client_config(alpn)?;
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let mut connection =
            ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        let mut socket = caller::connect(address)?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        while connection.is_handshaking() {
            connection.complete_io(&mut socket)?;
        }
        Ok(StreamOwned::new(connection, socket))
    }

    /// Returns a TLS 1.3 client config that presents the agent's certificate and trusts its CAs.
    ///
    /// # Errors
    ///
    /// Fails if rustls rejects the key or certificate.
    pub fn client_config(&self, alpn: &str) -> io::Result<ClientConfig> {
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_protocol_versions(&[&TLS13])
                .map_err(io::Error::other)?
                .with_root_certificates(self.roots.clone())
                .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
                .map_err(io::Error::other)?;
        config.alpn_protocols = vec![alpn.as_bytes().to_vec()];
        Ok(config)
    }
}
