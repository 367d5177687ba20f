//! This process's [`FailureBudget`] for each credential and server.
//!
//! Whatever presents a credential calls [`LoginBudget::begin`], and records the result before it
//! drops the turn. A changed credential has a budget of its own, so it is tried at once.

use std::{
    collections::HashMap,
    error::Error,
    fmt::Display,
    hash::{BuildHasher, Hash},
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch},
    time::{sleep, timeout},
};
pub use warren_core::limits::failure_budget::AttemptFailure;
use warren_core::{
    condition::ConditionKind,
    group::view::GroupView,
    limits::failure_budget::{BudgetShare, FailureBudget},
    message_formatting::display_duration,
};

use crate::{conditions::ProcessConditions, timeouts::LoginTimeouts};

const MAX_BUDGETS: usize = 16_384;
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The keys are hashes with the map's random key, so they reveal no credential.
static BUDGETS: LazyLock<Mutex<HashMap<u64, LoginBudget>>> = LazyLock::new(Mutex::default);
static GROUP: Mutex<Option<watch::Receiver<Arc<GroupView>>>> = Mutex::new(None);

/// The budget of one credential at one server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LoginBudget {
    server: Arc<str>,
    state: Arc<Mutex<BudgetState>>,
    turn: Arc<AsyncMutex<()>>,
    timeouts: LoginTimeouts,
}

#[derive(Debug, Default)]
struct BudgetState {
    failures: FailureBudget,
    cause: Option<Arc<dyn Error + Send + Sync>>,
    refused_at: Option<Instant>,
}

/// Makes other attempts wait, so that a burst of them fails only once.
pub type LoginTurn = Option<OwnedMutexGuard<()>>;

/// An attempt was not made, because an earlier one has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{cause}; attempts are suspended for {}", display_duration(*length))]
pub struct LoginSuspended {
    pub cause: Arc<dyn Error + Send + Sync>,
    length: Duration,
}

impl LoginBudget {
    /// Finds or creates a budget. `credential` is everything on this side that decides the result.
    pub fn of(server: &(impl Display + Hash), credential: impl Hash) -> Self {
        let mut budgets = BUDGETS.lock();
        if budgets.len() >= MAX_BUDGETS {
            let suspended = budgets
                .drain()
                .filter(|(_, budget)| budget.suspension().is_some());
            let kept: Vec<_> = suspended.take(MAX_BUDGETS / 2).collect();
            budgets.extend(kept);
        }
        let key = budgets.hasher().hash_one((server, credential));
        let budget = budgets.entry(key).or_insert_with(|| Self {
            server: server.to_string().into(),
            state: Arc::default(),
            turn: Arc::default(),
            timeouts: LoginTimeouts::DEFAULT,
        });
        budget.clone()
    }

    /// Calls [`Self::wait_for_turn`] and [`Self::check`], and fails like the latter.
    pub async fn begin(&self) -> Result<LoginTurn, LoginSuspended> {
        let turn = self.wait_for_turn().await;
        self.check()?;
        Ok(turn)
    }

    /// Waits for the attempt in progress, unless one has just succeeded.
    pub async fn wait_for_turn(&self) -> LoginTurn {
        let time_limit = match self.time_since_success() {
            Some(age) if age < self.timeouts.success_ttl => return None,
            Some(_) => self.timeouts.working_turn,
            None => self.timeouts.turn,
        };
        let turn = timeout(time_limit, self.turn.clone().lock_owned())
            .await
            .ok()?;
        self.time_since_success()
            .is_none_or(|age| age >= self.timeouts.success_ttl)
            .then_some(turn)
    }

    /// # Errors
    ///
    /// Fails while the credential is suspended.
    pub fn check(&self) -> Result<(), LoginSuspended> {
        let Some(suspended) = self.suspension() else {
            return Ok(());
        };
        self.state.lock().refused_at = Some(Instant::now());
        Err(suspended)
    }

    /// Returns whether the latest attempt has succeeded.
    pub fn is_working(&self) -> bool {
        self.time_since_success().is_some()
    }

    /// Returns whether any attempt has ever succeeded.
    pub fn has_worked(&self) -> bool {
        self.state.lock().failures.has_worked()
    }

    pub fn record_success(&self) {
        self.state.lock().failures.record_success(Instant::now());
    }

    /// Returns how long the credential is suspended. Refused attempts will report `cause`.
    pub fn record_failure(
        &self,
        failure: AttemptFailure,
        cause: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Duration {
        let error = cause.into();
        let group = GROUP.lock().clone();
        let share = group.and_then(|view| BudgetShare::of(&view.borrow()));
        let mut state = self.state.lock();
        let length = state
            .failures
            .record_failure(failure, share, Instant::now());
        let retry_in = display_duration(length);
        crate::sampled!(warn, server = %self.server, %error, %retry_in, "login failed, suspending attempts");
        state.cause = Some(error.into());
        length
    }

    fn time_since_success(&self) -> Option<Duration> {
        Some(self.state.lock().failures.working_at()?.elapsed())
    }

    fn suspension(&self) -> Option<LoginSuspended> {
        let state = self.state.lock();
        Some(LoginSuspended {
            length: state.failures.suspension(Instant::now())?,
            cause: state.cause.clone()?,
        })
    }

    fn describe_recent_refusal(&self) -> Option<String> {
        self.state
            .lock()
            .refused_at
            .filter(|at| at.elapsed() < self.timeouts.refusal_ttl)?;
        Some(format!("{}: {}", self.server, self.suspension()?))
    }
}

/// Divides every budget among the agents in `view`.
pub fn share_with_group(view: watch::Receiver<Arc<GroupView>>) {
    *GROUP.lock() = Some(view);
}

/// Forgets all results, for a fuzzer whose inputs must not affect each other.
#[doc(hidden)]
pub fn reset() {
    BUDGETS.lock().clear();
}

/// Keeps [`ConditionKind::LoginsSuspended`] up to date. Never returns.
pub async fn report_suspensions(conditions: ProcessConditions) {
    loop {
        let detail = BUDGETS
            .lock()
            .values()
            .filter_map(LoginBudget::describe_recent_refusal)
            .min();
        conditions.set(ConditionKind::LoginsSuspended, detail.as_deref());
        sleep(REPORT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_sends_each_wrong_password_once() {
        let attempt = |password: &'static str| async move {
            let budget = LoginBudget::of(&"burst.example:1", password);
            let _turn = budget.begin().await.ok()?;
            sleep(Duration::from_millis(100)).await;
            budget.record_failure(AttemptFailure::Rejected, "wrong password");
            Some(password)
        };
        let sent = join_all(["a", "b"].repeat(20).into_iter().map(attempt)).await;
        assert_eq!(sent.into_iter().flatten().collect::<Vec<_>>(), ["a", "b"]);
    }
}
