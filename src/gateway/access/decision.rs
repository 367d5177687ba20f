//! The one function that decides whether a caller may use a resource.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use warren_core::config::{Protocol, Resource, SourceAcl};
use warren_fleet::{registry::policy::GroupPolicy, resource_key::ResourceKey};
use warren_store::LockTarget;

use super::credential::CallerState;
use crate::denial::Denial;

/// The facts about a session that never change.
#[derive(Debug, Clone)]
pub struct AccessRequest {
    pub key: ResourceKey,
    pub from: SocketAddr,
    pub entry: EntryPoint,
    /// The protocol in which the gateway serves the caller, or `None` for plain TCP.
    pub protocol: Option<Protocol>,
}

/// How a caller has reached the gateway, as far as that decides whether it needs a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum EntryPoint {
    /// The resource's own port, on a loopback address.
    #[strum(serialize = "loopback")]
    LoopbackPort,
    /// The resource's own port, on any other address.
    #[strum(serialize = "exposed")]
    ExposedPort,
    /// The resource's host name, on a gateway that has `trust_source_networks` set.
    #[strum(serialize = "host")]
    TrustedHostName,
    /// Any other host name, a login at the main port, `CONNECT`, a caller tunnel or a dedicated
    /// port.
    #[strum(serialize = "token")]
    Authenticated,
    /// The gateway itself, which fetches a server's greeting or cancels a query.
    Internal,
}

/// Decides whether `caller`, which is `None` if it is anonymous, may use the resource.
///
/// # Errors
///
/// Returns the first rule that is violated. An anonymous caller that gets [`Denial::TokenRequired`]
/// may go on to authenticate.
pub(super) fn decide(
    request: &AccessRequest,
    caller: Option<&CallerState>,
    policy: &GroupPolicy,
) -> Result<(), Denial> {
    if request.entry == EntryPoint::Internal {
        return Ok(());
    }

    let from = request.from.ip();
    let resource = policy
        .resources
        .get(&request.key.resource)
        .map(|routed| &routed.resource);
    if let Some(resource) = resource {
        require(resource.protocol() == request.protocol, Denial::TypeChanged)?;
        require(resource.callers.allows(from), Denial::SourceNotAllowed)?;
        require(
            caller.is_some() || admits_anonymous(request.entry, resource),
            Denial::TokenRequired,
        )?;
    }

    if let Some(CallerState { principal, ended }) = caller {
        if let Some(denial) = *ended {
            return Err(denial);
        }
        require(
            principal.networks.allows(from),
            Denial::SourceNotAllowedForCaller,
        )?;
        require(
            principal.permissions.allows(&request.key, policy.customer),
            Denial::NotGranted,
        )?;
    }

    let ResourceKey {
        group,
        resource: name,
    } = &request.key;
    let lockable = [
        policy.customer.map(LockTarget::Customer),
        Some(LockTarget::Group(*group)),
        Some(LockTarget::Resource(*group, name.clone())),
        caller
            .and_then(|caller| caller.principal.caller)
            .map(LockTarget::Caller),
    ];
    if let Some(locked) = lockable
        .iter()
        .flatten()
        .find(|target| policy.locks.contains(target))
    {
        return Err(Denial::Locked(locked.kind()));
    }

    require(resource.is_some(), Denial::ResourceDeleted)
}

fn admits_anonymous(entry: EntryPoint, resource: &Resource) -> bool {
    let is_open = match entry {
        EntryPoint::LoopbackPort | EntryPoint::Internal => true,
        EntryPoint::ExposedPort => !resource.needs_access_choice(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        // The main port is public, so this takes an explicit list of networks.
        EntryPoint::TrustedHostName => matches!(resource.callers, SourceAcl::Networks(_)),
        EntryPoint::Authenticated => false,
    };
    is_open && !resource.requires_token()
}

const fn require(condition: bool, denial: Denial) -> Result<(), Denial> {
    if condition { Ok(()) } else { Err(denial) }
}

impl AccessRequest {
    /// Returns a request that the gateway makes itself, because of the client at `from`.
    pub const fn internal(key: ResourceKey, from: SocketAddr) -> Self {
        Self {
            key,
            from,
            entry: EntryPoint::Internal,
            protocol: None,
        }
    }
}

impl EntryPoint {
    pub fn of_port(listen: IpAddr) -> Self {
        if listen.to_canonical().is_loopback() {
            Self::LoopbackPort
        } else {
            Self::ExposedPort
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use warren_core::{
        config::ResourceKind,
        group::signed_config::{SignedConfig, testing},
        id::{CallerId, CustomerId},
    };
    use warren_fleet::{
        registry::{GroupLocks, RoutedResource},
        testing::{name, test_group_id},
    };

    use super::{
        EntryPoint::{Authenticated, ExposedPort, LoopbackPort, TrustedHostName},
        *,
    };
    use crate::Principal;
    use crate::denial::Denial::*;

    const ENTRIES: [EntryPoint; 4] = [LoopbackPort, ExposedPort, TrustedHostName, Authenticated];

    fn policy_of(resource: Resource) -> GroupPolicy {
        let config = testing::edited(
            &SignedConfig::default(),
            vec![testing::resource(name("db"), resource)],
        );
        let resources = config
            .entries()
            .filter_map(|entry| RoutedResource::from_entry(entry));
        let resources = resources
            .map(|(name, resource)| (name.clone(), Arc::new(resource)))
            .collect();
        GroupPolicy {
            resources: Arc::new(resources),
            ..GroupPolicy::default()
        }
    }

    fn policy(callers: &str) -> GroupPolicy {
        policy_of(Resource {
            callers: callers.parse().unwrap(),
            ..Resource::new("db:1".parse().unwrap())
        })
    }

    fn request(entry: EntryPoint) -> AccessRequest {
        let key = ResourceKey {
            group: test_group_id(),
            resource: name("db"),
        };
        AccessRequest {
            key,
            from: "192.0.2.1:9".parse().unwrap(),
            entry,
            protocol: None,
        }
    }

    fn caller(resource: &str, networks: &str) -> CallerState {
        let key = ResourceKey {
            group: test_group_id(),
            resource: name(resource),
        };
        let principal = Principal {
            networks: networks.parse().unwrap(),
            ..Principal::for_resource("etl".into(), &key)
        };
        CallerState {
            principal: Arc::new(principal),
            ended: None,
        }
    }

    #[test]
    fn anonymous_callers_need_an_entry_point_that_the_resource_opens() {
        for (callers, expected) in [
            (
                "auto",
                [
                    Ok(()),
                    Err(TokenRequired),
                    Err(TokenRequired),
                    Err(TokenRequired),
                ],
            ),
            (
                "open",
                [Ok(()), Ok(()), Err(TokenRequired), Err(TokenRequired)],
            ),
            ("192.0.2.0/24", [Ok(()), Ok(()), Ok(()), Err(TokenRequired)]),
            ("token", [Err(TokenRequired); 4]),
            ("token,192.0.2.0/24", [Err(TokenRequired); 4]),
            ("10.0.0.0/8", [Err(SourceNotAllowed); 4]),
        ] {
            assert_eq!(
                ENTRIES.map(|entry| decide(&request(entry), None, &policy(callers))),
                expected,
                "{callers}"
            );
        }
    }

    #[test]
    fn token_is_subject_to_the_same_rules_at_every_entry_point() {
        let valid = caller("db", "open");
        let kind = ResourceKind::Http("db:1".parse().unwrap(), Default::default());
        let http = policy_of(Resource {
            kind,
            ..Resource::new("db:1".parse().unwrap())
        });
        for (caller, policy, expected) in [
            (valid.clone(), policy("token"), Ok(())),
            (valid.clone(), policy("token,192.0.2.1"), Ok(())),
            (
                valid.clone(),
                policy("token,10.0.0.0/8"),
                Err(SourceNotAllowed),
            ),
            (valid.clone(), policy("10.0.0.0/8"), Err(SourceNotAllowed)),
            (valid.clone(), http, Err(TypeChanged)),
            (valid.clone(), GroupPolicy::default(), Err(ResourceDeleted)),
            (
                caller("db", "10.0.0.0/8"),
                policy("open"),
                Err(SourceNotAllowedForCaller),
            ),
            (caller("wiki", "open"), policy("open"), Err(NotGranted)),
            (
                CallerState {
                    ended: Some(TokenExpired),
                    ..valid
                },
                policy("open"),
                Err(TokenExpired),
            ),
        ] {
            assert_eq!(
                ENTRIES.map(|entry| decide(&request(entry), Some(&caller), &policy)),
                [expected; 4]
            );
        }
    }

    #[test]
    fn lock_denies_only_its_own_target() {
        let mut etl = caller("db", "open");
        Arc::make_mut(&mut etl.principal).caller = Some(CallerId::from_random(1));
        for (target, expected) in [
            (
                LockTarget::Customer(CustomerId::from_random(1)),
                Err(Locked("customer")),
            ),
            (LockTarget::Customer(CustomerId::from_random(2)), Ok(())),
            (LockTarget::Group(test_group_id()), Err(Locked("group"))),
            (
                LockTarget::Resource(test_group_id(), name("db")),
                Err(Locked("resource")),
            ),
            (LockTarget::Resource(test_group_id(), name("wiki")), Ok(())),
            (
                LockTarget::Caller(CallerId::from_random(1)),
                Err(Locked("caller")),
            ),
            (LockTarget::Caller(CallerId::from_random(2)), Ok(())),
        ] {
            let customer = Some(CustomerId::from_random(1));
            let policy = GroupPolicy {
                customer,
                locks: GroupLocks::of(target),
                ..policy("open")
            };
            assert_eq!(
                ENTRIES.map(|entry| decide(&request(entry), Some(&etl), &policy)),
                [expected; 4]
            );
        }
    }
}
