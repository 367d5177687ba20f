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
    let has_host_name = resource
        .protocol()
        .is_some_and(Protocol::routes_by_host_name)
        || config.trust_source_networks
            && matches!(resource.callers, SourceAcl::Networks(_))
            && resource.protocol().is_none();
    has_host_name.then(|| (host, config.url().port()))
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
            let endpoint =
                start_endpoint(caller, group, &port.resource, resource, Auth::DedicatedPort);
            let address = Some((dedicated_host(api), port.port));
            endpoints.push(complete_endpoint(endpoint, resource, address, token));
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

            let (address, auth) = shared_endpoint(api, group, name, &entry.resource);
            let resource = Some(&entry.resource);
            let endpoint = start_endpoint(caller, group, name, resource, auth);
            endpoints.push(complete_endpoint(endpoint, resource, address, token));
        }
    }
    endpoints
}

/// Returns an endpoint with its resource and user name, for [`complete_endpoint`] to finish.
fn start_endpoint(
    caller: &CallerRecord,
    group: &GroupRecord,
    name: &Name,
    resource: Option<&Resource>,
    auth: Auth,
) -> Endpoint {
    let user = match resource.and_then(Resource::protocol) {
        Some(Protocol::Login(protocol)) => protocol.user_for(group.id, name),
        // Basic authentication requires a user name, although the token alone identifies the caller.
        Some(Protocol::Http) => caller.name.to_string(),
        None => String::new(),
    };

    Endpoint {
        resource: format!("{}/{name}", group.label()),
        user,
        auth: auth.into(),
        ..Endpoint::default()
    }
}

/// Returns the host and port that all of a resource's callers share, if any, and how they are
/// protected.
fn shared_endpoint(
    api: &ScopedApi,
    group: &GroupRecord,
    name: &Name,
    resource: &Resource,
) -> (Option<(String, u16)>, Auth) {
    // Plain TCP clients do not use TLS by default, which a host name requires.
    if let Some(host) = resource_host_name(api, group, name, resource)
        && resource.protocol().is_some()
    {
        // A host name requires a token, unless the gateway trusts the resource's allowed source
        // networks.
        let is_trusted = api.context.config.trust_source_networks
            && matches!(resource.callers, SourceAcl::Networks(_));
        let auth = if is_trusted {
            convert::auth(resource)
        } else {
            Auth::Token
        };
        return (Some(host), auth);
    }

    // Omit a port that rejects all callers.
    match api.context.ingress.address(group.id, name) {
        Some(listen)
            if !resource.is_port_closed() && !resource.needs_access_choice(listen.ip()) =>
        {
            (
                Some((api.context.config.host_for_port(listen.ip()), listen.port())),
                convert::auth(resource),
            )
        }
        _ => (None, Auth::Token),
    }
}

/// Adds the address and what a client needs to log in. `resource` is `None` if this gateway does
/// not know it.
fn complete_endpoint(
    endpoint: Endpoint,
    resource: Option<&Resource>,
    address: Option<(String, u16)>,
    token: &str,
) -> Endpoint {
    let protocol = resource.and_then(Resource::protocol);
    let (host, port) = address.unwrap_or_default();
    let database = resource
        .and_then(Resource::login_target)
        .and_then(LoginTarget::default_database);
    let resource_type = match protocol {
        None => ResourceType::Tcp,
        Some(Protocol::Login(protocol)) => ResourceType::Login(protocol),
        Some(Protocol::Http) => ResourceType::Http,
    };

    let endpoint = Endpoint {
        host,
        port: port.into(),
        protocol: convert::resource_type(resource_type).into(),
        password: protocol.map(|_| token.to_owned()).unwrap_or_default(),
        database: database.unwrap_or_default().to_owned(),
        ..endpoint
    };
    Endpoint {
        url: connection_url(&endpoint, protocol, token),
        ..endpoint
    }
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
        _ if host.is_empty() => "",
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
