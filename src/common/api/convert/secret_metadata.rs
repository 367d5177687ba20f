//! Encodes the policies of secrets for the admin API.

use warren_core::secret_policy::SecretPolicy;

use super::{string_or_empty, to_strings};
use crate::v1;

/// Describes a policy for display. CA certificates are only counted.
pub fn secret_policy_to_proto(policy: &SecretPolicy) -> v1::SecretPolicy {
    let certificates = policy
        .server_ca
        .as_deref()
        .map_or(0, |pem| pem.matches("-----BEGIN ").count());
    v1::SecretPolicy {
        servers: to_strings(&policy.servers),
        uses: to_strings(&policy.uses),
        virtual_hosts: to_strings(&policy.virtual_hosts),
        token_url: string_or_empty(policy.token_url.as_ref()),
        min_tls: string_or_empty(policy.min_tls),
        server_ca_count: u32::try_from(certificates).unwrap_or(u32::MAX),
        server_pins: to_strings(&policy.server_pins),
        allow_weak_auth: policy.allow_weak_auth,
        users: policy.limits.users.clone(),
        methods: policy.limits.methods.clone(),
        paths: policy.limits.paths.clone(),
        read_only: policy.limits.read_only,
        max_failed_logins: policy.max_failed_logins.map(u32::from),
        no_lockout: policy.no_lockout,
    }
}
