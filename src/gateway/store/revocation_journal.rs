//! A gateway's own record of all revocations, in memory and in its data directory.
//!
//! The database can go back in time, through a restore or a failover to a lagging replica. The
//! journal does not. It rejects a revoked token whatever the database says, and it knows which
//! revocations the database lacks, so that
//! [`RevocationRepository`](crate::repository::RevocationRepository) can apply them
//! again.
//!
//! The file has one line per revocation: `CREATED_MS EFFECTIVE_S EXPIRES_S CREDENTIAL`, with `-`
//! for no expiry.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fs::{self, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tracing::warn;
use warren_core::id::{LockId, Tenant};
use warren_identity::owner_only_file::{KeyFileError, write_private};
use warren_net::sampled;

use crate::{
    AgentRecord, AgentState, CallerRecord, Credential, LockRecord, Revocation, clock::now_s,
};

/// How long a change waits for the file. The database already has the revocation.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The revocations that this process has made or read. Clones share one journal.
#[derive(Debug, Clone, Default)]
pub struct RevocationJournal {
    state: Arc<Mutex<JournalState>>,
    /// Locked during a write. `None` if the journal is only in memory.
    file: Arc<tokio::sync::Mutex<Option<JournalFile>>>,
}

#[derive(Debug, Default)]
struct JournalState {
    records: BTreeSet<Revocation>,
    /// An index of the locks in `records` that have not been removed.
    locks: BTreeMap<LockId, LockRecord>,
    /// The records that no read has found in the database. Those with a time were committed by
    /// then, so an earlier read may not have had them.
    unconfirmed: BTreeMap<Revocation, Option<Instant>>,
    /// The records that are not in the file.
    unsaved: Vec<Revocation>,
}

#[derive(Debug)]
struct JournalFile {
    path: PathBuf,
    /// `None` if the file must be rewritten, because it may end in half a line.
    line_count: Option<usize>,
}

impl RevocationJournal {
    /// Reads the file at `path` if it exists, and saves later revocations there.
    ///
    /// # Errors
    ///
    /// Fails if the file exists but cannot be read. Invalid lines are only logged.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub async fn open_file(&self, path: &Path) -> io::Result<()> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };

        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<_> = text.split_inclusive('\n').map(parse_line).collect();
        let invalid = lines.iter().filter(|line| line.is_none()).count();
        if invalid > 0 {
            warn!(path = %path.display(), lines = invalid, "ignoring invalid lines in the revocation journal");
        }

        // Without a count, the next save rewrites the file instead of appending to a damaged one.
        let line_count = (invalid == 0).then_some(lines.len());
        *self.file.lock().await = Some(JournalFile {
            path: path.to_owned(),
            line_count,
        });

        let mut state = self.state.lock();
        for revocation in lines.iter().flatten() {
            state.insert_saved(revocation);
        }
        drop(state);
        self.mark_unconfirmed();
        Ok(())
    }

    /// Keeps later revocations only in memory, because the file now belongs to this process's
    /// successor.
    pub(crate) async fn close_file(&self) {
        *self.file.lock().await = None;
    }

    /// Returns whether the credential no longer works at `now_s`.
    pub fn is_revoked(&self, credential: &Credential, now_s: u64) -> bool {
        let first = Revocation::new(credential.clone(), None, 0);
        let state = self.state.lock();
        let mut own = state
            .records
            .range(first..)
            .take_while(|record| record.credential == *credential);
        own.any(|record| record.effective_s <= now_s)
    }

    /// Returns whether the credential has a revocation, even one that takes effect later.
    pub fn contains(&self, credential: &Credential) -> bool {
        self.is_revoked(credential, u64::MAX)
    }

    /// Marks an agent as revoked if only the journal knows that.
    pub(crate) fn correct_agent(&self, mut agent: AgentRecord) -> AgentRecord {
        if !agent.is_revoked() && self.contains(&Credential::Agent(agent.id)) {
            agent.state = AgentState::Revoked { at_s: now_s() };
        }
        agent
    }

    /// Like [`Self::correct_agent`], for a list.
    pub(crate) fn correct_agents(&self, agents: Vec<AgentRecord>) -> Vec<AgentRecord> {
        let agents = agents.into_iter();
        agents.map(|agent| self.correct_agent(agent)).collect()
    }

    /// Takes away the grants and lifetimes that a database has brought back, which matters until it
    /// accepts the repair. `read_at` is `None` for the local copy, which cannot show what it lacks.
    pub(crate) fn correct_callers(&self, callers: &mut [CallerRecord], read_at: Option<Instant>) {
        if callers.is_empty() || read_at.is_none() {
            return;
        }

        let mut callers: BTreeMap<_, _> = callers
            .iter_mut()
            .map(|caller| (caller.id, caller))
            .collect();

        for lost in self.list_missing(read_at, now_s(), usize::MAX) {
            if let Credential::Grant(id, grant) = &lost.credential
                && let Some(caller) = callers.get_mut(id)
            {
                caller.allow.retain(|held| !grant.includes(held));
            }
            if let Credential::Lifetime(id) = &lost.credential
                && let Some(caller) = callers.get_mut(id)
                && !caller.is_expired(lost.effective_s)
            {
                caller.expires_s = Some(lost.effective_s);
            }
        }
    }

    /// Corrects a list of locks that may be out of date. It has those of `tenant`, or all locks.
    pub(crate) fn correct_locks(
        &self,
        stored: Vec<LockRecord>,
        tenant: Option<Tenant>,
    ) -> Vec<LockRecord> {
        let state = self.state.lock();
        let known = state
            .locks
            .values()
            .filter(|lock| tenant.is_none() || lock.tenant() == tenant)
            .cloned();
        let kept = stored
            .into_iter()
            .filter(|lock| !state.is_unlocked(lock.id) && !state.locks.contains_key(&lock.id));
        known.chain(kept).collect()
    }

    /// Adds revocations that were just committed. They are unconfirmed until they are read back,
    /// because the database can lose them in between.
    pub(crate) fn add_committed(&self, mut revocations: Vec<Revocation>) {
        let mut state = self.state.lock();
        revocations.retain(|revocation| state.insert(revocation));
        let now = Some(Instant::now());
        state
            .unconfirmed
            .extend(revocations.into_iter().map(|revocation| (revocation, now)));
    }

    /// Adds revocations that the database has.
    pub(crate) fn add_stored(&self, revocations: impl IntoIterator<Item = Revocation>) {
        let mut state = self.state.lock();
        for revocation in revocations {
            state.insert(&revocation);
            state.unconfirmed.remove(&revocation);
        }
    }

    /// Forgets which revocations the database has, because it may have gone back in time.
    pub(crate) fn mark_unconfirmed(&self) {
        let mut state = self.state.lock();
        state.unconfirmed = state
            .records
            .iter()
            .map(|record| (record.clone(), None))
            .collect();
    }

    /// Returns up to `limit` revocations that still matter, and that the database did not have
    /// although it was read at `read_at`.
    pub(crate) fn list_missing(
        &self,
        read_at: Option<Instant>,
        now_s: u64,
        limit: usize,
    ) -> Vec<Revocation> {
        let state = self.state.lock();
        state
            .unconfirmed
            .iter()
            // `None` sorts first, so a record without a time is missing after any read.
            .filter(|(record, committed_at)| **committed_at <= read_at && !record.is_expired(now_s))
            .take(limit)
            .map(|(record, _)| record.clone())
            .collect()
    }

    pub(crate) fn forget_expired(&self, before_s: u64) {
        let mut state = self.state.lock();
        state.records.retain(|record| !record.is_expired(before_s));
        state
            .unconfirmed
            .retain(|record, _| !record.is_expired(before_s));
        state.unsaved.retain(|record| !record.is_expired(before_s));
    }

    /// Waits until the file has all revocations. A failure is logged, and the next call tries
    /// again.
    pub(crate) async fn save(&self) {
        let error = match timeout(SAVE_TIMEOUT, self.write_unsaved()).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
        sampled!(
            warn,
            error = &*error as &dyn Error,
            "failed to save the revocation journal, retrying"
        );
    }

    async fn write_unsaved(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut file = self.file.clone().lock_owned().await;
        if file.is_none() || self.state.lock().unsaved.is_empty() {
            return Ok(());
        }

        // The blocking task owns the lock, so a write that outlasts its timeout still excludes the next.
        let state = self.state.clone();
        let written = spawn_blocking(move || match file.as_mut() {
            Some(file) => file.write(&state),
            None => Ok(()),
        });
        Ok(written.await??)
    }
}

impl JournalState {
    /// Returns whether the revocation is new.
    fn insert(&mut self, revocation: &Revocation) -> bool {
        let is_new = self.insert_saved(revocation);
        if is_new {
            self.unsaved.push(revocation.clone());
        }
        is_new
    }

    fn insert_saved(&mut self, revocation: &Revocation) -> bool {
        match &revocation.credential {
            Credential::LockedAccess(lock) if !self.is_unlocked(lock.id) => {
                self.locks.insert(lock.id, LockRecord::clone(lock));
            }
            Credential::Lock(id) => drop(self.locks.remove(id)),
            _ => {}
        }
        self.records.insert(revocation.clone())
    }

    fn is_unlocked(&self, id: LockId) -> bool {
        let first = Revocation::new(Credential::Lock(id), None, 0);
        self.records
            .range(&first..)
            .next()
            .is_some_and(|record| record.credential == first.credential)
    }
}

impl JournalFile {
    /// Appends the unsaved records. Rewrites the file instead if that fails, or if most lines have
    /// expired.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn write(&mut self, state: &Mutex<JournalState>) -> Result<(), KeyFileError> {
        let unsaved = std::mem::take(&mut state.lock().unsaved);
        let needed = state.lock().records.len();
        if let Some(line_count) = self.line_count.take().filter(|count| *count <= 2 * needed)
            && self.append(&unsaved).is_ok()
        {
            self.line_count = Some(line_count + unsaved.len());
            return Ok(());
        }
        let records: Vec<_> = state.lock().records.iter().cloned().collect();
        if let Err(error) = write_private(&self.path, format_lines(&records).as_bytes()) {
            state.lock().unsaved.extend(unsaved);
            return Err(error);
        }
        self.line_count = Some(records.len());
        Ok(())
    }

    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    fn append(&self, records: &[Revocation]) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).open(&self.path)?;
        file.write_all(format_lines(records).as_bytes())?;
        file.sync_data()
    }
}

fn format_lines(records: &[Revocation]) -> String {
    records.iter().map(format_line).collect()
}

fn format_line(
    Revocation {
        credential,
        created_ms,
        effective_s,
        expires_s,
    }: &Revocation,
) -> String {
    let expires_s = expires_s.map_or_else(|| "-".to_owned(), |at_s| at_s.to_string());
    format!("{created_ms} {effective_s} {expires_s} {credential}\n")
}

fn parse_line(line: &str) -> Option<Revocation> {
    let mut fields = line.strip_suffix('\n')?.splitn(4, ' ');
    let created_ms = fields.next()?.parse().ok()?;
    let effective_s = fields.next()?.parse().ok()?;
    let expires_s = match fields.next()? {
        "-" => None,
        number => Some(number.parse().ok()?),
    };
    Some(Revocation {
        credential: fields.next()?.parse().ok()?,
        created_ms,
        effective_s,
        expires_s,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revocation(byte: u8, expires_s: Option<u64>) -> Revocation {
        Revocation::new(Credential::Token([byte; 32]), expires_s, 1)
    }

    async fn open(path: &Path) -> RevocationJournal {
        let journal = RevocationJournal::default();
        journal.open_file(path).await.unwrap();
        journal
    }

    async fn add(journal: &RevocationJournal, revocations: &[Revocation]) {
        journal.add_committed(revocations.to_vec());
        journal.save().await;
    }

    #[tokio::test]
    async fn torn_line_loses_neither_earlier_nor_later_records() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let records = [
            revocation(1, None),
            revocation(2, Some(9)),
            revocation(3, None),
        ];
        add(&open(&path).await, &records[..2]).await;
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.trim_end()).unwrap();
        add(&open(&path).await, &records[2..]).await;
        assert_eq!(
            open(&path).await.list_missing(None, 0, 9),
            [records[0].clone(), records[2].clone()]
        );
    }

    #[tokio::test]
    async fn failed_write_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("later/journal");
        let journal = open(&path).await;
        add(&journal, &[revocation(1, None)]).await;
        fs::create_dir(dir.path().join("later")).unwrap();
        journal.save().await;
        assert_eq!(
            open(&path).await.list_missing(None, 0, 9),
            [revocation(1, None)]
        );
    }

    #[tokio::test]
    async fn expired_records_leave_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = open(&path).await;
        add(
            &journal,
            &(1..=9)
                .map(|byte| revocation(byte, Some(5)))
                .collect::<Vec<_>>(),
        )
        .await;
        journal.forget_expired(5);
        add(&journal, &[revocation(10, None)]).await;
        assert_eq!(
            open(&path).await.list_missing(None, 0, 99),
            [revocation(10, None)]
        );
    }

    #[tokio::test]
    async fn revocation_is_missing_only_if_a_later_read_lacks_it() {
        let journal = RevocationJournal::default();
        let before = Instant::now().checked_sub(Duration::from_millis(1));
        add(&journal, &[revocation(1, None), revocation(2, None)]).await;
        assert_eq!(journal.list_missing(before, 0, 9), []);
        journal.add_stored([revocation(2, None)]);
        assert_eq!(
            journal.list_missing(Some(Instant::now()), 0, 9),
            [revocation(1, None)]
        );
        journal.mark_unconfirmed();
        assert_eq!(journal.list_missing(before, 0, 9).len(), 2);
    }
}
