//! Wakes the change feeds of other gateways through PostgreSQL's `LISTEN` and `NOTIFY`.
//!
//! A broken or unresponsive connection is replaced without waiting for it to close. Notifications
//! can be lost meanwhile, so the feed is also polled.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use sqlx::postgres::PgListener;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{Database, postgres, sql};
use crate::PostgresUrl;

/// The PostgreSQL notification channel.
const CHANNEL: &str = "warren_news";
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Timeouts for the listening connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListenerTimeouts {
    /// Deadline for connecting and executing `LISTEN`.
    connect_timeout: Duration,
    /// The connection is pinged after this long without a notification.
    ping_interval: Duration,
    /// Deadline for the reply to a ping.
    ping_timeout: Duration,
}

impl Default for ListenerTimeouts {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            ping_interval: Duration::from_secs(20),
            ping_timeout: Duration::from_secs(5),
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ChangeListener {
    notifications: watch::Sender<u64>,
    task: Arc<Mutex<Option<AbortOnDropHandle<()>>>>,
}

impl ChangeListener {
    /// Starts listening on a dedicated connection, and reconnects whenever it fails.
    pub(crate) fn start(&self, url: PostgresUrl, timeouts: ListenerTimeouts) {
        let notifications = self.notifications.clone();
        let task = tokio::spawn(async move {
            loop {
                let Err(error) = listen(&url, timeouts, &notifications).await;
                debug!(
                    error = &error as &dyn std::error::Error,
                    "lost the database connection used to watch for changes, reconnecting"
                );
                sleep(RECONNECT_DELAY).await;
            }
        });
        *self.task.lock() = Some(AbortOnDropHandle::new(task));
    }

    /// Notifies all gateways. This is not part of the transactions that make changes, because
    /// PostgreSQL commits those that notify one at a time.
    pub(crate) async fn notify_others(db: &Database) -> crate::Result<()> {
        if db.is_sqlite() {
            return Ok(());
        }
        let notify = sql(
            "notify the other gateways",
            "SELECT pg_notify($1, '') IS NULL AS sent",
        );
        notify.bind(CHANNEL).fetch_rows(db).await.map(drop)
    }

    pub(crate) fn stop(&self) {
        *self.task.lock() = None;
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.notifications.subscribe()
    }
}

async fn listen(
    url: &PostgresUrl,
    timeouts: ListenerTimeouts,
    notifications: &watch::Sender<u64>,
) -> sqlx::Result<!> {
    // A shared pool would hold on to a dropped listener's connection until the server responds,
    // possibly forever.
    let pool = postgres::single_connection_pool(url).await?;
    let connect = async {
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.listen(CHANNEL).await?;
        Ok::<_, sqlx::Error>(listener)
    };
    let mut listener = timeout(timeouts.connect_timeout, connect)
        .await
        .map_err(|_| sqlx::Error::PoolTimedOut)??;
    listener.eager_reconnect(false);

    // Notifications may have been missed while there was no connection.
    notifications.send_modify(|count| *count += 1);

    loop {
        match timeout(timeouts.ping_interval, listener.try_recv()).await {
            Ok(Ok(Some(_))) => notifications.send_modify(|count| *count += 1),
            Ok(Ok(None)) => return Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
            Ok(Err(error)) => return Err(error),
            Err(_) => {
                // A listener only reads, so it would not notice a connection that died silently.
                let ping = sqlx::query("SELECT 1").execute(&mut listener);
                timeout(timeouts.ping_timeout, ping)
                    .await
                    .map_err(|_| sqlx::Error::PoolTimedOut)??;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::net::{TcpListener, TcpStream};
    use warren_testkit::Postgres;

    use super::*;
    use crate::StoreLocation;

    /// Starts a TCP relay. Once `frozen` is set, its first connection stops transferring data.
    async fn start_freezable_relay(
        to: u16,
        frozen: watch::Receiver<bool>,
    ) -> (u16, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let count = Arc::new(AtomicUsize::new(0));
        let counts = count.clone();
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let is_first = counts.fetch_add(1, Relaxed) == 0;
                let mut frozen = frozen.clone();
                tokio::spawn(async move {
                    let mut far = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                    let freeze =
                        async { drop(frozen.wait_for(|frozen| *frozen && is_first).await) };
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                        // Keep both sockets open, so that neither side notices.
                        () = freeze => std::future::pending().await,
                    }
                });
            }
        });
        (port, count)
    }

    #[tokio::test]
    #[ignore = "needs PostgreSQL"]
    async fn unresponsive_connection_is_replaced() {
        let server = Postgres::start(&["listen_addresses=127.0.0.1"]);
        server.create_database("bell");
        let (freeze, frozen) = watch::channel(false);
        let (port, connections) = start_freezable_relay(server.port(), frozen).await;
        let location = format!("postgres://warren@127.0.0.1:{port}/bell?sslmode=disable");
        let StoreLocation::Postgres(url) = location.parse().unwrap() else {
            panic!("not PostgreSQL")
        };
        let short = Duration::from_millis(200);
        let timeouts = ListenerTimeouts {
            ping_interval: short,
            ping_timeout: short,
            ..ListenerTimeouts::default()
        };
        let change_listener = ChangeListener::default();
        let mut notifications = change_listener.subscribe();
        change_listener.start(url, timeouts);
        let notified = async |notifications: &mut watch::Receiver<u64>| {
            timeout(Duration::from_secs(10), notifications.changed())
                .await
                .expect("no notification arrived")
                .unwrap();
        };
        notified(&mut notifications).await;
        freeze.send_replace(true);
        notified(&mut notifications).await;
        assert_eq!(connections.load(Relaxed), 2);
    }
}
