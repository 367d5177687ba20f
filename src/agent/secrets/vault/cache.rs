//! The cached state of one Vault path, and the rules for when to read it again.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_core::message_formatting::display_duration;
use zeroize::Zeroizing;

use super::{
    client::VaultResponse,
    renewal_schedule::{DueAction, LeaseTtl},
};
use crate::{
    command_cache::Freshness,
    config::VaultSecretRef,
    local_sources::{SourceError, trim_and_validate},
    release::SecretValue,
    timeouts::VaultTimeouts,
};

#[derive(Default)]
pub(super) struct PathCache {
    cached: Option<CachedSecret>,
    /// The error of the last request, if it failed.
    last_error: Option<String>,
    read_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// Number of consecutive reads from Vault that happened because a target rejected the secret.
    forced_refreshes: u32,
    timeouts: VaultTimeouts,
}

struct CachedSecret {
    fields: BTreeMap<String, Zeroizing<String>>,
    lease: Option<VaultLease>,
}

#[derive(Clone)]
pub(super) struct VaultLease {
    pub(super) id: Arc<str>,
    /// The generation of the token that owns the lease. The lease ends with that token.
    token_generation: u64,
    pub(super) ttl: LeaseTtl,
}

/// The reason for checking whether a cached secret must be renewed or read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefreshTrigger {
    /// A login needs the secret.
    Login(Freshness),
    /// The periodic maintenance task, with the generation of the current token.
    Maintenance { token: Option<u64> },
}

impl PathCache {
    /// Returns whether the cached secret must be renewed, replaced or left alone at `now`, subject
    /// to the rate limits.
    pub(super) fn due_action(&self, trigger: RefreshTrigger, now: Instant) -> DueAction {
        if self
            .failed_at
            .is_some_and(|at| now.duration_since(at) < self.timeouts.retry_delay)
        {
            return DueAction::Wait;
        }

        match (&self.cached, trigger) {
            (None, RefreshTrigger::Login(_)) => DueAction::Replace,
            (None, RefreshTrigger::Maintenance { .. })
            | (Some(_), RefreshTrigger::Login(Freshness::Cached)) => DueAction::Wait,
            (
                Some(CachedSecret { lease: None, .. }),
                RefreshTrigger::Login(Freshness::Refreshed),
            ) => {
                let interval = if self.forced_refreshes == 0 {
                    Duration::ZERO
                } else {
                    self.timeouts.min_refresh_interval
                };
                self.replace_after(interval, now)
            }
            (Some(CachedSecret { lease: None, .. }), RefreshTrigger::Maintenance { .. }) => {
                self.replace_after(self.timeouts.refresh_interval, now)
            }
            (Some(_), RefreshTrigger::Login(Freshness::Refreshed)) => {
                let backoff = 2_u32.pow(self.forced_refreshes.min(8));
                self.replace_after(self.timeouts.min_dynamic_refresh_interval * backoff, now)
            }
            (
                Some(CachedSecret {
                    lease: Some(lease), ..
                }),
                RefreshTrigger::Maintenance { token },
            ) => {
                if token == Some(lease.token_generation) {
                    lease.ttl.due_action(now)
                } else {
                    DueAction::Replace
                }
            }
        }
    }

    /// Calls for a new read, unless the last one is less than `interval` ago.
    fn replace_after(&self, interval: Duration, now: Instant) -> DueAction {
        match self.read_at {
            Some(at) if now.duration_since(at) < interval => DueAction::Wait,
            _ => DueAction::Replace,
        }
    }

    /// Stores a successful response. Returns whether the previous request had failed.
    pub(super) fn record_response(
        &mut self,
        response: VaultResponse,
        token_generation: u64,
        trigger: RefreshTrigger,
        now: Instant,
    ) -> bool {
        let VaultResponse {
            lease_id,
            lease_duration,
            renewable,
            data,
            ..
        } = response;
        let ttl = LeaseTtl::new(lease_duration, renewable, now);
        let lease = (!lease_id.is_empty()).then(|| VaultLease {
            id: lease_id.into(),
            token_generation,
            ttl,
        });

        self.forced_refreshes = if trigger == RefreshTrigger::Login(Freshness::Refreshed) {
            self.forced_refreshes + 1
        } else {
            0
        };
        self.cached = Some(CachedSecret {
            fields: extract_fields(data.unwrap_or_default()),
            lease,
        });
        self.failed_at = None;
        self.read_at = Some(now);
        self.last_error.take().is_some()
    }

    /// Records a failed request. Returns whether the error differs from the previous one, and so
    /// should be logged.
    pub(super) fn record_failure(&mut self, message: String, now: Instant) -> bool {
        self.failed_at = Some(now);
        self.last_error.replace(message.clone()) != Some(message)
    }

    pub(super) fn record_renewal(&mut self, seconds: u64, now: Instant) {
        if let Some(lease) = self
            .cached
            .as_mut()
            .and_then(|cached| cached.lease.as_mut())
        {
            lease.ttl.record_renewal(seconds, now);
            self.last_error = None;
            self.failed_at = None;
            self.forced_refreshes = 0;
        }
    }

    pub(super) fn lease(&self) -> Option<VaultLease> {
        self.cached.as_ref()?.lease.clone()
    }

    /// Returns the referenced field of the cached secret, for a lookup that began at `started`.
    pub(super) fn secret_value(
        &self,
        reference: &VaultSecretRef,
        started: Instant,
    ) -> Result<SecretValue, SourceError> {
        let Some(CachedSecret { fields, lease }) = &self.cached else {
            return Err(self.describe_failure(started));
        };
        let field = field_name(reference);
        let value = fields
            .get(field)
            .ok_or_else(|| SourceError::FieldNotFound(field.to_owned()))?;
        let secret = SecretValue::from(trim_and_validate(value.as_bytes().to_vec())?);
        // A dynamic credential always includes its username, which no resource can know in advance.
        let is_account = reference.field.is_none() || lease.is_some();
        match fields.get("username") {
            Some(user) if is_account => Ok(secret.with_user(user)),
            _ => Ok(secret),
        }
    }

    /// Returns why nothing is cached, for a lookup that began at `started`.
    fn describe_failure(&self, started: Instant) -> SourceError {
        let (Some(error), Some(failed_at)) = (&self.last_error, self.failed_at) else {
            return SourceError::Timeout;
        };
        if failed_at >= started {
            return SourceError::VaultRequest(error.clone());
        }

        // Vault may have been repaired since, so this must not read like its current answer.
        SourceError::VaultRequest(format!(
            "{error} (from a request {} ago; the agent waits {} between attempts)",
            display_duration(started - failed_at),
            display_duration(self.timeouts.retry_delay),
        ))
    }

    /// Checks that the secret is readable. The error may list the secret's field names, which are
    /// part of its content, so it must not be logged or sent to the gateway.
    pub(super) fn check_readable_listing_fields(
        &self,
        reference: &VaultSecretRef,
        started: Instant,
    ) -> Result<(), SourceError> {
        self.secret_value(reference, started)
            .map(drop)
            .map_err(|error| match &self.cached {
                Some(CachedSecret { fields, .. })
                    if !fields.contains_key(field_name(reference)) =>
                {
                    let available = fields
                        .keys()
                        .map(String::as_str)
                        .collect::<Vec<_>>()
                        .join(", ");
                    SourceError::FieldNotFoundAmong {
                        field: field_name(reference).to_owned(),
                        available,
                    }
                }
                _ => error,
            })
    }
}

fn field_name(reference: &VaultSecretRef) -> &str {
    reference.field.as_deref().unwrap_or("password")
}

/// Extracts a secret's fields. Version 2 of the KV engine nests them under `data`, next to
/// `metadata`.
fn extract_fields(mut data: BTreeMap<String, Value>) -> BTreeMap<String, Zeroizing<String>> {
    let is_versioned = data.len() == 2 && data.get("metadata").is_some_and(Value::is_object);
    let inner = if is_versioned {
        data.remove("data")
    } else {
        None
    };
    let entries: Vec<_> = match inner {
        Some(Value::Object(inner)) => inner.into_iter().collect(),
        _ => data.into_iter().collect(),
    };

    entries
        .into_iter()
        .filter_map(|(name, value)| Some((name, Zeroizing::new(field_text(value)?))))
        .collect()
}

/// Returns the text of a field, or `None` if it cannot serve as a secret.
fn field_text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        // `null` is not a password, and parsing has already changed the digits of a number such as
        // 1.10.
        other if other.is_null() || other.is_f64() => None,
        other => Some(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LOGIN: RefreshTrigger = RefreshTrigger::Login(Freshness::Cached);
    const REFRESH_LOGIN: RefreshTrigger = RefreshTrigger::Login(Freshness::Refreshed);

    fn cache_with(response: Value, now: Instant) -> PathCache {
        let mut cache = PathCache::default();
        cache.record_response(serde_json::from_value(response).unwrap(), 1, LOGIN, now);
        cache
    }

    fn read_secret(cache: &PathCache, reference: &str) -> Result<(String, Option<String>), String> {
        let reference = reference
            .parse::<VaultSecretRef>()
            .map_err(|error| error.to_string())?;
        let secret = cache
            .secret_value(&reference, Instant::now())
            .map_err(|error| error.to_string())?;
        Ok((
            String::from_utf8_lossy(&secret).into_owned(),
            secret.user().map(str::to_owned),
        ))
    }

    #[test]
    fn kv_v1_and_v2_fields_are_read() {
        let now = Instant::now();
        let data = json!({ "username": "app", "password": "hunter2\n", "port": 5432 });
        let old = cache_with(
            json!({ "lease_id": "", "lease_duration": 2764800, "data": data }),
            now,
        );
        let new = cache_with(
            json!({ "data": { "data": data, "metadata": { "version": 3 } } }),
            now,
        );
        for cache in [old, new] {
            assert_eq!(
                read_secret(&cache, "kv/a#password").unwrap(),
                ("hunter2".into(), None)
            );
            assert_eq!(
                read_secret(&cache, "kv/a").unwrap(),
                ("hunter2".into(), Some("app".into()))
            );
            assert_eq!(read_secret(&cache, "kv/a#port").unwrap().0, "5432");
            assert_eq!(
                read_secret(&cache, "kv/a#pass").unwrap_err(),
                "field `pass` not found"
            );
            let message = cache
                .check_readable_listing_fields(&"kv/a#pass".parse().unwrap(), now)
                .unwrap_err()
                .to_string();
            assert_eq!(
                message,
                "field `pass` not found (available fields: password, port, username)"
            );
        }
    }

    #[test]
    fn refresh_after_rejected_login_is_rate_limited() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let response = json!({ "data": { "password": "a" } });
        let mut stored = cache_with(response.clone(), begin);
        assert_eq!(
            stored.due_action(REFRESH_LOGIN, begin),
            DueAction::Replace,
            "the first rejection"
        );
        stored.record_response(
            serde_json::from_value(response).unwrap(),
            1,
            REFRESH_LOGIN,
            begin,
        );
        assert_eq!(
            [
                stored.due_action(REFRESH_LOGIN, at(0)),
                stored.due_action(REFRESH_LOGIN, at(1))
            ],
            [DueAction::Wait, DueAction::Replace]
        );
        let maintenance = RefreshTrigger::Maintenance { token: Some(1) };
        assert_eq!(
            [
                stored.due_action(maintenance, at(59)),
                stored.due_action(maintenance, at(60))
            ],
            [DueAction::Wait, DueAction::Replace]
        );

        let dynamic = json!({ "lease_id": "x", "lease_duration": 86_400, "renewable": true, "data": { "username": "v" } });
        let mut dynamic_cache = cache_with(dynamic.clone(), begin);
        let users = (0..3_600).filter(|second| {
            let is_due = dynamic_cache.due_action(REFRESH_LOGIN, at(*second)) == DueAction::Replace;
            if is_due {
                dynamic_cache.record_response(
                    serde_json::from_value(dynamic.clone()).unwrap(),
                    1,
                    REFRESH_LOGIN,
                    at(*second),
                );
            }
            is_due
        });
        assert_eq!(users.count(), 7, "users created in one hour");
        assert_eq!(dynamic_cache.due_action(LOGIN, at(9_999)), DueAction::Wait);
        assert_eq!(
            dynamic_cache.due_action(RefreshTrigger::Maintenance { token: Some(2) }, at(3_600)),
            DueAction::Replace,
            "a new token needs a new lease"
        );
    }

    #[test]
    fn new_dynamic_user_that_the_database_has_lost_is_replaced_after_15_seconds() {
        let begin = Instant::now();
        let cache = cache_with(
            json!({ "lease_id": "x", "data": { "username": "v" } }),
            begin,
        );

        let later = begin + Duration::from_secs(15);
        assert_eq!(cache.due_action(REFRESH_LOGIN, later), DueAction::Replace);
    }

    #[test]
    fn failure_backs_off_and_keeps_cached_value() {
        let begin = Instant::now();
        let mut cache = cache_with(json!({ "data": { "password": "a" } }), begin);
        let later = begin + VaultTimeouts::DEFAULT.refresh_interval;
        assert!(
            cache.record_failure("sealed".into(), later)
                && !cache.record_failure("sealed".into(), later)
        );
        assert_eq!(cache.due_action(REFRESH_LOGIN, later), DueAction::Wait);
        assert_eq!(
            cache.due_action(REFRESH_LOGIN, later + VaultTimeouts::DEFAULT.retry_delay),
            DueAction::Replace
        );
        assert_eq!(read_secret(&cache, "kv/a#password").unwrap().0, "a");
    }

    /// Returns the error of a lookup that begins this long after the start of a failed request.
    fn error_of_lookup_after(delay: Duration) -> String {
        let begin = Instant::now();
        let mut cache = PathCache::default();
        cache.record_failure("sealed".into(), begin + Duration::from_secs(1));

        let result = cache.secret_value(&"kv/a".parse().unwrap(), begin + delay);
        result.map(drop).unwrap_err().to_string()
    }

    #[test]
    fn error_of_the_lookups_own_request_is_unchanged() {
        assert_eq!(error_of_lookup_after(Duration::ZERO), "sealed");
    }

    #[test]
    fn remembered_error_has_its_age() {
        assert_eq!(
            error_of_lookup_after(Duration::from_secs(8)),
            "sealed (from a request 7s ago; the agent waits 10s between attempts)"
        );
    }
}
