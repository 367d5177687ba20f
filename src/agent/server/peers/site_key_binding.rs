//! Binds relayed peer connections to the site key.
//!
//! The gateway holds the CA, so a certificate cannot show that a stream through its relay ends at
//! the site. After the TLS handshake, each side therefore sends a MAC of the connection.

use std::{io, ops::Deref, sync::Arc};

use rustls::ConnectionCommon;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::watch,
};
use warren_agent_config::ReloadableConfig;
use warren_identity::{SiteKey, bearer_secret};

const PROOF_LEN: usize = 64;

/// Reads the current site key. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SiteKeyBinding(pub(crate) watch::Receiver<Arc<ReloadableConfig>>);

/// The proofs for one connection.
pub(super) struct Proofs {
    own: String,
    expected: Option<String>,
}

/// This agent's side of a TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Client,
    Server,
}

impl SiteKeyBinding {
    pub(super) fn proofs<D>(
        &self,
        tls: &impl Deref<Target = ConnectionCommon<D>>,
        side: Side,
    ) -> io::Result<Proofs> {
        let binding = tls.export_keying_material([0; 32], b"EXPORTER-warren-peer", None);
        let key = self.0.borrow().secrets.site_key.clone();
        Ok(Proofs::new(
            key.as_deref(),
            &binding.map_err(io::Error::other)?,
            side,
        ))
    }
}

impl Proofs {
    fn new(key: Option<&SiteKey>, binding: &[u8], side: Side) -> Self {
        let is_client = side == Side::Client;
        match key {
            Some(key) => Self {
                own: key.prove_to_peer(is_client, binding),
                expected: Some(key.prove_to_peer(!is_client, binding)),
            },
            None => Self {
                own: "0".repeat(PROOF_LEN),
                expected: None,
            },
        }
    }

    /// Fails if this agent has a site key that the peer lacks.
    pub(super) async fn exchange(
        self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        stream.write_all(self.own.as_bytes()).await?;
        stream.flush().await?;
        let mut received = [0; PROOF_LEN];
        stream.read_exact(&mut received).await?;
        let received = bearer_secret::hash_secret(&String::from_utf8_lossy(&received));
        match self.expected {
            Some(expected) if !bearer_secret::matches_hash(&expected, &received) => {
                let message = "the peer does not have this agent's site key; agents that use the relay need the same one";
                warren_net::sampled!(warn, "{message}");
                Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn peer_needs_the_same_key_on_the_same_connection() {
        let [key, other] = ["a", "b"].map(|it| SiteKey::from_text(&it.repeat(32)).unwrap());
        for (peer, is_accepted) in [
            (Proofs::new(Some(&key), b"this", Side::Client), true),
            (Proofs::new(Some(&key), b"this", Side::Server), false),
            (Proofs::new(Some(&key), b"another", Side::Client), false),
            (Proofs::new(Some(&other), b"this", Side::Client), false),
            (Proofs::new(None, b"this", Side::Client), false),
        ] {
            let (mut near, mut far) = tokio::io::duplex(1_024);
            let own = Proofs::new(Some(&key), b"this", Side::Server);
            let (result, _) = tokio::join!(own.exchange(&mut near), peer.exchange(&mut far));
            assert_eq!(result.is_ok(), is_accepted);
        }
    }
}
