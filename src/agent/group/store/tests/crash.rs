//! Crash and disk-full tests. The disk may lose any unsynced data, but acknowledged writes must
//! survive.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use redb::{BackendError, StorageBackend};
use warren_core::group::state::GroupState;

use super::{GROUP, ME, entry, log_id_at};
use crate::raft::types::Vote;
use crate::store::{
    database::{DatabaseContents, LogHeader, RaftDatabase, WriteOp},
    log::LogStore,
    snapshot::{EncodedSnapshot, VerifiedSnapshot},
    state_machine::StateMachine,
    writer::LogWriter,
};

/// Size of the unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;

/// An in-memory disk that simulates power loss and a full disk. After `syncs_left` syncs, every
/// sync fails.
#[derive(Debug, Clone)]
pub(crate) struct FaultyDisk(Arc<Mutex<DiskImage>>);

#[derive(Debug)]
struct DiskImage {
    current: Vec<u8>,
    synced: Vec<u8>,
    /// Writes since the last sync, as offset and data.
    written: Vec<(usize, Vec<u8>)>,
    resized: bool,
    syncs_left: usize,
    /// The file cannot grow beyond this length.
    max_len: usize,
    sync_error: io::ErrorKind,
}

impl FaultyDisk {
    pub(crate) fn new(bytes: Vec<u8>, syncs_left: usize) -> Self {
        let synced = bytes.clone();
        let written = Vec::new();
        let resized = false;
        let max_len = usize::MAX;
        let sync_error = io::ErrorKind::Other;
        Self(Arc::new(Mutex::new(DiskImage {
            current: bytes,
            synced,
            written,
            resized,
            syncs_left,
            max_len,
            sync_error,
        })))
    }

    /// Returns the contents at the last sync, plus a random subset of the sectors written since.
    pub(crate) fn contents_after_power_loss(&self, rng: &mut impl RngExt) -> Vec<u8> {
        let image = self.0.lock();
        let mut left = image.synced.clone();
        left.resize(image.current.len().max(left.len()), 0);
        for (start, data) in &image.written {
            for (number, sector) in data.chunks(SECTOR).enumerate() {
                let start = start + number * SECTOR;
                if rng.random() && start + sector.len() <= left.len() {
                    left[start..start + sector.len()].copy_from_slice(sector);
                }
            }
        }
        left
    }

    /// Returns the contents after the process is killed, which loses no writes.
    pub(crate) fn contents_after_kill(&self) -> Vec<u8> {
        self.0.lock().current.clone()
    }
}

#[expect(
    clippy::unwrap_in_result,
    reason = "a test's own mistakes are panics, not errors of its disk"
)]
impl StorageBackend for FaultyDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let image = self.0.lock();
        let start = usize::try_from(offset).unwrap();
        let found = image.current.get(start..start + out.len());
        out.copy_from_slice(found.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let len = usize::try_from(len).unwrap();
        let mut image = self.0.lock();
        if len > image.max_len {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        image.current.resize(len, 0);
        image.resized = true;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut image = self.0.lock();
        if image.syncs_left == 0 {
            return Err(io::Error::from(image.sync_error).into());
        }
        image.syncs_left -= 1;
        let DiskImage {
            current,
            synced,
            written,
            resized,
            ..
        } = &mut *image;
        if std::mem::take(resized) {
            synced.clone_from(current);
            written.clear();
        }
        for (start, data) in written.drain(..) {
            synced[start..start + data.len()].copy_from_slice(&data);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let start = usize::try_from(offset).unwrap();
        let mut image = self.0.lock();
        image.current[start..start + data.len()].copy_from_slice(data);
        image.written.push((start, data.to_vec()));
        Ok(())
    }
}

/// What was acknowledged before the disk failed.
#[derive(Debug, Default)]
struct Acknowledged {
    last: Option<u64>,
    /// Start of a truncation that may or may not have reached the disk.
    truncating_from: Option<u64>,
    vote: Option<Vote>,
    purged: Option<u64>,
    snapshot: Option<u64>,
}

fn log_store(writer: LogWriter) -> LogStore {
    LogStore::new(
        DatabaseContents::default(),
        LogHeader::new(GROUP, ME, 1),
        writer,
    )
}

async fn write_until_disk_fails(disk: RaftDatabase, rounds: u64) -> Acknowledged {
    let writer = LogWriter::spawn(disk, None).unwrap();
    let mut log = log_store(writer.clone());
    let mut machine = StateMachine::new(None, writer);
    let mut done = Acknowledged::default();
    for round in 0..rounds {
        let vote = Vote::new(round, 7);
        if log.save_vote(&vote).await.is_err() {
            return done;
        }
        done.vote = Some(vote);
        let first = done.last.map_or(0, |last| last + 1);
        for index in first..first + 5 {
            if log.blocking_append([entry(index)]).await.is_err() {
                // After the first failure nothing is acknowledged any more.
                assert!(log.save_vote(&Vote::new(99, 7)).await.is_err());
                return done;
            }
            done.last = Some(index);
        }
        // A leader of a later term removes the last entry.
        done.truncating_from = Some(first + 4);
        done.last = Some(first + 3);
        if log
            .truncate_after(Some(log_id_at(first + 3)))
            .await
            .is_err()
        {
            return done;
        }
        done.truncating_from = None;
        let meta = openraft::SnapshotMeta {
            last_log_id: Some(log_id_at(first + 1)),
            ..Default::default()
        };
        let state = serde_json::to_vec(&GroupState::default()).unwrap();
        // Raft does both at once when a leader sends a snapshot.
        let installing = machine.install_snapshot(&meta, state.into());
        let (purged, installed) = tokio::join!(log.purge(log_id_at(first + 1)), installing);
        done.snapshot = installed.is_ok().then_some(first + 1).or(done.snapshot);
        done.purged = purged.is_ok().then_some(first + 1).or(done.purged);
        if installed.is_err() || purged.is_err() {
            return done;
        }
    }
    done
}

fn assert_nothing_lost(done: &Acknowledged, loaded: &DatabaseContents, when: &str) {
    assert!(
        loaded.vote >= done.vote,
        "{when}: {:?} < {:?}",
        loaded.vote,
        done.vote
    );
    let last = loaded
        .log
        .last_key_value()
        .map(|(index, _)| *index)
        .or(loaded.purged.map(|id| id.index));
    assert!(last >= done.last, "{when}: {last:?} < {:?}", done.last);
    assert!(loaded.purged.map(|id| id.index) >= done.purged, "{when}");
    let snapshot = loaded
        .snapshot
        .as_ref()
        .and_then(VerifiedSnapshot::last_index);
    assert!(snapshot >= done.snapshot, "{when}");
    for (index, found) in &loaded.log {
        assert_eq!(entry(*index), found.entry, "{when}");
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_power_loss_at_any_sync() {
    let mut rng = StdRng::seed_from_u64(11);
    let mut failures = 0;
    for syncs in 8..110 {
        let backend = FaultyDisk::new(Vec::new(), syncs);
        let done = match RaftDatabase::with_backend(backend.clone()) {
            Ok(disk) => write_until_disk_fails(disk, 5).await,
            Err(_) => continue,
        };
        failures += usize::from(done.purged != Some(4 * 4 + 1));
        for _ in 0..3 {
            let when = format!("after {syncs} syncs");
            let disk = RaftDatabase::with_backend(FaultyDisk::new(
                backend.contents_after_power_loss(&mut rng),
                usize::MAX,
            ))
            .expect(&when);
            assert_nothing_lost(&done, &disk.load().expect(&when), &when);
        }
    }
    assert!(
        failures > 60,
        "the disk failed only {failures} times while it was written to"
    );
}

/// A crash between any two writes leaves either all operations of a transaction or none.
#[test]
fn transactions_are_atomic() {
    let saved =
        EncodedSnapshot::new(&openraft::SnapshotMeta::default(), Bytes::from_static(b"x")).unwrap();
    let steps = [
        WriteOp::Vote(b"1".to_vec()),
        WriteOp::Append(vec![(0, vec![1])]),
        WriteOp::Snapshot(saved, None),
    ];
    let mut whole = 0;
    let mut nothing = 0;
    for syncs in 0..20 {
        let backend = FaultyDisk::new(Vec::new(), usize::MAX);
        let mut disk = RaftDatabase::with_backend(backend.clone()).unwrap();
        backend.0.lock().syncs_left = syncs;
        let written = disk.write(steps.iter());
        let left = FaultyDisk::new(backend.contents_after_kill(), usize::MAX);
        drop(disk);
        let disk = RaftDatabase::with_backend(left).unwrap();
        let found = [disk.read_raw("vote"), disk.read_raw("snapshot-meta")]
            .map(|value| value.unwrap().is_some());
        assert!(found == [true; 2] || found == [false; 2], "{found:?}");
        assert!(written.is_err() || found == [true; 2]);
        if found[0] { whole += 1 } else { nothing += 1 }
    }
    assert!(whole > 0 && nothing > 0, "{whole} {nothing}");
}

#[tokio::test]
async fn full_disk_pauses_writes_until_space_is_freed() {
    let backend = FaultyDisk::new(Vec::new(), usize::MAX);
    let writer =
        LogWriter::spawn(RaftDatabase::with_backend(backend.clone()).unwrap(), None).unwrap();
    let mut log = log_store(writer.clone());
    log.blocking_append([entry(0)]).await.unwrap();
    let len = backend.0.lock().current.len();
    backend.0.lock().max_len = len;
    let filling = tokio::spawn(async move {
        for index in 1..3_000 {
            log.blocking_append([entry(index)]).await.unwrap();
        }
    });
    wait_for(|| writer.write_failure().is_some()).await;
    let message = writer.write_failure().unwrap();
    assert!(
        message.contains("no disk space left for the Raft log"),
        "{message}"
    );
    assert!(!filling.is_finished());
    backend.0.lock().max_len = usize::MAX;
    filling.await.unwrap();
    assert_eq!(writer.write_failure(), None);
    writer.close().await;
    let disk =
        RaftDatabase::with_backend(FaultyDisk::new(backend.contents_after_kill(), usize::MAX))
            .unwrap();
    assert_eq!(disk.load().unwrap().log.len(), 3_000);
}

#[tokio::test]
async fn close_does_not_wait_for_disk_space() {
    let backend = FaultyDisk::new(Vec::new(), usize::MAX);
    let writer =
        LogWriter::spawn(RaftDatabase::with_backend(backend.clone()).unwrap(), None).unwrap();
    backend.0.lock().max_len = 0;
    let mut log = log_store(writer.clone());
    let filling = tokio::spawn(async move {
        for index in 0..3_000 {
            log.blocking_append([entry(index)]).await?;
        }
        Ok::<_, io::Error>(())
    });
    wait_for(|| writer.write_failure().is_some()).await;
    writer.close().await;
    assert!(
        filling.await.unwrap().is_err(),
        "an unwritten entry must not be acknowledged"
    );
}

#[tokio::test]
async fn failed_sync_is_fatal_even_if_disk_is_full() {
    let backend = FaultyDisk::new(Vec::new(), usize::MAX);
    let writer =
        LogWriter::spawn(RaftDatabase::with_backend(backend.clone()).unwrap(), None).unwrap();
    let mut log = log_store(writer.clone());
    log.blocking_append([entry(0)]).await.unwrap();
    backend.0.lock().sync_error = io::ErrorKind::StorageFull;
    backend.0.lock().syncs_left = 0;
    assert!(log.blocking_append([entry(1)]).await.is_err());
    backend.0.lock().syncs_left = usize::MAX;
    assert!(
        log.blocking_append([entry(2)]).await.is_err(),
        "a failed sync is permanent"
    );
    assert!(writer.write_failure().is_some());
}

async fn wait_for(holds: impl Fn() -> bool) {
    let soon = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), soon)
        .await
        .unwrap();
}
