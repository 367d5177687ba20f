//! Remembers outside the store which ports of the reserve this gateway has served.
//!
//! After a restore, new ports come from the reserve, because the store cannot have lost any of
//! those. That no longer holds if it is restored a second time, to before the first restore.

use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use tracing::warn;
use warren_identity::owner_only_file::write_private;
use warren_net::sampled;

/// When each port was last opened, in Unix seconds.
pub(super) type ReserveUses = BTreeMap<u16, u64>;

#[derive(Debug, Default)]
pub(super) struct ReserveLog {
    /// The file, in JSON. Locked while it is written.
    path: Mutex<Option<PathBuf>>,
    uses: Mutex<ReserveUses>,
    is_save_queued: AtomicBool,
}

impl ReserveLog {
    /// Reads the file at `path`, if there is one.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub(super) fn open(path: Option<PathBuf>) -> Arc<Self> {
        let read = path
            .as_ref()
            .map(|path| io::Result::Ok(serde_json::from_slice(&fs::read(path)?)?));
        let uses = match read {
            Some(Ok(uses)) => uses,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                warn!(%error, "failed to read which reserve ports have been used");
                ReserveUses::new()
            }
            Some(Err(_)) | None => ReserveUses::new(),
        };

        Arc::new(Self {
            path: Mutex::new(path),
            uses: Mutex::new(uses),
            is_save_queued: AtomicBool::new(false),
        })
    }

    pub(super) fn uses(&self) -> ReserveUses {
        self.uses.lock().clone()
    }

    /// Records that a port was opened, and saves the file in the background.
    pub(super) fn record(self: &Arc<Self>, port: u16, now_s: u64) {
        self.uses.lock().insert(port, now_s);
        if self.is_save_queued.swap(true, SeqCst) {
            return;
        }

        let log = self.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = log.save() {
                sampled!(warn, %error, "failed to save which reserve ports have been used");
            }
        });
    }

    #[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
    fn save(&self) -> io::Result<()> {
        let path = self.path.lock();
        self.is_save_queued.store(false, SeqCst);
        let Some(path) = &*path else {
            return Ok(());
        };

        write_private(path, &serde_json::to_vec(&self.uses())?).map_err(io::Error::other)
    }
}
