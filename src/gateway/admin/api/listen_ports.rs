//! Manages the listen ports that users choose for resources.
//!
//! A port is bound before the change is proposed, and accepts callers only after the group has committed it.
//! If any port is unavailable, the whole change fails.

use std::net::SocketAddr;

use tonic::Code;
use warren_api::convert::Snapshot;
use warren_core::{
    config::{GroupConfig, GroupDocument, ListenAddress},
    id::Name,
};
use warren_proxy::{
    checkpoint_store,
    ingress::{ListenerMove, Reservation, bind},
};
use warren_store::{GroupRecord, Scope, UserRole};

use super::ScopedApi;
use crate::{auth::Actor, error::Problem};

/// A resource's listen port that is set aside for a pending config change and does not accept callers yet.
pub(crate) enum PreparedPort {
    /// A newly reserved port, for a resource that had none.
    New(Reservation),
    Moved(Name, ListenerMove),
    /// A port taken over from another resource of the group, which the same config change removes.
    Inherited {
        new_owner: Name,
        old_owner: Name,
        address: SocketAddr,
    },
}

impl ScopedApi {
    /// Expands a bare port to an address on the gateway's default listen host.
    pub(crate) fn expand_listen_address(&self, listen: &str) -> String {
        let address = listen
            .parse::<ListenAddress>()
            .map(|listen| listen.with_default_host(self.context.config.ingress.host));
        // An invalid address is reported when it is bound.
        address.map_or_else(|_| listen.to_owned(), |address| address.to_string())
    }

    /// Binds the ports that a config document specifies.
    pub(crate) fn prebind_config_ports(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        document: &GroupDocument,
    ) -> Result<Vec<PreparedPort>, Problem> {
        let mut ports = Vec::new();
        for (name, listen) in &document.listen {
            let address = listen.with_default_host(self.context.config.ingress.host);
            let old_owner =
                self.context.ingress.resource_at(address).filter(|(group_id, _)| *group_id == group.id);
            let old_owner = old_owner.filter(|(_, holder)| !document.config.resources.contains_key(holder));
            ports.extend(match old_owner {
                Some((_, old_owner)) => {
                    self.check_listen_allowed(actor, &address.to_string())?;
                    Some(PreparedPort::Inherited { new_owner: name.clone(), old_owner, address })
                }
                None => self.prebind_port(group, actor, name, &address.to_string())?,
            });
        }
        Ok(ports)
    }

    /// Binds a port for a resource. Returns `None` if the resource already has that port.
    pub(crate) fn prebind_port(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &Name,
        listen: &str,
    ) -> Result<Option<PreparedPort>, Problem> {
        let ingress = &self.context.ingress;
        let current = ingress.address(group.id, name);
        if let (Some(current), Ok(requested)) = (current, bind::parse_listen_address(listen))
            && current.ip() == requested.ip()
            && [0, current.port()].contains(&requested.port())
        {
            return Ok(None);
        }
        self.check_listen_allowed(actor, listen)?;
        Ok(Some(match (current, &actor.0.scope) {
            (None, _) => PreparedPort::New(self.reserve_port(group, actor, name, Some(listen))?),
            (Some(_), Scope::All) => {
                PreparedPort::Moved(name.clone(), ingress.prepare_move(group.id, name, listen)?)
            }
            (Some(_), Scope::Customer(_) | Scope::Group(_)) => {
                PreparedPort::Moved(name.clone(), ingress.prepare_move_with_quota(group.id, name, listen)?)
            }
        }))
    }

    /// Opens ports to callers after the group has committed their resources. Then waits until the agents
    /// have a checkpoint with the change and the ports.
    pub(crate) async fn commit_prepared_ports(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        ports: Vec<PreparedPort>,
    ) -> Result<(), Problem> {
        if !ports.is_empty() {
            for port in ports {
                self.commit_prepared_port(group, actor, port).await?;
            }
            let store = self.store.checked_for_group(group)?;
            checkpoint_store::save_listeners(&self.context.registry, store, group.id).await;
        }
        self.wait_for_agent_checkpoints(group).await;
        Ok(())
    }

    async fn commit_prepared_port(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        port: PreparedPort,
    ) -> Result<(), Problem> {
        match port {
            PreparedPort::New(reservation) => drop(reservation.commit().await?),
            PreparedPort::Moved(name, moved) => {
                self.audit.record_old_value(format_args!("{name} listen {}", moved.former));
                self.audit.record_new_value(format_args!("{name} listen {}", moved.address));
                moved.commit().await?;
                self.audit.record_commit();
            }
            PreparedPort::Inherited { new_owner, old_owner, address } => {
                self.context.ingress.close(group.id, &old_owner).await;
                // The resource may have been assigned another port automatically when it appeared.
                if let Some(port) = self.prebind_port(group, actor, &new_owner, &address.to_string())? {
                    Box::pin(self.commit_prepared_port(group, actor, port)).await?;
                }
            }
        }
        Ok(())
    }

    /// Opens the ports of a change to `config` that may or may not be applied.
    ///
    /// New resources need their ports. An existing resource may serve under either access rule, so it moves only if
    /// the new address is meant to admit anyone.
    pub(crate) async fn commit_ports_of_unconfirmed_change(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        ports: Vec<PreparedPort>,
        config: &GroupConfig,
    ) -> Result<(), Problem> {
        for port in ports {
            if let PreparedPort::Moved(name, _) | PreparedPort::Inherited { new_owner: name, .. } = &port
                && self.context.ingress.address(group.id, name).is_some()
                && config
                    .resources
                    .get(name)
                    .is_some_and(|new| new.requires_token() || !new.callers.cidr_ranges().is_empty())
            {
                continue;
            }
            self.commit_prepared_port(group, actor, port).await?;
        }
        Ok(())
    }

    /// Reserves a port for a resource that is about to be created.
    pub(crate) fn reserve_port(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, Problem> {
        self.check_listen_allowed(actor, listen.unwrap_or_default())?;
        let ingress = &self.context.ingress;
        Ok(match actor.0.scope {
            Scope::All => ingress.reserve(group.id, name, listen),
            Scope::Customer(_) | Scope::Group(_) => ingress.reserve_with_quota(group.id, name, listen),
        }?)
    }

    /// Limits everyone except global admins to the addresses and ports that the gateway's config allows.
    pub(crate) fn check_listen_allowed(&self, Actor(user): &Actor, listen: &str) -> Result<(), Problem> {
        let config = &self.context.config.ingress;
        // An invalid address is reported when it is bound.
        let Ok(address) = bind::parse_listen_address(listen) else { return Ok(()) };
        if user.role == UserRole::Admin && user.scope == Scope::All {
            return Ok(());
        }
        let (denied, kind, allowed): (_, _, Vec<_>) = if !config.permits_listen_address(address.ip()) {
            let allowed = config.allowed_addresses.iter().chain([&config.host]);
            (format!("address {}", address.ip()), "addresses", allowed.map(ToString::to_string).collect())
        } else if !config.permits_listen_port(address.port()) {
            let allowed = config.allowed_ports.iter().chain([&config.ports]);
            (format!("port {}", address.port()), "ports", allowed.map(ToString::to_string).collect())
        } else {
            return Ok(());
        };
        let message = format!(
            "listen: {denied} is not allowed on this gateway (allowed: {}); only an admin with access to all groups can use other {kind}",
            allowed.join(", ")
        );
        Err(Problem::new(Code::PermissionDenied, "listen_denied", message))
    }

    /// Renders the group's config as YAML, with each resource's listen address on this gateway.
    pub(crate) fn render_config_yaml(&self, group: &GroupRecord, view: &Snapshot) -> String {
        // Listen addresses that the agents report are discarded. See `strip_listen_addresses`.
        let Ok(GroupDocument { config, .. }) = GroupDocument::parse("config", &view.document) else {
            // A document from a newer release is returned unchanged.
            return view.document.to_string();
        };
        let default_host = self.context.config.ingress.host;
        let listen = config.resources.keys().filter_map(|name| {
            let address = self.context.ingress.address(group.id, name)?;
            let host = Some(address.ip()).filter(|ip| *ip != default_host);
            Some((name.clone(), ListenAddress { host, port: address.port() }))
        });
        let listen = listen.collect();
        GroupDocument { config, listen }.to_yaml()
    }
}

/// Removes listen addresses from a config document that an agent reported.
///
/// Agents do not store listen addresses, so only a malicious agent reports one. An admin who applied the
/// document would otherwise bind that address with the admin's own permissions.
pub(crate) fn strip_listen_addresses(document: String) -> String {
    match GroupDocument::parse("config", &document) {
        Ok(parsed) if !parsed.listen.is_empty() => parsed.config.to_yaml(),
        _ => document,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_addresses_reported_by_agents_are_removed() {
        let honest = "resources: {db: {target: 'db:1', description: listens}}";
        assert_eq!(strip_listen_addresses(honest.to_owned()), honest);
        for key in ["listen", r#""\x6cisten""#] {
            let forged = format!("resources: {{db: {{target: 'db:1', {key}: '0.0.0.0:80'}}}}");
            assert!(!GroupDocument::parse("config", &forged).unwrap().listen.is_empty());
            let cleaned = GroupDocument::parse("config", &strip_listen_addresses(forged)).unwrap();
            assert!(cleaned.listen.is_empty() && cleaned.config.resources.len() == 1);
        }
    }
}
