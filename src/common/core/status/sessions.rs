//! What a resource's sessions say about it.
//!
//! A session must first open, and then get a response. The two steps are judged apart, so that a
//! port check, which only opens, cannot hide a target that resets every request. A session that is
//! still waiting for its response, or whose caller has stopped waiting, says nothing about the
//! second step.

use serde::{Deserialize, Serialize};

use super::{FailureLevel, Outcomes};

/// Something that has happened to a caller's session or HTTP request. The texts are error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionEvent<'a> {
    /// The gateway has refused the caller, for the reason with this code.
    Rejected(&'static str),
    /// The caller has stopped waiting for the session to open.
    Abandoned,
    OpenFailed(&'a str),
    Opened,
    /// The first response, or what came in its place. The text is empty unless that is a failure.
    Responded(ResponseClass, &'a str),
    /// A target that is not known to respond, such as a log collector, has taken the caller's data
    /// and closed after the caller.
    Delivered,
    /// The target is still sending data on sessions that it responded to earlier.
    Continued,
}

/// The kind of a target's first response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ResponseClass {
    /// An HTTP status below 400, or any data in another protocol.
    Success,
    /// A 4xx status that is not `Refused`.
    ClientError,
    /// 401, 403, 407 or 429.
    Refused,
    /// A 5xx status that is not `Unavailable`.
    ServerError,
    /// 502, 503 or 504, or a greeting that turns the connection away.
    Unavailable,
    /// The connection was reset or closed in place of a response.
    Reset,
    /// The session ended, and nobody was waiting for a response.
    Unused,
}

/// A step at which a session can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionStep {
    Open,
    Response,
}

/// The recent sessions of one resource, at one or more gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionOutcomes {
    opens: Outcomes,
    responses: Outcomes,
    /// When the target last sent anything but a failure.
    last_response_s: Option<u64>,
    /// When the application last served a request, rather than only responding to it.
    last_success_s: Option<u64>,
}

impl ResponseClass {
    /// Classifies an HTTP status (RFC 9110, section 15; RFC 6585, section 4).
    pub const fn from_http_status(status: u16) -> Self {
        match status {
            ..400 => Self::Success,
            401 | 403 | 407 | 429 => Self::Refused,
            400..500 => Self::ClientError,
            502..=504 => Self::Unavailable,
            _ => Self::ServerError,
        }
    }

    /// Returns whether the application has served the request. "Not found" is an answer too.
    pub const fn is_served(self) -> bool {
        matches!(self, Self::Success | Self::ClientError)
    }
}

impl SessionOutcomes {
    pub fn record(&mut self, event: SessionEvent<'_>, now_s: u64) {
        use ResponseClass::{Reset, Unavailable, Unused};

        match event {
            SessionEvent::Rejected(_)
            | SessionEvent::Abandoned
            | SessionEvent::Responded(Unused, _) => {}
            SessionEvent::OpenFailed(error) => self.opens.record_failure(error, now_s),
            SessionEvent::Opened => self.opens.record_pass(now_s),
            SessionEvent::Delivered => self.responses.record_pass(now_s),
            SessionEvent::Continued => {
                self.responses.record_pass(now_s);
                self.last_response_s = Some(now_s);
            }
            SessionEvent::Responded(Unavailable | Reset, error) => {
                self.responses.record_failure(error, now_s);
            }
            SessionEvent::Responded(class, _) => {
                self.responses.record_pass(now_s);
                self.last_response_s = Some(now_s);
                if class.is_served() {
                    self.last_success_s = Some(now_s);
                }
            }
        }
    }

    /// See [`Outcomes::expire`].
    pub fn expire(&mut self, now_s: u64) {
        self.opens.expire(now_s);
        self.responses.expire(now_s);
    }

    /// See [`Outcomes::forget_failures_until`].
    pub fn forget_failures_until(&mut self, time_s: u64) {
        self.opens.forget_failures_until(time_s);
        self.responses.forget_failures_until(time_s);
    }

    /// See [`Outcomes::learn_from`].
    pub fn learn_from(&mut self, other: &Self) {
        self.opens.learn_from(&other.opens);
        self.responses.learn_from(&other.responses);
    }

    /// Adds another gateway's sessions.
    pub fn merge(&mut self, other: &Self) {
        self.opens.merge(&other.opens);
        self.responses.merge(&other.responses);
        self.last_response_s = self.last_response_s.max(other.last_response_s);
        self.last_success_s = self.last_success_s.max(other.last_success_s);
    }

    pub const fn step(&self, step: SessionStep) -> &Outcomes {
        match step {
            SessionStep::Open => &self.opens,
            SessionStep::Response => &self.responses,
        }
    }

    /// Returns the step at which more sessions fail.
    pub fn worst_step(&self) -> SessionStep {
        if self.opens.failure_level() >= self.responses.failure_level() {
            SessionStep::Open
        } else {
            SessionStep::Response
        }
    }

    pub fn failure_level(&self) -> FailureLevel {
        self.step(self.worst_step()).failure_level()
    }

    pub fn has_failures(&self) -> bool {
        self.opens.has_failures() || self.responses.has_failures()
    }

    /// Returns whether a failure is recent enough to expire with time alone.
    pub fn has_recent_failures(&self) -> bool {
        self.opens.failing_seconds() > 0 || self.responses.failing_seconds() > 0
    }

    pub const fn last_response_s(&self) -> Option<u64> {
        self.last_response_s
    }

    pub const fn last_success_s(&self) -> Option<u64> {
        self.last_success_s
    }

    pub fn last_failure_s(&self) -> Option<u64> {
        let of_opens = self.opens.last_failure_s();
        of_opens.max(self.responses.last_failure_s())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repeats `events` every second for two minutes.
    fn level_after(events: &[SessionEvent<'_>]) -> FailureLevel {
        let mut sessions = SessionOutcomes::default();
        for now_s in 0..120 {
            for event in events {
                sessions.record(*event, now_s);
            }
        }
        sessions.failure_level()
    }

    #[test]
    fn only_502_to_504_are_failures() {
        for status in 100..600 {
            let response = SessionEvent::Responded(ResponseClass::from_http_status(status), "");
            let is_down = level_after(&[SessionEvent::Opened, response]) != FailureLevel::Few;
            assert_eq!(is_down, (502..=504).contains(&status), "{status}");
        }
    }

    #[test]
    fn silence_impatience_and_rejected_callers_are_no_failures() {
        for event in [
            SessionEvent::Opened,
            SessionEvent::Abandoned,
            SessionEvent::Rejected("invalid_token"),
        ] {
            assert_eq!(level_after(&[event]), FailureLevel::Few, "{event:?}");
        }
    }

    #[test]
    fn junk_is_no_outage_while_a_pool_is_being_served() {
        let junk = SessionEvent::Responded(ResponseClass::Reset, "reset");
        assert_eq!(
            level_after(&[junk, SessionEvent::Continued]),
            FailureLevel::Few
        );
    }

    #[test]
    fn port_checks_do_not_hide_resets() {
        let events = [
            SessionEvent::Opened,
            SessionEvent::Responded(ResponseClass::Reset, "reset"),
            SessionEvent::Opened,
            SessionEvent::Responded(ResponseClass::Unused, ""),
        ];
        assert_eq!(level_after(&events), FailureLevel::NearlyAll);
    }

    #[test]
    fn not_found_is_served_but_forbidden_is_not() {
        assert_eq!(
            ResponseClass::from_http_status(404),
            ResponseClass::ClientError
        );
        assert_eq!(ResponseClass::from_http_status(403), ResponseClass::Refused);
    }

    #[test]
    fn failure_of_either_step_ages_and_ends_in_the_same_way() {
        for (failure, pass) in [
            (SessionEvent::OpenFailed("refused"), SessionEvent::Opened),
            (
                SessionEvent::Responded(ResponseClass::Reset, "reset"),
                SessionEvent::Delivered,
            ),
        ] {
            let mut sessions = SessionOutcomes::default();
            sessions.record(failure, 100);
            assert!(sessions.has_recent_failures());
            assert_eq!(sessions.last_failure_s(), Some(100));

            sessions.expire(200);
            assert!(sessions.has_failures() && !sessions.has_recent_failures());

            let mut repaired = sessions.clone();
            repaired.forget_failures_until(100);
            assert!(!repaired.has_failures());

            let mut peer = SessionOutcomes::default();
            peer.record(pass, 200);
            sessions.learn_from(&peer);
            assert!(!sessions.has_failures());
        }
    }
}
