//! Lets a gateway that has lost the store find the callers that were created since, by asking a
//! peer that still has it.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use warren_core::id::Name;
use warren_store::{CallerRecord, Store, StoreError};
use warren_tunnel::{IncomingSession, TunnelHandle};

use super::{
    PeerGateways,
    control_session::{first_response, read_message, request},
};

/// Name of the control session. The request is a [`CallerQuery`], and the response a list of
/// [`CallerRecord`]s, both in JSON. The response is empty if this gateway cannot read the store.
pub(crate) const CALLER_LOOKUP: &str = "find-callers";
const MAX_MESSAGE_BYTES: u64 = 16 << 20;
/// Timeout for a peer's response. It is short, because the whole batch of lookups waits for it.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Selects the callers that have any of these token hashes or names.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CallerQuery {
    pub(crate) hashes: BTreeSet<[u8; 32]>,
    pub(crate) names: BTreeSet<Name>,
}

impl CallerQuery {
    pub(crate) fn is_empty(&self) -> bool {
        self.hashes.is_empty() && self.names.is_empty()
    }

    pub(crate) async fn read(&self, store: &Store) -> Result<Vec<CallerRecord>, StoreError> {
        let mut callers = store.callers().list_by_names(&self.names).await?;
        callers.extend(store.callers().list_by_tokens(&self.hashes).await?);
        Ok(callers)
    }
}

impl PeerGateways {
    /// Returns the result from the first peer that reads it from the store, or nothing if none does.
    pub(crate) async fn find_callers(&self, query: &CallerQuery) -> Vec<CallerRecord> {
        let peers = self.reachable().into_iter();
        let requests = peers
            .map(|peer| request_callers(peer.tunnel, query))
            .collect();
        let response = timeout(TIMEOUT, first_response(requests)).await;
        response.ok().flatten().unwrap_or_default()
    }
}

/// Answers a peer gateway's query from the store, and never from its local copy.
pub(crate) async fn serve_caller_lookup(incoming: IncomingSession, store: Store) {
    let mut session = incoming.accept();
    let respond = async {
        let message = read_message(&mut session, MAX_MESSAGE_BYTES).await?;
        let query: CallerQuery = serde_json::from_slice(&message).ok()?;
        let callers = query.read(&store).await.ok()?;
        let response = serde_json::to_vec(&callers).ok()?;
        session.send_bytes(response.into()).await.ok()
    };
    // After any failure, the peer tells its client that the store is unavailable.
    let _ = timeout(TIMEOUT, respond).await;
    session.close_gracefully().await;
}

async fn request_callers(tunnel: TunnelHandle, query: &CallerQuery) -> Option<Vec<CallerRecord>> {
    let message = serde_json::to_vec(query).ok()?.into();
    let response = request(tunnel, CALLER_LOOKUP, message, MAX_MESSAGE_BYTES).await?;
    serde_json::from_slice(&response).ok()
}
