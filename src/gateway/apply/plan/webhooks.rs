//! Plans the webhooks that a document declares.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{ChangeAction, ObjectKind};
use warren_core::id::WebhookId;
use warren_identity::SealError;
use warren_store::{Creator, CustomerRef, OwnedKey, WebhookChange, WebhookRecord};

use super::{Draft, Operation, Planner, change, deletion, diff_lines};
use crate::{document::DeclaredWebhook, rules::origin};

const NEW_SECRET: &str = "+ new secret";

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
            let label = WebhookRecord::label_of(customer.as_ref(), declared.name.name.as_str());
            if !seen.insert(label.clone()) {
                self.problems.report(path, "the webhook is declared twice");
                continue;
            }

            let planned = match current.get(&label) {
                Some(existing) => self.plan_webhook_update(draft, declared, existing),
                None => self.plan_new_webhook(draft, declared, customer),
            };
            if let Err(error) = planned {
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

    fn plan_new_webhook(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredWebhook,
        customer: Option<CustomerRef>,
    ) -> Result<(), SealError> {
        let path = &declared.path;
        let id = WebhookId::from_random(rand::random());
        draft.ownership.declare(path, OwnedKey::object(id));
        let Some(url) = self.normalize_webhook_url(declared) else {
            return Ok(());
        };

        let webhook = WebhookRecord {
            id,
            name: Some(declared.name.name.clone()),
            customer,
            encrypted_url: self.sender.encrypt_url(id, &url)?,
            event_types: declared.event_types.clone(),
            description: declared.description.clone(),
            paused: false,
            created_s: self.now_s,
            encrypted_secret: self.sender.encrypt_secret(id, &declared.secret)?,
            previous_secret: None,
            creator: Some(Creator::from(self.user)),
        };

        let mut diff = vec![describe_new_url(&url), NEW_SECRET.to_owned()];
        diff.extend(diff_settings(&[], "", declared));
        let changes = vec![change(
            ChangeAction::Create,
            ObjectKind::Webhook,
            webhook.label(),
            diff,
        )];
        self.add_step(draft, path, Operation::CreateWebhook(webhook), changes);
        Ok(())
    }

    fn plan_webhook_update(
        &self,
        draft: &mut Draft<'_>,
        declared: &DeclaredWebhook,
        old: &WebhookRecord,
    ) -> Result<(), SealError> {
        let path = &declared.path;
        draft.ownership.declare(path, OwnedKey::object(old.id));
        let Some(url) = self.normalize_webhook_url(declared) else {
            return Ok(());
        };

        let mut diff = Vec::new();
        let mut update = WebhookChange {
            event_types: Some(declared.event_types.clone()),
            description: Some(declared.description.clone()),
            ..WebhookChange::default()
        };

        // A URL that cannot be decrypted is replaced too.
        if !self
            .sender
            .decrypt_url(old)
            .is_ok_and(|old_url| old_url == url)
        {
            diff.push(describe_new_url(&url));
            update.encrypted_url = Some(self.sender.encrypt_url(old.id, &url)?);
            update.creator = Some(Creator::from(self.user));
        }

        let mut secret = None;
        if !self.sender.has_secret(old, &declared.secret) {
            diff.push(NEW_SECRET.to_owned());
            secret = Some(self.sender.encrypt_secret(old.id, &declared.secret)?);
        }

        diff.extend(diff_settings(&old.event_types, &old.description, declared));
        if diff.is_empty() {
            return Ok(());
        }

        let is_rotation = update.encrypted_url.is_some() || secret.is_some();
        let operation = Operation::UpdateWebhook(old.clone(), update, secret);
        let changes = vec![change(
            ChangeAction::Update,
            ObjectKind::Webhook,
            old.label(),
            diff,
        )];
        if is_rotation {
            self.add_removal(draft, path, operation, changes);
        } else {
            self.add_step(draft, path, operation, changes);
        }
        Ok(())
    }

    /// Returns the declared URL in its normal form, or `None` after reporting why it is invalid.
    fn normalize_webhook_url(&self, declared: &DeclaredWebhook) -> Option<String> {
        match self.sender.normalize_url(&declared.url) {
            Ok(url) => Some(url),
            Err(error) => {
                self.problems
                    .report(format!("{}.url", declared.path), error);
                None
            }
        }
    }
}

/// Returns the diff line for a new URL. It has only the origin, because the rest may be secret.
fn describe_new_url(url: &str) -> String {
    format!("+ new URL at {}", origin(url))
}

/// Returns the diff from the given event types and description to the declared ones.
fn diff_settings(
    event_types: &[String],
    description: &str,
    declared: &DeclaredWebhook,
) -> Vec<String> {
    let mut diff = diff_field(
        "event_types",
        &event_types.join(" "),
        &declared.event_types.join(" "),
    );
    diff.extend(diff_field(
        "description",
        description,
        &declared.description,
    ));
    diff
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
