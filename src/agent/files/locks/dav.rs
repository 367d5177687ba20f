//! Implements dav-server's lock system interface on top of the lock table.

use std::time::{Duration, SystemTime};

use dav_server::{
    davpath::DavPath,
    ls::{DavLock, DavLockSystem, LsFuture},
};
use xmltree::Element;

use super::{
    Change, LockError, Locks, OWNER_MAX, place,
    storage::{self, now_s},
    table::{LIFE_MAX_S, Lock, Table},
};

impl DavLockSystem for Locks {
    fn lock(
        &self,
        path: &DavPath,
        _: Option<&str>,
        owner: Option<&Element>,
        life: Option<Duration>,
        is_shared: bool,
        is_deep: bool,
    ) -> LsFuture<'_, Result<DavLock, DavLock>> {
        let lock = Lock {
            token: token(rand::random()),
            place: place(path.as_rel_ospath()),
            url: path.as_url_string(),
            caller: self.request.caller.clone(),
            owner: owner.and_then(written),
            is_shared,
            is_deep,
            until_s: end_of(life),
        };
        let told = told(&lock, path);
        let (dir, name) = (self.dir.clone(), path.as_rel_ospath().to_owned());
        let grant = move |table: &mut Table| match &lock.owner {
            Some(owner) if owner.len() > OWNER_MAX => Err(LockError::Owner),
            // Locking an unmapped URL creates a file, which a lock on the parent directory forbids.
            _ if table.is_in_foreign_folder(&lock) && !dir.exists(name) => Err(LockError::Locked),
            _ => table.grant(lock),
        };
        Box::pin(async move { if self.change(grant).await.is_ok() { Ok(told) } else { Err(told) } })
    }

    fn unlock(&self, path: &DavPath, token: &str) -> LsFuture<'_, Result<(), ()>> {
        let (place, request, token) = (place(path.as_rel_ospath()), self.request.clone(), token.to_owned());
        Box::pin(self.change(move |table| table.take(&place, &request.caller, &token).map(drop)))
    }

    fn refresh(
        &self,
        path: &DavPath,
        token: &str,
        life: Option<Duration>,
    ) -> LsFuture<'_, Result<DavLock, ()>> {
        let (path, request, token) = (path.clone(), self.request.clone(), token.to_owned());
        Box::pin(self.change(move |table| {
            let mut lock = table.take(&place(path.as_rel_ospath()), &request.caller, &token)?;
            lock.until_s = end_of(life);
            let told = told(&lock, &path);
            table.locks.push(lock);
            Ok(told)
        }))
    }

    /// dav-server calls this once for each token in the `If` header to evaluate the condition, and then once
    /// to authorize the write.
    fn check(
        &self,
        path: &DavPath,
        _: Option<&str>,
        is_condition: bool,
        is_deep: bool,
        tokens: &[String],
    ) -> LsFuture<'_, Result<(), DavLock>> {
        let (path, tokens) = (path.clone(), tokens.to_vec());
        Box::pin(async move {
            let is_good = if is_condition {
                let has_it = |table: &Table| table.locks.iter().any(|lock| tokens.contains(&lock.token));
                self.table().await.is_some_and(has_it)
            } else {
                self.request.tokens.get_or_init(|| tokens);
                let change = if is_deep { Change::Name } else { Change::Content };
                self.allow(path.as_rel_ospath().to_owned(), change).await
            };
            // dav-server does not use the conflicting lock, so a placeholder is enough.
            if is_good { Ok(()) } else { Err(told(&Lock::default(), &path)) }
        })
    }

    fn discover(&self, path: &DavPath) -> LsFuture<'_, Vec<DavLock>> {
        let (place, path) = (place(path.as_rel_ospath()), path.clone());
        Box::pin(async move {
            let Some(table) = self.table().await else { return Vec::new() };
            table.locks.iter().filter(|lock| lock.covers(&place)).map(|lock| told(lock, &path)).collect()
        })
    }

    fn delete(&self, path: &DavPath) -> LsFuture<'_, Result<(), ()>> {
        let place = place(path.as_rel_ospath());
        let is_gone = move |lock: &Lock| lock.place.starts_with(&place);
        Box::pin(async move {
            // Do not create a lock table in a folder that has no locks.
            if !self.table().await.ok_or(())?.locks.iter().any(&is_gone) {
                return Ok(());
            }
            let forget = move |table: &mut Table| {
                table.locks.retain(|lock| !is_gone(lock));
                Ok(())
            };
            self.change(forget).await
        })
    }
}

impl Locks {
    async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Table) -> Result<T, LockError> + Send + 'static,
    ) -> Result<T, ()> {
        self.note(storage::change(&self.dir, &self.common, change).await).ok_or(())
    }
}

fn end_of(life: Option<Duration>) -> u64 {
    now_s() + life.map_or(LIFE_MAX_S, |life| life.as_secs().clamp(1, LIFE_MAX_S))
}

/// Formats a lock token as an `opaquelocktoken` URI (RFC 4918, appendix C).
fn token(random: u128) -> String {
    let digits = format!("{random:032x}");
    format!("opaquelocktoken:{}", [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-"))
}

fn written(owner: &Element) -> Option<String> {
    // dav-server gives the element the `D` prefix, but declares it only on the response's root.
    let mut owner = owner.clone();
    owner.namespaces.get_or_insert_with(xmltree::Namespace::empty).force_put("D", "DAV:");
    let mut text = Vec::new();
    owner.write(&mut text).ok()?;
    String::from_utf8(text).ok()
}

fn told(lock: &Lock, asked: &DavPath) -> DavLock {
    let left = Duration::from_secs(lock.until_s.saturating_sub(now_s()));
    DavLock {
        token: lock.token.clone(),
        path: Box::new(DavPath::new(&lock.url).unwrap_or_else(|_| asked.clone())),
        principal: None,
        owner: lock.owner.as_ref().and_then(|owner| Element::parse(owner.as_bytes()).ok()).map(Box::new),
        timeout_at: Some(SystemTime::now() + left),
        timeout: Some(left),
        shared: lock.is_shared,
        deep: lock.is_deep,
    }
}
