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
use warren_identity::authority::follows;
use warren_store::{AgentRecord, Result, Store, audit};

/// How long the previous certificate is tolerated after its successor is first seen, in seconds. Requests can
/// be delayed by a slow gateway or proxy, and gateways' clocks may differ.
const UNDER_WAY_S: u64 = 300;
/// Maximum number of compare-and-swap attempts when several gateways see the same agent at once.
const TRIES: usize = 3;

/// How a presented certificate relates to the last one recorded for the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shown {
    /// It is the recorded certificate.
    Held,
    /// It replaces the recorded certificate.
    Next,
    /// It was replaced within the grace period.
    Late,
    /// It was replaced long ago, so a second process holds the identity.
    Copy,
}

fn judge(agent: &AgentRecord, serial: &str, now_s: u64) -> Shown {
    if serial == agent.held {
        Shown::Held
    } else if agent.held.is_empty() || follows(serial, &agent.held) {
        Shown::Next
    } else if now_s < agent.held_s + UNDER_WAY_S {
        Shown::Late
    } else {
        Shown::Copy
    }
}

/// Returns whether [`record_certificate`] would change the store.
pub(crate) fn is_news(agent: &AgentRecord, serial: &str, now_s: u64) -> bool {
    match judge(agent, serial, now_s) {
        Shown::Held | Shown::Late => false,
        Shown::Next => true,
        Shown::Copy => agent.copied_s.is_none(),
    }
}

/// Records that `agent` presented the certificate with this serial number, and flags the agent if that
/// reveals a clone. Returns the agent's record, with the clone flag up to date.
///
/// # Errors
///
/// Fails if the store cannot be read or written.
pub async fn note(store: &Store, mut agent: AgentRecord, serial: &str, now_s: u64) -> Result<AgentRecord> {
    for _ in 0..TRIES {
        match judge(&agent, serial, now_s) {
            Shown::Held | Shown::Late => break,
            Shown::Next
                if store.agents().swap_last_credential(agent.id, &agent.held, serial, now_s).await? =>
            {
                break;
            }
            Shown::Next => match store.agents().get(agent.id).await? {
                Some(again) => agent = again,
                None => break,
            },
            Shown::Copy => {
                if agent.copied_s.is_none() && store.agents().mark_cloned(agent.id, now_s).await? {
                    warn!(agent = %agent.id, group = %agent.group, name = %agent.name, serial, current_serial = agent.held, "{}", advice(agent.id));
                    let subject = format!("{} {}", agent.id, agent.name);
                    audit::write(store, "gateway", "agents.clone-detected", &subject, &advice(agent.id))
                        .await;
                }
                agent.copied_s = agent.copied_s.or(Some(now_s));
                break;
            }
        }
    }
    Ok(agent)
}

/// Returns the message that explains a cloned identity and how to fix it.
pub fn advice(agent: AgentId) -> String {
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
    fn after(before: &str) -> String {
        use warren_identity::{AgentRequest, Authority, PrivateKey};
        let now = std::time::UNIX_EPOCH + std::time::Duration::from_secs(NOW);
        let csr = PrivateKey::generate().unwrap().csr_der().unwrap();
        let request = AgentRequest::parse(&csr).unwrap().after(before);
        let day = std::time::Duration::from_secs(86_400);
        let authority = Authority::generate(now).unwrap();
        authority.issue_agent(&request, testing::group(), testing::agent(1), now, day).unwrap().serial
    }

    async fn enrolled(store: &Store) -> (AgentId, String) {
        let agent = testing::agent(1);
        (agent, testing::enrol(store, &[agent]).await.to_string())
    }

    #[tokio::test]
    async fn an_agent_whose_answers_get_lost_is_no_copy() {
        let folder = tempfile::tempdir().unwrap();
        let store = testing::store(&folder).await;
        let (id, token) = enrolled(&store).await;
        let come = async |serial: &str, now_s| {
            let agent = store.agents().get(id).await.unwrap().unwrap();
            note(&store, agent, serial, now_s).await.unwrap().copied_s
        };
        // Two of every three renewal responses get lost.
        let mut shown = after(&token);
        for week in 0..6 {
            assert_eq!(come(&shown, NOW + week * WEEK).await, None);
            let issued = [0; 3].map(|_| after(&shown));
            for retry in 1..4 {
                assert_eq!(come(&shown, NOW + week * WEEK + retry * 3_600).await, None);
            }
            shown = issued[usize::try_from(week).unwrap() % 3].clone();
        }
        // A request with the previous certificate arrives late.
        assert_eq!(come(&shown, NOW + 6 * WEEK).await, None);
        let next = after(&shown);
        assert_eq!(come(&next, NOW + 6 * WEEK).await, None);
        assert_eq!(come(&shown, NOW + 6 * WEEK + 35).await, None);
        assert_eq!(store.agents().get(id).await.unwrap().unwrap().held, next);
        assert!(store.audit_log().query(&AuditFilter::newest(9)).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn of_two_that_renew_side_by_side_the_second_is_noticed_whoever_that_is() {
        for thief_first in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let store = testing::store(&folder).await;
            let (id, token) = enrolled(&store).await;
            let come = async |serial: &str, now_s| {
                let agent = store.agents().get(id).await.unwrap().unwrap();
                note(&store, agent, serial, now_s).await.unwrap().copied_s
            };
            let first = after(&token);
            assert_eq!(come(&first, NOW).await, None);
            // The owner and the thief both renew the same certificate, which looks like a lost response.
            let (owner, thief) = (after(&first), after(&first));
            assert_eq!(come(&first, NOW + WEEK / 2).await, None);
            let (one, other) = if thief_first { (thief, owner) } else { (owner, thief) };
            assert_eq!(come(&one, NOW + WEEK).await, None);
            let noticed = Some(NOW + WEEK + 3_600);
            assert_eq!(come(&other, NOW + WEEK + 3_600).await, noticed);
            assert_eq!(come(&one, NOW + WEEK + 7_200).await, noticed, "both holders stay flagged");
            assert_eq!(come(&other, NOW + WEEK + 7_200).await, noticed);
            let audit = store.audit_log().query(&AuditFilter::newest(9)).await.unwrap();
            let [told] = &audit[..] else { panic!("{} audit entries", audit.len()) };
            assert_eq!(told.action, "agents.clone-detected");
            assert!(
                told.outcome.contains(&id.to_string()) && told.outcome.contains("revoke the agent"),
                "{}",
                told.outcome
            );
        }
    }

    #[tokio::test]
    async fn an_agent_from_before_this_was_noted_is_taken_as_it_comes() {
        let folder = tempfile::tempdir().unwrap();
        let store = testing::store(&folder).await;
        let (id, token) = enrolled(&store).await;
        assert!(store.agents().swap_last_credential(id, &token, "", NOW).await.unwrap());
        let agent = store.agents().get(id).await.unwrap().unwrap();
        assert!(is_news(&agent, "ab", NOW + WEEK));
        assert_eq!(note(&store, agent, "ab", NOW + WEEK).await.unwrap().copied_s, None);
        assert_eq!(store.agents().get(id).await.unwrap().unwrap().held, "ab");
        assert!(
            !store.agents().swap_last_credential(id, &token, "cd", NOW).await.unwrap(),
            "another gateway was faster"
        );
    }
}
