//! Encodes the metadata of secrets for gateways. Secret values are never included.

use prost::Message;
use warren_core::{
    id::Name,
    sealed_secret_format::SealedSecret,
    secret_policy::{MAX_POLICY_JSON_LEN, MAX_POLICY_LIST_LEN, SecretPolicy},
    state::StoredSecret,
};

use crate::v1;

/// Describes a policy for display. CA certificates are only counted, which keeps snapshots small.
pub fn secret_policy_to_proto(policy: &SecretPolicy) -> v1::SecretPolicy {
    fn to_strings<T: ToString>(items: &[T]) -> Vec<String> {
        items.iter().map(ToString::to_string).collect()
    }
    let certificates = policy.server_ca.as_deref().map_or(0, |pem| pem.matches("-----BEGIN ").count());
    v1::SecretPolicy {
        servers: to_strings(&policy.servers),
        uses: to_strings(&policy.uses),
        virtual_hosts: to_strings(&policy.virtual_hosts),
        token_url: policy.token_url.as_ref().map(ToString::to_string).unwrap_or_default(),
        min_tls: policy.min_tls.map(|mode| mode.to_string()).unwrap_or_default(),
        server_ca_count: u32::try_from(certificates).unwrap_or(u32::MAX),
        server_pins: to_strings(&policy.server_pins),
        allow_weak_auth: policy.allow_weak_auth,
    }
}

pub(super) fn secret_info_to_proto(name: &Name, sealed: &StoredSecret) -> v1::SecretInfo {
    let parsed = SealedSecret::parse(&sealed.text).ok();
    v1::SecretInfo {
        name: name.to_string(),
        author: sealed.author.clone(),
        at_ms: sealed.at_ms,
        sealed_for: parsed.as_ref().map(|parsed| parsed.fingerprint.to_owned()).unwrap_or_default(),
        policy: parsed.map(|parsed| secret_policy_to_proto(&parsed.policy)),
    }
}

/// Whether a policy that an agent reports is within the bounds of a valid one.
pub(super) fn is_policy_within_limits(policy: &v1::SecretPolicy) -> bool {
    let lists = [&policy.servers, &policy.uses, &policy.virtual_hosts, &policy.server_pins];
    policy.encoded_len() <= 2 * MAX_POLICY_JSON_LEN
        && lists.iter().all(|list| list.len() <= MAX_POLICY_LIST_LEN)
}
