//! The cached state of one Vault path, and the rules for when to read it again.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    client::Answer,
    lease::{Due, Life},
};
use crate::{
    config::VaultPlace,
    release::SecretValue,
    source::{SourceError, clean},
};

/// Interval at which a static secret is read again.
const AGAIN: Duration = Duration::from_secs(60);
/// Minimum interval between reads of a static secret after a rejected login, which callers can cause at any
/// time.
const REFUSED_RESTS: Duration = Duration::from_secs(5);
/// Minimum interval between replacements of dynamic credentials after a rejected login. It doubles each time,
/// up to about an hour.
const USER_RESTS: Duration = Duration::from_secs(60);
/// Delay before retrying a failed request.
const FAILED_RESTS: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Known {
    found: Option<Found>,
    /// The error of the last request, if it failed.
    trouble: Option<String>,
    read: Option<Instant>,
    failed: Option<Instant>,
    /// Number of consecutive reads caused by rejected logins.
    doubts: u32,
}

struct Found {
    fields: BTreeMap<String, Zeroizing<String>>,
    lease: Option<Lease>,
}

#[derive(Clone)]
pub(super) struct Lease {
    pub(super) id: Arc<str>,
    /// The generation of the token that owns the lease. The lease ends with that token.
    token: u64,
    pub(super) life: Life,
}

/// What prompted a check for due work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Who {
    /// A login needs the secret. `refresh` is set if the target rejected the cached value.
    Login { again: bool },
    /// The periodic maintenance task, with the generation of the current token.
    Upkeep { token: Option<u64> },
}

impl Known {
    /// Returns the action that is due now. Callers cannot make actions due more often than the rate limits
    /// allow.
    pub(super) fn due(&self, who: Who, now: Instant) -> Due {
        let since = |then: Option<Instant>| then.map_or(Duration::MAX, |then| now.duration_since(then));
        if since(self.failed) < FAILED_RESTS {
            return Due::Nothing;
        }
        let after = |rest: Duration| if since(self.read) < rest { Due::Nothing } else { Due::Another };
        match (&self.found, who) {
            (None, Who::Login { .. }) => Due::Another,
            (None, Who::Upkeep { .. }) | (Some(_), Who::Login { again: false }) => Due::Nothing,
            (Some(Found { lease: None, .. }), Who::Login { again: true }) => after(REFUSED_RESTS),
            (Some(Found { lease: None, .. }), Who::Upkeep { .. }) => after(AGAIN),
            (Some(_), Who::Login { again: true }) => after(USER_RESTS * 2_u32.pow(self.doubts.min(6))),
            (Some(Found { lease: Some(lease), .. }), Who::Upkeep { token }) => {
                if token == Some(lease.token) {
                    lease.life.due(now)
                } else {
                    Due::Another
                }
            }
        }
    }

    /// Stores a successful response. Returns whether the previous request had failed.
    pub(super) fn learn(&mut self, answer: Answer, token: u64, who: Who, now: Instant) -> bool {
        let Answer { lease_id, lease_duration, renewable, data, .. } = answer;
        let life = Life::new(lease_duration, renewable, now);
        let lease = (!lease_id.is_empty()).then(|| Lease { id: lease_id.into(), token, life });
        self.doubts = if who == (Who::Login { again: true }) { self.doubts + 1 } else { 0 };
        self.found = Some(Found { fields: fields(data.unwrap_or_default()), lease });
        (self.failed, self.read) = (None, Some(now));
        self.trouble.take().is_some()
    }

    /// Records a failed request. Returns whether the error differs from the previous one, and so should be
    /// logged.
    pub(super) fn fail(&mut self, why: String, now: Instant) -> bool {
        self.failed = Some(now);
        self.trouble.replace(why.clone()) != Some(why)
    }

    pub(super) fn renewed(&mut self, seconds: u64, now: Instant) {
        if let Some(lease) = self.found.as_mut().and_then(|found| found.lease.as_mut()) {
            lease.life.renewed(seconds, now);
            (self.trouble, self.failed, self.doubts) = (None, None, 0);
        }
    }

    pub(super) fn lease(&self) -> Option<Lease> {
        self.found.as_ref()?.lease.clone()
    }

    /// Returns the referenced field of the cached secret.
    pub(super) fn secret(&self, place: &VaultPlace) -> Result<SecretValue, SourceError> {
        let unknown = || self.trouble.clone().map_or(SourceError::Timeout, SourceError::VaultRequest);
        let Found { fields, lease } = self.found.as_ref().ok_or_else(unknown)?;
        let field = field_name(place);
        let value = fields.get(field).ok_or_else(|| SourceError::FieldNotFound(field.to_owned()))?;
        let secret = SecretValue::from(clean(value.as_bytes().to_vec())?);
        // A dynamic credential always includes its username, which no resource can know in advance.
        let is_account = place.field.is_none() || lease.is_some();
        Ok(match fields.get("username").filter(|_| is_account) {
            Some(user) => secret.of_user(user),
            None => secret,
        })
    }

    /// Checks that the secret is readable. The error may list the secret's field names, which are part of its
    /// content, so it must not be logged or sent to the gateway.
    pub(super) fn diagnose(&self, place: &VaultPlace) -> Result<(), SourceError> {
        self.secret(place).map(drop).map_err(|error| match &self.found {
            Some(Found { fields, .. }) if !fields.contains_key(field_name(place)) => {
                let available = fields.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                SourceError::FieldNotFoundAmong { field: field_name(place).to_owned(), available }
            }
            _ => error,
        })
    }
}

fn field_name(place: &VaultPlace) -> &str {
    place.field.as_deref().unwrap_or("password")
}

/// Extracts a secret's fields. Version 2 of the KV engine nests them under `data`, next to `metadata`.
fn fields(mut data: BTreeMap<String, Value>) -> BTreeMap<String, Zeroizing<String>> {
    let is_versioned = data.len() == 2 && data.get("metadata").is_some_and(Value::is_object);
    let inner = if is_versioned { data.remove("data") } else { None };
    let entries: Vec<_> = match inner {
        Some(Value::Object(inner)) => inner.into_iter().collect(),
        _ => data.into_iter().collect(),
    };
    let text = |value| match value {
        Value::String(text) => text,
        other => other.to_string(),
    };
    entries.into_iter().map(|(name, value)| (name, Zeroizing::new(text(value)))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LOGIN: Who = Who::Login { again: false };
    const AGAIN_LOGIN: Who = Who::Login { again: true };

    fn known(answer: Value, now: Instant) -> Known {
        let mut known = Known::default();
        known.learn(serde_json::from_value(answer).unwrap(), 1, LOGIN, now);
        known
    }

    fn read(known: &Known, place: &str) -> Result<(String, Option<String>), String> {
        let place = place.parse::<VaultPlace>().map_err(|error| error.to_string())?;
        let secret = known.secret(&place).map_err(|error| error.to_string())?;
        Ok((String::from_utf8_lossy(&secret).into_owned(), secret.user().map(str::to_owned)))
    }

    #[test]
    fn both_versions_are_read_and_a_field_alone_has_no_user() {
        let now = Instant::now();
        let data = json!({ "username": "app", "password": "hunter2\n", "port": 5432 });
        let old = known(json!({ "lease_id": "", "lease_duration": 2764800, "data": data }), now);
        let new = known(json!({ "data": { "data": data, "metadata": { "version": 3 } } }), now);
        for known in [old, new] {
            assert_eq!(read(&known, "kv/a#password").unwrap(), ("hunter2".into(), None));
            assert_eq!(read(&known, "kv/a").unwrap(), ("hunter2".into(), Some("app".into())));
            assert_eq!(read(&known, "kv/a#port").unwrap().0, "5432");
            assert_eq!(read(&known, "kv/a#pass").unwrap_err(), "field `pass` not found");
            let told = known.diagnose(&"kv/a#pass".parse().unwrap()).unwrap_err().to_string();
            assert_eq!(told, "field `pass` not found (available fields: password, port, username)");
        }
    }

    #[test]
    fn refused_logins_read_a_secret_again_but_make_few_users() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let stored = known(json!({ "data": { "password": "a" } }), begin);
        assert_eq!(
            [stored.due(AGAIN_LOGIN, at(4)), stored.due(AGAIN_LOGIN, at(5))],
            [Due::Nothing, Due::Another]
        );
        let upkeep = Who::Upkeep { token: Some(1) };
        assert_eq!([stored.due(upkeep, at(59)), stored.due(upkeep, at(60))], [Due::Nothing, Due::Another]);

        let lent = json!({ "lease_id": "x", "lease_duration": 86_400, "renewable": true, "data": { "username": "v" } });
        let mut lent_now = known(lent.clone(), begin);
        let users = (0..3_600).filter(|second| {
            let is_due = lent_now.due(AGAIN_LOGIN, at(*second)) == Due::Another;
            if is_due {
                lent_now.learn(serde_json::from_value(lent.clone()).unwrap(), 1, AGAIN_LOGIN, at(*second));
            }
            is_due
        });
        assert_eq!(users.count(), 5, "users created in one hour");
        assert_eq!(lent_now.due(LOGIN, at(9_999)), Due::Nothing);
        assert_eq!(
            lent_now.due(Who::Upkeep { token: Some(2) }, at(3_600)),
            Due::Another,
            "a new token needs a new lease"
        );
    }

    #[test]
    fn a_failure_rests_and_leaves_the_last_value() {
        let begin = Instant::now();
        let mut known = known(json!({ "data": { "password": "a" } }), begin);
        let later = begin + AGAIN;
        assert!(known.fail("sealed".into(), later) && !known.fail("sealed".into(), later));
        assert_eq!(known.due(AGAIN_LOGIN, later), Due::Nothing);
        assert_eq!(known.due(AGAIN_LOGIN, later + FAILED_RESTS), Due::Another);
        assert_eq!(read(&known, "kv/a#password").unwrap().0, "a");
        let mut never = Known::default();
        never.fail("sealed".into(), begin);
        assert_eq!(read(&never, "kv/a#password").unwrap_err(), "sealed");
    }
}
