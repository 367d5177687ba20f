//! What a resource's settings mean for the requests on one connection.
//!
//! A request reuses the policy of the previous one, unless an input has changed. Access is not part
//! of it, and is decided for each request.

use std::sync::{Arc, Weak};

use axum::http::uri::Authority;
use warren_core::config::{AllowedOrigin, Resource, ResourceKind};
use warren_fleet::registry::policy::GroupPolicy;
use warren_protocols::http::{Origin, OriginRewriter};

use super::HttpConnection;

/// The settings of the resource as they apply to one request.
pub(super) struct RequestPolicy {
    inputs: PolicyInputs,
    /// Empty if the request names no valid host.
    pub(super) host: String,
    pub(super) origin: Origin,
    pub(super) rewriter: OriginRewriter,
    pub(super) requires_token: bool,
    /// Whether the resource serves requests with the site's own privileges: its credentials, files
    /// or commands.
    pub(super) is_privileged: bool,
    /// Whether the request's `Host` is safe from DNS rebinding.
    pub(super) is_trusted_host: bool,
    responder: Responder,
    pub(super) allowed_origins: Vec<AllowedOrigin>,
}

/// What answers a resource's requests at the site.
#[derive(Clone, Copy)]
enum Responder {
    Application { has_credentials: bool },
    Folder,
    Commands,
}

impl RequestPolicy {
    /// Returns whether the resource is a folder, in which case it also accepts S3 requests.
    pub(super) const fn is_folder(&self) -> bool {
        matches!(self.responder, Responder::Folder)
    }

    pub(super) const fn has_commands(&self) -> bool {
        matches!(self.responder, Responder::Commands)
    }

    /// Returns whether agents add credentials to each request.
    pub(super) const fn has_credentials(&self) -> bool {
        matches!(
            self.responder,
            Responder::Application {
                has_credentials: true
            }
        )
    }

    /// Returns whether the agent answers requests itself, instead of passing them to an application.
    pub(super) const fn is_served_by_agent(&self) -> bool {
        matches!(self.responder, Responder::Folder | Responder::Commands)
    }
}

/// Everything that a policy depends on, and that can change while a connection lasts.
struct PolicyInputs {
    /// Each config change replaces it. The weak reference keeps its address from being reused.
    group: Weak<GroupPolicy>,
    group_label: Arc<str>,
    authority: String,
    refuses_anonymous: bool,
}

/// Returns `None` if the resource is gone, or no longer uses HTTP.
pub(super) fn find_request_policy(
    connection: &HttpConnection,
    authority: &str,
    refuses_anonymous: bool,
) -> Option<Arc<RequestPolicy>> {
    let registry = &connection.services().dispatcher.registry;
    let group = registry.get_group(connection.resource_key.group)?.policy();
    let group_label = registry
        .directory()
        .group_label(connection.resource_key.group);

    let mut last = connection.last_policy.lock();
    if let Some(RequestPolicy { inputs, .. }) = last.as_deref()
        && inputs.group.as_ptr() == Arc::as_ptr(&group)
        && inputs.group_label == group_label
        && inputs.authority == authority
        && inputs.refuses_anonymous == refuses_anonymous
    {
        return last.clone();
    }

    let entry = group.resources.get(&connection.resource_key.resource)?;
    let inputs = PolicyInputs {
        group: Arc::downgrade(&group),
        group_label,
        authority: authority.to_owned(),
        refuses_anonymous,
    };
    *last = build_policy(connection, &entry.resource, inputs).map(Arc::new);
    last.clone()
}

fn build_policy(
    connection: &HttpConnection,
    resource: &Resource,
    inputs: PolicyInputs,
) -> Option<RequestPolicy> {
    let authority = inputs.authority.parse::<Authority>();
    let host = authority.map(|host| host.to_string()).unwrap_or_default();
    let origin = Origin::new(connection.is_tls, &host);
    let public = origin.clone();
    let (responder, rewriter) = match &resource.kind {
        ResourceKind::Http(target, http) => {
            let has_credentials = http.credentials.is_some();
            (
                Responder::Application { has_credentials },
                OriginRewriter::new(target, http, public),
            )
        }
        ResourceKind::Folder(_) => (Responder::Folder, OriginRewriter::served_by_agent(public)),
        ResourceKind::Commands(_) => (Responder::Commands, OriginRewriter::served_by_agent(public)),
        ResourceKind::Tcp(_) | ResourceKind::Login(_) => return None,
    };
    let rewriter = rewriter.with_cookie_scope(connection.cookie_scope(&origin));

    let label = &inputs.group_label;
    let full_name = format!(
        "{}.{}",
        label.replace('/', "."),
        connection.resource_key.resource
    );
    let name = format!(
        "{}.{}",
        label.rsplit('/').next().unwrap_or_default(),
        connection.resource_key.resource
    );
    let target_host = resource
        .target()
        .map_or(name.as_str(), |target| target.server_name());
    let is_trusted_host = rewriter.is_trusted_host(&[&name, &full_name, target_host]);

    let allowed_origins = match &resource.kind {
        ResourceKind::Http(_, http) => http.allowed_origins.clone(),
        _ => Vec::new(),
    };

    let is_privileged = resource.uses_site_privileges();
    let requires_token = if connection.lease.is_some() {
        is_privileged
    } else {
        inputs.refuses_anonymous
    };

    Some(RequestPolicy {
        inputs,
        host,
        origin,
        rewriter,
        requires_token,
        is_privileged,
        is_trusted_host,
        responder,
        allowed_origins,
    })
}
