//! Parses the session IDs in requests.

use std::str::FromStr;

use tonic::Code;
use warren_core::{id::GatewayId, trace::TraceId};
use warren_problem::Problem;

/// A reference to a session: `NUMBER`, `NUMBER@GATEWAY` or a trace ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionRef {
    /// A session number on the given gateway, which defaults to this one.
    Number {
        number: u64,
        gateway: Option<GatewayId>,
    },
    Trace(TraceId),
}

impl FromStr for SessionRef {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        if let Ok(trace) = text.parse() {
            return Ok(Self::Trace(trace));
        }

        let (number, gateway) = match text.split_once('@') {
            Some((number, gateway)) => (number, Some(gateway)),
            None => (text, None),
        };
        match (number.parse(), gateway.map(str::parse).transpose()) {
            (Ok(number), Ok(gateway)) => Ok(Self::Number { number, gateway }),
            _ => {
                let message = format!(
                    "session `{text}` not found; expected a session ID (NUMBER or NUMBER@GATEWAY) or a trace ID"
                );
                Err(Problem::new(Code::NotFound, "unknown_session", message))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_number_qualified_number_and_trace_id() {
        let gateway = Some(GatewayId::from_random(3));
        let text = format!("7@{}", GatewayId::from_random(3));
        assert_eq!(
            text.parse::<SessionRef>().unwrap(),
            SessionRef::Number { number: 7, gateway }
        );
        assert_eq!(
            "7".parse::<SessionRef>().unwrap(),
            SessionRef::Number {
                number: 7,
                gateway: None
            }
        );
        assert_eq!(
            "07".repeat(16).parse::<SessionRef>().unwrap(),
            SessionRef::Trace(TraceId([7; 16]))
        );
        for text in ["", "@", "7@", "7@gwy", "x", "-7", &format!("{text}@")] {
            assert!(text.parse::<SessionRef>().is_err(), "{text}");
        }
    }
}
