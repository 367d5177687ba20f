//! Plans the users of the admin API that a document declares.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{ChangeAction, ObjectKind};
use warren_core::id::UserId;
use warren_identity::bearer_secret::hash_secret;
use warren_store::{Creator, OwnedKey, Scope, UserRecord, UserToken};

use super::{Draft, Operation, Planner, TOKEN_IN_USE, change, deletion, diff_lines, sections};
use crate::{
    document::{DeclaredUser, qualify_group},
    rules::describe_expiry,
};

/// The gateway sets up this user itself, and it is the way back in after a mistake in the file.
const FIRST_ADMIN: &str = "admin";
const IS_OWN_USER: &str = "a setup file cannot change or delete the user who applies it";

impl Planner<'_> {
    pub(super) fn plan_users(&self, draft: &mut Draft<'_>, users: &[DeclaredUser]) {
        let existing = &self.current.users;
        let current: BTreeMap<_, _> = existing
            .iter()
            .map(|user| (UserIdentity::of(user), user))
            .collect();
        let holders: BTreeMap<_, _> = existing
            .iter()
            .map(|user| (user.token.hash, UserIdentity::of(user)))
            .collect();
        // A deleted caller's token is revoked, so it cannot pass to a user.
        let caller_tokens: BTreeSet<_> = self
            .current
            .callers
            .iter()
            .map(|caller| caller.token_hash)
            .collect();

        let mut seen = BTreeSet::new();
        for declared in users {
            // A declaration that has a conflict must not get its user deleted.
            let path = &declared.path;
            if let Some(holder) = holders.get(&hash_secret(&declared.token)) {
                draft.ownership.keep(OwnedKey::object(current[holder].id));
            }

            let Some(user) = self.build_user(draft, declared) else {
                continue;
            };
            let identity = UserIdentity::of(&user);
            let existing = current.get(&identity).copied();
            if let Some(existing) = existing {
                draft.ownership.keep(OwnedKey::object(existing.id));
            }

            if !seen.insert(identity.clone()) {
                self.problems.report(path, "the user is declared twice");
            } else if user.label() == FIRST_ADMIN {
                self.problems.report(
                    path,
                    "the first admin cannot be declared; choose another name",
                );
            } else if caller_tokens.contains(&user.token.hash) {
                self.conflicts.report(format!("{path}.token"), TOKEN_IN_USE);
            } else if holders
                .get(&user.token.hash)
                .is_some_and(|holder| *holder != identity)
            {
                let message = "another user has this token; a user with a new name or scope needs a new token";
                self.conflicts.report(format!("{path}.token"), message);
            } else {
                self.plan_user(draft, path, existing, user);
            }
        }

        self.plan_undeclared_users(draft);
    }

    fn plan_undeclared_users(&self, draft: &mut Draft<'_>) {
        for user in &self.current.users {
            if !draft.ownership.has_left(&OwnedKey::object(user.id)) {
                continue;
            }
            if user.id == self.user.id {
                self.problems.report("users", IS_OWN_USER);
            }

            let changes = vec![deletion(ObjectKind::User, user.label())];
            self.add_step(draft, "users", Operation::DeleteUser(user.clone()), changes);
        }
    }

    /// Returns `declared` as a new user, or `None` after an error.
    fn build_user(&self, draft: &mut Draft<'_>, declared: &DeclaredUser) -> Option<UserRecord> {
        let customer = self.resolve_customer(draft, &declared.path, &declared.name)?;
        let mut scope = customer.map_or(Scope::All, Scope::Customer);

        // A user without a customer in its name can still get one from its group.
        let owner = match (&scope, &declared.group) {
            (Scope::All, Some(group)) => draft.section_of_label(group),
            _ => sections::of_scope(&scope),
        };
        self.conflicts.place(&declared.path, owner);

        if let Some(group) = &declared.group {
            let label = qualify_group(scope.label(), group);
            let group = draft.group(&label).map(|group| &group.record);
            let Some(group) = group.filter(|group| scope.contains_group(group)) else {
                let path = format!("{}.group", declared.path);
                self.conflicts
                    .report(path, format!("group `{label}` not found"));
                return None;
            };
            scope = Scope::from(group);
        }

        Some(UserRecord {
            id: UserId::from_random(rand::random()),
            name: declared.name.name.clone(),
            sso_name: None,
            role: declared.role,
            scope,
            created_s: self.now_s,
            token: UserToken {
                hash: hash_secret(&declared.token),
                created_s: self.now_s,
                expires_s: declared.expires_s,
            },
            previous_token: None,
            creator: Some(Creator::from(self.user)),
        })
    }

    fn plan_user(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        existing: Option<&UserRecord>,
        mut user: UserRecord,
    ) {
        user.id = existing.map_or(user.id, |old| old.id);
        draft.ownership.declare(path, OwnedKey::object(user.id));

        let before = existing.map(describe_access);
        let after = Some(describe_access(&user));
        let mut diff = if before == after {
            Vec::new()
        } else {
            diff_lines(before, after)
        };

        let is_new_token = existing.is_none_or(|old| old.token.hash != user.token.hash);
        let takes_new_token = is_new_token && self.check_new_token(draft, path, user.token.hash);
        match existing {
            _ if takes_new_token => diff.push("+ new token".to_owned()),
            // The token is unchanged or was rejected, so the user keeps the current one.
            Some(old) => {
                user.token.hash = old.token.hash;
                user.token.created_s = old.token.created_s;
            }
            // A user cannot be created without a token.
            None => return,
        }

        draft.token_hashes.insert(user.token.hash);
        if diff.is_empty() {
            return;
        }

        self.check_user_change(path, existing, &user);

        let label = user.label();
        let is_narrower = existing.is_some_and(|old| sections::narrows_user(old, &user));
        let (action, operation) = match existing {
            Some(_) => (ChangeAction::Update, Operation::UpdateUser(user)),
            None => (ChangeAction::Create, Operation::CreateUser(user)),
        };
        let changes = vec![change(action, ObjectKind::User, label, diff)];
        if is_narrower {
            self.add_removal(draft, path, operation, changes);
        } else {
            self.add_step(draft, path, operation, changes);
        }
    }

    /// Reports the reasons why the applying user may not create `user`, or change `existing` to it.
    fn check_user_change(&self, path: &str, existing: Option<&UserRecord>, user: &UserRecord) {
        if user.id == self.user.id {
            self.problems.report(path, IS_OWN_USER);
        }
        if existing.is_some_and(|old| old.sso_name.is_some()) {
            self.conflicts
                .report(path, "a user who signs in with SSO has this name");
        }

        // Temporary access must not be able to make itself permanent.
        if let Some(limit_s) = self.current.own_expiry_s
            && user.token.expires_s.is_none_or(|at_s| at_s > limit_s)
        {
            let message = format!(
                "the token must not outlive your own access, which {}",
                describe_expiry(Some(limit_s))
            );
            self.problems.report(format!("{path}.expires_at"), message);
        }
    }
}

/// What matches a declared user with an existing one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct UserIdentity {
    /// A customer and a group without one can have the same name, so `scope` alone is ambiguous.
    is_in_group: bool,
    scope: Option<String>,
    name: String,
}

impl UserIdentity {
    fn of(user: &UserRecord) -> Self {
        Self {
            is_in_group: matches!(user.scope, Scope::Group(_)),
            scope: user.scope.label(),
            name: user.name.to_string(),
        }
    }
}

fn describe_access(user: &UserRecord) -> String {
    format!(
        "role {}, {}",
        user.role,
        describe_expiry(user.token.expires_s)
    )
}
