//! The transaction that enrolls an agent.

use warren_core::id::{AgentId, GroupId, TokenId};

use super::{AWAITS_APPROVAL, approval_from_row};
use crate::{
    Approval, Credential, EnrollRejection, EnrollmentResult, GroupRecord, LastCredential, NewAgent,
    Result, TokenRecord, TokenState,
    db::{DbRow, Owner, Transaction, WriteLock, sql},
    repository::{AgentRepository, groups, registration_tokens},
};

const OPERATION: &str = "enroll an agent";
/// Maximum number of agents per group that may await approval. Anyone with the token can add more.
const MAX_PENDING_APPROVALS: u32 = 1_000;

impl AgentRepository<'_> {
    /// Atomically consumes one use of `token` and records the agent.
    ///
    /// A key that is already enrolled gets the same agent back without consuming a use, so an agent
    /// can retry after a lost response. An approved agent without a certificate can finish
    /// enrolling even if its token is no longer valid.
    ///
    /// # Errors
    ///
    /// The outer error is a database error. The inner one says why the token or the key was
    /// rejected.
    pub async fn enroll(
        self,
        agent: &NewAgent,
        token: TokenId,
        now_s: u64,
    ) -> Result<Result<EnrollmentResult, EnrollRejection>> {
        let mut tx = self
            .db
            .begin(OPERATION, WriteLock::Exclusive(Owner::Group(agent.group)))
            .await?;
        let enrolled = enroll_in_transaction(&mut tx, agent, token, now_s).await?;
        finish(tx, agent, enrolled.as_ref().ok()).await?;
        Ok(enrolled)
    }

    /// Records an ephemeral agent whose ServiceAccount token has been verified. `account` is
    /// `NAMESPACE/NAME`. As in [`Self::enroll`], a key that is already enrolled gets the same agent
    /// back.
    ///
    /// # Errors
    ///
    /// The outer error is a database error. The inner one says why the key was rejected.
    pub async fn enroll_service_account(
        self,
        agent: &NewAgent,
        account: &str,
        allow_relay: bool,
        now_s: u64,
    ) -> Result<Result<EnrollmentResult, EnrollRejection>> {
        let mut tx = self
            .db
            .begin(OPERATION, WriteLock::Exclusive(Owner::Group(agent.group)))
            .await?;

        let group = groups::fetch(&mut tx, agent.group).await?;
        let existing = find_by_key(&mut tx, agent).await?;
        let enrolled = match (group, existing) {
            (None, _) => Err(EnrollRejection::GroupDeleted),
            (Some(group), Some(existing)) => {
                reenroll(&mut tx, existing, group, account, now_s).await?
            }
            (Some(group), None) => {
                insert_service_account_agent(&mut tx, agent, account, allow_relay, now_s).await?;
                Ok(EnrollmentResult {
                    agent: agent.id,
                    group,
                    already_enrolled: false,
                    awaits_approval: false,
                })
            }
        };

        finish(tx, agent, enrolled.as_ref().ok()).await?;
        Ok(enrolled)
    }
}

/// Commits an enrollment, whose audit entry names the agent, or rolls back a rejected one.
async fn finish(
    tx: Transaction,
    agent: &NewAgent,
    enrolled: Option<&EnrollmentResult>,
) -> Result<()> {
    let Some(enrolled) = enrolled else {
        return tx.rollback().await;
    };
    let context = tx.context();
    context.amend_entry(|entry| {
        entry.subject = format!("{} {}", enrolled.agent, agent.name);
        if enrolled.awaits_approval {
            let origin = context.client.map(|from| format!(" from {}", from.ip()));
            entry.subject.extend(origin);
            entry.outcome = "awaiting approval".to_owned();
        }
    });
    tx.commit().await
}

async fn enroll_in_transaction(
    tx: &mut Transaction,
    agent: &NewAgent,
    token: TokenId,
    now_s: u64,
) -> Result<Result<EnrollmentResult, EnrollRejection>> {
    let Some(record) = registration_tokens::fetch(&mut *tx, token)
        .await?
        .filter(|token| token.group == agent.group)
    else {
        return Ok(Err(EnrollRejection::UnknownToken));
    };
    let Some(group) = groups::fetch(&mut *tx, agent.group).await? else {
        return Ok(Err(EnrollRejection::GroupDeleted));
    };

    // The journal remembers a revocation that the store has lost in a restore.
    let mut state = record.state(group.generation, now_s);
    if state != TokenState::Rotated && tx.journal().contains(&Credential::RegistrationToken(token))
    {
        state = TokenState::Revoked;
    }

    let existing = find_by_key(tx, agent).await?;
    let pending = existing
        .as_ref()
        .filter(|existing| existing.is_in_approval_flow(token));
    match (state, pending) {
        // This key was approved, so the state of the token no longer matters.
        (_, Some(pending)) if pending.approval != Approval::Pending => {}
        (TokenState::Revoked, _) => return Ok(Err(EnrollRejection::Revoked)),
        (TokenState::Rotated, _) => return Ok(Err(EnrollRejection::Rotated)),
        (TokenState::Expired, None) => return Ok(Err(EnrollRejection::Expired)),
        (TokenState::Expired | TokenState::Exhausted | TokenState::Active, _) => {}
    }

    if let Some(existing) = existing {
        return reenroll(tx, existing, group, &token.to_string(), now_s).await;
    }

    // A key that is already enrolled needs no use of the token, so this check comes after the one above.
    if state == TokenState::Exhausted {
        return Ok(Err(EnrollRejection::Exhausted));
    }
    if record.require_approval
        && count_pending_approvals(tx, agent.group).await? >= MAX_PENDING_APPROVALS
    {
        return Ok(Err(EnrollRejection::TooManyPending(MAX_PENDING_APPROVALS)));
    }

    // The statement checks the limit again, so it holds at any isolation level.
    let used = sql(
        OPERATION,
        "UPDATE tokens SET uses = uses + 1 WHERE id = $1 AND (max_uses IS NULL OR uses < max_uses)",
    )
    .bind(token)
    .execute(&mut *tx)
    .await?;
    if used == 0 {
        return Ok(Err(EnrollRejection::Exhausted));
    }

    insert_agent(tx, agent, &record, now_s).await?;
    Ok(Ok(EnrollmentResult {
        agent: agent.id,
        group,
        already_enrolled: false,
        awaits_approval: record.require_approval,
    }))
}

/// Inserts a new agent with the settings of its registration token.
async fn insert_agent(
    tx: &mut Transaction,
    agent: &NewAgent,
    token: &TokenRecord,
    now_s: u64,
) -> Result<()> {
    sql(
        OPERATION,
        "INSERT INTO agents (id, group_id, name, token, key_hash, version, enrolled_s, last_credential, \
         last_credential_s, approved_s, ephemeral, allow_relay, replacement_token_s, display_name, external_id, \
         labels) VALUES ($1, $2, $3, $4, $5, $6, $7, $4, $7, $8, $9, $10, $11, $12, $13, $14)",
    )
    .bind(agent.id)
    .bind(agent.group)
    .bind(&agent.name)
    .bind(token.id)
    .bind(&agent.key_hash)
    .bind(&agent.version)
    .bind(now_s)
// An `approved_s` of 0 means that the approval is pending.
.bind(token.require_approval.then_some(0_u32))
    .bind(token.ephemeral)
    .bind(token.allow_relay)
    .bind(token.members_offline.then_some(token.created_s))
    .bind_metadata(&token.agent_metadata)
    .execute(tx)
    .await?;
    Ok(())
}

/// Inserts a new ephemeral agent that has presented the token of the ServiceAccount `account`.
async fn insert_service_account_agent(
    tx: &mut Transaction,
    agent: &NewAgent,
    account: &str,
    allow_relay: bool,
    now_s: u64,
) -> Result<()> {
    sql(
        OPERATION,
        "INSERT INTO agents (id, group_id, name, service_account, key_hash, version, enrolled_s, \
         last_credential, last_credential_s, ephemeral, allow_relay) \
         VALUES ($1, $2, $3, $4, $5, $6, $7, $4, $7, 1, $8)",
    )
    .bind(agent.id)
    .bind(agent.group)
    .bind(&agent.name)
    .bind(account)
    .bind(&agent.key_hash)
    .bind(&agent.version)
    .bind(now_s)
    .bind(allow_relay)
    .execute(tx)
    .await?;
    Ok(())
}

/// Handles an enrollment with a key that the group already knows.
async fn reenroll(
    tx: &mut Transaction,
    existing: ExistingAgent,
    group: GroupRecord,
    credential: &str,
    now_s: u64,
) -> Result<Result<EnrollmentResult, EnrollRejection>> {
    let ExistingAgent {
        id,
        revoked,
        cloned,
        approval,
        ..
    } = existing;
    let awaits_approval = approval == Approval::Pending;
    if revoked {
        return Ok(Err(EnrollRejection::AgentRevoked));
    }
    if cloned {
        return Ok(Err(EnrollRejection::AgentCloned(id)));
    }

    if !awaits_approval {
        sql(
            OPERATION,
            "UPDATE agents SET last_credential = $1, last_credential_s = $2 WHERE id = $3",
        )
        .bind(credential)
        .bind(now_s)
        .bind(id)
        .execute(&mut *tx)
        .await?;
    }

    Ok(Ok(EnrollmentResult {
        agent: id,
        group,
        already_enrolled: true,
        awaits_approval,
    }))
}

async fn count_pending_approvals(tx: &mut Transaction, group: GroupId) -> Result<u32> {
    let text = format!(
        "SELECT count(*) AS count FROM agents WHERE group_id = $1 AND {AWAITS_APPROVAL} AND revoked_s IS NULL"
    );
    let count = sql(OPERATION, text)
        .bind(group)
        .fetch_optional(tx, |row| row.number("count"))
        .await?;
    Ok(count.unwrap_or_default())
}

/// The agent that is already enrolled with a given key.
struct ExistingAgent {
    id: AgentId,
    token: Option<TokenId>,
    revoked: bool,
    cloned: bool,
    last_credential: Option<LastCredential>,
    approval: Approval,
}

impl ExistingAgent {
    /// Whether the agent enrolled with this token, needed approval and has not presented a
    /// certificate yet.
    fn is_in_approval_flow(&self, token: TokenId) -> bool {
        let has_connected = self.last_credential != Some(LastCredential::Token(token));
        self.token == Some(token)
            && self.approval != Approval::NotRequired
            && !has_connected
            && !self.revoked
    }
}

/// Finds the group's agent with this key, regardless of its token. An agent whose certificate has
/// expired can thus enroll with a new token and keep its ID.
async fn find_by_key(tx: &mut Transaction, agent: &NewAgent) -> Result<Option<ExistingAgent>> {
    sql(
        OPERATION,
        "SELECT * FROM agents WHERE group_id = $1 AND key_hash = $2",
    )
    .bind(agent.group)
    .bind(&agent.key_hash)
    .fetch_optional(tx, existing_agent_from_row)
    .await
}

fn existing_agent_from_row(row: &DbRow) -> Result<ExistingAgent> {
    Ok(ExistingAgent {
        id: row.parse("id")?,
        token: row.parse_optional("token")?,
        revoked: row.number_optional::<u64>("revoked_s")?.is_some(),
        cloned: row.number_optional::<u64>("cloned_s")?.is_some(),
        last_credential: LastCredential::from_column(row.text("last_credential")?),
        approval: approval_from_row(row)?,
    })
}
