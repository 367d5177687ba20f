//! The page token of the session list.

use std::{collections::BTreeMap, fmt, str::FromStr};

use warren_api::{time, v1::Session};
use warren_core::id::GatewayId;
use warren_proxy::sessions::Mark;

use super::id::SessionId;
use crate::{error::Problem, validate};

/// The last listed session of each gateway. Encoded as `GATEWAY.NUMBER.CLOSED_MS` entries joined by `_`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Cursor(BTreeMap<GatewayId, Mark>);

impl Cursor {
    pub(super) fn at(&self, gateway: GatewayId) -> Option<Mark> {
        self.0.get(&gateway).copied()
    }

    /// Advances the cursor past the sessions in `page`.
    pub(super) fn pass(&mut self, page: &[Session]) {
        self.0
            .extend(page.iter().filter_map(|session| Some((session.gateway.parse().ok()?, mark(session)?))));
    }
}

fn mark(session: &Session) -> Option<Mark> {
    let Ok(SessionId::Number { number, .. }) = session.id.parse() else { return None };
    Some(Mark { id: number, closed_ms: time::to_millis(session.end_time) })
}

impl FromStr for Cursor {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        let read = |part: &str| {
            let (gateway, rest) = part.split_once('.')?;
            let (id, closed_ms) = rest.split_once('.')?;
            Some((gateway.parse().ok()?, Mark { id: id.parse().ok()?, closed_ms: closed_ms.parse().ok()? }))
        };
        let marks: Option<_> = text.split_terminator('_').map(read).collect();
        marks.map(Self).ok_or_else(validate::invalid_page_token)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts =
            self.0.iter().map(|(gateway, Mark { id, closed_ms })| format!("{gateway}.{id}.{closed_ms}"));
        f.write_str(&parts.collect::<Vec<_>>().join("_"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_points_at_last_listed_session_and_round_trips() {
        let gateway = GatewayId::from_random(1);
        let session =
            |id: &str| Session { id: id.into(), gateway: gateway.to_string(), ..Session::default() };
        let mut cursor = Cursor::default();
        cursor.pass(&["3", "2"].map(session));
        assert_eq!(cursor.at(gateway).map(|mark| mark.id), Some(2));
        assert_eq!(cursor.to_string().parse::<Cursor>().unwrap(), cursor);
    }
}
