//! Renewal for an agent whose certificate the gateway does not accept.
//!
//! The certificate may have expired, or be from a CA that was rotated out. Or the store was
//! restored from a backup that predates the CA, the agent or its group. The agent then sends the
//! certificate in its request, with a CSR for the same key. This is the only place where such a
//! certificate has any effect. An expired one can be renewed only within a grace period.

use std::net::SocketAddr;

use warren_api::v1::RenewRequest;
use warren_core::{
    group::{instance::AgentInstance, timing::Timing},
    message_formatting::display_duration,
};
use warren_fleet::tunnels::{identity_event::IdentityEvent, identity_tracker::IdentityAccess};
use warren_identity::{AgentCsr, PeerIdentity, UnverifiedCertificate, ca::serial_sequence};
use warren_problem::Problem;
use warren_store::{
    AgentRecord, CustomerRecord, ForgottenAgent, GroupRecord, Store, StoreError,
    audit_writer::Actor, clock::now_s,
};

use super::{
    AWAITING_APPROVAL, CertificateAttributes, EnrollmentService, agent_entry,
    awaiting_approval_error, certificate_error, cloned_error, identity_error, parse_agent_name,
    revoked_error, swept_error, unix_seconds, unknown_agent_error,
};

/// The rate limit key of all certificates that cannot be verified.
const UNVERIFIED_LIMIT_KEY: &str = "";

/// Returns whether the agent's record was recreated, and no certificate has been issued since.
fn is_being_adopted(agent: &AgentRecord) -> bool {
    agent.history.is_adopted && agent.serial.is_empty()
}

fn is_expired_ephemeral(certificate: &UnverifiedCertificate) -> bool {
    unix_seconds(certificate.identity.validity.not_after) < now_s()
        && CertificateAttributes::parse(&certificate.attributes)
            .is_some_and(|attributes| attributes.ephemeral)
}

impl EnrollmentService {
    /// Returns the agent that may renew, and its verified CSR.
    pub async fn authorize_late_renewal(
        &self,
        params: &RenewRequest,
        from: SocketAddr,
        instance: Option<AgentInstance>,
    ) -> Result<(AgentRecord, AgentCsr), Problem> {
        let certificate =
            UnverifiedCertificate::parse(&params.certificate).map_err(identity_error)?;
        let claimed = &certificate.identity;
        let is_genuine = self.ca.trust().has_issued(&params.certificate);

        // Anyone can forge a certificate for any ID, so those share one limit per source address.
        let limit_key = if is_genuine {
            claimed.agent.to_string()
        } else {
            UNVERIFIED_LIMIT_KEY.to_owned()
        };
        self.check_rate_limit(limit_key, from)?;

        let request = AgentCsr::parse(&params.csr).map_err(certificate_error)?;
        if certificate.key_hash != request.key_hash() {
            let message = "the certificate signing request is not for the certificate's key";
            return Err(Problem::permission_denied("key_mismatch", message));
        }

        let agent = self
            .find_or_adopt(&certificate, is_genuine, &request, &params.name)
            .await?;
        self.require_unrevoked(&agent)?;

        let is_within_grace = self.is_within_grace(&agent, claimed, is_genuine);
        let is_being_adopted = is_being_adopted(&agent);
        if agent.awaits_approval() {
            self.admit_without_approval(&agent, is_within_grace).await?;
        }

        let is_unrecorded = serial_sequence(&claimed.serial) > serial_sequence(&agent.serial);
        let presented = if !is_being_adopted && (is_genuine || !is_unrecorded) {
            Some(claimed)
        } else {
            None
        };
        if self.tracker.observe(&agent, instance, presented).await == IdentityAccess::Refused {
            return Err(cloned_error(agent.id));
        }

        let may_renew = is_within_grace || is_being_adopted || agent.history.is_renewal_approved;
        if !may_renew {
            return Err(self.request_approval(&agent).await?);
        }

        if is_unrecorded && !is_genuine {
            let detail = "replaced a certificate from a CA that the store does not know; if the CA was rotated \
                          after the backup, rotate it again";
            self.tracker
                .report(IdentityEvent::CertificateAdopted, &agent, detail)
                .await;
        }

        let request = if is_genuine {
            request.with_predecessor(&claimed.serial)
        } else {
            request
        };
        Ok((agent, request))
    }

    /// Returns the record of the agent that `certificate` names. One that the store has forgotten is
    /// recreated, but only from a genuine certificate.
    async fn find_or_adopt(
        &self,
        certificate: &UnverifiedCertificate,
        is_genuine: bool,
        request: &AgentCsr,
        name: &str,
    ) -> Result<AgentRecord, Problem> {
        let claimed = &certificate.identity;
        match self.store.read_agent(claimed.group, claimed.agent).await? {
            Some(agent) if is_genuine || agent.history.key_hash == certificate.key_hash => {
                Ok(agent)
            }
            // The record of a swept agent is deleted after its certificate has expired.
            None if is_genuine && is_expired_ephemeral(certificate) => {
                Err(swept_error(claimed.agent))
            }
            None if is_genuine && !self.registry.is_revoked(claimed.agent) => {
                self.adopt(certificate, request, name).await
            }
            _ => Err(unknown_agent_error(claimed.agent)),
        }
    }

    /// Waives the approval that `agent` awaits. Fails unless it is being adopted, and that is safe.
    async fn admit_without_approval(
        &self,
        agent: &AgentRecord,
        is_within_grace: bool,
    ) -> Result<(), Problem> {
        let group = self
            .store
            .groups()
            .get(agent.group)
            .await?
            .ok_or_else(|| revoked_error(agent.id))?;

        let may_admit = is_being_adopted(agent)
            && is_within_grace
            && self.is_safe_to_admit(agent, &group).await?;
        if !may_admit {
            return Err(awaiting_approval_error(agent.id, &group));
        }

        self.store.agents().waive_approval(agent.id).await?;
        Ok(())
    }

    /// Whether `agent` may still renew the `claimed` certificate without an admin's approval.
    fn is_within_grace(
        &self,
        agent: &AgentRecord,
        claimed: &PeerIdentity,
        is_genuine: bool,
    ) -> bool {
        let mut expiry_s = unix_seconds(claimed.validity.not_after);
        if !is_genuine {
            // Only a restored store can be unaware of a certificate. If the agent has connected since
            // then, this one is self-made, perhaps with the key from an old backup.
            let has_connected = agent
                .history
                .last_seen_s
                .is_some_and(|seen_s| seen_s >= self.started_s);
            if claimed.serial != agent.serial && has_connected {
                return false;
            }
            expiry_s = expiry_s.min(agent.not_after_s);
        }

        now_s() <= expiry_s + self.certificate_grace_period.as_secs()
    }

    /// Records that an agent needs approval to renew, and returns the error that makes it retry.
    async fn request_approval(&self, agent: &AgentRecord) -> Result<Problem, StoreError> {
        let entry = agent_entry(agent, "agents.renew", "awaiting approval");
        self.store
            .audited(entry)
            .agents()
            .request_renewal(agent.id)
            .await?;
        let message = format!(
            "an admin must approve agent {} because its certificate is unknown, or expired longer ago than the grace period ({})",
            agent.id,
            display_duration(self.certificate_grace_period)
        );
        Ok(Problem::unavailable(AWAITING_APPROVAL, message))
    }

    /// Rebuilds the record of a forgotten agent from its genuine certificate, and its group's if
    /// necessary. The agent then awaits approval.
    async fn adopt(
        &self,
        certificate: &UnverifiedCertificate,
        request: &AgentCsr,
        name: &str,
    ) -> Result<AgentRecord, Problem> {
        let PeerIdentity {
            group, agent: id, ..
        } = certificate.identity;
        let attributes = CertificateAttributes::parse(&certificate.attributes)
            .ok_or_else(|| unknown_agent_error(id))?;
        let CertificateAttributes {
            group_name,
            customer,
            ephemeral,
            allow_relay,
        } = attributes;
        let name = parse_agent_name(name)?;
        let subject = (group, id, &name);

        if self.store.groups().get(group).await?.is_none() {
            let record = GroupRecord {
                is_adopted: true,
                ..GroupRecord::new(group, group_name, customer, now_s())
            };
            let event = IdentityEvent::GroupAdopted;
            let detail = "recreated the agent's group, which the store had forgotten; approve the agent, or delete \
                          the group if it was deleted after the backup";
            let adoption = self.tracker.record(event, subject, detail, |store| {
                Box::pin(Self::adopt_group(store, &record))
            });
            if let Err(problem) = adoption.await {
                self.audit_rejection(group, &Actor::Agent(id), "renew", &record.label(), &problem)
                    .await;
                return Err(problem);
            }
        }

        let forgotten = ForgottenAgent {
            id,
            group,
            name: name.clone(),
            key_hash: request.key_hash(),
            ephemeral,
            allow_relay,
        };
        let event = IdentityEvent::AgentAdopted;
        let detail = "recreated the record of an agent that has a valid certificate";
        self.tracker
            .record(event, subject, detail, |store: Store| async move {
                store.agents().adopt(&forgotten, now_s()).await
            })
            .await?;

        let agent = self.store.agents().get(id).await?;
        agent.ok_or_else(|| unknown_agent_error(id))
    }

    async fn adopt_group(store: Store, group: &GroupRecord) -> Result<(), Problem> {
        // The entry may commit with the customer, before the store knows the group.
        let customer = group.customer.as_ref().map(|owner| owner.id);
        store.amend_audit_entry(|entry| entry.customer = customer);

        let create = async {
            if let Some(owner) = &group.customer
                && store.customers().get(owner.id).await?.is_none()
            {
                let customer = CustomerRecord::new(owner.id, owner.name.clone(), now_s());
                store.customers().create(&customer).await?;
            }
            store.groups().create(group).await
        };

        match create.await {
            Ok(()) => store.view().refresh().await?,
            // Another agent of the group was faster.
            Err(_) if store.groups().get(group.id).await?.is_some() => {}
            Err(StoreError::AlreadyExists { what, name }) => {
                let message = format!(
                    "cannot recreate the agent's group, because {what} `{name}` was deleted or a new one has its \
                     name; delete the new one, or enroll the agent again"
                );
                return Err(Problem::permission_denied("unknown_group", message));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns whether a forgotten agent may return without an admin's approval. It may have been
    /// revoked, or its group deleted, after the backup.
    async fn is_safe_to_admit(
        &self,
        agent: &AgentRecord,
        group: &GroupRecord,
    ) -> Result<bool, StoreError> {
        if self.registry.is_member(group.id, agent.id) {
            return Ok(true);
        }
        if group.is_adopted {
            return Ok(false);
        }

        let mut others = self.store.agents().list_in_group(group.id).await?;
        others.retain(AgentRecord::is_admitted);
        let ids = others.iter().map(|other| other.id).collect();
        let connected = self.store.connected_agents().filter_connected(ids).await?;
        if others.is_empty() {
            return Ok(true);
        }
        if now_s() < agent.enrolled_s + Timing::current().witness_wait.as_secs() {
            return Ok(false);
        }

        let has_witness = others.iter().any(|other| {
            let is_connected = connected.contains(&other.id)
                || self.registry.is_agent_connected(group.id, other.id);
            is_connected && self.registry.is_member(group.id, other.id) && !other.history.is_adopted
        });
        Ok(!has_witness)
    }
}
