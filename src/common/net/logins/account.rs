//! Drives one account's [`CredentialState`]: waits for turns, and exchanges reports.

use std::{
    any::Any,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard},
    time::{Instant, timeout_at},
};
use warren_core::{
    credential::{Attempt, CredentialState, Decision, LoginReport, Moment, Trial},
    id::AgentId,
    message_formatting::display_timestamp,
};

use super::{
    AccountKind, AccountName, AnyCredential, Credential, FailureKind, Lockout, Login, Outcome,
    Route,
    ledger::{self, AccountKey},
    now,
};
use crate::timeouts::LoginTimeouts;

const TIMEOUTS: LoginTimeouts = LoginTimeouts::DEFAULT;

/// One account at one server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Account(Arc<SharedAccount>);

#[derive(Debug)]
struct SharedAccount {
    key: AccountKey,
    /// Unset while the account is known only from a snapshot or from another agent.
    name: OnceLock<AccountName>,
    state: Mutex<CredentialState<AnyCredential>>,
    usage: Mutex<Usage>,
    /// Makes this process's other attempts wait, so that a burst of them fails only once.
    turn: Arc<AsyncMutex<()>>,
    /// When the latest exchange of reports began. Locked during one, so that waiters share the next.
    exchanged_at: AsyncMutex<Option<Moment>>,
    /// Notified when a claim may have ended.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    used_at: Option<Moment>,
    refused: Option<(Login, Moment)>,
}

/// Permission to send a credential. Record the outcome before dropping it, unless there was none.
#[derive(Debug)]
pub struct LoginAttempt<C> {
    credential: C,
    account: Account,
    attempt: Attempt<AnyCredential>,
    has_fallen_back: bool,
    counts_failure: bool,
    claim: Option<HeldClaim>,
    /// Held to make this process's other attempts wait.
    _turn: Option<OwnedMutexGuard<()>>,
}

/// This agent's claim to the group's next attempt. Dropping it tells the others what came of it.
#[derive(Debug)]
struct HeldClaim {
    account: Account,
    ticket: u64,
}

/// An attempt was not made, because earlier ones have failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "logins are suspended until {} to avoid a lockout; at {}, {message}",
    display_timestamp(*until),
    display_timestamp(*failed_at)
)]
pub struct LoginSuspended {
    /// When the next attempt is allowed.
    pub until: SystemTime,
    pub failed_at: SystemTime,
    pub kind: FailureKind,
    /// What the server said at `failed_at`, to this agent or to another.
    pub message: String,
}

impl Account {
    /// Finds or creates the account.
    pub fn named(name: AccountName) -> Self {
        let account = ledger::find_or_insert(name.key());
        account.0.name.get_or_init(|| name);
        account
    }

    /// Records the value that the credential's source has just returned.
    pub fn observe(&self, latest: impl Credential) {
        self.0.usage.lock().used_at = Some(now());
        self.0.state.lock().observe(AnyCredential(Arc::new(latest)));
    }

    /// Logs in with `latest`, or else with the credential's previous value. `send` makes one
    /// attempt, and returns its result and its outcome, which is `None` if the server gave none.
    ///
    /// # Errors
    ///
    /// Fails while logins are suspended.
    pub async fn log_in<C, T, F>(
        &self,
        latest: C,
        route: Route,
        send: impl Fn(C) -> F,
    ) -> Result<T, LoginSuspended>
    where
        C: Credential + Clone,
        F: Future<Output = (T, Option<Outcome>)>,
    {
        self.observe(latest.clone());
        let login = Login {
            route,
            is_request: false,
        };
        let mut attempt = self.begin(login, &latest).await?;

        loop {
            let (result, outcome) = send(attempt.credential().clone()).await;
            let is_rejected = matches!(outcome, Some(Outcome::Failed(..) | Outcome::Denied));
            if let Some(outcome) = outcome {
                attempt.record(outcome);
            }
            if !is_rejected || !attempt.fall_back() {
                return Ok(result);
            }
        }
    }

    /// Waits for this login's turn, and chooses the value to send. `observed` is a value that has
    /// been passed to [`Self::observe`].
    ///
    /// # Errors
    ///
    /// Fails while logins are suspended.
    pub async fn begin<C: Credential + Clone>(
        &self,
        login: Login,
        observed: &C,
    ) -> Result<LoginAttempt<C>, LoginSuspended> {
        self.begin_with(login, observed, Pacing::Repeatable).await
    }

    /// Like [`Self::begin`], for an attempt with other needs.
    ///
    /// # Errors
    ///
    /// Fails while logins are suspended.
    pub async fn begin_with<C: Credential + Clone>(
        &self,
        login: Login,
        observed: &C,
        pacing: Pacing,
    ) -> Result<LoginAttempt<C>, LoginSuspended> {
        self.check(login).await?;

        let turn = self.wait_for_turn(login, pacing).await;
        let claim = match turn {
            Some(_) => self.claim_trial(login).await,
            None => None,
        };

        match self.decide(login) {
            Decision::Suspended { until } => return Err(self.refuse(login, until)),
            // The pause allows one attempt, which someone else is making.
            Decision::Trial(Trial::Scheduled)
                if claim.is_none() && self.0.state.lock().is_claimed(now()) =>
            {
                return Err(self.refuse(login, now() + TIMEOUTS.turn));
            }
            Decision::Send | Decision::Trial(_) => {}
        }

        Ok(self.start(login, observed, pacing, claim, turn))
    }

    /// Starts an attempt without regard to a pause, because a check has just confirmed the
    /// credential.
    pub fn begin_at_once<C: Credential + Clone>(
        &self,
        login: Login,
        observed: &C,
        pacing: Pacing,
    ) -> LoginAttempt<C> {
        self.start(login, observed, pacing, None, None)
    }

    fn start<C: Credential + Clone>(
        &self,
        login: Login,
        observed: &C,
        pacing: Pacing,
        claim: Option<HeldClaim>,
        turn: Option<OwnedMutexGuard<()>>,
    ) -> LoginAttempt<C> {
        let can_repeat = pacing != Pacing::Unrepeatable;
        let attempt = self.0.state.lock().start(
            login,
            || AnyCredential(Arc::new(observed.clone())),
            can_repeat,
            now(),
        );

        LoginAttempt {
            credential: downcast(&attempt.value).unwrap_or(observed).clone(),
            account: self.clone(),
            attempt,
            has_fallen_back: false,
            counts_failure: true,
            claim,
            _turn: turn,
        }
    }

    /// Checks whether [`Self::begin`] is likely to succeed, without taking a turn.
    ///
    /// # Errors
    ///
    /// Fails while logins are suspended.
    pub async fn check(&self, login: Login) -> Result<(), LoginSuspended> {
        if !self.is_suspended(login) {
            return Ok(());
        }

        self.0.state.lock().count_slow_requests(now());
        // Another agent may have succeeded, which agents do not announce every time.
        self.exchange_reports().await;
        match self.decide(login) {
            Decision::Suspended { until } => Err(self.refuse(login, until)),
            Decision::Send | Decision::Trial(_) => Ok(()),
        }
    }

    /// See [`CredentialState::awaits_check`].
    pub fn awaits_check(&self, route: Route) -> bool {
        self.0.state.lock().awaits_check(route, now())
    }

    /// Returns whether this process has had any answer but a rejection, and no failure since.
    pub fn is_working(&self, login: Login) -> bool {
        self.decide(login) == Decision::Send
    }

    /// Returns whether logins are suspended, as far as this agent has heard.
    pub fn is_suspended(&self, login: Login) -> bool {
        matches!(self.decide(login), Decision::Suspended { .. })
    }

    /// Allows one attempt at an operator's request, if logins are suspended. Returns whether they
    /// are. Of the agents that get the same `id`, only one fails.
    pub fn request_attempt(&self, id: u64) -> bool {
        self.0.state.lock().request_attempt(id, now())
    }

    fn decide(&self, login: Login) -> Decision {
        self.0.state.lock().decide(login, now())
    }

    /// Waits for the attempt in progress in this process, if its outcome could stop this one.
    async fn wait_for_turn(&self, login: Login, pacing: Pacing) -> Option<OwnedMutexGuard<()>> {
        let lock = self.0.turn.clone();
        if pacing == Pacing::OneAtATime {
            return Some(lock.lock_owned().await);
        }

        let time_limit = self.turn_time_limit(login)?;
        let turn = timeout_at(Instant::now() + time_limit, lock.lock_owned()).await;

        // The attempt ahead may have succeeded, and then those behind it need not wait.
        let needs_turn = self.turn_time_limit(login).is_some();
        if needs_turn { turn.ok() } else { None }
    }

    /// Returns how long an attempt waits for its turn, or `None` if it needs none.
    fn turn_time_limit(&self, login: Login) -> Option<Duration> {
        let state = self.0.state.lock();
        match state.decide(login, now()) {
            Decision::Send => {}
            // A server may delay its rejections, and a whole pool must not follow meanwhile.
            Decision::Trial(_) if !login.is_request && state.is_suspect() => {
                return Some(TIMEOUTS.suspect_turn);
            }
            Decision::Trial(_) | Decision::Suspended { .. } => return Some(TIMEOUTS.turn),
        }

        // Unlike a login, a request can take any time.
        if login.is_request || state.lockout() == Lockout::None {
            return None;
        }

        // The server's password is about to change, which would fail every login in flight.
        if state.is_rotating() {
            return Some(TIMEOUTS.turn);
        }

        // After a quiet period, the server's password may have changed.
        if state.was_answered_since(now() - TIMEOUTS.success_ttl) {
            return None;
        }
        Some(TIMEOUTS.working_turn)
    }

    /// Claims the group's next attempt. Returns `None` if the credential is no longer on trial, or
    /// if another agent keeps the claim for too long.
    async fn claim_trial(&self, login: Login) -> Option<HeldClaim> {
        let deadline = Instant::now() + TIMEOUTS.turn;
        loop {
            let changed = self.0.changed.notified();
            if !matches!(self.decide(login), Decision::Trial(_)) {
                return None;
            }

            let ticket = rand::random();
            if self.0.state.lock().claim(login.route, ticket, now()) {
                let claim = HeldClaim {
                    account: self.clone(),
                    ticket,
                };
                self.exchange_reports().await;
                if !self.0.state.lock().is_outbid(ticket, now()) {
                    return Some(claim);
                }
            }

            if Instant::now() >= deadline || timeout_at(deadline, changed).await.is_err() {
                return None;
            }
        }
    }

    /// Returns after an exchange that began after this call.
    async fn exchange_reports(&self) {
        if self
            .name()
            .is_none_or(|it| it.kind == AccountKind::Handshake)
        {
            return;
        }

        let wanted_at = now();
        let mut exchanged_at = self.0.exchanged_at.lock().await;
        if exchanged_at.is_some_and(|at| at > wanted_at) {
            return;
        }

        let started_at = now();
        let report = self.0.state.lock().report(started_at);
        let (reports, max_delay) = ledger::exchange(self.0.key, report).await;
        self.merge(reports, max_delay);
        *exchanged_at = Some(started_at);
    }

    fn announce(&self) {
        self.0.changed.notify_waiters();
        // There is no runtime while the process exits.
        if let Ok(runtime) = Handle::try_current() {
            let account = self.clone();
            runtime.spawn(async move { account.exchange_reports().await });
        }
    }

    fn refuse(&self, login: Login, until: Moment) -> LoginSuspended {
        self.0.usage.lock().refused = Some((login, now()));
        self.suspension(login.route, until)
    }

    fn suspension(&self, route: Route, until: Moment) -> LoginSuspended {
        let (failed_at, kind, message) = match self.0.state.lock().last_failure(route) {
            Some(last) => (last.at, last.kind, last.message.clone()),
            None => (
                now(),
                FailureKind::Login,
                "an earlier login had failed".to_owned(),
            ),
        };
        LoginSuspended {
            until: SystemTime::now() + until.since(now()),
            failed_at: SystemTime::now() - now().since(failed_at),
            kind,
            message,
        }
    }
}

/// How an attempt differs from an ordinary login.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pacing {
    /// It can be made again with the credential's other value.
    Repeatable,
    /// It cannot, like a request with a large body.
    Unrepeatable,
    /// The server locks accounts so soon that even working logins must not overlap. The caller
    /// must limit the wait.
    OneAtATime,
}

/// For the ledger.
impl Account {
    pub(super) fn new(key: AccountKey) -> Self {
        Self(Arc::new(SharedAccount {
            key,
            name: OnceLock::new(),
            state: Mutex::default(),
            usage: Mutex::default(),
            turn: Arc::default(),
            exchanged_at: AsyncMutex::new(None),
            changed: Notify::new(),
        }))
    }

    pub(super) fn name(&self) -> Option<&AccountName> {
        self.0.name.get()
    }

    pub(super) fn used_at(&self) -> Option<Moment> {
        self.0.usage.lock().used_at
    }

    /// Takes in other agents' reports, and returns this agent's.
    pub(super) fn merge(
        &self,
        reports: impl IntoIterator<Item = (AgentId, LoginReport)>,
        max_delay: Duration,
    ) -> LoginReport {
        let mut state = self.0.state.lock();
        for (peer, report) in reports {
            if state.merge(peer, report, max_delay, now()) {
                ledger::CHANGED.notify_one();
            }
        }
        state.count_slow_requests(now());

        self.0.changed.notify_waiters();
        state.report(now())
    }

    pub(super) fn to_stored(&self) -> Option<(AccountKey, CredentialState<AnyCredential>)> {
        let state = self.0.state.lock();
        if !state.has_record() {
            return None;
        }
        Some((self.0.key, state.clone()))
    }

    pub(super) fn restore(&self, state: CredentialState<AnyCredential>) {
        *self.0.state.lock() = state;
        self.0.usage.lock().used_at = Some(Moment::EARLIEST);
    }

    pub(super) fn forget_values(&self) {
        self.0.state.lock().forget_values();
    }

    /// An account that nothing uses anymore refuses nothing, so it leaves the status by itself.
    pub(super) fn describe_refusal(&self) -> Option<String> {
        let (login, refused_at) = self.0.usage.lock().refused?;
        if now().since(refused_at) > TIMEOUTS.refusal_ttl {
            return None;
        }

        let Decision::Suspended { until } = self.decide(login) else {
            return None;
        };
        let suspension = self.suspension(login.route, until);
        Some(format!("{}: {suspension}", self.name()?))
    }
}

impl<C: Credential + Clone> LoginAttempt<C> {
    /// Returns the value to send.
    pub const fn credential(&self) -> &C {
        &self.credential
    }

    pub const fn is_request(&self) -> bool {
        self.attempt.login.is_request
    }

    /// Returns whether the credential was in doubt when the attempt began.
    pub const fn is_trial(&self) -> bool {
        self.attempt.trial.is_some()
    }

    /// Keeps a failure of this attempt from counting toward a suspension.
    pub const fn ignore_failure(&mut self) {
        self.counts_failure = false;
    }

    pub fn record(&self, outcome: Outcome) {
        if matches!(outcome, Outcome::Failed(..)) {
            return self.record_failure(outcome);
        }
        if outcome == Outcome::Accepted && self.attempt.is_previous {
            self.report_use_of_previous();
        }

        let mut state = self.account.0.state.lock();
        state.record(&self.attempt, outcome, now(), rand::random());
        drop(state);

        // Routine successes change nothing that a restart needs.
        if self.is_trial() {
            ledger::CHANGED.notify_one();
        }
    }

    fn record_failure(&self, failure: Outcome) {
        if !self.counts_failure {
            return;
        }

        let mut state = self.account.0.state.lock();
        state.record(&self.attempt, failure, now(), rand::random());
        state.count_slow_requests(now());
        drop(state);

        ledger::CHANGED.notify_one();
        self.report_failure();

        // A claim announces the failure when it ends, after any attempt with the other value.
        if self.claim.is_none() {
            self.account.announce();
        }
    }

    /// After a rejection, switches to the credential's other value. Returns `false` if there is
    /// none that may be sent.
    pub fn fall_back(&mut self) -> bool {
        if std::mem::replace(&mut self.has_fallen_back, true) {
            return false;
        }

        let other = self.account.0.state.lock().fall_back(&self.attempt, now());
        let Some(other) = other else {
            return false;
        };
        let Some(credential) = downcast::<C>(&other.value) else {
            return false;
        };

        self.credential = credential.clone();
        self.attempt = other;
        true
    }

    fn report_use_of_previous(&self) {
        self.credential.report_use_as_previous();
        if self.has_fallen_back
            && let Some(account) = self.account.name()
        {
            crate::sampled!(warn, %account, "new secret rejected, using its previous value");
        }
    }

    fn report_failure(&self) {
        let login = self.attempt.login;
        if let Decision::Suspended { until } = self.account.decide(login)
            && let Some(account) = self.account.name()
        {
            let error = self.account.refuse(login, until);
            crate::sampled!(warn, %account, %error, "logins suspended");
        }
    }
}

impl<C> Drop for LoginAttempt<C> {
    fn drop(&mut self) {
        self.account.0.state.lock().end(&self.attempt);
    }
}

impl Drop for HeldClaim {
    fn drop(&mut self) {
        self.account.0.state.lock().release_claim(self.ticket);
        self.account.announce();
    }
}

fn downcast<C: Credential>(value: &AnyCredential) -> Option<&C> {
    let any: &dyn Any = &*value.0;
    any.downcast_ref()
}
