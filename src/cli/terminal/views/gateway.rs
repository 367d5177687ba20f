//! Output of `warren gateways`.

use warren_api::{enum_names::ApiEnum, v1};

use super::condition::{AdviceSubject, render_conditions};
use crate::{
    output::{TableRow, TextPage, cells},
    timestamp::short_time,
};

impl TableRow for v1::Gateway {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "STATE",
        "ADDRESS",
        "VERSION",
        "AGENTS",
        "SESSIONS",
        "LAST SEEN",
        "MESSAGE",
    ];

    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.state().label(),
            self.address,
            self.version,
            self.agents,
            self.sessions,
            short_time(self.last_seen_time),
            self.message
        ]
    }

    fn render_notes(&self, page: &mut TextPage) {
        render_conditions(page, &self.id, &self.conditions, AdviceSubject::Gateway);
    }
}
