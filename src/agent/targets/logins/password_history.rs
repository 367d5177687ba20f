//! Decides which password a login uses, so that a rotation neither interrupts logins nor locks the
//! account.
//!
//! Servers lock an account after a few failed logins, which health checks and callers would cause
//! within seconds. A rejected password is therefore suspended. A new password is
//! tried at once, unless [`super::password_trial`] leaves that to another agent.
//!
//! If the secret changes before the server does, logins continue with the password that the server
//! last accepted. As soon as the server rejects that one, the new password gets another attempt.
//!
//! A server can authenticate each database differently, and callers choose the database. A
//! rejection therefore has a [`LoginScope`], so that one caller cannot block the password for the
//! others.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use tokio::sync::Mutex as AsyncMutex;
use warren_core::{
    config::{MAX_RESOURCES, TargetTls},
    id::Name,
    limits::weak_map::WeakMap,
};
use warren_protocols::site_account::ServerError;
use warren_secrets::Secret;

/// Maximum number of accepted passwords, and of rejected ones. The oldest record is evicted first.
const MAX_RECORDS: usize = 2 * MAX_RESOURCES;

/// What servers have answered to each account's passwords.
#[derive(Debug, Default)]
pub(super) struct PasswordHistory {
    /// At most one record per account and secret name.
    accepted: VecDeque<AcceptedPassword>,
    rejected: VecDeque<RejectedPassword>,
    /// At most one record per user and secret name.
    trials: VecDeque<PasswordTrial>,
    attempt_locks: WeakMap<AccountKey, AsyncMutex<()>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountKey {
    pub(super) target: String,
    pub(super) user: String,
}

/// What decides a login's result besides the account and its password.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct LoginScope {
    /// The resource's TLS setting, or `None` if a rejection applies to all of them.
    pub(super) tls: Option<TargetTls>,
    /// A hash of the database that the caller named, or `None` for the resource's default.
    pub(super) database: Option<u64>,
}

/// The password for one login attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PasswordChoice {
    pub(super) password: Secret,
    pub(super) status: PasswordStatus,
}

/// Why a password was chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PasswordStatus {
    /// The secret's current value, which the server has accepted.
    Accepted,
    /// The secret's current value, which the server has not accepted yet.
    Unconfirmed,
    /// The last value that the server accepted. It has rejected the current one.
    Previous,
}

/// What an account's targets have answered to one password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AccountResult {
    /// At least one has accepted it.
    Accepted,
    Rejected {
        target: String,
    },
}

/// The latest value of a secret, while some target has not accepted it.
#[derive(Debug)]
pub(super) struct PasswordTrial {
    user: String,
    password: Secret,
    pub(super) first_seen: Instant,
    /// Whether a server has since rejected the previous value. Its password has then changed, so
    /// earlier rejections of this value no longer count.
    pub(super) is_previous_rejected: bool,
}

#[derive(Debug)]
struct AcceptedPassword {
    account: AccountKey,
    password: Secret,
}

#[derive(Debug)]
struct RejectedPassword {
    account: AccountKey,
    scope: LoginScope,
    password: Secret,
    error: ServerError,
    expires_at: Option<Instant>,
}

impl PasswordHistory {
    /// Chooses between the secret's `current` value and the one that the server last accepted.
    ///
    /// # Errors
    ///
    /// Returns the server's error if it has rejected `current`, no retry is due, and there is no
    /// alternative.
    pub(super) fn choose(
        &mut self,
        account: &AccountKey,
        scope: &LoginScope,
        current: &Secret,
        now: Instant,
    ) -> Result<PasswordChoice, ServerError> {
        self.rejected
            .retain(|record| record.expires_at.is_none_or(|expires_at| now < expires_at));
        let accepted = self
            .accepted
            .iter()
            .find(|record| record.is_for(account, current));
        let accepted = accepted.map(|record| &record.password);
        let rejection_of = |password: &Secret| {
            let mut records = self
                .rejected
                .iter()
                .filter(|record| record.scope.covers(scope));
            records.find(|record| record.account == *account && record.password == *password)
        };
        let (password, status) = match (rejection_of(current), accepted) {
            (None, Some(accepted)) if accepted == current => (current, PasswordStatus::Accepted),
            (None, _) => (current, PasswordStatus::Unconfirmed),
            (Some(_), Some(accepted))
                if rejection_of(accepted).is_none() && current.may_fall_back_to(accepted) =>
            {
                (accepted, PasswordStatus::Previous)
            }
            (Some(rejected), _) => return Err(rejected.error.clone()),
        };
        Ok(PasswordChoice {
            password: password.clone(),
            status,
        })
    }

    /// Returns the earlier value of `current` that the server last accepted, if it may be used.
    /// Only for servers whose rejections have no database scope.
    pub(super) fn previous(&self, account: &AccountKey, current: &Secret) -> Option<&Secret> {
        let accepted = self
            .accepted
            .iter()
            .find(|record| record.is_for(account, current))?;
        Some(&accepted.password)
            .filter(|previous| *previous != current && current.may_fall_back_to(previous))
    }

    /// Returns what `targets` have answered to `password` for `user`, or `None` if none of them has
    /// received it.
    pub(super) fn account_result(
        &self,
        user: &str,
        targets: &[String],
        password: &Secret,
    ) -> Option<AccountResult> {
        let is_shared =
            |account: &AccountKey| account.user == user && targets.contains(&account.target);
        if self
            .accepted
            .iter()
            .any(|record| record.password == *password && is_shared(&record.account))
        {
            return Some(AccountResult::Accepted);
        }
        let rejected = self
            .rejected
            .iter()
            .find(|record| record.password == *password && is_shared(&record.account))?;
        Some(AccountResult::Rejected {
            target: rejected.account.target.clone(),
        })
    }

    /// Returns the trial of `password` for `user`, which starts at `now` if the value is new.
    pub(super) fn trial(&mut self, user: &str, password: &Secret, now: Instant) -> &PasswordTrial {
        if let Some(index) = self
            .trials
            .iter()
            .position(|old| old.user == user && old.password == *password)
        {
            return &self.trials[index];
        }
        self.trials
            .retain(|old| old.user != user || old.password.name() != password.name());
        let trial = PasswordTrial {
            user: user.to_owned(),
            password: password.clone(),
            first_seen: now,
            is_previous_rejected: false,
        };
        push_bounded(&mut self.trials, trial);
        &self.trials[self.trials.len() - 1]
    }

    pub(super) fn record_accepted(&mut self, account: AccountKey, password: Secret) {
        // If the password was known to work, another success says nothing about a database that
        // rejected it.
        let was_accepted = self
            .accepted
            .iter()
            .any(|old| old.account == account && old.password == password);
        self.rejected.retain(|old| {
            old.account != account
                || old.password != password
                || (was_accepted && old.scope.database.is_some())
        });
        self.accepted.retain(|old| !old.is_for(&account, &password));
        push_bounded(&mut self.accepted, AcceptedPassword { account, password });
    }

    /// Blocks the password in `scope` until `retry_at`, or permanently if that is `None`.
    pub(super) fn record_rejected(
        &mut self,
        account: AccountKey,
        scope: LoginScope,
        password: Secret,
        error: ServerError,
        retry_at: Option<Instant>,
    ) {
        let is_same = |old: &AcceptedPassword| old.account == account && old.password == password;
        // If the server's password has changed, its rejections of other values no longer count.
        let has_changed = self.accepted.iter().any(is_same);
        for trial in &mut self.trials {
            let is_successor =
                trial.password.name() == password.name() && trial.password != password;
            trial.is_previous_rejected |= has_changed && is_successor && trial.user == account.user;
        }
        if scope.database.is_none() {
            self.accepted.retain(|old| !is_same(old));
        }
        self.rejected.retain(|old| {
            let is_outdated = if old.password == password {
                scope.covers(&old.scope)
            } else {
                has_changed && old.password.name() == password.name()
            };
            old.account != account || !is_outdated
        });
        // Callers can name any number of databases, which must not evict the other records.
        if self.rejected.len() == MAX_RECORDS
            && let Some(index) = self
                .rejected
                .iter()
                .position(|old| old.scope.database.is_some())
        {
            self.rejected.remove(index);
        }
        let record = RejectedPassword {
            account,
            scope,
            password,
            error,
            expires_at: retry_at,
        };
        push_bounded(&mut self.rejected, record);
    }

    /// Forgets the values of every secret for which `exists` returns false.
    pub(super) fn retain_secrets(&mut self, exists: impl Fn(&Name) -> bool) {
        self.accepted
            .retain(|record| exists(record.password.name()));
        self.rejected
            .retain(|record| exists(record.password.name()));
        self.trials.retain(|record| exists(record.password.name()));
    }

    /// Returns the lock that serializes the logins to `account`, so that a burst of callers sends a
    /// wrong password only once.
    pub(super) fn attempt_lock(&mut self, account: &AccountKey) -> Arc<AsyncMutex<()>> {
        self.attempt_locks
            .get_or_insert(account.clone(), AsyncMutex::default())
    }
}

impl AccountKey {
    /// Returns the key of the lock that `user` has across all targets.
    pub(super) fn for_all_targets(user: &str) -> Self {
        Self {
            target: String::new(),
            user: user.to_owned(),
        }
    }
}

impl LoginScope {
    /// Returns whether a rejection in this scope also blocks the logins in `other`.
    fn covers(&self, other: &Self) -> bool {
        self.tls == other.tls && (self.database.is_none() || self.database == other.database)
    }
}

impl AcceptedPassword {
    fn is_for(&self, account: &AccountKey, secret: &Secret) -> bool {
        self.account == *account && self.password.name() == secret.name()
    }
}

fn push_bounded<T>(records: &mut VecDeque<T>, record: T) {
    if records.len() == MAX_RECORDS {
        records.pop_front();
    }
    records.push_back(record);
}

#[cfg(test)]
mod tests {
    use warren_protocols::site_account::ErrorCause;

    use super::*;

    const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(60);
    const DEFAULT: LoginScope = LoginScope {
        tls: None,
        database: None,
    };

    fn account(target: &str) -> AccountKey {
        AccountKey {
            target: target.to_owned(),
            user: "orders".to_owned(),
        }
    }

    fn error() -> ServerError {
        ServerError {
            cause: ErrorCause::Password,
            code: "28P01".into(),
            message: "no".into(),
            encoded: bytes::Bytes::new(),
        }
    }

    fn log_in(history: &mut PasswordHistory, secret: &str, server: &str) -> (bool, usize) {
        log_in_to(history, None, secret, server)
    }

    /// Logs in to a server that locks accounts. Returns whether that worked, and the number of
    /// rejections.
    fn log_in_to(
        history: &mut PasswordHistory,
        database: Option<u64>,
        secret: &str,
        server: &str,
    ) -> (bool, usize) {
        let scope = LoginScope {
            tls: None,
            database,
        };
        let account = account("dc:636");
        let mut rejections = 0;
        while let Ok(choice) =
            history.choose(&account, &scope, &Secret::for_test(secret), Instant::now())
        {
            if choice.password == Secret::for_test(server) {
                history.record_accepted(account, choice.password);
                return (true, rejections);
            }
            history.record_rejected(
                account.clone(),
                scope.clone(),
                choice.password,
                error(),
                None,
            );
            rejections += 1;
        }
        (false, rejections)
    }

    #[test]
    fn rotation_in_either_order_sends_each_wrong_password_once() {
        // The secret, the server's password, and the expected result of the next login.
        let secret_first = [("b", "a", (true, 1)), ("b", "b", (true, 1))];
        let server_first = [("a", "b", (false, 1)), ("b", "b", (true, 0))];
        let typo = [
            ("x", "a", (true, 1)),
            ("x", "b", (false, 2)),
            ("b", "b", (true, 0)),
        ];
        let rollback = [
            ("b", "b", (true, 0)),
            ("b", "a", (false, 1)),
            ("a", "a", (true, 0)),
        ];
        for steps in [&secret_first[..], &server_first, &typo, &rollback] {
            let mut history = PasswordHistory::default();
            assert_eq!(log_in(&mut history, "a", "a"), (true, 0));
            for &(secret, server, expected) in steps {
                assert_eq!(log_in(&mut history, secret, server), expected, "{steps:?}");
                assert_eq!(
                    log_in(&mut history, secret, server),
                    (expected.0, 0),
                    "{steps:?}"
                );
            }
        }
    }

    #[test]
    fn any_sequence_of_changes_is_survived_if_the_secret_changes_first() {
        let values = ["a", "b", "c"];
        // The databases of the even and the odd logins.
        let patterns = [[None, None], [Some(1), Some(1)], [Some(1), None]];
        for (mut sequence, databases) in
            (0..4_usize.pow(6)).flat_map(|index| patterns.map(|one| (index, one)))
        {
            let mut history = PasswordHistory::default();
            let mut secret = "a";
            let mut server = "a";
            for database in databases.into_iter().cycle().take(7) {
                let (is_logged_in, rejections) = log_in_to(&mut history, database, secret, server);
                assert!(is_logged_in && rejections <= 1, "{history:?}");
                match values.get(sequence % 4) {
                    Some(value) => secret = value,
                    None => server = secret,
                }
                sequence /= 4;
            }
        }
    }

    #[test]
    fn database_with_another_password_blocks_only_itself() {
        let mut history = PasswordHistory::default();
        assert_eq!(log_in(&mut history, "a", "a"), (true, 0));
        for rejections in [1, 0] {
            for database in [1, 2] {
                assert_eq!(
                    log_in_to(&mut history, Some(database), "a", "other"),
                    (false, rejections)
                );
            }
        }
        assert_eq!(log_in_to(&mut history, Some(3), "a", "a"), (true, 0));
        assert_eq!(log_in_to(&mut history, Some(1), "a", "other"), (false, 0));
        // It does not take the previous value away during a rotation.
        assert!(!log_in_to(&mut history, Some(1), "b", "other").0);
        assert_eq!(log_in(&mut history, "b", "a"), (true, 1));
        // A rejection for the default database blocks all of them.
        assert!(!log_in(&mut history, "b", "c").0);
        assert_eq!(log_in_to(&mut history, Some(4), "b", "c"), (false, 0));
    }

    #[test]
    fn only_the_rejected_password_is_blocked_until_the_delay_expires() {
        let secret = Secret::for_test;
        let mut history = PasswordHistory::default();
        let now = Instant::now();
        history.record_rejected(
            account("db:5432"),
            DEFAULT,
            secret("old"),
            error(),
            Some(now + RETRY_DELAY),
        );
        let mut rejection = |target, value, now| {
            history
                .choose(&account(target), &DEFAULT, &secret(value), now)
                .err()
        };
        assert_eq!(rejection("db:5432", "old", now), Some(error()));
        assert_eq!(rejection("db:5432", "new", now), None);
        assert_eq!(rejection("db:5433", "old", now), None);
        assert_eq!(rejection("db:5432", "old", now + RETRY_DELAY), None);
    }

    #[test]
    fn permanent_rejection_outlasts_the_delay_and_other_passwords() {
        let mut history = PasswordHistory::default();
        let account = account("dc:636");
        let secret = Secret::for_test;
        history.record_rejected(account.clone(), DEFAULT, secret("old"), error(), None);
        history.record_rejected(account.clone(), DEFAULT, secret("typo"), error(), None);
        let later = Instant::now() + RETRY_DELAY * 10_000;
        assert_eq!(
            history.choose(&account, &DEFAULT, &secret("old"), later),
            Err(error())
        );
    }

    #[test]
    fn account_result_covers_only_the_given_targets_and_prefers_success() {
        let mut history = PasswordHistory::default();
        let password = Secret::for_test("a");
        let targets = ["dc:636", "dc:3269"].map(String::from);
        history.record_rejected(account("dc:636"), DEFAULT, password.clone(), error(), None);
        let rejected = AccountResult::Rejected {
            target: "dc:636".into(),
        };
        assert_eq!(
            history.account_result("orders", &targets, &password),
            Some(rejected)
        );
        assert_eq!(
            history.account_result("orders", &targets[1..], &password),
            None
        );
        assert_eq!(
            history.account_result("orders", &targets, &Secret::for_test("b")),
            None
        );
        history.record_accepted(account("dc:3269"), password.clone());
        assert_eq!(
            history.account_result("orders", &targets, &password),
            Some(AccountResult::Accepted)
        );
    }

    #[test]
    fn trial_notices_when_the_previous_value_stops_working() {
        let mut history = PasswordHistory::default();
        let [old, new, typo] = ["old", "new", "typo"].map(Secret::for_test);
        let now = Instant::now();
        history.record_accepted(account("dc:636"), old.clone());
        assert!(!history.trial("orders", &new, now).is_previous_rejected);
        assert_eq!(history.previous(&account("dc:636"), &new), Some(&old));
        history.record_rejected(account("dc:636"), DEFAULT, old, error(), None);
        assert_eq!(history.previous(&account("dc:636"), &new), None);
        assert!(history.trial("orders", &new, now).is_previous_rejected);
        assert!(!history.trial("orders", &typo, now).is_previous_rejected);
    }

    #[test]
    fn every_login_to_an_account_waits_for_the_previous_one() {
        let mut history = PasswordHistory::default();
        let mut try_lock = |target: &str| history.attempt_lock(&account(target)).try_lock_owned();
        for _ in 0..2 {
            let _permit = try_lock("dc1:636").unwrap();
            assert!(try_lock("dc1:636").is_err());
            assert!(try_lock("dc2:636").is_ok());
        }
    }

    #[test]
    fn deleted_secret_is_no_fallback_for_a_recreated_one() {
        let mut history = PasswordHistory::default();
        assert_eq!(log_in(&mut history, "a", "a"), (true, 0));
        for exists in [true, false] {
            history.retain_secrets(|_| exists);
            assert_eq!(log_in(&mut history, "b", "a"), (exists, 1));
        }
    }
}
