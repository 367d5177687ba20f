//! Counts the sessions of a lingering process toward the limits of its successor, and toward their
//! agents' load.
//!
//! The old process checks access itself, since it has the store. It sends its sessions as JSON
//! lines, each of which is a session's number with its [`SessionUsage`], or with `null` once it has
//! ended.

use std::{collections::BTreeMap, io, time::Instant};

use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, BufReader},
    time::timeout,
};
use tokio_util::task::task_tracker::TaskTrackerToken;
use warren_fleet::{registry::CountedSession, resource_key::ResourceKey};
use warren_net::{
    handover::{self, write_json_lines},
    keyed_limiter::Permit,
};
use warren_records::SessionUsage;

use super::{Dispatcher, session_limits::SessionPermit};

/// What a predecessor's session holds in this process.
struct HeldCapacity {
    _counted: TaskTrackerToken,
    _permit: Option<SessionPermit>,
    _resource_slot: Option<Permit<ResourceKey>>,
    _load: Option<CountedSession>,
}

/// Reports this process's sessions to a successor, until it closes `link`.
pub async fn report_to_successor(
    dispatcher: &Dispatcher,
    mut link: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut reported = BTreeMap::new();
    loop {
        let current = dispatcher.sessions.list_usage();
        let ended = reported
            .keys()
            .filter(|id| !current.contains_key(id))
            .map(|id| (*id, None));
        let changed = current
            .iter()
            .filter(|(id, usage)| reported.get(*id) != Some(*usage));
        let updates: Vec<_> = ended
            .chain(changed.map(|(id, usage)| (*id, Some(usage.clone()))))
            .collect();

        write_json_lines(&mut link, &updates).await?;
        reported = current;

        // The successor sends nothing, so a read ends only when it closes the link.
        if timeout(handover::SESSION_REPORT_INTERVAL, link.read_u8())
            .await
            .is_ok()
        {
            return Ok(());
        }
    }
}

/// Counts a predecessor's sessions, until it closes `link`.
///
/// # Errors
///
/// Fails on an I/O error or an invalid message.
pub async fn count_predecessor_sessions(
    dispatcher: &Dispatcher,
    link: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let mut lines = BufReader::new(link).lines();
    let mut sessions = BTreeMap::new();
    while let Some(line) = lines.next_line().await? {
        let (id, usage): (u64, Option<SessionUsage>) = serde_json::from_str(&line)?;
        sessions.remove(&id);
        if let Some(usage) = usage {
            sessions.insert(id, hold_capacity(dispatcher, usage).await);
        }
    }
    Ok(())
}

pub fn has_lingering_sessions(dispatcher: &Dispatcher) -> bool {
    !dispatcher.lingering.is_empty()
}

/// Lets new sessions wait longer for an agent during the next seconds, in which all agents dial
/// this process.
pub fn expect_agents_to_reconnect(dispatcher: &Dispatcher) {
    dispatcher
        .agents_expected_by
        .get_or_init(|| Instant::now() + dispatcher.timeouts.agent_reconnect);
}

async fn hold_capacity(dispatcher: &Dispatcher, usage: SessionUsage) -> HeldCapacity {
    let SessionUsage {
        group,
        resource,
        caller,
        agent,
        is_for_peer,
    } = usage;
    let registry = &dispatcher.registry;
    HeldCapacity {
        _counted: dispatcher.lingering.token(),
        _permit: dispatcher
            .limiter
            .try_acquire(registry.directory().tenant(group), u64::MAX, caller)
            .ok(),
        _resource_slot: dispatcher
            .resource_slots
            .acquire_slot(&ResourceKey { group, resource }, None)
            .await
            .ok(),
        _load: agent
            .zip(registry.get_group(group))
            .map(|(agent, group)| group.count_session(agent, is_for_peer)),
    }
}
