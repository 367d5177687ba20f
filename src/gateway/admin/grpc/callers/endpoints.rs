//! Where and how a caller connects to each of its resources.

use std::fmt::Display;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use warren_api::{
    convert,
    v1::{Auth, Endpoint},
};
use warren_core::{
    config::{LoginTarget, Protocol, Resource, ResourceType, SourceAcl},
    id::Name,
    net::destination::bracket_ipv6,
};
use warren_store::{CallerRecord, DedicatedPort, GroupRecord};

use crate::api::{ScopedApi, group_agent_status::routing_table, scoped_store::ListedGroup};

/// Where a caller connects to a resource, and what protects it there.
struct EntryPoint {
    /// `None` if there is no address that the caller can use.
    address: Option<HostPort>,
    auth: Auth,
}

struct HostPort {
    host: String,
    port: u16,
}

/// Returns the host name and port of a resource under the gateway's domain, if it has one.
pub(crate) fn resource_host_name(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    resource: &Resource,
) -> Option<(String, u16)> {
    let config = &api.context.config;
    let host = config.domain.as_ref()?.resource_host(
        group.id,
        &group.label(),
        name,
        resource.resource_type(),
    );
    let has_host_name = match resource.protocol() {
        Some(protocol) => protocol.routes_by_host_name(),
        None => is_trusted_by_network(api, resource),
    };
    has_host_name.then(|| (host, config.url().port()))
}

/// Returns whether the gateway admits the resource's callers by their source network alone.
fn is_trusted_by_network(api: &ScopedApi, resource: &Resource) -> bool {
    api.context.config.trust_source_networks && matches!(resource.callers, SourceAcl::Networks(_))
}

/// Returns the host through which callers reach their dedicated ports.
pub(super) fn dedicated_host(api: &ScopedApi) -> String {
    let config = &api.context.config;
    config.host_for_port(config.ingress.host)
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn format_address(host: &str, port: impl Display) -> String {
    format!("{}:{port}", bracket_ipv6(host))
}

/// Returns an endpoint for each of the caller's dedicated `ports` or, if it does not use any, for
/// each resource that it may use. `groups` are those of its grants.
pub(super) fn list_endpoints(
    api: &ScopedApi,
    caller: &CallerRecord,
    mut groups: Vec<&GroupRecord>,
    ports: &[DedicatedPort],
    token: &str,
) -> Vec<Endpoint> {
    groups.sort_by_cached_key(|group| ListedGroup::from(*group).sort_key());

    let mut endpoints = Vec::new();
    for group in groups {
        let table = routing_table(api, group);
        for port in ports.iter().filter(|port| port.group == group.id) {
            let resource = table
                .resources
                .get(&port.resource)
                .map(|entry| &entry.resource);
            let entry_point = EntryPoint {
                address: Some(HostPort {
                    host: dedicated_host(api),
                    port: port.port,
                }),
                auth: Auth::DedicatedPort,
            };
            endpoints.push(build_endpoint(
                caller,
                group,
                &port.resource,
                resource,
                entry_point,
                token,
            ));
        }
        if caller.dedicated_port.is_some() {
            continue;
        }

        for (name, entry) in table.resources.iter() {
            if !caller
                .allow
                .iter()
                .any(|grant| grant.covers(group.id, name))
            {
                continue;
            }

            let entry_point = shared_entry_point(api, group, name, &entry.resource);
            endpoints.push(build_endpoint(
                caller,
                group,
                name,
                Some(&entry.resource),
                entry_point,
                token,
            ));
        }
    }
    endpoints
}

/// Returns the entry point that all of a resource's callers share.
fn shared_entry_point(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    resource: &Resource,
) -> EntryPoint {
    // Plain TCP clients do not use TLS by default, which a host name requires.
    if let Some((host, port)) = resource_host_name(api, group, name, resource)
        && resource.protocol().is_some()
    {
        // A host name requires a token, unless the gateway trusts the resource's allowed source
        // networks.
        let auth = if is_trusted_by_network(api, resource) {
            convert::auth(resource)
        } else {
            Auth::Token
        };
        return EntryPoint {
            address: Some(HostPort { host, port }),
            auth,
        };
    }

    // Omit a port that rejects all callers.
    if let Some(listen) = api.context.ingress.address(group.id, name)
        && !resource.is_port_closed()
        && !resource.needs_access_choice(listen.ip())
    {
        let host = api.context.config.host_for_port(listen.ip());
        return EntryPoint {
            address: Some(HostPort {
                host,
                port: listen.port(),
            }),
            auth: convert::auth(resource),
        };
    }

    EntryPoint {
        address: None,
        auth: Auth::Token,
    }
}

/// Returns all that a client needs to connect and log in. `resource` is `None` if this gateway does
/// not know it.
fn build_endpoint(
    caller: &CallerRecord,
    group: &GroupRecord,
    name: &Name,
    resource: Option<&Resource>,
    entry_point: EntryPoint,
    token: &str,
) -> Endpoint {
    let protocol = resource.and_then(Resource::protocol);
    let (resource_type, user) = match protocol {
        None => (ResourceType::Tcp, String::new()),
        Some(Protocol::Login(protocol)) => (
            ResourceType::Login(protocol),
            protocol.user_for(group.id, name),
        ),
        // Basic authentication requires a user name, although the token alone identifies the caller.
        Some(Protocol::Http) => (ResourceType::Http, caller.name.to_string()),
    };
    let database = resource
        .and_then(Resource::login_target)
        .and_then(LoginTarget::default_database);

    let mut endpoint = Endpoint {
        resource: format!("{}/{name}", group.label()),
        user,
        auth: entry_point.auth.into(),
        protocol: convert::resource_type(resource_type).into(),
        password: protocol.map(|_| token.to_owned()).unwrap_or_default(),
        database: database.unwrap_or_default().to_owned(),
        ..Endpoint::default()
    };
    if let Some(HostPort { host, port }) = entry_point.address {
        endpoint.host = host;
        endpoint.port = port.into();
        endpoint.url = connection_url(&endpoint, protocol, token);
    }
    endpoint
}

/// Builds the connection URL that a client library needs for an endpoint.
fn connection_url(endpoint: &Endpoint, protocol: Option<Protocol>, token: &str) -> String {
    let Endpoint {
        host,
        port,
        user,
        database,
        ..
    } = endpoint;
    let address = format_address(host, port);
    let template = match protocol {
        None => "tcp://{address}",
        Some(Protocol::Http) => "https://{user}:{token}@{address}/",
        Some(Protocol::Login(protocol)) => protocol.info().url_template,
    };
    // None of the values can contain a brace.
    template
        .replace("{user}", user)
        .replace("{token}", token)
        .replace("{address}", &address)
        .replace(
            "{database}",
            &utf8_percent_encode(database, NON_ALPHANUMERIC).to_string(),
        )
}
