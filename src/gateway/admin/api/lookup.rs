//! Resolves the IDs and names in requests to records. Only the user's scope is searched.

use warren_core::id::{AgentId, GroupId, Name, TokenId};
use warren_store::{
    AgentRecord, CallerRecord, CustomerRecord, CustomerRef, GroupRecord, Scope, TokenRecord,
    UserRecord, WebhookRecord, clock::format_timestamp,
};

use super::ScopedApi;
use crate::error::Problem;

mod resolve_in_scope;

impl ScopedApi {
    pub(crate) async fn find_customer(&self, text: &str) -> Result<CustomerRecord, Problem> {
        let customers = self.store.customers().await?;
        let by_id = customers
            .iter()
            .find(|customer| customer.id.to_string() == text);
        let found = by_id.or_else(|| {
            customers
                .iter()
                .find(|customer| customer.name.as_str() == text)
        });
        let found = found
            .cloned()
            .ok_or_else(|| Problem::not_found("customer", text))?;
        self.audit.set_scope(Scope::Customer(CustomerRef {
            id: found.id,
            name: found.name.clone(),
        }));
        Ok(found)
    }

    /// Keeps only the groups of `customer`, which is a name or an ID. An empty string keeps all
    /// groups.
    pub(crate) async fn retain_customer_groups(
        &self,
        groups: &mut Vec<GroupRecord>,
        customer: &str,
    ) -> Result<(), Problem> {
        if !customer.is_empty() {
            let id = self.find_customer(customer).await?.id;
            groups.retain(|group| group.belongs_to(id));
        }
        Ok(())
    }

    /// Finds a group by ID, by `CUSTOMER/NAME`, or by a name that only one group has.
    pub(crate) async fn find_group(&self, text: &str) -> Result<GroupRecord, Problem> {
        let group = self.find_group_record(text).await?;
        self.audit.set_scope(Scope::from(&group));
        if self.store.checked_for_group(&group)?.is_shared() {
            // A peer gateway may just have committed a change. During a store outage, status is
            // still worth showing.
            drop(self.context.control.group(group.id).refresh().await);
        }
        Ok(group)
    }

    /// Finds a group to delete. This is stricter than [`Self::find_group`]: a user with global
    /// scope must name a customer's group as `CUSTOMER/NAME`, so that a repeated request cannot
    /// delete another customer's group with the same name.
    pub(crate) async fn find_group_by_scoped_name(
        &self,
        text: &str,
    ) -> Result<GroupRecord, Problem> {
        let group = resolve_in_scope::find_by_scoped_name(
            self.store.groups().await?,
            text,
            self.store.scope(),
        )?;
        self.find_group(&group.id.to_string()).await
    }

    async fn find_group_record(&self, text: &str) -> Result<GroupRecord, Problem> {
        if text.is_empty() {
            return Err(Problem::invalid_field("group", "required"));
        }
        if let Ok(id) = text.parse::<GroupId>()
            && let Some(group) = self.store.group(id).await?
        {
            return Ok(group);
        }
        let mut groups = self.store.groups().await?;
        // A full name wins, so that no customer can make it ambiguous by naming a group.
        let is_full_name = groups.iter().any(|group| group.label() == text);
        groups.retain(|group| {
            if is_full_name {
                group.label() == text
            } else {
                group.name.as_str() == text
            }
        });
        let labels: Vec<String> = groups.iter().map(GroupRecord::label).collect();
        match groups.len() {
            0 => Err(Problem::not_found("group", text)),
            1 => Ok(groups.remove(0)),
            _ => {
                let names = groups
                    .iter()
                    .zip(labels)
                    .map(|(group, label)| format!("{label} ({})", group.id));
                Err(Problem::ambiguous(
                    "group",
                    text,
                    &names.collect::<Vec<_>>(),
                ))
            }
        }
    }

    /// Finds an agent by ID, even a revoked one, or by a name that only one unrevoked agent has.
    pub(crate) async fn find_agent(&self, text: &str) -> Result<AgentRecord, Problem> {
        if let Ok(id) = text.parse::<AgentId>() {
            let agent = self.store.agent(id).await?;
            return agent.ok_or_else(|| Problem::not_found("agent", text));
        }
        let agents = self.store.agents().await?;
        // Normalize the name as enrollment does, so that a host name in upper case matches.
        let name = Name::slugify(text).ok();
        let is_named =
            |agent: &&AgentRecord| Some(&agent.name) == name.as_ref() && !agent.is_revoked();
        let mut agents: Vec<_> = agents.iter().filter(is_named).cloned().collect();
        match agents.len() {
            0 => Err(Problem::not_found("agent", text)),
            1 => Ok(agents.remove(0)),
            _ => {
                let mut ids = Vec::new();
                for agent in &agents {
                    ids.push(self.describe_namesake(agent).await?);
                }
                Err(Problem::ambiguous("agent", text, &ids))
            }
        }
    }

    /// Describes an agent well enough to tell it from another one with the same name.
    async fn describe_namesake(&self, agent: &AgentRecord) -> Result<String, Problem> {
        let Some(group) = self.store.group(agent.group).await? else {
            return Ok(agent.id.to_string());
        };
        let store = self.store.checked_for_group(&group)?;
        let is_online = self
            .context
            .registry
            .is_agent_connected(agent.group, agent.id)
            || store.is_shared()
                && store
                    .agents()
                    .connected_to_any_gateway()
                    .await?
                    .contains(&agent.id);
        let state = match agent.history.last_seen_s {
            _ if is_online => "online".to_owned(),
            Some(seen_s) => format!("offline, last seen {}", format_timestamp(seen_s)),
            None => "offline, never connected".to_owned(),
        };
        Ok(format!("{} ({state}; group {})", agent.id, group.label()))
    }

    /// Finds a registration token by ID, and its group.
    pub(crate) async fn find_token(
        &self,
        text: &str,
    ) -> Result<(TokenRecord, GroupRecord), Problem> {
        let unknown = || Problem::not_found("token", text);
        let id: TokenId = text.parse().map_err(|_| unknown())?;
        let token = self.store.token(id).await?.ok_or_else(unknown)?;
        let group = self.store.group(token.group).await?.ok_or_else(unknown)?;
        self.audit.set_scope(Scope::from(&group));
        Ok((token, group))
    }

    /// Finds a caller by ID or scoped name. See [`resolve_in_scope::find_by_scoped_name`].
    pub(crate) async fn find_caller(&self, text: &str) -> Result<CallerRecord, Problem> {
        // There can be a caller for every running execution, so do not read them all.
        let candidates = self
            .store
            .callers_by_id_or_name(text.rsplit('/').next().unwrap_or(text))
            .await?;
        let caller = resolve_in_scope::find_by_scoped_name(candidates, text, self.store.scope())?;
        self.audit.set_scope(caller.scope.clone());
        Ok(caller)
    }

    pub(crate) async fn find_webhook(&self, text: &str) -> Result<WebhookRecord, Problem> {
        let unknown = || Problem::not_found("webhook", text);
        let webhook = self
            .store
            .webhook(text.parse().map_err(|_| unknown())?)
            .await?
            .ok_or_else(unknown)?;
        self.audit.set_scope(webhook.scope());
        Ok(webhook)
    }

    /// Finds a user by ID or scoped name. See [`resolve_in_scope::find_by_scoped_name`].
    pub(crate) async fn find_user(&self, text: &str) -> Result<UserRecord, Problem> {
        let user = resolve_in_scope::find_by_scoped_name(
            self.store.users().await?,
            text,
            self.store.scope(),
        )?;
        self.audit.set_scope(user.scope.clone());
        Ok(user)
    }
}
