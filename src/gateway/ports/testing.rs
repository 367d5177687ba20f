//! Ports without a data path, for tests.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::net::TcpStream;
use tokio_util::task::TaskTracker;
use warren_access::Port;
use warren_fleet::registry::Registry;
use warren_net::preauth_pool::Pool;
use warren_store::Store;

use super::{IngressContext, PortHandler};

#[derive(Debug)]
struct Echo(Pool);

impl PortHandler for Echo {
    fn unauthenticated_pool(&self) -> &Pool {
        &self.0
    }

    fn serve(&self, mut socket: TcpStream, _: SocketAddr, _: Port, _: &TaskTracker) {
        tokio::spawn(async move {
            let (mut from, mut to) = socket.split();
            tokio::io::copy(&mut from, &mut to).await
        });
    }
}

/// Returns the context of a standalone gateway whose ports echo all data.
pub fn echo_context(store: Store, registry: Registry) -> IngressContext {
    IngressContext {
        table: Default::default(),
        store,
        registry,
        sessions: Default::default(),
        peers: Default::default(),
        agent_wait_timeout: Duration::from_secs(5),
        reserve_log: None,
        handler: Arc::new(Echo(Pool::new(16))),
    }
}
