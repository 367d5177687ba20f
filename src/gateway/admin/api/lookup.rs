//! Finds the records for what people type: an id or a name. The error is clear when a name fits several.
//!
//! Only records in the user's scope are searched.

use warren_core::id::{AgentId, GroupId, Name, TokenId};
use warren_store::{
    AgentRecord, CallerRecord, CustomerRecord, CustomerRef, GroupRecord, Scope, TokenRecord, UserRecord,
};

use warren_proxy::views;

use super::Api;
use crate::error::Problem;

mod scoped_name;

impl Api {
    pub(crate) async fn find_customer(&self, text: &str) -> Result<CustomerRecord, Problem> {
        let customers = self.records.customers().await?;
        let by_id = customers.iter().find(|customer| customer.id.to_string() == text);
        let found = by_id.or_else(|| customers.iter().find(|customer| customer.name.as_str() == text));
        let found = found.cloned().ok_or_else(|| Problem::unknown("customer", text))?;
        self.notes.about(Scope::Customer(CustomerRef { id: found.id, name: found.name.clone() }));
        Ok(found)
    }

    /// By id, by `CUSTOMER/NAME`, or by name where only one group has it.
    pub(crate) async fn find_group(&self, text: &str) -> Result<GroupRecord, Problem> {
        let group = self.search_group(text).await?;
        self.notes.about(Scope::from(&group));
        let registry = &self.context.registry;
        if !self.context.neighbours.is_alone() && registry.has_tunnels(group.id) {
            // Another gateway may have told of a change a moment ago.
            views::catch_up(registry, self.records.within(&Scope::from(&group))?, group.id).await?;
        }
        Ok(group)
    }

    /// Like [`Self::find_group`], for what cannot be undone: a bare name does not reach into a customer.
    pub(crate) async fn find_group_strictly(&self, text: &str) -> Result<GroupRecord, Problem> {
        let group = scoped_name::pick(self.records.groups().await?, text, self.records.scope())?;
        self.find_group(&group.id.to_string()).await
    }

    async fn search_group(&self, text: &str) -> Result<GroupRecord, Problem> {
        if text.is_empty() {
            return Err(Problem::field("group", "required"));
        }
        if let Ok(id) = text.parse::<GroupId>()
            && let Some(group) = self.records.group(id).await?
        {
            return Ok(group);
        }
        let mut groups = self.records.groups().await?;
        groups.retain(|group| group.label() == text || group.name.as_str() == text);
        let labels: Vec<String> = groups.iter().map(GroupRecord::label).collect();
        match groups.len() {
            0 => Err(Problem::unknown("group", text)),
            1 => Ok(groups.remove(0)),
            // A group without a customer has no longer name than its own, but its id is unique.
            _ => {
                let names = groups.iter().zip(labels).map(|(group, label)| format!("{label} ({})", group.id));
                Err(Problem::ambiguous("group", text, &names.collect::<Vec<_>>()))
            }
        }
    }

    /// By id, also a revoked one; or by name where only one agent that is not revoked has it.
    pub(crate) async fn find_agent(&self, text: &str) -> Result<AgentRecord, Problem> {
        if let Ok(id) = text.parse::<AgentId>() {
            let agent = self.records.agent(id).await?;
            return agent.ok_or_else(|| Problem::unknown("agent", text));
        }
        let agents = self.records.agents().await?;
        // The machine may write its name differently, for example in capitals.
        let name = Name::slug(text).ok();
        let is_named = |agent: &&AgentRecord| Some(&agent.name) == name.as_ref() && agent.revoked_s.is_none();
        let mut agents: Vec<_> = agents.iter().filter(is_named).cloned().collect();
        match agents.len() {
            0 => Err(Problem::unknown("agent", text)),
            1 => Ok(agents.remove(0)),
            _ => {
                let describe = |agent: &AgentRecord| {
                    let is_online = self.context.registry.has_tunnel_of(agent.group, agent.id);
                    let state = match is_online {
                        true => "online",
                        false if self.context.neighbours.is_alone() => "offline",
                        false => "offline or connected to another gateway",
                    };
                    format!("{} ({state})", agent.id)
                };
                let ids: Vec<String> = agents.iter().map(describe).collect();
                Err(Problem::ambiguous("agent", text, &ids))
            }
        }
    }

    /// Returns the token's group, too.
    pub(crate) async fn find_token(&self, text: &str) -> Result<(TokenRecord, GroupRecord), Problem> {
        let unknown = || Problem::unknown("token", text);
        let id: TokenId = text.parse().map_err(|_| unknown())?;
        let token = self.records.token(id).await?.ok_or_else(unknown)?;
        let group = self.records.group(token.group).await?.ok_or_else(unknown)?;
        self.notes.about(Scope::from(&group));
        Ok((token, group))
    }

    /// See [`scoped_name::pick`].
    pub(crate) async fn find_caller(&self, text: &str) -> Result<CallerRecord, Problem> {
        let caller = scoped_name::pick(self.records.callers().await?, text, self.records.scope())?;
        self.notes.about(caller.scope.clone());
        Ok(caller)
    }

    /// See [`scoped_name::pick`].
    pub(crate) async fn find_user(&self, text: &str) -> Result<UserRecord, Problem> {
        let user = scoped_name::pick(self.records.users().await?, text, self.records.scope())?;
        self.notes.about(user.scope.clone());
        Ok(user)
    }
}
