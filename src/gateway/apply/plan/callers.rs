//! Plans the changes of callers, their tokens and their grants.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{ChangeAction, ObjectKind};
use warren_core::{
    id::{CallerId, Name},
    settings::config_reader::format_duration,
};
use warren_identity::bearer_secret::hash_secret;
use warren_store::{CallerRecord, Creator, OwnedKey, ResourceGrant, Scope};

use super::{Draft, Operation, Planner, change, deletion, diff_lines, sections};
use crate::{
    conflicts::Section,
    document::{DeclaredCaller, Located, qualify_group},
    patch::resources_of,
    rules::{cap_expiry, describe_expiry},
};

/// What a document does to a caller's token.
#[derive(Debug, Clone, Copy)]
enum TokenChange {
    /// The document declares no token, or one that has been revoked.
    Keep,
    /// The document declares the token that the caller already has.
    Redeclare,
    /// The caller gets the token with this hash.
    New([u8; 32]),
}

impl Planner<'_> {
    pub(super) fn plan_callers(&self, draft: &mut Draft<'_>, declared: &[DeclaredCaller]) {
        let mut callers = Vec::new();
        for caller in declared {
            if let Some(customer) = self.resolve_customer(draft, &caller.path, &caller.name) {
                callers.push((caller, customer.map_or(Scope::All, Scope::Customer)));
            }
        }
        self.plan_undeclared_callers(draft, &callers);

        let mut labels = BTreeSet::new();
        for (caller, scope) in callers {
            // A customer's own user can write both `NAME` and `CUSTOMER/NAME`.
            if !labels.insert((scope.label(), &caller.name.name)) {
                self.problems
                    .report(&caller.path, "the caller is declared twice");
                continue;
            }
            self.plan_caller(draft, caller, scope);
        }
    }

    fn plan_undeclared_callers(
        &self,
        draft: &mut Draft<'_>,
        declared: &[(&DeclaredCaller, Scope)],
    ) {
        let declared_tokens: BTreeMap<_, _> = declared
            .iter()
            .filter(|(caller, _)| caller.expires_s.is_none_or(|at_s| at_s > self.now_s))
            .filter_map(|(caller, _)| Some((hash_secret(caller.token.as_deref()?), &caller.path)))
            .collect();
        let declared: BTreeMap<_, _> = declared
            .iter()
            .map(|(caller, scope)| ((scope.label(), &caller.name.name), scope))
            .collect();

        for caller in &self.current.callers {
            let is_declared =
                declared.get(&(caller.scope.label(), &caller.name)) == Some(&&caller.scope);
            if is_declared || !draft.ownership.owns(&OwnedKey::object(caller.id)) {
                draft.add_caller(caller.clone());
                continue;
            }

            let new_path = declared_tokens.get(&caller.token_hash);
            if let Some(&new_path) = new_path
                && self.current.locked_callers.contains(&caller.id)
            {
                let message = format!(
                    "caller `{}` is locked, so its token cannot pass to another name",
                    caller.label()
                );
                self.conflicts.report(new_path, message);
                // The new name may be in another section than the deletion.
                draft.ownership.keep(OwnedKey::object(caller.id));
                continue;
            }

            let operation = match new_path {
                Some(_) => Operation::DeleteRenamedCaller(caller.clone()),
                None => Operation::DeleteCaller(caller.clone()),
            };
            let changes = vec![deletion(ObjectKind::Caller, caller.label())];
            self.add_step(draft, "callers", operation, changes);
        }
    }

    fn plan_caller(&self, draft: &mut Draft<'_>, declared: &DeclaredCaller, scope: Scope) {
        let path = &declared.path;

        // A customer and a group without a customer can have the same label.
        let namesakes = draft
            .callers
            .get(&(scope.label(), declared.name.name.clone()));
        let existing = namesakes
            .into_iter()
            .flatten()
            .find(|caller| caller.scope == scope)
            .cloned();
        if let Some(caller) = &existing
            && (caller.is_lease || caller.dedicated_port.is_some())
        {
            return self.conflicts.report(
                path,
                "a lease or a caller with dedicated ports has this name; choose another name",
            );
        }

        let Some(token_change) = self.plan_token_change(draft, declared, existing.as_ref()) else {
            return;
        };
        let unrotated = match token_change {
            TokenChange::Keep | TokenChange::Redeclare => existing.as_ref(),
            TokenChange::New(_) => None,
        };
        let expires_s = self.resolve_caller_expiry(declared, unrotated);
        let held = existing.as_ref().map_or(&[][..], |caller| &caller.allow);
        let allow = self.resolve_grants(draft, declared, &scope, held);

        let mut record = match &existing {
            Some(caller) => caller.clone(),
            None => self.new_caller_record(declared, scope, expires_s),
        };

        // An expired caller is deleted after a while, and must not come back then.
        if existing.is_none() && record.is_expired(self.now_s) {
            return;
        }
        draft.ownership.declare(path, OwnedKey::object(record.id));

        record.allow = allow;
        record.expires_s = expires_s;
        let mut token = None;
        match token_change {
            TokenChange::Keep => {}
            TokenChange::Redeclare => record.is_token_declared = true,
            TokenChange::New(hash) => {
                record.is_token_declared = true;
                record.token_hash = hash;
                record.created_s = self.now_s;
                record.creator = Some(Creator::from(self.user));
                token = declared.token.clone();
            }
        }

        self.add_caller_steps(draft, path, existing, record, token);
    }

    /// Returns a caller without grants or a token. If the document declares no token, one is generated
    /// when the step is carried out.
    fn new_caller_record(
        &self,
        declared: &DeclaredCaller,
        scope: Scope,
        expires_s: Option<u64>,
    ) -> CallerRecord {
        CallerRecord {
            id: CallerId::from_random(rand::random()),
            name: declared.name.name.clone(),
            scope,
            allow: Vec::new(),
            created_s: self.now_s,
            token_hash: [0; 32],
            is_token_declared: false,
            is_lease: false,
            scram_verifier: None,
            expires_s,
            creator: Some(Creator::from(self.user)),
            dedicated_port: None,
        }
    }

    /// Returns `None` if the caller cannot be created, because its token has been revoked.
    fn plan_token_change(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredCaller,
        existing: Option<&CallerRecord>,
    ) -> Option<TokenChange> {
        let Some(hash) = declared.token.as_deref().map(hash_secret) else {
            return Some(TokenChange::Keep);
        };
        if existing.is_some_and(|caller| caller.token_hash == hash) {
            return Some(TokenChange::Redeclare);
        }

        if self.check_new_token(draft, &declared.path, hash) {
            Some(TokenChange::New(hash))
        } else {
            existing.is_some().then_some(TokenChange::Keep)
        }
    }

    /// Returns when a caller is to expire. `unrotated` is its current record, if it keeps its token.
    fn resolve_caller_expiry(
        &self,
        declared: &DeclaredCaller,
        unrotated: Option<&CallerRecord>,
    ) -> Option<u64> {
        let max = self.config.max_caller_lifetime;
        if let Some(max) = max
            && declared.expires_s > Some(self.now_s + max.as_secs())
        {
            let message = format!(
                "must be within {}, this gateway's maximum caller lifetime",
                format_duration(max)
            );
            self.problems
                .report(format!("{}.expires_at", declared.path), message);
        }

        // Applying a document again must not extend a token beyond the maximum lifetime.
        let capped_s = match unrotated {
            Some(caller) if max.is_some() => caller.expires_s,
            _ => None,
        };
        cap_expiry(declared.expires_s.or(capped_s), max, self.now_s)
    }

    /// Adds the steps that lead from `old` to `new`. `token` is set if that has a new, declared one.
    fn add_caller_steps(
        &self,
        draft: &mut Draft<'_>,
        path: &str,
        old: Option<CallerRecord>,
        new: CallerRecord,
        mut token: Option<String>,
    ) {
        let Some(mut old) = old else {
            let diff = draft.diff_callers(None, &new);
            if !diff.is_empty() {
                let operation = Operation::CreateCaller(new.clone(), token);
                let changes = vec![change(
                    ChangeAction::Create,
                    ObjectKind::Caller,
                    new.label(),
                    diff,
                )];
                self.add_step(draft, path, operation, changes);
                draft.add_caller(new);
            }
            return;
        };
        if draft.diff_callers(Some(&old), &new).is_empty() {
            return;
        }

        // What the caller loses is a step of its own, which runs even if its customer is skipped.
        if let Some(narrowed) = sections::narrow_caller(&old, &new) {
            let diff = draft.diff_callers(Some(&old), &narrowed);
            let operation = Operation::UpdateCaller(narrowed.clone(), token.take());
            let changes = vec![change(
                ChangeAction::Update,
                ObjectKind::Caller,
                new.label(),
                diff,
            )];
            self.add_removal(draft, path, operation, changes);
            old = narrowed;
        }

        let diff = draft.diff_callers(Some(&old), &new);
        if !diff.is_empty() {
            let operation = Operation::UpdateCaller(new.clone(), token);
            let changes = vec![change(
                ChangeAction::Update,
                ObjectKind::Caller,
                new.label(),
                diff,
            )];
            self.add_step(draft, path, operation, changes);
        }
        draft.add_caller(new);
    }

    /// Returns the grants that a caller gets instead of those that it has `held`.
    fn resolve_grants(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredCaller,
        scope: &Scope,
        held: &[ResourceGrant],
    ) -> Vec<ResourceGrant> {
        let own_section = self.conflicts.section_at(&declared.path);
        let mut allow = Vec::new();
        for Located { path, value: text } in &declared.allow {
            // A customer must not be able to hold up a caller that serves others too.
            let section = match (scope, text.rsplit_once('/')) {
                (Scope::All, Some((group, _))) => draft.section_of_label(group),
                _ => own_section.clone(),
            };
            if section != own_section {
                draft.plan.granted_sections.insert(section.clone());
            }

            match self.resolve_grant(draft, path, text, scope, held) {
                Ok(Some(grant)) if !allow.contains(&grant) => allow.push(grant),
                Ok(_) => {}
                Err(missing) => self.conflicts.report_in(section, path.clone(), missing),
            }
        }
        allow
    }

    /// Resolves `GROUP/RESOURCE`. A group's name without a customer means one of the caller's own
    /// customer. Returns `None` after an error in the document.
    ///
    /// # Errors
    ///
    /// Describes what does not exist.
    fn resolve_grant(
        &self,
        draft: &Draft<'_>,
        path: &str,
        text: &str,
        scope: &Scope,
        held: &[ResourceGrant],
    ) -> Result<Option<ResourceGrant>, String> {
        let Some((group, resource)) = text.rsplit_once('/') else {
            let message = format!("expected GROUP/RESOURCE or GROUP/*, got `{text}`");
            self.problems.report(path, message);
            return Ok(None);
        };

        let label = qualify_group(scope.label(), group);
        let Some(group) = draft.group(&label) else {
            return Err(format!(
                "group `{label}` not found; write a customer's group as CUSTOMER/GROUP"
            ));
        };
        if !scope.contains_group(&group.record) {
            let message =
                format!("group `{label}` does not belong to the same customer as the caller");
            self.problems.report(path, message);
            return Ok(None);
        }

        // An invalid name has been reported where it is declared.
        let grant = ResourceGrant {
            group: group.record.id,
            resource: resource.parse().ok(),
        };
        let exists = resources_of(&group.config).is_some_and(|all| all.contains_key(resource));
        if resource == "*" || exists {
            return Ok(Some(grant));
        }

        // A customer who has deleted a resource by hand must not hold up the callers that had it.
        let before = draft
            .current_groups
            .get(&label)
            .and_then(|group| resources_of(&group.config));
        let was_deleted_by_hand = grant.resource.is_some()
            && held.contains(&grant)
            && !before.is_some_and(|all| all.contains_key(resource));
        if !was_deleted_by_hand {
            return Err(format!("resource `{text}` not found"));
        }
        Ok(Some(grant))
    }
}

impl Draft<'_> {
    /// Describes a change of a caller, or its creation.
    fn diff_callers(&self, old: Option<&CallerRecord>, new: &CallerRecord) -> Vec<String> {
        let held = old.map_or(&[][..], |old| &old.allow);
        let lost = held.iter().filter(|grant| !new.allow.contains(grant));
        let gained = new.allow.iter().filter(|grant| !held.contains(grant));
        let mut diff = diff_lines(
            lost.map(|grant| self.describe_grant(grant)),
            gained.map(|grant| self.describe_grant(grant)),
        );

        if old.and_then(|old| old.expires_s) != new.expires_s {
            diff.extend(diff_lines(
                old.map(|old| describe_expiry(old.expires_s)),
                Some(describe_expiry(new.expires_s)),
            ));
        }

        if new.is_token_declared && old.is_none_or(|old| old.token_hash != new.token_hash) {
            diff.push("+ new token".to_owned());
        } else if new.is_token_declared && old.is_some_and(|old| !old.is_token_declared) {
            diff.push("+ declared token".to_owned());
        }
        diff
    }

    fn describe_grant(&self, grant: &ResourceGrant) -> String {
        let resource = grant.resource.as_ref().map_or("*", Name::as_str);
        match self.group_labels.get(&grant.group) {
            Some(label) => format!("{}{resource}", sections::grant_prefix(label)),
            None => format!("{}{resource}", sections::grant_prefix(grant.group)),
        }
    }

    /// Returns the section of the group with this label, which need not exist.
    pub(super) fn section_of_label(&self, label: &str) -> Section {
        let customer = label
            .split_once('/')
            .and_then(|(name, _)| name.parse().ok());
        Section::of(
            customer
                .filter(|name| self.customers.contains_key(name))
                .as_ref(),
        )
    }

    fn add_caller(&mut self, caller: CallerRecord) {
        self.token_hashes.insert(caller.token_hash);
        self.callers
            .entry((caller.scope.label(), caller.name.clone()))
            .or_default()
            .push(caller);
    }
}
