//! The page token of the session list.

use std::{collections::BTreeMap, fmt, str::FromStr};

use warren_api::{time, v1::Session};
use warren_core::id::GatewayId;
use warren_problem::Problem;
use warren_records::SessionListPosition;

use super::id::SessionRef;
use crate::validate;

/// The last listed session of each gateway. Encoded as `GATEWAY.NUMBER.CLOSED_MS` entries joined by
/// `_`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SessionCursor(BTreeMap<GatewayId, SessionListPosition>);

impl SessionCursor {
    pub(super) fn position(&self, gateway: GatewayId) -> Option<SessionListPosition> {
        self.0.get(&gateway).copied()
    }

    /// Advances the cursor past the sessions in `page`.
    pub(super) fn advance_past(&mut self, page: &[Session]) {
        self.0.extend(page.iter().filter_map(|session| {
            Some((session.gateway.parse().ok()?, session_position(session)?))
        }));
    }
}

fn session_position(session: &Session) -> Option<SessionListPosition> {
    let Ok(SessionRef::Number { number, .. }) = session.id.parse() else {
        return None;
    };
    Some(SessionListPosition {
        id: number,
        closed_ms: time::to_millis(session.end_time),
    })
}

impl FromStr for SessionCursor {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        let positions: Option<_> = text.split_terminator('_').map(parse_entry).collect();
        positions.map(Self).ok_or_else(validate::invalid_page_token)
    }
}

/// Parses one `GATEWAY.ID.CLOSED_MS` entry of a page token.
fn parse_entry(text: &str) -> Option<(GatewayId, SessionListPosition)> {
    let (gateway, rest) = text.split_once('.')?;
    let (id, closed_ms) = rest.split_once('.')?;

    let position = SessionListPosition {
        id: id.parse().ok()?,
        closed_ms: closed_ms.parse().ok()?,
    };
    Some((gateway.parse().ok()?, position))
}

impl fmt::Display for SessionCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self
            .0
            .iter()
            .map(|(gateway, SessionListPosition { id, closed_ms })| {
                format!("{gateway}.{id}.{closed_ms}")
            });
        f.write_str(&parts.collect::<Vec<_>>().join("_"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_points_at_last_listed_session_and_round_trips() {
        let gateway = GatewayId::from_random(1);
        let session = |id: &str| Session {
            id: id.into(),
            gateway: gateway.to_string(),
            ..Session::default()
        };
        let mut cursor = SessionCursor::default();
        cursor.advance_past(&["3", "2"].map(session));
        assert_eq!(cursor.position(gateway).map(|mark| mark.id), Some(2));
        assert_eq!(cursor.to_string().parse::<SessionCursor>().unwrap(), cursor);
    }
}
