//! Resolves a destination that the cloud has named to the addresses that may be dialed.
//!
//! Targets, peers and learned gateways have different rules, but are looked up in the same way. The
//! caller must dial the very addresses that were checked, because a second lookup could return
//! others.

use std::net::{IpAddr, SocketAddr};

use tokio::time::Instant;
use warren_agent_config::ReloadableConfig;
use warren_core::net::destination::{
    EgressDenial, EgressRules, MAX_ADDRESSES, ResolvedNames, Target,
};

use crate::{CanonicalResolver, DenialReason, DialFailure, EgressPolicy, RuleSet};

/// The rules for one kind of destination.
pub trait DestinationRules: Sync {
    /// Maximum number of addresses that are used for one host name.
    const MAX_ADDRESSES: usize = MAX_ADDRESSES;

    /// Decides what may happen before the addresses of `target` are known.
    fn check_name(&self, site: &ReloadableConfig, target: &Target) -> NameAccess;

    /// Checks one address of `target`. `names` has the addresses of the denied host names.
    ///
    /// # Errors
    ///
    /// Returns whose rules deny the address, and why.
    fn check_address(
        &self,
        site: &ReloadableConfig,
        names: &ResolvedNames,
        target: &Target,
        address: IpAddr,
    ) -> Result<(), (RuleSet, EgressDenial)>;
}

/// What the cloud may learn about a host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameAccess {
    /// It is not even looked up.
    Denied(EgressDenial),
    /// A DNS failure is reported as a denial. Otherwise, gateways could tell the names that exist at
    /// the site from those that do not.
    Hidden,
    /// The site has allowed it, so a DNS failure is reported as such.
    Visible,
}

impl NameAccess {
    /// Returns what `rules` decide about the host of `target`.
    pub fn under(rules: &EgressRules, target: &Target) -> Self {
        match rules.allows_by_name(target) {
            Some(true) => Self::Visible,
            // An IP address is left to the address check, whose reason is more specific.
            Some(false) if target.host().parse::<IpAddr>().is_err() => {
                Self::Denied(rules.name_denial(target))
            }
            Some(false) | None => Self::Hidden,
        }
    }
}

impl EgressPolicy {
    /// Returns the addresses of `target` that `rules` allow, of which there is at least one. Keeps
    /// [`Self::denials`] up to date for the site's admin.
    ///
    /// # Errors
    ///
    /// Fails with [`DialFailure::Denied`] or [`DialFailure::Dns`].
    pub async fn resolve_allowed(
        &self,
        resolver: &CanonicalResolver,
        rules: &impl DestinationRules,
        target: &Target,
        deadline: Instant,
    ) -> Result<Vec<IpAddr>, DialFailure> {
        let allowed = self
            .resolve_and_filter(resolver, rules, target, deadline)
            .await;

        match &allowed {
            Err(DialFailure::Denied {
                rule_set: RuleSet::Site,
                reason,
                ..
            }) => self.denials.record(target, reason.clone()),
            _ => self.denials.forget(target),
        }
        allowed
    }

    async fn resolve_and_filter<R: DestinationRules>(
        &self,
        resolver: &CanonicalResolver,
        rules: &R,
        target: &Target,
        deadline: Instant,
    ) -> Result<Vec<IpAddr>, DialFailure> {
        let access = rules.check_name(&self.config(), target);
        if let NameAccess::Denied(denial) = access {
            return Err(denied(target, RuleSet::Site, DenialReason::Name(denial)));
        }

        let mut addresses = match resolver.resolve(target.host(), deadline).await {
            Ok(addresses) => addresses,
            Err(error) if access == NameAccess::Hidden => {
                let reason = DenialReason::Dns(error.to_string());
                return Err(denied(target, RuleSet::Site, reason));
            }
            Err(source) => {
                let host = target.host().to_owned();
                return Err(DialFailure::Dns { host, source });
            }
        };
        addresses.truncate(R::MAX_ADDRESSES);

        // The config is read again, because it may have been reloaded during a slow lookup.
        let (config, names) = self.config_with_resolved_denied_names().await;
        filter_addresses(target, &addresses, |address| {
            rules.check_address(&config, &names, target, address)
        })
    }
}

/// Returns the `addresses` that pass `check`, or the first denial if none does.
pub(crate) fn filter_addresses(
    target: &Target,
    addresses: &[IpAddr],
    check: impl Fn(IpAddr) -> Result<(), (RuleSet, EgressDenial)>,
) -> Result<Vec<IpAddr>, DialFailure> {
    let mut allowed = Vec::with_capacity(addresses.len());
    let mut first_denial = None;
    for &address in addresses {
        match check(address) {
            Ok(()) => allowed.push(address),
            Err((rule_set, denial)) => {
                first_denial.get_or_insert((rule_set, DenialReason::Address(address, denial)));
            }
        }
    }

    match first_denial {
        Some((rule_set, reason)) if allowed.is_empty() => Err(denied(target, rule_set, reason)),
        _ => Ok(allowed),
    }
}

/// Pairs each of `addresses` with the port of `target`.
pub fn socket_addresses(target: &Target, addresses: Vec<IpAddr>) -> Vec<SocketAddr> {
    addresses
        .into_iter()
        .map(|ip| SocketAddr::new(ip, target.port()))
        .collect()
}

fn denied(target: &Target, rule_set: RuleSet, reason: DenialReason) -> DialFailure {
    DialFailure::Denied {
        target: target.clone(),
        rule_set,
        reason,
    }
}
