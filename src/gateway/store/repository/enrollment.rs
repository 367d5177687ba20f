//! The transaction that enrolls an agent.

use warren_core::id::{AgentId, GroupId, TokenId};

use super::{agents::Agents, groups, tokens};
use crate::{
    EnrolRefusal, Enrolled, GroupRecord, NewAgent, Result, StoreError, TokenState,
    db::{Row, Work, sql},
};

const ACT: &str = "enroll an agent";
/// Maximum number of agents per group that may await approval. Anyone with the token can add more.
const WAITING_MAX: u32 = 1_000;

impl Agents<'_> {
    /// Atomically consumes one use of `token` and records the agent.
    ///
    /// A key that is already enrolled gets the same agent back without consuming a use, so an agent can
    /// retry after a lost response. An approved agent without a certificate can finish enrolling even if
    /// its token is no longer valid.
    ///
    /// # Errors
    ///
    /// The outer error is a database error. The inner one says why the token or the key was rejected.
    pub async fn enroll(
        self,
        agent: &NewAgent,
        token: TokenId,
        now_s: u64,
    ) -> Result<Result<Enrolled, EnrolRefusal>> {
        let mut work = self.db.begin(ACT).await?;
        let enrolled = enrol_on(&mut work, agent, token, now_s).await?;
        match enrolled {
            Ok(_) => work.commit().await?,
            Err(_) => work.undo().await?,
        }
        Ok(enrolled)
    }
}

async fn enrol_on(
    work: &mut Work,
    agent: &NewAgent,
    token: TokenId,
    now_s: u64,
) -> Result<Result<Enrolled, EnrolRefusal>> {
    let Some(known) = tokens::fetch(&mut *work, token).await?.filter(|token| token.group == agent.group)
    else {
        return Ok(Err(EnrolRefusal::UnknownToken));
    };
    let Some(group) = groups::fetch(&mut *work, agent.group).await? else {
        return Ok(Err(EnrolRefusal::GroupGone));
    };
    let state = known.state(group.generation, now_s);
    let before = same_key(work, agent).await?;
    let waited = before.as_ref().filter(|before| before.waited_with(token));
    match (state, waited) {
        // This key was approved, so the state of the token no longer matters.
        (_, Some(waited)) if !waited.awaits_approval => {}
        (TokenState::Revoked, _) => return Ok(Err(EnrolRefusal::Revoked)),
        (TokenState::Rotated, _) => return Ok(Err(EnrolRefusal::Rotated)),
        (TokenState::Expired, None) => return Ok(Err(EnrolRefusal::Expired)),
        (TokenState::Expired | TokenState::UsedUp | TokenState::Active, _) => {}
    }
    if let Some(before) = before {
        return again(work, before, group, token, now_s).await;
    }
    if state == TokenState::UsedUp {
        return Ok(Err(EnrolRefusal::UsedUp));
    }
    if known.approve && count_waiting(work, agent.group).await? >= WAITING_MAX {
        return Ok(Err(EnrolRefusal::TooManyWait(WAITING_MAX)));
    }
    // The statement checks the limit again, so it holds at any isolation level.
    let used =
        sql(ACT, "UPDATE tokens SET uses = uses + 1 WHERE id = $1 AND (max_uses IS NULL OR uses < max_uses)")
            .bind(token.to_string())
            .execute(&mut *work)
            .await?;
    if used == 0 {
        return Ok(Err(EnrolRefusal::UsedUp));
    }
    sql(
        ACT,
        "INSERT INTO agents (id, group_id, name, token, key_hash, version, enrolled_s, last_credential, last_credential_s, approved_s) \
         VALUES ($1, $2, $3, $4, $5, $6, $7, $4, $7, $8)",
    )
    .bind(agent.id.to_string())
    .bind(agent.group.to_string())
    .bind(agent.name.as_str())
    .bind(token.to_string())
    .bind(&agent.key_hash)
    .bind(agent.version.as_str())
    .bind(now_s)
    .bind(known.approve.then_some(0_u32))
    .execute(&mut *work)
    .await?;
    Ok(Ok(Enrolled { agent: agent.id, group, again: false, awaits_approval: known.approve }))
}

/// Handles an enrollment with a key that the group already knows.
async fn again(
    work: &mut Work,
    before: Before,
    group: GroupRecord,
    token: TokenId,
    now_s: u64,
) -> Result<Result<Enrolled, EnrolRefusal>> {
    let Before { id, revoked, copied, awaits_approval, .. } = before;
    if revoked {
        return Ok(Err(EnrolRefusal::AgentRevoked));
    }
    if copied {
        return Ok(Err(EnrolRefusal::AgentCopied(id)));
    }
    if !awaits_approval {
        sql(ACT, "UPDATE agents SET last_credential = $1, last_credential_s = $2 WHERE id = $3")
            .bind(token.to_string())
            .bind(now_s)
            .bind(id.to_string())
            .execute(&mut *work)
            .await?;
    }
    Ok(Ok(Enrolled { agent: id, group, again: true, awaits_approval }))
}

async fn count_waiting(work: &mut Work, group: GroupId) -> Result<u32> {
    let count = sql(
        ACT,
        "SELECT count(*) AS count FROM agents WHERE group_id = $1 AND approved_s = 0 AND revoked_s IS NULL",
    );
    let count = count.bind(group.to_string()).one(work, |row| row.number("count")).await?;
    Ok(count.unwrap_or_default())
}

/// The agent that is already enrolled with a given key.
struct Before {
    id: AgentId,
    token: TokenId,
    revoked: bool,
    copied: bool,
    /// The token's ID, until the agent has presented a certificate.
    held: String,
    approved_s: Option<u64>,
    awaits_approval: bool,
}

impl Before {
    /// Whether the agent enrolled with this token, needed approval and has not presented a certificate yet.
    fn waited_with(&self, token: TokenId) -> bool {
        let has_come = self.held != token.to_string();
        self.token == token && self.approved_s.is_some() && !has_come && !self.revoked
    }
}

/// Finds the group's agent with this key, regardless of its token. An agent whose certificate has expired can
/// thus enroll with a new token and keep its ID.
async fn same_key(work: &mut Work, agent: &NewAgent) -> Result<Option<Before>> {
    let read = |row: &Row| {
        let is = |column| Ok::<_, StoreError>(row.number_optional::<u64>(column)?.is_some());
        let approved_s = row.number_optional("approved_s")?;
        Ok(Before {
            id: row.parse("id")?,
            token: row.parse("token")?,
            revoked: is("revoked_s")?,
            copied: is("cloned_s")?,
            held: row.text("last_credential")?,
            approved_s,
            awaits_approval: approved_s == Some(0),
        })
    };
    sql(ACT, "SELECT * FROM agents WHERE group_id = $1 AND key_hash = $2")
        .bind(agent.group.to_string())
        .bind(&agent.key_hash)
        .one(work, read)
        .await
}
