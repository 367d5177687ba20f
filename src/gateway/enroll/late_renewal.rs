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

/// The certificate in a late renewal request.
enum Presented {
    Genuine(GenuineCertificate),
    /// Either forged, or issued by a CA that this gateway does not know.
    Unverified(UnverifiedCertificate),
}

impl Presented {
    /// Returns the identity that the certificate claims.
    fn identity(&self) -> &PeerIdentity {
        match self {
            Self::Genuine(certificate) => &certificate.identity,
            Self::Unverified(certificate) => &certificate.identity,
        }
    }

    fn key_hash(&self) -> &[u8] {
        match self {
            Self::Genuine(certificate) => &certificate.key_hash,
            Self::Unverified(certificate) => &certificate.key_hash,
        }
    }

    fn limit_key(&self) -> String {
        match self {
            Self::Genuine(certificate) => certificate.identity.agent.to_string(),
            // Anyone can forge a certificate for any ID, so those share one limit per source address.
            Self::Unverified(_) => UNVERIFIED_LIMIT_KEY.to_owned(),
        }
    }

    /// Returns the serial that the new certificate must be ordered after, if it can be trusted.
    fn predecessor(&self) -> Option<&str> {
        match self {
            Self::Genuine(certificate) => Some(&certificate.identity.serial),
            Self::Unverified(_) => None,
        }
    }

    /// Whether the certificate claims to be newer than `agent`'s record, with nothing to confirm it.
    fn is_unconfirmed_successor(&self, agent: &AgentRecord) -> bool {
        match self {
            Self::Genuine(_) => false,
            Self::Unverified(certificate) => {
                serial_sequence(&certificate.identity.serial) > serial_sequence(&agent.serial)
            }
        }
    }

    /// Returns the identity that clone detection may compare with `agent`'s record.
    fn clone_evidence(&self, agent: &AgentRecord) -> Option<&PeerIdentity> {
        // A recreated record has no serial to compare with.
        if is_being_adopted(agent) {
            return None;
        }

        // The tracker saves a certificate that is newer than the record, and this one may be forged.
        if self.is_unconfirmed_successor(agent) {
            return None;
        }

        Some(self.identity())
    }
}

/// A certificate that one of this gateway's CAs has issued. It may have expired.
struct GenuineCertificate {
    identity: PeerIdentity,
    key_hash: Vec<u8>,
    attributes: String,
}

impl GenuineCertificate {
    fn is_expired_ephemeral(&self) -> bool {
        unix_seconds(self.identity.validity.not_after) < now_s()
            && CertificateAttributes::parse(&self.attributes)
                .is_some_and(|attributes| attributes.ephemeral)
    }
}

/// Returns whether the agent's record was recreated, and no certificate has been issued since.
fn is_being_adopted(agent: &AgentRecord) -> bool {
    agent.history.is_adopted && agent.serial.is_empty()
}

/// Returns whether `agent` may renew a certificate that is not within the grace period.
fn may_renew_after_grace(agent: &AgentRecord) -> bool {
    is_being_adopted(agent) || agent.history.is_renewal_approved
}

impl EnrollmentService {
    /// Returns the agent that may renew, and its verified CSR.
    pub async fn authorize_late_renewal(
        &self,
        params: &RenewRequest,
        from: SocketAddr,
        instance: Option<AgentInstance>,
    ) -> Result<(AgentRecord, AgentCsr), Problem> {
        let presented = self.verify_presented(&params.certificate)?;
        self.check_rate_limit(presented.limit_key(), from)?;

        let request = AgentCsr::parse(&params.csr).map_err(certificate_error)?;
        if presented.key_hash() != request.key_hash() {
            let message = "the certificate signing request is not for the certificate's key";
            return Err(Problem::permission_denied("key_mismatch", message));
        }

        let agent = self
            .find_or_adopt(&presented, &request, &params.name)
            .await?;
        self.require_unrevoked(&agent)?;

        let is_within_grace = self.is_within_grace(&agent, &presented);
        if agent.awaits_approval() {
            self.admit_without_approval(&agent, is_within_grace).await?;
        }

        let evidence = presented.clone_evidence(&agent);
        if self.tracker.observe(&agent, instance, evidence).await == IdentityAccess::Refused {
            return Err(cloned_error(agent.id));
        }

        if !is_within_grace && !may_renew_after_grace(&agent) {
            return Err(self.request_approval(&agent).await?);
        }

        if presented.is_unconfirmed_successor(&agent) {
            let detail = "replaced a certificate from a CA that the store does not know; if the CA was rotated \
                          after the backup, rotate it again";
            self.tracker
                .report(IdentityEvent::CertificateAdopted, &agent, detail)
                .await;
        }

        let request = match presented.predecessor() {
            Some(serial) => request.with_predecessor(serial),
            None => request,
        };
        Ok((agent, request))
    }

    /// Parses a DER certificate, and checks who issued it.
    fn verify_presented(&self, der: &[u8]) -> Result<Presented, Problem> {
        let certificate = UnverifiedCertificate::parse(der).map_err(identity_error)?;
        if !self.ca.trust().has_issued(der) {
            return Ok(Presented::Unverified(certificate));
        }

        Ok(Presented::Genuine(GenuineCertificate {
            identity: certificate.identity,
            key_hash: certificate.key_hash,
            attributes: certificate.attributes,
        }))
    }

    /// Returns the record of the agent that `presented` names. One that the store has forgotten is
    /// recreated, but only from a genuine certificate.
    async fn find_or_adopt(
        &self,
        presented: &Presented,
        request: &AgentCsr,
        name: &str,
    ) -> Result<AgentRecord, Problem> {
        let claimed = presented.identity();
        let stored = self.store.read_agent(claimed.group, claimed.agent).await?;

        match (presented, stored) {
            (Presented::Genuine(_), Some(agent)) => Ok(agent),
            (Presented::Unverified(certificate), Some(agent))
                if agent.history.key_hash == certificate.key_hash =>
            {
                Ok(agent)
            }
            // The record of a swept agent is deleted after its certificate has expired.
            (Presented::Genuine(certificate), None) if certificate.is_expired_ephemeral() => {
                Err(swept_error(claimed.agent))
            }
            (Presented::Genuine(certificate), None) if !self.registry.is_revoked(claimed.agent) => {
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

    /// Whether `agent` may still renew the `presented` certificate without an admin's approval.
    fn is_within_grace(&self, agent: &AgentRecord, presented: &Presented) -> bool {
        let claimed = presented.identity();
        let mut expiry_s = unix_seconds(claimed.validity.not_after);
        if matches!(presented, Presented::Unverified(_)) {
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
        certificate: &GenuineCertificate,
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
