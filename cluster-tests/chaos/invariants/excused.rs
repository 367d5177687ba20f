//! A session fails only if a fault on its member or the gateway explains the failure.

use std::time::Duration;

use super::{
    super::{
        callers::{End, Kind, Seen},
        records::Record,
    },
    Evidence, Finding,
};

/// Failures later than this after a gateway restart are not attributed to it.
const LATELY: Duration = Duration::from_secs(10);

pub(super) fn opens(evidence: &Evidence) -> Finding {
    let asked = || evidence.sessions.iter().filter(|(seen, _)| seen.kind != Kind::Forbidden);
    let failed: Vec<_> = asked().filter(|(seen, _)| seen.opened.is_none() && seen.end != End::Fine).collect();
    let unexcused = failed.iter().filter(|(seen, record)| {
        let member = Evidence::member_of(record.as_ref());
        !evidence.ledger.excuses_open(member, seen.begun, seen.ended)
    });
    // Failures while the gateway was down or members were still reconnecting.
    let gateway: Vec<_> = failed
        .iter()
        .filter_map(|(seen, _)| evidence.ledger.since_gateway(seen.ended).filter(|since| *since < LATELY))
        .collect();
    let after = gateway.iter().max().copied().unwrap_or_default();
    let slowest = asked().filter_map(|(seen, _)| Some(seen.opened? - seen.begun)).max().unwrap_or_default();
    let summary = format!(
        "{} attempted, {} failed: {} in a gateway outage (the last {after:.1?} after its restart), {} with a member; \
         slowest successful open {slowest:.1?}",
        asked().count(),
        failed.len(),
        gateway.len(),
        failed.len() - gateway.len(),
    );
    let told = unexcused.map(|(seen, record)| tell("not opened", seen, record.as_ref())).collect();
    Finding::new("an open fails only if a concurrent fault explains it", summary, told)
}

pub(super) fn sessions(evidence: &Evidence) -> Finding {
    let opened = || evidence.sessions.iter().filter(|(seen, _)| seen.opened.is_some());
    let lost: Vec<_> =
        opened().filter(|(seen, _)| matches!(seen.end, End::Lost(_) | End::Silent(_))).collect();
    let unexcused = lost.iter().filter(|(seen, record)| {
        let member = Evidence::member_of(record.as_ref());
        // The session may have broken at any time since the last response.
        !evidence.ledger.excuses_loss(member, seen.ended)
    });
    let time: Duration = opened().map(|(seen, _)| seen.ended - seen.begun).sum();
    let summary =
        format!("{} open for {:.0} s in all, {} lost", opened().count(), time.as_secs_f64(), lost.len());
    let told = unexcused.map(|(seen, record)| tell("lost", seen, record.as_ref())).collect();
    Finding::new("a session is lost only with its member or the gateway", summary, told)
}

fn tell(what: &str, seen: &Seen, record: Option<&Record>) -> String {
    let Seen { kind, local, begun, ended, end, .. } = seen;
    let record = record.map_or_else(
        || "of which the gateway has no record".to_owned(),
        |record| format!("on {}, says the gateway: {} {}", record.member, record.outcome, record.detail),
    );
    let local = local.map(|local| local.to_string()).unwrap_or_default();
    format!("{kind:?} {local} {what}, from {begun:.3?} to {ended:.3?}: {end:?} {record}")
}
