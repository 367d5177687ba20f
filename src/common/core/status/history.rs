//! What gateways remember about a resource across restarts: that it has worked, and whether its
//! sessions have stopped working.
//!
//! Health checks need no such memory, because agents repeat them. Sessions come only when a caller
//! does, so a gateway that forgot their failures would take its own restart for a recovery.

use serde::{Deserialize, Serialize};

use super::{ResourceObservations, SessionOutcomes, SessionStep, StateReason};

/// The record of a resource that has worked. One that never has, has no record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceHistory {
    /// When the last outage was recorded or cleared, in Unix seconds, or 0. Of two gateways'
    /// records, the later one counts.
    pub changed_s: u64,
    pub outage: Option<Box<SessionOutage>>,
}

/// Sessions have kept failing, and there is no evidence of a recovery yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOutage {
    pub step: SessionStep,
    /// The time of the first failure, in Unix seconds.
    pub since_s: u64,
    /// See [`ResourceObservations::target_digest`]. The outage says nothing about another target.
    pub target_digest: u64,
    /// The target used to respond, so only a response shows that it does again.
    pub needs_response: bool,
    pub error: String,
}

impl ResourceHistory {
    /// Returns the record that replaces `known`, or `None` if nothing has changed.
    pub fn update(
        known: Option<&Self>,
        observed: &ResourceObservations,
        sessions: &SessionOutcomes,
        now_s: u64,
    ) -> Option<Self> {
        let Some(known) = known else {
            return has_worked(observed, sessions).then(Self::default);
        };

        if let Some(outage) = &known.outage {
            return has_ended(outage, observed, sessions).then(|| known.cleared(now_s));
        }

        let step = sessions.worst_step();
        let outage = SessionOutage {
            step,
            since_s: sessions.step(step).failing_since_s()?,
            target_digest: observed.target_digest,
            needs_response: step == SessionStep::Response && sessions.last_response_s().is_some(),
            error: sessions.step(step).last_error().to_owned(),
        };
        Some(Self {
            outage: Some(Box::new(outage)),
            ..known.cleared(now_s)
        })
    }

    /// Returns the next record, in which all failures so far have been repaired.
    #[must_use]
    pub fn cleared(&self, now_s: u64) -> Self {
        Self {
            changed_s: now_s.max(self.changed_s + 1),
            outage: None,
        }
    }
}

fn has_worked(observed: &ResourceObservations, sessions: &SessionOutcomes) -> bool {
    if observed.has_passed_check || sessions.last_success_s().is_some() {
        return true;
    }

    // A target that never responds, such as a log collector, shows only that sessions open. That
    // matters once they no longer do.
    let opens = sessions.step(SessionStep::Open);
    let responses = sessions.step(SessionStep::Response);
    !observed.has_health_checks
        && opens.last_pass_s().is_some()
        && opens.has_failures()
        && responses.last_failure_s().is_none()
}

fn has_ended(
    outage: &SessionOutage,
    observed: &ResourceObservations,
    sessions: &SessionOutcomes,
) -> bool {
    let passed_s = if outage.needs_response {
        sessions.last_response_s()
    } else {
        sessions.step(outage.step).last_pass_s()
    };
    if passed_s > Some(outage.since_s) || observed.target_digest != outage.target_digest {
        return true;
    }

    match observed.expected_outage() {
        // The checks now show the outage, and will show its end.
        Some(StateReason::HealthChecksFailing) => true,
        Some(reason) => reason.state().is_intended(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{
        ResponseClass, SessionEvent,
        testing::{healthy_resource, sessions_with},
    };

    const RESET: SessionEvent<'_> = SessionEvent::Responded(ResponseClass::Reset, "reset");
    const SUCCESS: SessionEvent<'_> = SessionEvent::Responded(ResponseClass::Success, "");

    #[test]
    fn resource_has_worked_once_a_check_or_a_session_has_passed() {
        let unchecked = ResourceObservations {
            has_passed_check: false,
            ..healthy_resource()
        };
        let update = |observed, sessions| ResourceHistory::update(None, observed, &sessions, 200);

        assert!(update(&unchecked, sessions_with(RESET, 0..100)).is_none());
        assert!(update(&unchecked, sessions_with(SUCCESS, 0..1)).is_some());
        assert!(update(&healthy_resource(), SessionOutcomes::default()).is_some());
    }

    #[test]
    fn outage_ends_only_on_evidence() {
        let up = healthy_resource();
        let worked = ResourceHistory::default();
        let brief = sessions_with(RESET, 0..30);
        assert_eq!(
            ResourceHistory::update(Some(&worked), &up, &brief, 30),
            None
        );

        let mut lasting = sessions_with(SUCCESS, 0..1);
        lasting.merge(&sessions_with(RESET, 1..100));
        let failing = ResourceHistory::update(Some(&worked), &up, &lasting, 100).unwrap();
        assert!(failing.outage.is_some());

        let with_group = |reason| ResourceObservations {
            group_outage: Some(reason),
            ..up
        };
        let offline = with_group(StateReason::NoAgentsServing { members: 2 });
        let paused = with_group(StateReason::Paused);
        let checks_fail = ResourceObservations { failing: 2, ..up };
        let retargeted = ResourceObservations {
            target_digest: 9,
            ..up
        };
        let none = &SessionOutcomes::default();
        let opened = &sessions_with(SessionEvent::Opened, 200..201);
        let closed = &sessions_with(SessionEvent::Delivered, 200..201);
        let answered = &sessions_with(SUCCESS, 200..201);
        for (case, observed, sessions, has_ended) in [
            ("a restart, and checks pass as before", up, none, false),
            ("the agents have not reconnected", offline, none, false),
            ("a port check", up, opened, false),
            ("a close after the caller's", up, closed, false),
            ("a response", up, answered, true),
            ("a pause", paused, none, true),
            ("checks take over", checks_fail, none, true),
            ("another target", retargeted, none, true),
        ] {
            let next = ResourceHistory::update(Some(&failing), &observed, sessions, 201);
            assert_eq!(next, has_ended.then(|| failing.cleared(201)), "{case}");
        }
    }

    #[test]
    fn target_that_never_responds_has_worked_once_its_opens_start_to_fail() {
        const OPENED: SessionEvent<'_> = SessionEvent::Opened;
        const REFUSED: SessionEvent<'_> = SessionEvent::OpenFailed("refused");

        for (events, has_health_checks, expected) in [
            (&[OPENED, REFUSED][..], false, true),
            (&[OPENED, REFUSED], true, false),
            (&[OPENED], false, false),
            (&[REFUSED], false, false),
            (&[OPENED, RESET, REFUSED], false, false),
        ] {
            let observed = ResourceObservations {
                has_health_checks,
                ..Default::default()
            };
            let mut sessions = SessionOutcomes::default();
            for event in events {
                sessions.record(*event, 1);
            }
            assert_eq!(has_worked(&observed, &sessions), expected, "{events:?}");
        }
    }

    #[test]
    fn outage_of_opens_ends_with_an_open_after_its_start() {
        let observed = healthy_resource();
        let mut sessions = sessions_with(SUCCESS, 0..1);
        for now_s in 10..1_000 {
            sessions.record(SessionEvent::OpenFailed("refused"), now_s);
        }
        let failing =
            ResourceHistory::update(Some(&Default::default()), &observed, &sessions, 1_000);
        assert_eq!(
            failing.as_ref().unwrap().outage.as_ref().unwrap().error,
            "refused"
        );

        for (opened_s, has_ended) in [(10, false), (11, true)] {
            let sessions = sessions_with(SessionEvent::Opened, opened_s..opened_s + 1);
            let next = ResourceHistory::update(failing.as_ref(), &observed, &sessions, 1_001);
            assert_eq!(next.is_some(), has_ended);
        }
    }

    #[test]
    fn later_record_has_a_later_time_even_if_the_clock_is_behind() {
        let record = ResourceHistory::default().cleared(100);
        assert_eq!([record.changed_s, record.cleared(50).changed_s], [100, 101]);
    }
}
