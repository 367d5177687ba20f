//! Decides which group, if any, a Kubernetes ServiceAccount token may enroll an agent in.
//!
//! Until a trusted cluster's signature has been verified, every rejection is the same, and its
//! audit entry has none of the token's claims.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use tracing::warn;
use warren_core::{
    id::GroupId,
    limits::{keyed_rate_limit::RateLimit, preauth_admission::client_source_address},
    message_formatting::error_chain,
};
use warren_identity::{
    Jwks,
    bearer_secret::hash_secret,
    service_account_token::{ServiceAccountToken, TokenLifetimeError, parse_cluster_keys},
};
use warren_net::kubernetes::{KubernetesApi, KubernetesError};
use warren_problem::Problem;
use warren_store::{
    AuditRecord, Store, Subscription, Table,
    audit_writer::{self, Actor, AuditDropReason, count_dropped_entries},
};

use super::{AUDIT_DEDUP_INTERVAL, context::EnrollmentContext};
use crate::service_account_rule::{RemoteCluster, ServiceAccountRule};

/// How long the local cluster's keys are used before they are fetched again.
const KEYS_MAX_AGE: Duration = Duration::from_secs(300);
/// Minimum time between two fetches. Anyone can cause one, by sending a token with an unknown key.
const KEYS_MIN_AGE: Duration = Duration::from_secs(2);

/// Why a ServiceAccount token was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
enum PodRejection {
    #[error("the ServiceAccount token was not issued by a cluster that this gateway trusts")]
    UnknownCluster,
    #[error(
        "no group accepts ServiceAccount `{0}` of this cluster; declare it in a group's `service_accounts`"
    )]
    UnknownAccount(String),
    #[error("the ServiceAccount token does not have the audience `{expected}`")]
    WrongAudience { group: GroupId, expected: String },
    /// Several groups accept the account. They may belong to different customers, so none is named.
    #[error("no group accepts the ServiceAccount token's audience")]
    UnknownAudience,
    #[error("{cause}")]
    Lifetime {
        group: GroupId,
        cause: TokenLifetimeError,
    },
    #[error(
        "more than one group accepts this ServiceAccount token; give each group its own account or audience"
    )]
    Ambiguous,
}

#[derive(Debug, Error)]
enum FetchKeysError {
    #[error(transparent)]
    Api(#[from] KubernetesError),
    #[error("the Kubernetes API returned an invalid OpenID configuration or JWKS")]
    InvalidResponse(#[from] serde_json::Error),
}

/// The rules of all groups, by cluster, with the parsed keys of each remote cluster.
#[derive(Debug, Default)]
struct RuleIndex {
    stored: BTreeMap<GroupId, String>,
    local: Vec<(GroupId, ServiceAccountRule)>,
    remote: BTreeMap<RemoteCluster, ClusterRules>,
}

/// The keys of a remote cluster, and the rules that name it.
#[derive(Debug)]
struct ClusterRules {
    keys: Jwks,
    rules: Vec<(GroupId, ServiceAccountRule)>,
}

/// The cluster that the gateway runs in.
#[derive(Debug, Default)]
struct LocalCluster {
    signer: Option<Signer>,
    attempted_at: Option<Instant>,
}

#[derive(Debug)]
struct Signer {
    issuer: String,
    keys: Jwks,
}

/// Whether the gateway's own cluster has signed a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LocalSignature {
    Valid,
    Invalid,
    KeysUnavailable,
}

#[derive(Debug)]
struct RejectionAuditLimits {
    /// By the token's hash and the reason.
    dedup: RateLimit<([u8; 32], &'static str)>,
    /// Both limits count verified and unverified tokens separately.
    per_source: RateLimit<(bool, IpAddr)>,
    total: RateLimit<bool>,
}

#[derive(Debug)]
pub(super) struct ServiceAccountVerifier {
    store: Store,
    api: Option<KubernetesApi>,
    changes: Subscription,
    /// Locked while it is updated.
    index: tokio::sync::Mutex<Arc<RuleIndex>>,
    local: Arc<tokio::sync::Mutex<LocalCluster>>,
    audit_limits: Mutex<RejectionAuditLimits>,
}

impl RuleIndex {
    fn new(stored: BTreeMap<GroupId, String>) -> Result<Self, Problem> {
        let mut index = Self::default();
        for (&group, rules) in &stored {
            for rule in ServiceAccountRule::decode_all(rules)? {
                let Some(cluster) = &rule.cluster else {
                    index.local.push((group, rule));
                    continue;
                };

                let entry = index
                    .remote
                    .entry(cluster.clone())
                    .or_insert_with(|| ClusterRules {
                        // A cluster whose keys cannot be parsed has none, so its tokens are rejected.
                        keys: parse_cluster_keys(&cluster.keys).unwrap_or_default(),
                        rules: Vec::new(),
                    });
                entry.rules.push((group, rule));
            }
        }

        Ok(Self { stored, ..index })
    }
}

impl LocalCluster {
    fn verify(&self, token: &ServiceAccountToken<'_>) -> LocalSignature {
        match &self.signer {
            None => LocalSignature::KeysUnavailable,
            Some(signer) if token.is_signed_by(&signer.issuer, &signer.keys) => {
                LocalSignature::Valid
            }
            Some(_) => LocalSignature::Invalid,
        }
    }
}

impl ServiceAccountVerifier {
    pub(super) fn new(context: &EnrollmentContext) -> Self {
        let audit_limits = RejectionAuditLimits {
            dedup: RateLimit::new(AUDIT_DEDUP_INTERVAL, 1),
            per_source: RateLimit::new(Duration::from_secs(1), 50),
            total: RateLimit::new(Duration::from_secs(10), 100),
        };
        Self {
            store: context.store.clone(),
            api: context.config.kubernetes.api(),
            changes: context.store.changes().subscribe(&[Table::Groups]),
            index: tokio::sync::Mutex::default(),
            local: Arc::default(),
            audit_limits: Mutex::new(audit_limits),
        }
    }

    /// Returns the group and the rule that accept `token`, whose encoded form is `text`. Audits a
    /// rejection.
    pub(super) async fn authorize(
        &self,
        token: &ServiceAccountToken<'_>,
        text: &str,
        from: SocketAddr,
    ) -> Result<(GroupId, ServiceAccountRule), Problem> {
        let index = self.load_rules().await?;
        let mut trusted: Vec<&(GroupId, ServiceAccountRule)> = Vec::new();
        for (cluster, ClusterRules { keys, rules }) in &index.remote {
            if token.is_signed_by(&cluster.issuer, keys) {
                trusted.extend(rules);
            }
        }

        let signature = if index.local.is_empty() {
            LocalSignature::Invalid
        } else {
            self.verify_locally(token).await
        };
        if signature == LocalSignature::Valid {
            trusted.extend(&index.local);
        }

        let rejection = match select_rule(token, &trusted, SystemTime::now()) {
            Ok(accepted) => return Ok(accepted.clone()),
            Err(rejection) => rejection,
        };

        self.audit(token, text, &rejection, from).await;
        if signature == LocalSignature::KeysUnavailable && rejection == PodRejection::UnknownCluster
        {
            let message = "the gateway cannot verify ServiceAccount tokens now; see the gateway log for details";
            return Err(Problem::unavailable("cluster_keys_unavailable", message));
        }
        Err(Problem::permission_denied(
            rejection.reason(),
            rejection.to_string(),
        ))
    }

    async fn load_rules(&self) -> Result<Arc<RuleIndex>, Problem> {
        self.store.changes().poll().await?;
        let mut cached = self.index.lock().await;
        let changes = self.changes.take();
        if !changes.affects(Table::Groups) {
            return Ok(cached.clone());
        }

        let groups = changes.keys(Table::Groups);
        let mut stored = cached.stored.clone();
        groups.remove_from(&mut stored);
        stored.extend(self.store.groups().list_service_accounts(&groups).await?);
        if stored != cached.stored {
            *cached = Arc::new(RuleIndex::new(stored)?);
        }
        changes.finish();
        Ok(cached.clone())
    }

    /// Verifies `token` with the keys of the gateway's own cluster, which it fetches if necessary.
    async fn verify_locally(&self, token: &ServiceAccountToken<'_>) -> LocalSignature {
        let Some(api) = self.api.clone() else {
            return LocalSignature::Invalid;
        };

        let mut local = self.local.clone().lock_owned().await;
        let signature = local.verify(token);
        let max_age = if signature == LocalSignature::Valid {
            KEYS_MAX_AGE
        } else {
            KEYS_MIN_AGE
        };
        if local.attempted_at.is_some_and(|at| at.elapsed() < max_age) {
            return signature;
        }

        // In its own task, so that a client cannot keep the keys stale by canceling its requests.
        let refresh = tokio::spawn(async move {
            match fetch_signer(&api).await {
                Ok(signer) => local.signer = Some(signer),
                Err(error) => {
                    warn!(
                        error = error_chain(&error),
                        "failed to fetch the cluster's ServiceAccount keys"
                    )
                }
            }
            local.attempted_at = Some(Instant::now());
            local
        });

        match refresh.await {
            Ok(local) => local.verify(token),
            Err(_) => LocalSignature::KeysUnavailable,
        }
    }

    /// Audits each rejected token once an hour, within rate limits.
    async fn audit(
        &self,
        token: &ServiceAccountToken<'_>,
        text: &str,
        rejection: &PodRejection,
        from: SocketAddr,
    ) {
        if !self.admit_audit_entry(text, rejection, from) {
            return;
        }

        let actor = match rejection {
            PodRejection::UnknownCluster => Actor::Anonymous,
            _ => audit_actor(token),
        };
        let outcome = rejection.to_string();
        let entry = match rejection {
            PodRejection::WrongAudience { group, .. } | PodRejection::Lifetime { group, .. } => {
                let subject = group.to_string();
                audit_writer::group_entry(*group, &actor, "agents.enroll", &subject, &outcome)
            }
            _ => AuditRecord {
                source: actor.to_string(),
                ..audit_writer::new_entry(
                    &actor.to_string(),
                    "agents.enroll",
                    "ServiceAccount token",
                    &outcome,
                )
            },
        };

        warn!(actor = actor.to_string(), remote_addr = %from, reason = rejection.reason(), "ServiceAccount token rejected");
        audit_writer::append(&self.store.for_client(from), entry).await;
    }

    /// Charges an entry for the token `text` to the audit limits. Returns whether to write it.
    fn admit_audit_entry(&self, text: &str, rejection: &PodRejection, from: SocketAddr) -> bool {
        let is_verified = *rejection != PodRejection::UnknownCluster;
        let now = Instant::now();
        let key = (hash_secret(text), rejection.reason());
        let source = client_source_address(from.ip());

        let mut limits = self.audit_limits.lock();
        if !limits.per_source.admit((is_verified, source), now) {
            count_dropped_entries(AuditDropReason::RateLimited, 1);
            return false;
        }
        if limits.dedup.is_exhausted(&key, now) {
            return false;
        }
        if !limits.total.admit(is_verified, now) {
            count_dropped_entries(AuditDropReason::RateLimited, 1);
            return false;
        }

        limits.dedup.admit(key, now);
        true
    }
}

/// Returns the holder of a verified token.
pub(super) fn audit_actor(token: &ServiceAccountToken<'_>) -> Actor {
    Actor::ServiceAccount {
        account: token.account().replace(' ', "_"),
        pod: token.pod().map(|pod| pod.replace(' ', "_")),
    }
}

/// Picks the rule that accepts `token`, among those of the clusters that have signed it.
fn select_rule<'r>(
    token: &ServiceAccountToken<'_>,
    trusted: &[&'r (GroupId, ServiceAccountRule)],
    now: SystemTime,
) -> Result<&'r (GroupId, ServiceAccountRule), PodRejection> {
    if trusted.is_empty() {
        return Err(PodRejection::UnknownCluster);
    }

    let of_account: Vec<_> = trusted
        .iter()
        .copied()
        .filter(|(_, rule)| rule.account == token.account())
        .collect();
    let Some((group, rule)) = of_account.first() else {
        return Err(PodRejection::UnknownAccount(token.account().to_owned()));
    };

    let mut accepting = of_account
        .iter()
        .copied()
        .filter(|(_, rule)| token.has_audience(&rule.audience));
    let Some(accepted) = accepting.next() else {
        if of_account.iter().any(|(other, _)| other != group) {
            return Err(PodRejection::UnknownAudience);
        }
        return Err(PodRejection::WrongAudience {
            group: *group,
            expected: rule.audience.clone(),
        });
    };

    let (group, _) = accepted;
    token
        .check_lifetime(now)
        .map_err(|cause| PodRejection::Lifetime {
            group: *group,
            cause,
        })?;
    if accepting.any(|(other, _)| other != group) {
        Err(PodRejection::Ambiguous)
    } else {
        Ok(accepted)
    }
}

/// Fetches the cluster's issuer and keys (OpenID Connect Discovery 1.0, section 4). The keys come
/// from the API server too, because the advertised `jwks_uri` may be unreachable from inside the
/// cluster.
async fn fetch_signer(api: &KubernetesApi) -> Result<Signer, FetchKeysError> {
    #[derive(Deserialize)]
    struct Discovery {
        issuer: String,
    }

    let discovery: Discovery =
        serde_json::from_slice(&api.get("/.well-known/openid-configuration").await?)?;
    let keys: Value = serde_json::from_slice(&api.get("/openid/v1/jwks").await?)?;
    Ok(Signer {
        issuer: discovery.issuer,
        keys: Jwks::from_json(&keys),
    })
}

impl PodRejection {
    const fn reason(&self) -> &'static str {
        match self {
            Self::UnknownCluster => "unknown_cluster",
            Self::UnknownAccount(_) => "unknown_service_account",
            Self::WrongAudience { .. } | Self::UnknownAudience => "token_wrong_audience",
            Self::Lifetime {
                cause: TokenLifetimeError::NotYetValid(_),
                ..
            } => "token_not_yet_valid",
            Self::Lifetime { .. } => "token_expired",
            Self::Ambiguous => "ambiguous_service_account",
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    #[test]
    fn wrong_audience_is_attributed_to_a_group_only_if_no_other_has_the_account() {
        let claims =
            URL_SAFE_NO_PAD.encode(r#"{"sub": "system:serviceaccount:a:b", "aud": "typo"}"#);
        let text = format!("header.{claims}.signature");
        let token = ServiceAccountToken::parse(&text).unwrap();
        let [first, second] = [1, 2].map(|number| {
            let account = "a/b".to_owned();
            let audience = format!("site-{number}");
            let rule = ServiceAccountRule {
                account,
                audience,
                cluster: None,
                allow_relay: false,
            };
            (GroupId::from_random(number), rule)
        });
        let reject = |rules: &[_]| select_rule(&token, rules, SystemTime::now()).unwrap_err();
        assert_eq!(
            reject(&[&first]),
            PodRejection::WrongAudience {
                group: first.0,
                expected: "site-1".into()
            }
        );
        assert_eq!(reject(&[&first, &second]), PodRejection::UnknownAudience);
    }
}
