//! Remembers the highest counter of each sealed secret, so that a gateway cannot bring back an
//! earlier value with its wider policy.

use std::{
    collections::BTreeMap, error::Error, fs, io, path::PathBuf, sync::Arc, time::UNIX_EPOCH,
};

use parking_lot::Mutex;
use tokio::sync::watch;
use warren_core::{
    group::view::GroupView, id::Name, secret_policy::sealed_secret_format::SealedSecret,
};
use warren_identity::owner_only_file;
use warren_net::offload;

/// No name is ever forgotten, so beyond this many, secrets with new names are refused.
pub(crate) const MAX_NAMES: usize = 50_000;

/// Why a sealed value must not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CounterRefusal {
    /// The file exists but could not be loaded, so any value may be an earlier one.
    Unreadable,
    /// The name is new, and there are already [`MAX_NAMES`].
    Full,
    /// A later value has been seen.
    RolledBack,
}

/// The highest counters, by secret. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SealedCounters {
    counters: Arc<Mutex<Counters>>,
    path: PathBuf,
    is_unreadable: bool,
}

#[derive(Debug, Default)]
struct Counters {
    highest: BTreeMap<Name, u64>,
    /// The last counter of each secret that was in the future when it was admitted. Not saved.
    future: BTreeMap<Name, u64>,
}

impl SealedCounters {
    /// Loads the counters from `path`, if it exists.
    pub async fn load(path: PathBuf) -> Self {
        let source = path.clone();
        let loaded = match offload!(fs::read(source)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            read => read.and_then(|saved| Ok(serde_json::from_slice(&saved)?)),
        };

        if let Err(error) = &loaded {
            tracing::error!(path = %path.display(), %error, "failed to read the counters of sealed secrets; no sealed secret will be used");
        }

        Self {
            is_unreadable: loaded.is_err(),
            counters: Arc::new(Mutex::new(Counters {
                highest: loaded.unwrap_or_default(),
                future: BTreeMap::new(),
            })),
            path,
        }
    }

    /// Records the counter of a value, and checks that the value may be used.
    pub(crate) fn admit(&self, name: &Name, counter: u64) -> Result<(), CounterRefusal> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let now_ms = now.as_millis().try_into().unwrap_or(u64::MAX);
        self.admit_at(name, counter, now_ms)
    }

    fn admit_at(&self, name: &Name, counter: u64, now_ms: u64) -> Result<(), CounterRefusal> {
        if self.is_unreadable {
            return Err(CounterRefusal::Unreadable);
        }

        let Counters { highest, future } = &mut *self.counters.lock();
        if highest.len() >= MAX_NAMES && !highest.contains_key(name) {
            return Err(CounterRefusal::Full);
        }

        let highest = highest.entry(name.clone()).or_default();
        if counter <= now_ms {
            *highest = counter.max(*highest);
        } else if future.get(name) != Some(&counter) {
            // A counter is the time of sealing, and anyone can seal a value. One from the future
            // counts as sealed when it arrived, so that it cannot block all later ones. Counting
            // each use would block a replacement that was sealed while it was still in use.
            future.insert(name.clone(), counter);
            *highest = now_ms.max(*highest);
        }

        if counter < *highest {
            return Err(CounterRefusal::RolledBack);
        }
        Ok(())
    }

    /// Records and saves each of the group's secrets, whether or not it is used.
    pub async fn save_changes(self, mut views: watch::Receiver<Arc<GroupView>>) {
        // The next start may be able to read the file, and would trust one that has replaced it.
        if self.is_unreadable {
            return;
        }

        let mut saved = Default::default();
        views.mark_changed();
        while views.changed().await.is_ok() {
            let secrets = views.borrow_and_update().state.secrets.clone();
            if secrets == saved {
                continue;
            }

            for (name, secret) in secrets.iter() {
                // A refusal is reported when the secret is used.
                let _ = self.admit(name, counter_of(&secret.text));
            }

            let json = serde_json::to_vec(&self.counters.lock().highest)
                .expect("names serialize as JSON keys");
            let path = self.path.clone();
            match offload!(owner_only_file::write_private(&path, &json)).await {
                Ok(()) => saved = secrets,
                Err(error) => warren_net::sampled!(
                    warn,
                    error = &error as &dyn Error,
                    "failed to save the counters of sealed secrets"
                ),
            }
        }
    }
}

/// Returns the counter of a sealed value. A malformed one gets the lowest, so it supersedes none.
pub(crate) fn counter_of(sealed: &str) -> u64 {
    SealedSecret::parse(sealed).map_or(0, |sealed| sealed.counter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_dated_value_supersedes_only_those_sealed_before_it_arrived() {
        let counters = SealedCounters::default();
        let name = "db".parse().unwrap();
        let admit = |counter, now_ms| counters.admit_at(&name, counter, now_ms);

        // It arrives at 100, and is still in use after its replacement has been sealed at 200.
        assert_eq!(admit(900, 100), Ok(()));
        assert_eq!(admit(900, 300), Ok(()));

        assert_eq!(admit(99, 400), Err(CounterRefusal::RolledBack));
        assert_eq!(admit(200, 400), Ok(()));
    }

    #[test]
    fn future_dated_value_counts_in_full_once_its_time_has_come() {
        let counters = SealedCounters::default();
        let name = "db".parse().unwrap();
        let admit = |counter, now_ms| counters.admit_at(&name, counter, now_ms);

        assert_eq!(admit(900, 100), Ok(()));
        assert_eq!(admit(900, 1_000), Ok(()));
        assert_eq!(admit(899, 1_000), Err(CounterRefusal::RolledBack));
    }
}
