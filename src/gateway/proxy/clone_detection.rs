//! Detects when an agent's identity has been cloned, by tracking its chain of certificates.
//!
//! ```text
//! token ─▶ A ─▶ B ─▶ C    Each certificate names its predecessor. The store has the last one seen.
//!               └──▶ D    Once C has been presented, a process that presents A, B or D is a clone.
//! ```
//! A lost renewal response is harmless: the agent still presents B, and gets another certificate that
//! replaces B.

use tracing::warn;
use warren_core::id::AgentId;
use warren_identity::ca::is_successor_of;
use warren_store::{AgentRecord, Result, Store, audit_writer};

/// How long the previous certificate is tolerated after its successor is first seen, in seconds. Requests can
/// be delayed by a slow gateway or proxy, and gateways' clocks may differ.
const PREVIOUS_CERT_GRACE_S: u64 = 300;
/// Maximum number of compare-and-swap attempts when several gateways see the same agent at once.
const MAX_SWAP_ATTEMPTS: usize = 3;

/// How a presented certificate relates to the last one recorded for the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PresentedCert {
    /// It is the recorded certificate.
    Current,
    /// It replaces the recorded certificate.
    Successor,
    /// It was replaced within the grace period.
    RecentlyReplaced,
    /// It was replaced long ago, so a second process holds the identity.
    Cloned,
}

fn classify_certificate(agent: &AgentRecord, serial: &str, now_s: u64) -> PresentedCert {
    if serial == agent.last_credential {
        PresentedCert::Current
    } else if agent.last_credential.is_empty() || is_successor_of(serial, &agent.last_credential) {
        PresentedCert::Successor
    } else if now_s < agent.last_credential_s + PREVIOUS_CERT_GRACE_S {
        PresentedCert::RecentlyReplaced
    } else {
        PresentedCert::Cloned
    }
}

/// Returns whether [`record_certificate`] would change the store.
pub(crate) fn certificate_needs_recording(agent: &AgentRecord, serial: &str, now_s: u64) -> bool {
    match classify_certificate(agent, serial, now_s) {
        PresentedCert::Current | PresentedCert::RecentlyReplaced => false,
        PresentedCert::Successor => true,
        PresentedCert::Cloned => agent.cloned_s.is_none(),
    }
}

/// Records that `agent` presented the certificate with this serial number, and flags the agent if that
/// reveals a clone. Returns the agent's record, with the clone flag up to date.
///
/// # Errors
///
/// Fails if the store cannot be read or written.
pub async fn record_certificate(
    store: &Store,
    mut agent: AgentRecord,
    serial: &str,
    now_s: u64,
) -> Result<AgentRecord> {
    for _ in 0..MAX_SWAP_ATTEMPTS {
        match classify_certificate(&agent, serial, now_s) {
            PresentedCert::Current | PresentedCert::RecentlyReplaced => break,
            PresentedCert::Successor => {
                if store
                    .agents()
                    .swap_last_credential(agent.id, &agent.last_credential, serial, now_s)
                    .await?
                {
                    break;
                }
                let Some(latest) = store.agents().get(agent.id).await? else { break };
                agent = latest;
            }
            PresentedCert::Cloned => {
                if agent.cloned_s.is_none() && store.agents().mark_cloned(agent.id, now_s).await? {
                    let advice = cloned_identity_message(agent.id);
                    warn!(agent = %agent.id, group = %agent.group, name = %agent.name, serial, current_serial = agent.last_credential, "{advice}");
                    let subject = format!("{} {}", agent.id, agent.name);
                    audit_writer::write(store, "gateway", "agents.clone-detected", &subject, &advice).await;
                }
                agent.cloned_s = agent.cloned_s.or(Some(now_s));
                break;
            }
        }
    }
    Ok(agent)
}

/// Returns the message that explains a cloned identity and how to fix it.
pub fn cloned_identity_message(agent: AgentId) -> String {
    format!(
        "two agents are using the identity {agent} because a data directory was cloned or restored from a \
         backup, so the certificate will not be renewed; revoke the agent, clear its data directory and \
         enroll it again"
    )
}

#[cfg(test)]
mod tests {
    use warren_store::AuditFilter;

    use super::*;
    use crate::testing;

    const NOW: u64 = 1_800_000_000;
    const WEEK: u64 = 7 * 86_400;

    /// Issues a certificate that replaces `before`, and returns its serial number.
    fn issue_successor(before: &str) -> String {
        use warren_identity::{AgentCsr, CertificateAuthority, PrivateKey};
        let now = std::time::UNIX_EPOCH + std::time::Duration::from_secs(NOW);
        let csr = PrivateKey::generate().unwrap().csr_der().unwrap();
        let request = AgentCsr::parse(&csr).unwrap().with_predecessor(before);
        let day = std::time::Duration::from_secs(86_400);
        let authority = CertificateAuthority::generate(now).unwrap();
        authority
            .issue_agent(&request, testing::test_group_id(), testing::test_agent_id(1), now, day)
            .unwrap()
            .serial
    }

    async fn enroll_agent(store: &Store) -> (AgentId, String) {
        let agent = testing::test_agent_id(1);
        (agent, testing::enroll_agents(store, &[agent]).await.to_string())
    }

    #[tokio::test]
    async fn lost_renewal_responses_are_not_a_clone() {
        let dir = tempfile::tempdir().unwrap();
        let store = testing::open_test_store(&dir).await;
        let (id, token) = enroll_agent(&store).await;
        let present = async |serial: &str, now_s| {
            let agent = store.agents().get(id).await.unwrap().unwrap();
            record_certificate(&store, agent, serial, now_s).await.unwrap().cloned_s
        };
        // Two of every three renewal responses get lost.
        let mut presented = issue_successor(&token);
        for week in 0..6 {
            assert_eq!(present(&presented, NOW + week * WEEK).await, None);
            let issued = [0; 3].map(|_| issue_successor(&presented));
            for retry in 1..4 {
                assert_eq!(present(&presented, NOW + week * WEEK + retry * 3_600).await, None);
            }
            presented = issued[usize::try_from(week).unwrap() % 3].clone();
        }
        // A request with the previous certificate arrives late.
        assert_eq!(present(&presented, NOW + 6 * WEEK).await, None);
        let next = issue_successor(&presented);
        assert_eq!(present(&next, NOW + 6 * WEEK).await, None);
        assert_eq!(present(&presented, NOW + 6 * WEEK + 35).await, None);
        assert_eq!(store.agents().get(id).await.unwrap().unwrap().last_credential, next);
        assert!(store.audit_log().query(&AuditFilter::newest(9)).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn parallel_renewals_are_detected_in_either_order() {
        for thief_first in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let store = testing::open_test_store(&dir).await;
            let (id, token) = enroll_agent(&store).await;
            let present = async |serial: &str, now_s| {
                let agent = store.agents().get(id).await.unwrap().unwrap();
                record_certificate(&store, agent, serial, now_s).await.unwrap().cloned_s
            };
            let first = issue_successor(&token);
            assert_eq!(present(&first, NOW).await, None);
            // The owner and the thief both renew the same certificate, which looks like a lost response.
            let (owner, thief) = (issue_successor(&first), issue_successor(&first));
            assert_eq!(present(&first, NOW + WEEK / 2).await, None);
            let (one, other) = if thief_first { (thief, owner) } else { (owner, thief) };
            assert_eq!(present(&one, NOW + WEEK).await, None);
            let noticed = Some(NOW + WEEK + 3_600);
            assert_eq!(present(&other, NOW + WEEK + 3_600).await, noticed);
            assert_eq!(present(&one, NOW + WEEK + 7_200).await, noticed, "both holders stay flagged");
            assert_eq!(present(&other, NOW + WEEK + 7_200).await, noticed);
            let audit = store.audit_log().query(&AuditFilter::newest(9)).await.unwrap();
            let [entry] = &audit[..] else { panic!("{} audit entries", audit.len()) };
            assert_eq!(entry.action, "agents.clone-detected");
            assert!(
                entry.outcome.contains(&id.to_string()) && entry.outcome.contains("revoke the agent"),
                "{}",
                entry.outcome
            );
        }
    }

    #[tokio::test]
    async fn agent_without_recorded_certificate_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let store = testing::open_test_store(&dir).await;
        let (id, token) = enroll_agent(&store).await;
        assert!(store.agents().swap_last_credential(id, &token, "", NOW).await.unwrap());
        let agent = store.agents().get(id).await.unwrap().unwrap();
        assert!(certificate_needs_recording(&agent, "ab", NOW + WEEK));
        assert_eq!(record_certificate(&store, agent, "ab", NOW + WEEK).await.unwrap().cloned_s, None);
        assert_eq!(store.agents().get(id).await.unwrap().unwrap().last_credential, "ab");
        assert!(
            !store.agents().swap_last_credential(id, &token, "cd", NOW).await.unwrap(),
            "another gateway was faster"
        );
    }
}
