//! Implements dav-server's lock system interface on top of the lock table.

use std::time::{Duration, SystemTime};

use dav_server::{
    davpath::DavPath,
    ls::{DavLock, DavLockSystem, LsFuture},
};
use xmltree::Element;

use super::{
    LockError, MAX_OWNER_SIZE, RequestLocks, WriteKind, normalized_components,
    storage::{self, unix_seconds},
    table::{LockTable, MAX_LOCK_TIMEOUT_S, WriteLock},
};

impl DavLockSystem for RequestLocks {
    fn lock(
        &self,
        path: &DavPath,
        _: Option<&str>,
        owner: Option<&Element>,
        lifetime: Option<Duration>,
        is_shared: bool,
        is_deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let lock = WriteLock {
            token: format_token(rand::random()),
            components: normalized_components(path.as_rel_ospath()),
            url: path.as_url_string(),
            caller: self.request.caller.clone(),
            owner: owner.and_then(serialize_owner),
            is_shared,
            is_deep,
            expires_s: lock_expiry_seconds(lifetime),
        };
        let dav_lock = to_dav_lock(&lock, path);

        let dir = self.dir.clone();
        let name = path.as_rel_ospath().to_owned();

        Box::pin(async move {
            let granted = self
                .update_table(move |table: &mut LockTable| {
                    if lock
                        .owner
                        .as_ref()
                        .is_some_and(|owner| owner.len() > MAX_OWNER_SIZE)
                    {
                        return Err(LockError::OwnerTooLarge);
                    }
                    // Locking an unmapped URL creates a file, which a lock on the parent directory
                    // forbids.
                    if table.is_parent_locked_by_others(&lock) && !dir.exists(name) {
                        return Err(LockError::Locked);
                    }
                    table.grant(lock)
                })
                .await;

            if granted.is_ok() {
                Ok(dav_lock)
            } else {
                Err(dav_lock)
            }
        })
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let components = normalized_components(path.as_rel_ospath());
        let request = self.request.clone();
        let token = token.to_owned();
        Box::pin(self.update_table(move |table| {
            table
                .remove_lock(&components, &request.caller, &token)
                .map(drop)
        }))
    }

    fn refresh(
        &self,
        path: &DavPath,
        token: &str,
        lifetime: Option<Duration>,
    ) -> LsFuture<'_, Result<DavLock, ()>> {
        let path = path.clone();
        let request = self.request.clone();
        let token = token.to_owned();
        Box::pin(self.update_table(move |table| {
            let mut lock = table.remove_lock(
                &normalized_components(path.as_rel_ospath()),
                &request.caller,
                &token,
            )?;
            lock.expires_s = lock_expiry_seconds(lifetime);
            let dav_lock = to_dav_lock(&lock, &path);
            table.locks.push(lock);
            Ok(dav_lock)
        }))
    }

    /// Checks the request's lock tokens. With `is_condition`, checks that one of `tokens` belongs
    /// to an existing lock, as the `If` header requires. Otherwise, checks that no lock prevents a
    /// write to `path`.
    ///
    /// dav-server calls that parameter `ignore_principal`, and sets it only to evaluate `If`.
    fn check(
        &self,
        path: &DavPath,
        _: Option<&str>,
        is_condition: bool,
        is_deep: bool,
        tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        let path = path.clone();
        let tokens = tokens.to_vec();
        Box::pin(async move {
            let is_ok = if is_condition {
                let table = self.load_table_once().await;
                table.is_some_and(|table| {
                    table.locks.iter().any(|lock| tokens.contains(&lock.token))
                })
            } else {
                self.request.tokens.get_or_init(|| tokens);
                let change = if is_deep {
                    WriteKind::Entry
                } else {
                    WriteKind::Content
                };
                self.is_write_allowed(path.as_rel_ospath().to_owned(), change)
                    .await
            };

            // dav-server does not use the conflicting lock, so a placeholder is enough.
            if is_ok {
                Ok(())
            } else {
                Err(to_dav_lock(&WriteLock::default(), &path))
            }
        })
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        let components = normalized_components(path.as_rel_ospath());
        let path = path.clone();
        Box::pin(async move {
            let Some(table) = self.load_table_once().await else {
                return Vec::new();
            };
            let locks = table.locks.iter().filter(|lock| lock.covers(&components));
            locks.map(|lock| to_dav_lock(lock, &path)).collect()
        })
    }

    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let components = normalized_components(path.as_rel_ospath());

        Box::pin(async move {
            // Do not create a lock table in a folder that has no locks.
            let table = self.load_table_once().await.ok_or(())?;
            if !table
                .locks
                .iter()
                .any(|lock| lock.components.starts_with(&components))
            {
                return Ok(());
            }

            self.update_table(move |table: &mut LockTable| {
                table
                    .locks
                    .retain(|lock| !lock.components.starts_with(&components));
                Ok(())
            })
            .await
        })
    }
}

impl RequestLocks {
    async fn update_table<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut LockTable) -> Result<T, LockError> + Send + 'static,
    ) -> Result<T, ()> {
        self.record_error(storage::update_table(&self.dir, &self.shared, change).await)
            .ok_or(())
    }
}

fn lock_expiry_seconds(lifetime: Option<Duration>) -> u64 {
    unix_seconds()
        + lifetime.map_or(MAX_LOCK_TIMEOUT_S, |lifetime| {
            lifetime.as_secs().clamp(1, MAX_LOCK_TIMEOUT_S)
        })
}

/// Formats a lock token as an `opaquelocktoken` URI (RFC 4918, appendix C).
fn format_token(random: u128) -> String {
    let digits = format!("{random:032x}");
    format!(
        "opaquelocktoken:{}",
        [0..8, 8..12, 12..16, 16..20, 20..32]
            .map(|part| &digits[part])
            .join("-")
    )
}

fn serialize_owner(owner: &Element) -> Option<String> {
    // dav-server gives the element the `D` prefix, but declares it only on the response's root.
    let mut owner = owner.clone();
    owner
        .namespaces
        .get_or_insert_with(xmltree::Namespace::empty)
        .force_put("D", "DAV:");
    let mut text = Vec::new();
    owner.write(&mut text).ok()?;
    String::from_utf8(text).ok()
}

fn to_dav_lock(lock: &WriteLock, request_path: &DavPath) -> DavLock {
    let remaining = Duration::from_secs(lock.expires_s.saturating_sub(unix_seconds()));
    DavLock {
        token: lock.token.clone(),
        path: Box::new(DavPath::new(&lock.url).unwrap_or_else(|_| request_path.clone())),
        principal: None,
        owner: lock
            .owner
            .as_ref()
            .and_then(|owner| Element::parse(owner.as_bytes()).ok())
            .map(Box::new),
        timeout_at: Some(SystemTime::now() + remaining),
        timeout: Some(remaining),
        shared: lock.is_shared,
        deep: lock.is_deep,
    }
}
