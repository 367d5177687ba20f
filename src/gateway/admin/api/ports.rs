//! Manages the listen ports that users choose for resources.
//!
//! A port is bound before the change is proposed, and accepts callers only after the group has committed it.
//! If any port is unavailable, the whole change fails.

use std::net::SocketAddr;

use tonic::Code;
use warren_api::convert::Snapshot;
use warren_core::{
    config::{Document, Listen},
    id::Name,
};
use warren_proxy::ingress::{Move, Reservation, bind};
use warren_store::{GroupRecord, Scope, UserRole};

use super::Api;
use crate::{auth::Actor, error::Problem};

/// A port that is prepared but does not accept callers yet.
pub(crate) enum Port {
    /// The resource had no port before.
    New(Reservation),
    Moved(Name, Move),
    /// The port belongs to another resource of the group, which the same change removes.
    Inherited {
        by: Name,
        from: Name,
        address: SocketAddr,
    },
}

impl Api {
    /// Expands a bare port to an address on the gateway's default listen host.
    pub(crate) fn whole_address(&self, listen: &str) -> String {
        let address = listen.parse::<Listen>().map(|listen| listen.on(self.context.config.ingress.host));
        // An invalid address is reported when it is bound.
        address.map_or_else(|_| listen.to_owned(), |address| address.to_string())
    }

    /// Binds the ports that a config document specifies.
    pub(crate) fn prepare_ports(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        document: &Document,
    ) -> Result<Vec<Port>, Problem> {
        let mut ports = Vec::new();
        for (name, listen) in &document.listen {
            let address = listen.on(self.context.config.ingress.host);
            let from = self.context.ingress.holder(address).filter(|(of, _)| *of == group.id);
            let from = from.filter(|(_, holder)| !document.config.resources.contains_key(holder));
            ports.extend(match from {
                Some((_, from)) => {
                    self.check_listen(actor, &address.to_string())?;
                    Some(Port::Inherited { by: name.clone(), from, address })
                }
                None => self.prepare_port(group, actor, name, &address.to_string())?,
            });
        }
        Ok(ports)
    }

    /// Binds a port for a resource. Returns `None` if the resource already has that port.
    pub(crate) fn prepare_port(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &Name,
        listen: &str,
    ) -> Result<Option<Port>, Problem> {
        let ingress = &self.context.ingress;
        let known = ingress.address(group.id, name);
        if let (Some(known), Ok(wish)) = (known, bind::parse(listen))
            && known.ip() == wish.ip()
            && [0, known.port()].contains(&wish.port())
        {
            return Ok(None);
        }
        self.check_listen(actor, listen)?;
        Ok(Some(match (known, &actor.0.scope) {
            (None, _) => Port::New(self.reserve(group, actor, name, Some(listen))?),
            (Some(_), Scope::All) => Port::Moved(name.clone(), ingress.prepare_move(group.id, name, listen)?),
            (Some(_), Scope::Customer(_) | Scope::Group(_)) => {
                Port::Moved(name.clone(), ingress.prepare_move_share(group.id, name, listen)?)
            }
        }))
    }

    /// Opens a port to callers after the group has committed the resource.
    pub(crate) async fn open_port(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        port: Port,
    ) -> Result<(), Problem> {
        match port {
            Port::New(reservation) => drop(reservation.commit().await?),
            Port::Moved(name, moved) => {
                self.notes.was(format_args!("{name} listen {}", moved.former));
                self.notes.is(format_args!("{name} listen {}", moved.address));
                moved.commit().await?;
            }
            Port::Inherited { by, from, address } => {
                self.context.ingress.close(group.id, &from).await;
                // The resource may have been assigned another port automatically when it appeared.
                if let Some(port) = self.prepare_port(group, actor, &by, &address.to_string())? {
                    Box::pin(self.open_port(group, actor, port)).await?;
                }
            }
        }
        Ok(())
    }

    /// Reserves a port for a resource that is about to be created.
    pub(crate) fn reserve(
        &self,
        group: &GroupRecord,
        actor: &Actor,
        name: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, Problem> {
        self.check_listen(actor, listen.unwrap_or_default())?;
        let ingress = &self.context.ingress;
        Ok(match actor.0.scope {
            Scope::All => ingress.reserve(group.id, name, listen),
            Scope::Customer(_) | Scope::Group(_) => ingress.reserve_share(group.id, name, listen),
        }?)
    }

    /// Limits everyone except global admins to the addresses and ports that the gateway's config allows.
    fn check_listen(&self, Actor(user): &Actor, listen: &str) -> Result<(), Problem> {
        let config = &self.context.config.ingress;
        // An invalid address is reported when it is bound.
        let Ok(address) = bind::parse(listen) else { return Ok(()) };
        if user.role == UserRole::Admin && user.scope == Scope::All {
            return Ok(());
        }
        let (refused, kind, allowed): (_, _, Vec<_>) = if !config.permits(address.ip()) {
            let allowed = config.allowed_addresses.iter().chain([&config.host]);
            (format!("address {}", address.ip()), "addresses", allowed.map(ToString::to_string).collect())
        } else if !config.permits_port(address.port()) {
            let allowed = config.allowed_ports.iter().chain([&config.ports]);
            (format!("port {}", address.port()), "ports", allowed.map(ToString::to_string).collect())
        } else {
            return Ok(());
        };
        let message = format!(
            "listen: {refused} is not allowed on this gateway (allowed: {}); only an admin with access to all groups can use other {kind}",
            allowed.join(", ")
        );
        Err(Problem::new(Code::PermissionDenied, "listen_denied", message))
    }

    /// Renders the group's config as YAML, with each resource's listen address on this gateway.
    pub(crate) fn document(&self, group: &GroupRecord, view: &Snapshot) -> String {
        // Listen addresses that the agents report are discarded. See `strip_listen_addresses`.
        let Ok(Document { config, .. }) = Document::parse("config", &view.document) else {
            // A document from a newer release is returned unchanged.
            return view.document.to_string();
        };
        let own = self.context.config.ingress.host;
        let listen = config.resources.keys().filter_map(|name| {
            let address = self.context.ingress.address(group.id, name)?;
            let host = Some(address.ip()).filter(|ip| *ip != own);
            Some((name.clone(), Listen { host, port: address.port() }))
        });
        let listen = listen.collect();
        Document { config, listen }.to_yaml()
    }
}

/// Removes listen addresses from a config document that an agent reported.
///
/// Agents do not store listen addresses, so only a malicious agent reports one. An admin who applied the
/// document would otherwise bind that address with the admin's own permissions.
pub(crate) fn without_listen(document: String) -> String {
    match Document::parse("config", &document) {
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
        assert_eq!(without_listen(honest.to_owned()), honest);
        for key in ["listen", r#""\x6cisten""#] {
            let forged = format!("resources: {{db: {{target: 'db:1', {key}: '0.0.0.0:80'}}}}");
            assert!(!Document::parse("config", &forged).unwrap().listen.is_empty());
            let cleaned = Document::parse("config", &without_listen(forged)).unwrap();
            assert!(cleaned.listen.is_empty() && cleaned.config.resources.len() == 1);
        }
    }
}
