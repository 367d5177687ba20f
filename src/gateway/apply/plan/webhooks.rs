//! Plans the webhooks that a document declares.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{ChangeAction, ObjectKind};
use warren_core::id::WebhookId;
use warren_identity::SealError;
use warren_store::{Creator, CustomerRef, OwnedKey, WebhookChange, WebhookRecord};

use super::{Draft, Operation, Planner, change, deletion, diff_lines};
use crate::{document::DeclaredWebhook, rules::origin};

impl Planner<'_> {
    pub(super) fn plan_webhooks(&self, draft: &mut Draft<'_>, webhooks: &[DeclaredWebhook]) {
        let current: BTreeMap<_, _> = self
            .current
            .webhooks
            .iter()
            .map(|webhook| (webhook.label(), webhook))
            .collect();
        let mut seen = BTreeSet::new();
        for declared in webhooks {
            let path = &declared.path;
            let Some(customer) = self.resolve_customer(draft, path, &declared.name) else {
                continue;
            };
            let blank = self.blank_webhook(declared, customer);
            if !seen.insert(blank.label()) {
                self.problems.report(path, "the webhook is declared twice");
                continue;
            }

            let existing = current.get(&blank.label()).copied();
            let old = existing.cloned().unwrap_or(blank);
            draft.ownership.declare(path, OwnedKey::object(old.id));
            if let Err(error) = self.plan_webhook(draft, declared, old, existing.is_none()) {
                self.problems
                    .report(path, format!("failed to encrypt the webhook: {error}"));
            }
        }

        for webhook in &self.current.webhooks {
            if draft.ownership.has_left(&OwnedKey::object(webhook.id)) {
                let changes = vec![deletion(ObjectKind::Webhook, webhook.label())];
                self.add_step(
                    draft,
                    "webhooks",
                    Operation::DeleteWebhook(webhook.clone()),
                    changes,
                );
            }
        }
    }

    /// Returns a new webhook that has no settings yet.
    fn blank_webhook(
        &self,
        declared: &DeclaredWebhook,
        customer: Option<CustomerRef>,
    ) -> WebhookRecord {
        WebhookRecord {
            id: WebhookId::from_random(rand::random()),
            name: Some(declared.name.name.clone()),
            customer,
            url: String::new(),
            event_types: Vec::new(),
            description: String::new(),
            paused: false,
            created_s: self.now_s,
            secret: String::new(),
            previous_secret: String::new(),
            previous_expires_s: 0,
            creator: Some(Creator::from(self.user)),
        }
    }

    fn plan_webhook(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredWebhook,
        old: WebhookRecord,
        is_new: bool,
    ) -> Result<(), SealError> {
        let path = &declared.path;
        let url = match self.sender.normalize_url(&declared.url) {
            Ok(url) => url,
            Err(error) => {
                self.problems.report(format!("{path}.url"), error);
                return Ok(());
            }
        };

        let mut diff = Vec::new();
        let mut update = WebhookChange::default();
        let old_url = self.sender.decrypt_url(&old).ok();
        if old_url.as_ref() != Some(&url) {
            // The rest of a URL may be secret.
            diff.push(format!("+ new URL at {}", origin(&url)));
            update.url = Some(self.sender.encrypt_url(old.id, &url)?);
            update.creator = Some(Creator::from(self.user));
        }

        let mut secret = None;
        if !self.sender.has_secret(&old, &declared.secret) {
            diff.push("+ new secret".to_owned());
            secret = Some(self.sender.encrypt_secret(old.id, &declared.secret)?);
        }

        diff.extend(diff_field(
            "event_types",
            &old.event_types.join(" "),
            &declared.event_types.join(" "),
        ));
        diff.extend(diff_field(
            "description",
            &old.description,
            &declared.description,
        ));
        if diff.is_empty() {
            return Ok(());
        }

        let label = old.label();
        let is_rotation = !is_new && (update.url.is_some() || secret.is_some());
        let (action, operation) = if is_new {
            let webhook = WebhookRecord {
                url: update.url.unwrap_or_default(),
                secret: secret.unwrap_or_default(),
                event_types: declared.event_types.clone(),
                description: declared.description.clone(),
                ..old
            };
            (ChangeAction::Create, Operation::CreateWebhook(webhook))
        } else {
            update.event_types = Some(declared.event_types.clone());
            update.description = Some(declared.description.clone());
            (
                ChangeAction::Update,
                Operation::UpdateWebhook(old, update, secret),
            )
        };

        let changes = vec![change(action, ObjectKind::Webhook, label, diff)];
        if is_rotation {
            self.add_removal(draft, path, operation, changes);
        } else {
            self.add_step(draft, path, operation, changes);
        }
        Ok(())
    }
}

/// Returns the diff of the field `name`. An empty value has no line.
fn diff_field(name: &str, before: &str, after: &str) -> Vec<String> {
    if before == after {
        return Vec::new();
    }

    let [removed, added] = [before, after].map(|value| match value {
        "" => None,
        value => Some(format!("{name} {value}")),
    });
    diff_lines(removed, added)
}
