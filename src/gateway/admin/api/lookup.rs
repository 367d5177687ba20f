//! Resolves the IDs and names in requests to records. Only the user's scope is searched.

use std::collections::BTreeMap;

use warren_core::id::{AgentId, CustomerId, GroupId, Name, TokenId};
use warren_problem::Problem;
use warren_store::{
    AgentRecord, CallerRecord, CustomerRecord, CustomerRef, GroupRecord, ResourceGrant, Scope,
    StoreError, TokenRecord, UserRecord, WebhookRecord, clock::format_timestamp,
};

use super::ScopedApi;

mod resolve_in_scope;

/// Maximum number of candidates that an error lists.
const MAX_CANDIDATES: u32 = 10;

impl ScopedApi {
    pub(crate) async fn find_customer(&self, text: &str) -> Result<CustomerRecord, Problem> {
        let customers = self.store.customers();
        // A name never has the form of an ID.
        let mut found = match text.parse::<CustomerId>() {
            Ok(id) => customers.find_by_ids([id]).await?,
            Err(_) => customers.find_by_names(text.parse::<Name>().ok()).await?,
        };
        let found = found
            .pop()
            .ok_or_else(|| Problem::not_found("customer", text))?;
        self.audit.set_scope(&Scope::Customer(CustomerRef {
            id: found.id,
            name: found.name.clone(),
        }));
        Ok(found)
    }

    /// Returns the scope that a `customer` filter selects, which is global if the filter is empty.
    pub(crate) async fn find_customer_scope(&self, customer: &str) -> Result<Scope, Problem> {
        match customer {
            "" => Ok(Scope::All),
            text => Ok(Scope::Customer(self.find_customer(text).await?.into())),
        }
    }

    /// Returns the customer that is to own a new object. A user with customer scope can only create
    /// objects for that customer, so that is the default.
    pub(crate) async fn find_new_owner(
        &self,
        customer: &str,
    ) -> Result<Option<CustomerRef>, Problem> {
        Ok(match (customer, self.store.scope()) {
            ("", Scope::Customer(own)) => Some(own.clone()),
            ("", _) => None,
            (text, _) => Some(self.find_customer(text).await?.into()),
        })
    }

    /// Finds a group by ID, by `CUSTOMER/NAME`, or by a name that only one group has.
    pub(crate) async fn find_group(&self, text: &str) -> Result<GroupRecord, Problem> {
        let group = match self.read_group(text).await {
            Ok(Some((group, change))) => {
                self.refresh_group(&group, change).await?;
                group
            }
            Ok(None) => {
                let group = self.find_group_by_name(text).await?;
                self.refresh_group(&group, None).await?;
                group
            }
            Err(error) => self.store.find_group_in_view(text, error)?,
        };

        self.audit.set_scope(&Scope::from(&group));
        Ok(group)
    }

    /// Reads the group with this ID, with its latest change, or the one with this full name.
    async fn read_group(
        &self,
        text: &str,
    ) -> Result<Option<(GroupRecord, Option<u64>)>, StoreError> {
        let id = text.parse().ok();
        if let Some((group, change)) = self
            .store
            .groups()
            .find_with_changes(id.as_slice())
            .await?
            .pop()
        {
            return Ok(Some((group, Some(change))));
        }

        // A full name wins, so that no customer can make it ambiguous by naming a group.
        let mut found = self
            .store
            .groups()
            .find_by_labels(&[text.to_owned()])
            .await?;
        Ok(found.pop().map(|group| (group, None)))
    }

    /// Returns those of the groups that exist. Like [`Self::find_group`], it brings this gateway's
    /// copies of their configs up to date.
    pub(crate) async fn find_groups_by_id(
        &self,
        ids: &[GroupId],
    ) -> Result<BTreeMap<GroupId, GroupRecord>, Problem> {
        let mut groups = BTreeMap::new();
        for (group, change) in self.store.groups().find_with_changes(ids).await? {
            self.refresh_group(&group, Some(change)).await?;
            groups.insert(group.id, group);
        }
        Ok(groups)
    }

    /// Like [`Self::find_groups_by_id`], for the group of a `GROUP-ID/RESOURCE` grant. Returns `None`
    /// unless the view has the resource.
    pub(crate) async fn find_cached_group(
        &self,
        grant: &str,
    ) -> Result<Option<GroupRecord>, Problem> {
        let Ok(ResourceGrant {
            group,
            resource: Some(resource),
        }) = grant.parse()
        else {
            return Ok(None);
        };
        let Some((group, change)) = self.store.cached_group(group, &resource) else {
            return Ok(None);
        };

        self.refresh_group(&group, Some(change)).await?;
        Ok(Some(group))
    }

    /// Reads what a peer gateway may just have committed, unless this one has the latest `change`.
    async fn refresh_group(&self, group: &GroupRecord, change: Option<u64>) -> Result<(), Problem> {
        if !self.store.checked_for_group(group)?.is_shared() {
            return Ok(());
        }
        let handle = self.context.control.group(group.id);
        if !change.is_some_and(|change| handle.has_loaded(change)) {
            // During a store outage, status is still worth showing.
            drop(handle.refresh().await);
        }
        Ok(())
    }

    /// Finds a group to delete. This is stricter than [`Self::find_group`]: a user with global
    /// scope must name a customer's group as `CUSTOMER/NAME`, so that a repeated request cannot
    /// delete another customer's group with the same name.
    pub(crate) async fn find_group_by_scoped_name(
        &self,
        text: &str,
    ) -> Result<GroupRecord, Problem> {
        let group =
            resolve_in_scope::find_by_scoped_name(self.store.groups(), text, self.store.scope())
                .await?;
        self.find_group(&group.id.to_string()).await
    }

    async fn find_group_by_name(&self, text: &str) -> Result<GroupRecord, Problem> {
        if text.is_empty() {
            return Err(Problem::invalid_field("group", "required"));
        }

        let name = text
            .parse()
            .map_err(|_| Problem::not_found("group", text))?;
        let mut found = self
            .store
            .groups()
            .named(&name)
            .page(None, Some(MAX_CANDIDATES))
            .await?;
        if found.entries.len() <= 1 {
            return found
                .entries
                .pop()
                .ok_or_else(|| Problem::not_found("group", text));
        }

        let mut names: Vec<_> = found
            .entries
            .iter()
            .map(|group| format!("{} ({})", group.label(), group.id))
            .collect();
        if found.next.is_some() {
            names.push("and others".to_owned());
        }
        Err(Problem::ambiguous("group", text, &names))
    }

    /// Finds an agent by ID, even a revoked one, or by a name that only one unrevoked agent has.
    pub(crate) async fn find_agent(&self, text: &str) -> Result<AgentRecord, Problem> {
        if let Ok(id) = text.parse::<AgentId>() {
            let agent = self.store.agent(id).await?;
            return agent.ok_or_else(|| Problem::not_found("agent", text));
        }

        // Normalize the name as enrollment does, so that a host name in upper case matches.
        let name = Name::slugify(text).map_err(|_| Problem::not_found("agent", text))?;
        let namesakes = self.store.agents().named(&name).unrevoked();
        let mut found = namesakes.page(None, Some(MAX_CANDIDATES)).await?;
        if found.entries.len() <= 1 {
            return found
                .entries
                .pop()
                .ok_or_else(|| Problem::not_found("agent", text));
        }

        let mut ids = Vec::new();
        for agent in &found.entries {
            ids.push(self.describe_namesake(agent).await?);
        }
        if found.next.is_some() {
            ids.push("and others".to_owned());
        }
        Err(Problem::ambiguous("agent", text, &ids))
    }

    /// Describes an agent well enough to tell it from another one with the same name.
    async fn describe_namesake(&self, agent: &AgentRecord) -> Result<String, Problem> {
        let Some(group) = self.store.group(agent.group).await? else {
            return Ok(agent.id.to_string());
        };

        let is_online = self.is_agent_online(agent, &group).await?;
        let state = match agent.history.last_seen_s {
            _ if is_online => "online".to_owned(),
            Some(seen_s) => format!("offline, last seen {}", format_timestamp(seen_s)),
            None => "offline, never connected".to_owned(),
        };
        Ok(format!("{} ({state}; group {})", agent.id, group.label()))
    }

    /// Whether the agent has a tunnel to this gateway or to a peer.
    async fn is_agent_online(
        &self,
        agent: &AgentRecord,
        group: &GroupRecord,
    ) -> Result<bool, Problem> {
        let store = self.store.checked_for_group(group)?;
        if self
            .context
            .registry
            .is_agent_connected(agent.group, agent.id)
        {
            return Ok(true);
        }
        if !store.is_shared() {
            return Ok(false);
        }

        let connected = store
            .connected_agents()
            .filter_connected(vec![agent.id])
            .await?;
        Ok(connected.contains(&agent.id))
    }

    /// Finds a registration token by ID, and its group.
    pub(crate) async fn find_token(
        &self,
        text: &str,
    ) -> Result<(TokenRecord, GroupRecord), Problem> {
        let id: TokenId = text
            .parse()
            .map_err(|_| Problem::not_found("token", text))?;
        let Some(token) = self.store.token(id).await? else {
            return Err(Problem::not_found("token", text));
        };
        let Some(group) = self.store.group(token.group).await? else {
            return Err(Problem::not_found("token", text));
        };

        self.audit.set_scope(&Scope::from(&group));
        Ok((token, group))
    }

    /// Finds a caller by ID or scoped name. See [`resolve_in_scope::find_by_scoped_name`].
    pub(crate) async fn find_caller(&self, text: &str) -> Result<CallerRecord, Problem> {
        let caller =
            resolve_in_scope::find_by_scoped_name(self.store.callers(), text, self.store.scope())
                .await?;
        self.audit.set_scope(&caller.scope);
        Ok(caller)
    }

    pub(crate) async fn find_webhook(&self, text: &str) -> Result<WebhookRecord, Problem> {
        let id = text
            .parse()
            .map_err(|_| Problem::not_found("webhook", text))?;
        let Some(webhook) = self.store.webhook(id).await? else {
            return Err(Problem::not_found("webhook", text));
        };

        self.audit.set_scope(&webhook.scope());
        Ok(webhook)
    }

    /// Finds a user by ID or scoped name. See [`resolve_in_scope::find_by_scoped_name`].
    pub(crate) async fn find_user(&self, text: &str) -> Result<UserRecord, Problem> {
        let user =
            resolve_in_scope::find_by_scoped_name(self.store.users(), text, self.store.scope())
                .await?;
        self.audit.set_scope(&user.scope);
        Ok(user)
    }
}
